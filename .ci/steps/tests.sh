# shellcheck shell=bash
# Steps that build the workspace and run its tests.

# The packages whose tests all run in `slow_tests`, so that `long_tests` need not optimise them.
readonly WITHOUT_LONG_TESTS=(--exclude=smalti-{base,discovery,messaging,consensus,collections,core,sim})

# The ignored tests of those packages that a guarantee names.
readonly GUARANTEE_TESTS=(a_partial_partition_stops_only_the_members_without_the_leader
    recorded_faults_replay_without_the_plan)

# The README's first command.
quickstart() {
    cargo run --locked -p smalti-examples
}

# The README's second command, which runs the quick tier.
quick_tests() {
    cargo test --locked --no-fail-fast 2>&1 | tee "$LOGS/quick_tests"
    if grep -aE '(^|\.\.\. )error:' "$LOGS/quick_tests"; then
        echo "the tests have passed, but these lines look like failures" >&2
        return 1
    fi
}

# Runs the tests of guarantees that neither `quick_tests` nor `long_tests` runs.
guarantee_tests() {
    cargo test --locked --tests -- --ignored "${GUARANTEE_TESTS[@]}" >"$LOGS/guarantee_tests" 2>&1 ||
        { cat "$LOGS/guarantee_tests" && return 1; }
    local test
    for test in "${GUARANTEE_TESTS[@]}"; do
        grep "::$test \.\.\. ok$" "$LOGS/guarantee_tests"
    done
}

# Builds the binaries for the following steps. Including an example gives the dependencies the same
# features as in the `long_tests` step, so Cargo reuses that build.
programs() {
    cargo build "${LONG[@]}" --bin={smalti,campaign,nemesis,paths,flags,tdx-example} \
        --example={bootstrap,group-chat,telemetry,variant}
}

# Runs the binaries of the quick tier again, with their slow tests and all seeds. Building them with
# optimisation would take longer than it saves.
slow_tests() {
    SMALTI_TIER=long cargo test --locked --no-fail-fast -- --include-ignored 2>&1 | tee "$LOGS/slow_tests"
}

# Runs the tests of all other packages, and of the default members that have optional tests.
long_tests() {
    # Some tests run examples.
    programs
    SMALTI_TIER=long cargo test "${LONG[@]}" "${WITHOUT_LONG_TESTS[@]}" --no-fail-fast --tests \
        -- --include-ignored --skip a_buggy_service_fails 2>&1 | tee "$LOGS/long_tests"
}

# Runs the examples of the API reference, the README and the book.
doctests() {
    cargo test "${LONG[@]}" --no-fail-fast --doc 2>&1 | tee "$LOGS/doctests"
}

# Tests the errors of options whose feature is disabled. This rebuilds most dependencies.
disabled_features() {
    cargo check --locked -p smalti --no-default-features
    cargo test --locked -p smalti --no-default-features --test basic features::
    # Without the simulator's feature `intercept`, an unmodified application must not repeat.
    if cargo test --locked -p smalti-sim-integration --no-default-features --features long \
        an_unmodified_service >"$LOGS/intercept" 2>&1; then
        echo "the test of the feature intercept passes without it" >&2
        return 1
    fi
    grep 'not deterministic\|do not repeat' "$LOGS/intercept"
    [[ $(grep -c 'are not simulated' "$LOGS/intercept") == 1 ]]
}

# Searches the large configurations of the protocol models.
large_models() {
    SMALTI_LARGE_MODELS=1 cargo test --locked --release -p smalti-consensus --test integration models:: -- --include-ignored
}

# Checks that 500 groups recover from an overload that saturates their links.
many_groups() {
    SMALTI_OVERLOAD_GROUPS=500 cargo test "${LONG[@]}" --test integration groups::overload::all_groups_recover -- --nocapture
}

# Adds a member to a group with more than 4 GiB of state. Requires 15 GB of disk and 5 GB of memory.
huge_state() {
    cargo test "${LONG[@]}" --bench huge_state
}

# Checks the formula for a container's memory limit with 100 MB of state.
memory() {
    cargo test "${LONG[@]}" --bench memory
    cargo test "${LONG[@]}" --bench memory -- structs small
    cargo test "${LONG[@]}" --bench memory -- in-memory
}

# Measures how many of 100 seeds detect each bug of the shop example, and runs 500 seeds without a
# bug.
shop() {
    SHOP_SEEDS=100 SMALTI_SEEDS=$(seed_range 500) cargo test --locked --release -p shop -- --show-output |
        grep -E ' seeds|^test '
}

# Runs the README's simulation, which must find a bug. The command that it prints must replay it.
readme_simulation() {
    local cause replay
    cargo test --locked -p shop -- --ignored 2>&1 | tee "$LOGS/found" || true
    cause=$(grep -m 1 -E '^seed [0-9]+ failed at ' "$LOGS/found")
    replay=$(sed -n 's/^replay the full run: //p' "$LOGS/found")
    bash -c "$replay" >"$LOGS/replayed" 2>&1 || true
    grep -F "${cause#* failed at }" "$LOGS/replayed"
}

# Runs the loops of the book under faults, with more seeds than the `long_tests` step.
book_loops() {
    SMALTI_SEEDS=$(seed_range 8) cargo test "${LONG[@]}" --test integration loops::
}

# The steps overlap, so the sum of their counts would be misleading.
counts() {
    local name
    for name in quick_tests guarantee_tests slow_tests long_tests doctests; do
        [[ -e $LOGS/$name ]] || continue
        awk -v name="$name" '/^test result:/ { passed += $4; failed += $6 }
            END { printf "%s: %d passed, %d failed\n", name, passed, failed }' "$LOGS/$name"
    done
}
