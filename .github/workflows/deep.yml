# Every stage of `cargo xtask ci` in its long form, on the pinned and the newest stable Rust.
# A test in xtask/src/ci/stages.rs fails if a stage is missing here.
name: deep

on:
  schedule:
    - cron: "23 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: 0

jobs:
  deep:
    name: ${{ matrix.stages }}, ${{ matrix.rust }} Rust
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        rust: [pinned, stable]
        stages:
          - format,tidy,clippy,features,docs,instructions,semver,oldest
          - site,deny,advisories,systems,install,publish
          - test,scenarios,compat,examples,load,benches,readme,crash,memcheck
          - receivers,balancers,browser,pages,prometheus
          - loom,sim,planted
          - kafka-shared,kafka-kfake,schemas
          - kafka-tls,kafka-acls,kafka-expiry,kafka-restarts
          - pipeline
          - handover,bank
          - kafka-mock-faults
          - kafka-faults
          - kafka-slow-requests,kafka-recovery
          - kafka-chaos
          - dist,deploy
          - rocketmq-mock-faults
          - rocketmq-4.9
          - rocketmq-5.3
          - rocketmq-5.5
          - fresh-seeds,fresh-chaos,fuzz
        # The results of these depend on the compiler's version.
        exclude:
          - { rust: stable, stages: "format,tidy,clippy,features,docs,instructions,semver,oldest" }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.stages }}
      - if: matrix.rust == 'stable'
        run: |
          rustup toolchain install stable --profile minimal
          echo RUSTUP_TOOLCHAIN=stable >> "$GITHUB_ENV"
      - run: cargo xtask ci --deep --only "$STAGES"
        env:
          STAGES: ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: record-${{ strategy.job-index }}
          path: target/ci

  # The same suites with all of their repetitions.
  search:
    name: search, ${{ matrix.only }}
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        only:
          - test,load,crash,sim,planted,instructions,semver
          - kafka-shared,kafka-restarts
          - kafka-mock-faults,kafka-faults,kafka-slow-requests
          - kafka-chaos
          - rocketmq
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: search-${{ matrix.only }}
      - run: cargo xtask search --only "$STAGES"
        env:
          STAGES: ${{ matrix.only }}
