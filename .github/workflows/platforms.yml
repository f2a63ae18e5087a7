name: Platforms

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# make demo-versions balances a load and survives a failover with each PostgreSQL from 13 to 18.
jobs:
  linux:
    name: ${{ matrix.image }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - image: ubuntu:24.04
            install: apt-get update && apt-get install -y ca-certificates curl git make
          - image: rockylinux/rockylinux:9
            install: dnf install -y git gzip make tar
    container:
      image: ${{ matrix.image }}
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=12g,mode=1777
    steps:
      - run: ${{ matrix.install }}
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
        with:
          cache: ${{ matrix.image }}
      - run: make demo-check demo-versions
      # With the PostgreSQL of the distribution.
      - run: make test

  macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
        with:
          cache: macos
      - run: make demo-versions
      - run: make test
