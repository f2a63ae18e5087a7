name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  nightly:
    uses: ./.github/workflows/nightly.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The scripts create network namespaces and containers, and keep the files of servers in memory.
      options: --privileged --init --tmpfs /dev/shm:rw,exec,size=12g,mode=1777 --tmpfs /run
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: make dist dist-check
        env:
          TAG: ${{ github.ref_name }}
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error

  # Each system resolves the dependencies of its package, and runs the program.
  install:
    name: ${{ matrix.image }}
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        include:
          - image: ubuntu:24.04
            install: apt-get update && apt-get install -y ./files/*.deb
          - image: rockylinux/rockylinux:9
            install: dnf install -y ./files/*.rpm
    container:
      image: ${{ matrix.image }}
      options: --init
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release-files
          path: files
      - run: ${{ matrix.install }}
      - run: PROGRAM=/usr/sbin/pgbalancer scripts/demo --check

  publish:
    needs: [test, nightly, install]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release-files
          path: files
      - run: >-
          gh release create "$GITHUB_REF_NAME" files/* --verify-tag --title "pgbalancer ${GITHUB_REF_NAME#v}"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/doc/changelog.md)."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
