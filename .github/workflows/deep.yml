# The release check, and the search on the pinned and the newest stable Rust.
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
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: release-check
      # A cached record would let the check leave out stages.
      - run: rm -rf target/ci
      - run: cargo xtask release --check
      - run: cargo xtask ci --only advisories
        if: ${{ !cancelled() }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: record-release-check
          path: target/ci

  search:
    name: ${{ matrix.only }}, ${{ matrix.rust }} Rust
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        rust: [pinned, stable]
        only:
          - instructions,oldest
          - systems,install,deploy
          - test,load,benches,crash
          - receivers,balancers,browser,pages
          - sim,planted
          - kafka-shared,kafka-kfake,schemas
          - kafka-tls,kafka-acls,kafka-expiry,kafka-restarts
          - pipeline
          - kafka-mock-faults,kafka-faults,kafka-slow-requests
          - kafka-chaos
          - rocketmq-mock-faults,rocketmq-4.9
          - rocketmq-5.3
          - rocketmq-5.5
          - fresh-seeds,fresh-chaos,fuzz
        # The results of these depend on the compiler's version.
        exclude:
          - { rust: stable, only: "instructions,oldest" }
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.only }}
      - if: matrix.rust == 'stable'
        run: |
          rustup toolchain install stable --profile minimal
          echo RUSTUP_TOOLCHAIN=stable >> "$GITHUB_ENV"
      - run: cargo xtask search --only "$STAGES"
        env:
          STAGES: ${{ matrix.only }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: record-${{ strategy.job-index }}
          path: target/ci
