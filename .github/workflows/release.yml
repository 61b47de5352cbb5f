# Builds and checks the packages of each platform. For a tag, it attaches them to a draft release.
# It uploads nothing to a package index or a container registry.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    name: ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    steps:
      - uses: actions/checkout@v7
      # For the broker of --check.
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      # The image gets the current glibc and CA certificates.
      - if: runner.os == 'Linux'
        run: sudo apt-get update
      - run: cargo xtask dist --check
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: ls target/dist/keylane-"${GITHUB_REF_NAME#v}"-*.tar.gz
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/dist
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
      - name: Join the checksums, and verify them
        run: |
          mkdir release
          cat packages-*/SHA256SUMS > release/SHA256SUMS
          mv packages-*/keylane-* release
          cd release && sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
