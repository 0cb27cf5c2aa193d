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
      # The fault injection steps create network namespaces.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # The number of commits is the seed of the `nemesis` step.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.name }}
      - run: .ci/run ${{ matrix.steps }}
