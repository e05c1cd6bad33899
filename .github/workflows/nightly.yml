name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        script: [.ci/full, ./test sweep]
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      # The tests of packages and links create namespaces and cgroups.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The previous release is built from history.
          fetch-depth: 0
      - uses: ./.github/actions/tools
      - run: ${{ matrix.script }}

  oldest-rust:
    runs-on: ubuntu-24.04
    # The rust-version of Cargo.toml.
    container: rust:1.93-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo check --locked
