name: setup
description: Installs what the stages of `cargo xtask ci` need, and caches downloads and tools
inputs:
  cache:
    description: Tells the caches of different jobs apart
    required: true
runs:
  using: composite
  steps:
    - uses: actions/setup-java@v6
      with:
        distribution: temurin
        java-version: 25
    - uses: actions/setup-go@v7
      with:
        go-version-file: xtask/src/integration/kafka/kfake/go.mod
        cache: false
    - run: sudo apt-get update && sudo apt-get install -y valgrind
      shell: bash
    - id: key
      # A cache key must not contain a comma.
      run: echo "name=${NAME//,/+}" >> "$GITHUB_OUTPUT"
      shell: bash
      env:
        NAME: ${{ inputs.cache }}
    - uses: actions/cache@v6
      with:
        path: |
          ~/.cargo/registry
          ~/.m2/repository
          target/tools/bin
          target/tools/.crates.toml
        key: ${{ runner.os }}-${{ runner.arch }}-${{ steps.key.outputs.name }}-${{ hashFiles('Cargo.lock', 'xtask/src/ci/nextest.rs') }}
        restore-keys: ${{ runner.os }}-${{ runner.arch }}-${{ steps.key.outputs.name }}-
