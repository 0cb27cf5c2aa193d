name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  run:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: default, steps: "" }
          - { name: rust-version, steps: rust_version }
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # A fixed version, because each release of Rust adds lints.
      image: rust:1.95-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.name }}
      - run: .ci/run ${{ matrix.steps }}

  platform:
    name: ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.95"
      RUSTFLAGS: -D warnings
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install ${{ env.RUSTUP_TOOLCHAIN }} --profile minimal --no-self-update
      - uses: Swatinem/rust-cache@v2
      # The two commands of the README.
      - run: cargo run --locked -p smalti-examples
      - run: cargo test --locked --no-fail-fast
      - name: Test the interception of macOS
        if: runner.os == 'macOS'
        run: cargo test --locked --no-fail-fast --features smalti-sim/intercept-macos
