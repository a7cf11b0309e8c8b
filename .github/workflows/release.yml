# A tag such as v0.5.0 publishes the packages, the container image and the Helm chart of that version.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

env:
  REGISTRY: ghcr.io

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    permissions:
      contents: read
    outputs:
      version: ${{ steps.check.outputs.version }}
      image: ${{ steps.check.outputs.image }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag, Cargo and the chart name the same version
        id: check
        run: |
          version=$(python3 -c 'import tomllib; print(tomllib.load(open("Cargo.toml", "rb"))["workspace"]["package"]["version"])')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
          for line in "version: $version" "appVersion: \"$version\""; do
            if ! grep -qxF "$line" deploy/helm/isthmus/Chart.yaml; then
              echo "::error::Chart.yaml does not have $line."
              exit 1
            fi
          done
          echo "version=$version" >>"$GITHUB_OUTPUT"
          # Image names must be in lower case.
          echo "image=$REGISTRY/${GITHUB_REPOSITORY,,}" >>"$GITHUB_OUTPUT"

  ci:
    needs: version
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yml

  packages:
    needs: version
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The same base as in the Dockerfile. Its glibc is older than the runner's, so the binary also runs on Debian 12.
    container: rust:1.100-bookworm
    timeout-minutes: 150
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build
        env:
          ISTHMUS_IMAGE: ${{ needs.version.outputs.image }}
          PACKAGE_MAINTAINER: Isthmus maintainers <${{ github.repository_owner }}@users.noreply.github.com>
        run: |
          # The checkout belongs to the runner's user. The build asks git for the commit and its time.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add llvm-tools
          deploy/package/optimize
          deploy/package/build target/optimized/isthmus target/package
      - name: Install the .deb and run the demo
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends ./target/package/*.deb
          cd /
          isthmus install --region eu | grep -F 'image: "${{ needs.version.outputs.image }}:'
          isthmus demo --plain --duration 30s
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.arch }}
          path: |
            target/package/*.deb
            target/package/*.tar.gz
          if-no-files-found: error

  image:
    # Nothing is pushed until CI passes and the packages of both architectures work.
    needs: [version, ci, packages]
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    permissions:
      contents: read
      packages: write
    env:
      TAG: ${{ needs.version.outputs.image }}:${{ needs.version.outputs.version }}-${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build
        run: |
          docker build --file deploy/docker/Dockerfile --tag "$TAG" --build-arg PGO=true \
            --build-arg ISTHMUS_COMMIT="${GITHUB_SHA::12}" --build-arg ISTHMUS_IMAGE="${TAG%:*}" \
            --label org.opencontainers.image.source="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$TAG" --version
      - name: Push
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "$TAG"

  publish:
    needs: [version, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      IMAGE: ${{ needs.version.outputs.image }}
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
          path: dist
      - name: Package the chart, with the released image as its default
        run: |
          sed -i "s|^  repository: isthmus$|  repository: $IMAGE|" deploy/helm/isthmus/values.yaml
          grep -qxF "  repository: $IMAGE" deploy/helm/isthmus/values.yaml
          helm lint deploy/helm/isthmus --namespace isthmus-system --set region=eu
          helm package deploy/helm/isthmus --destination dist
      - name: Push the multi-architecture image and the chart
        env:
          TOKEN: ${{ github.token }}
        run: |
          docker login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "$IMAGE:$VERSION-amd64" "$IMAGE:$VERSION-arm64"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm push "dist/isthmus-$VERSION.tgz" "oci://$IMAGE/charts"
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd dist && sha256sum isthmus* >SHA256SUMS)
          # The notes are this version's section of the changelog.
          awk -v version="$VERSION" '/^## / { found = $2 == version; next } found' CHANGELOG.md >notes.md
          options=(--verify-tag --title "Isthmus $VERSION" --notes-file notes.md)
          if [[ $VERSION == *-* ]]; then
            options+=(--prerelease)
          fi
          gh release create "$GITHUB_REF_NAME" "${options[@]}" dist/*
