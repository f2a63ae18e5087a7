name: Nightly tests

on:
  schedule:
    - cron: '43 0 * * *'
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # The steps of `make test-long` that use the debug build, and the packages.
        step: [test, test-hosts, test-interop, 1-processor, 16-processors, portable, packages]
    container:
      image: rust:1.100-bookworm
      # The scripts create network namespaces and containers, and keep the files of servers in memory.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=12g,mode=1777 --tmpfs /run
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
        with:
          cache: debian
      - run: scripts/test-long ${{ matrix.step }}
