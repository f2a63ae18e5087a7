name: Long tests

on:
  schedule:
    - cron: '17 1 * * 6'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        command:
          - make test-long
          # The expensive cases, with the versions of PostgreSQL that .ci/run leaves out.
          - make test-interop PGBALANCER_SERVERS='14 16'
          - make test-interop PGBALANCER_SERVERS='17 18'
          # The first tier with these versions.
          - for version in 13 14 16 17 18; do make test PGVERSION=$version || exit; done
    container:
      image: rust:1.100-bookworm
      # The scripts create network namespaces and containers, and keep the files of servers in memory.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=12g,mode=1777 --tmpfs /run
    steps:
      - uses: actions/checkout@v4
        with:
          # The test of the upgrade builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
        with:
          cache: debian
      - run: ${{ matrix.command }}
