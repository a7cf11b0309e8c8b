# Runs `isthmus kind test` in real clusters. .ci/run cannot, because it has no Docker.
name: Kind lab

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
  pull_request:
    paths:
      - .dockerignore
      - .github/workflows/kind.yml
      - cli/src/cmd/kind.rs
      - deploy/docker/**
      - deploy/helm/**
      - kubernetes/**
      - lab/src/kind.rs
      - lab/src/kind/**
      - proxy/src/shared/**
      - registry/src/identity/pod_directory.rs
      - tests/kind/**

permissions: {}

concurrency:
  group: kind-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

env:
  # Also read by `isthmus kind`.
  IMAGE: isthmus:lab
  SOFTWARE_IMAGE: isthmus-software:lab
  # Its default node image has Kubernetes 1.34.
  KIND_VERSION: v0.30.0
  GATEWAY_API: https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.3/standard-install.yaml

jobs:
  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build
        run: |
          docker build --file deploy/docker/Dockerfile --tag "$IMAGE" --build-arg ISTHMUS_COMMIT="${GITHUB_SHA::12}" .
          docker build --tag "$SOFTWARE_IMAGE" - <tests/kind/software.Dockerfile
          docker save --output images.tar "$IMAGE" "$SOFTWARE_IMAGE"
      - uses: actions/upload-artifact@v6
        with:
          name: images
          path: images.tar
          retention-days: 1
          if-no-files-found: error

  lab:
    needs: images
    strategy:
      fail-fast: false
      matrix:
        include:
          - { family: ipv4, clusters: 3, stories: "" }
          - { family: ipv6, clusters: 1, stories: services }
          - { family: dual, clusters: 1, stories: services }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      FAMILY: ${{ matrix.family }}
      CLUSTERS: ${{ matrix.clusters }}
      STORIES: ${{ matrix.stories }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: images
      - name: Install kind, and the binary from the image
        run: |
          docker load --input images.tar
          mkdir bin
          docker cp "$(docker create "$IMAGE"):/usr/bin/isthmus" bin/isthmus
          GOBIN=$PWD/bin go install "sigs.k8s.io/kind@$KIND_VERSION"
          echo "$PWD/bin" >>"$GITHUB_PATH"
          # Several clusters exhaust the default limits.
          sudo sysctl fs.inotify.max_user_instances=1024 fs.inotify.max_user_watches=524288
      - name: Create the clusters
        run: |
          echo "{kind: Cluster, apiVersion: kind.x-k8s.io/v1alpha4, networking: {ipFamily: $FAMILY}}" >kind.yaml
          isthmus kind up --clusters "$CLUSTERS" --kind-config kind.yaml --gateway-api "$GATEWAY_API"
      - name: Run the stories
        run: |
          read -ra stories <<<"$STORIES"
          isthmus kind test --software-image "$SOFTWARE_IMAGE" "${stories[@]}"
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: results-${{ matrix.family }}
          path: kind-results
