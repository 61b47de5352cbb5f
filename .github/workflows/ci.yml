# The checks of each change: the short run of `cargo xtask ci`, and the short form of those deep stages
# that take minutes. `cargo xtask ci --list` names the stages, and they run the same locally.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_INCREMENTAL: 0

jobs:
  short:
    name: short run, ${{ matrix.rust }} Rust
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        rust: [pinned, stable]
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: short-${{ matrix.rust }}
      - if: matrix.rust == 'pinned'
        run: cargo xtask ci
      # Formatting and lints change with each release of Rust, so only the pinned one decides them.
      - if: matrix.rust == 'stable'
        run: |
          rustup toolchain install stable --profile minimal
          RUSTUP_TOOLCHAIN=stable cargo xtask ci --from test

  samples:
    name: ${{ matrix.stages }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stages:
          - docs,site,deploy,deny,advisories
          - planted,flow-control,readme,loom,instructions,memcheck
          - kafka-tls,kafka-acls,kafka-expiry,kafka-restarts
          - kafka-faults,kafka-recovery,kafka-chaos
          - rocketmq-5.3-secure,rocketmq-5.3-proxy
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.stages }}
      - run: cargo xtask ci --only "$STAGES"
        env:
          STAGES: ${{ matrix.stages }}
