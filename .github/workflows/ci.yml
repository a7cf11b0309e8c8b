# Checks every pull request. The release workflow runs it before it publishes anything.
name: CI

on:
  pull_request:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  verify:
    runs-on: ubuntu-24.04
    # .ci/run installs its tools as root on Debian. Tests create network namespaces and loop devices.
    container:
      # Pinned, because each release of clippy has new lints.
      image: rust:1.100-bookworm
      options: --privileged --init --volume /dev:/dev
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Verify
        run: |
          # The checkout belongs to the runner's user.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          .ci/run

  rustdoc:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check the links
        env:
          RUSTDOCFLAGS: --cfg tokio_unstable --deny rustdoc::broken_intra_doc_links
        run: cargo doc --locked --workspace --lib --no-deps --keep-going

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build
        run: rustup default 1.100 && cargo build --locked --package cli
      - name: Run commands that need no region
        run: |
          target/debug/isthmus version
          target/debug/isthmus install --region eu >manifests.yaml
          grep -q StatefulSet manifests.yaml
      - name: Check that a daemon asks for Linux
        run: (! target/debug/isthmus registry 2>&1) | grep 'needs Linux'
