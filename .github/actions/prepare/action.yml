name: Prepare
description: Installs Rust, Node.js and micromamba, and restores the cache. scripts/need installs everything else.

inputs:
  cache:
    description: Name of the cache, one for each system. Without a name, no cache is used.
    default: ''

runs:
  using: composite
  steps:
    # Also sets CARGO_HOME.
    - uses: dtolnay/rust-toolchain@master
      id: rust
      with:
        toolchain: 1.100.0
        components: clippy, rustfmt
    # That of Debian 12 is too old to build the dashboard.
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # In a container, the clone belongs to another user.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - if: inputs.cache != ''
      uses: actions/cache@v4
      with:
        key: ${{ inputs.cache }}-${{ steps.rust.outputs.cachekey }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/need') }}
        path: |
          ${{ env.CARGO_HOME }}/registry
          ${{ env.CARGO_HOME }}/bin/cargo-nextest
          ${{ env.CARGO_HOME }}/bin/cargo-deny
          ${{ env.CARGO_HOME }}/bin/mdbook
          target/debug/build
          target/postgres
