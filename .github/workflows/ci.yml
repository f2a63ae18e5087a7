name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  debian:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      # The scripts create network namespaces and containers, and keep the files of servers in memory.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=12g,mode=1777 --tmpfs /run
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
        with:
          cache: debian
      - run: scripts/check-workflows
      # The container runs as another user than the owner of the checkout.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run

  # Not part of .ci/run, because a new advisory must not fail an unrelated change there.
  advisories:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check
          arguments: --workspace --all-features --config .config/deny.toml
          command-arguments: advisories
