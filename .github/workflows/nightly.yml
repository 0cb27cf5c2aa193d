name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    # An explicit shell enables `pipefail`.
    shell: bash

jobs:
  seeds:
    name: seeds (${{ matrix.scenario }})
    strategy:
      fail-fast: false
      matrix:
        # The time limit applies to each scenario.
        include:
          - { scenario: system, time: 60m }
          - { scenario: api, time: 60m }
          - { scenario: raft-chaos, time: 60m }
          - { scenario: raft-small, time: 60m }
          - { scenario: all, time: 4m }
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: release
      - name: Run new seeds
        # Each run of the workflow has its own range, which a rerun repeats.
        run: |
          first=$((GITHUB_RUN_NUMBER * 10000000))
          echo "Commit $GITHUB_SHA, seeds from $first" | tee campaign.log
          cargo run --locked --release -p smalti-sim-tests --bin campaign -- run ${{ matrix.scenario }} \
            --seeds "$first..$((first + 10000000))" --for ${{ matrix.time }} | tee -a campaign.log
      - name: List the failing seeds
        if: failure()
        run: grep -E '^Commit|failed' campaign.log | sed -n '1,100s/^/    /p' >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: seeds-${{ matrix.scenario }}
          path: campaign.log

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: fuzz
      - name: Continue with the corpus of the previous run
        uses: actions/cache@v4
        with:
          path: target/fuzz/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      - name: Fuzz each target, and prune its corpus
        run: FUZZ_SECONDS=300 .ci/run fuzz
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: fuzz-inputs
          path: fuzz/artifacts

  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      steps: ${{ steps.list.outputs.steps }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        # `kubernetes` requires cgroup v1, which hosted runners lack. The others have their own jobs.
        run: |
          steps=$(.ci/run --list long | grep -vxE 'kubernetes|containers|fuzz|rust_version' | jq -Rcn '[inputs]')
          echo "steps=$steps" >>"$GITHUB_OUTPUT"

  long:
    name: ${{ matrix.step }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.list.outputs.steps) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # The fault injection steps create network namespaces.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          # `upgrade` builds the baseline commit, and the number of commits is the seed of `nemesis`.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: long
      - run: .ci/run programs ${{ matrix.step }} 2>&1 | tee step.log
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: step-${{ matrix.step }}
          path: step.log

  # This step uses the runner's Docker Engine, so it runs outside a container.
  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run programs containers
