name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    # .ci/setup installs Debian's packages. The tests of failing disks mount file systems.
    container:
      image: rust:1.100.1-bookworm
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v7
        with:
          # Some tests take an earlier release from the history.
          fetch-depth: 0
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  # .ci/run tests only the build with the optional features.
  default-features:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install --no-self-update
      - run: cargo test --locked --no-fail-fast

  core-and-sandbox:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v7
      # Installs the version and the targets of rust-toolchain.toml.
      - run: rustup toolchain install --no-self-update
      - run: cargo test --locked --no-fail-fast --package proglog --package proglog-sandbox
