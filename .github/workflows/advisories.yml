# Looks for security advisories about the dependencies. They appear without a commit, so .ci/run does not check them.
name: Advisories

on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo install --locked --debug cargo-deny@0.19.0
      - run: cargo deny --workspace check advisories
