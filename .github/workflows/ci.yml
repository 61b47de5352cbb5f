# Each job runs some CI stages. `cargo xtask ci --list` names them, and they run the same locally.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "23 3 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    name: ${{ matrix.name }}
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: "lint", stages: "format,tidy,clippy,docs,site,deny" }
          - { name: "test", stages: "test,compat,examples,load,benches,readme" }
          - { name: "proof", stages: "loom,sim,planted,crash" }
          - { name: "counts", stages: "instructions,memcheck,prometheus" }
          - { name: "fuzz", stages: "fuzz" }
          - { name: "kafka", stages: "kafka" }
          - { name: "rocketmq", stages: "rocketmq" }
          - { name: "publish", stages: "publish,semver" }
          - { name: "other systems", stages: "systems", options: "--deep" }
          - { name: "oldest versions", stages: "oldest", options: "--deep" }
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-java@v4
        if: contains(fromJSON('["kafka", "rocketmq"]'), matrix.name)
        with:
          distribution: temurin
          java-version: 17
      - run: sudo apt-get update && sudo apt-get install -y valgrind
        if: matrix.name == 'counts'
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            ~/.m2/repository
            target/tools
          key: ${{ matrix.name }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: ${{ matrix.name }}-
      - run: cargo xtask ci --only "${{ matrix.stages }}" ${{ matrix.options }}
