# shellcheck shell=bash
# Steps that run seeded campaigns and the fuzzers.

# The seeds of the short campaigns.
readonly SEEDS=0..4 SEEDS_OF_SYSTEM=0..20
readonly SCENARIOS=(system discovery-churn overlay-churn overlay-steady clocks groups-slow-links)
readonly RAFT_SCENARIOS=(raft-chaos raft-small)
readonly LARGE_SCENARIOS=(overlay-scale streams-crowd groups-late-node)
# At least one scenario for each level of simulation.
readonly REPLAYED=(discovery-churn overlay-churn raft-chaos system api)

campaign() {
    local scenario
    "$FAST/campaign" run system --seeds "$SEEDS_OF_SYSTEM"
    for scenario in "${SCENARIOS[@]:1}"; do
        "$FAST/campaign" run "$scenario" --seeds "$SEEDS"
    done
    # Only every third seed of this scenario has packet faults without churn.
    "$FAST/campaign" run discovery-churn --seeds 4..12
    "$FAST/campaign" run streams-crowd --seeds 0..1
    "$FAST/campaign" run raft-chaos --seeds 0..30
    # With fewer seeds, a campaign does not check its required coverage points.
    "$FAST/campaign" run raft-small --seeds 0..1000
    "$FAST/campaign" run api --seeds 0..2500
}

# Checks that a seed gives the same run in another process, and alongside other seeds.
determinism() {
    local scenario
    for scenario in "${SCENARIOS[@]}"; do
        "$FAST/campaign" check-determinism "$scenario" --seeds 0..1
    done
    for scenario in "${RAFT_SCENARIOS[@]}" api; do
        "$FAST/campaign" check-determinism "$scenario" --seeds 0..30
    done
    same_traces "$FAST" "in another process"
}

# Checks that a seed gives the same run with less optimisation.
unoptimised() {
    cargo build --locked -p smalti-sim-tests --bin campaign
    same_traces target/debug "in debug"
}

# Compares the traces of the campaign binary in a directory with those of the optimised build.
same_traces() {
    local scenario
    for scenario in "${REPLAYED[@]}"; do
        trace "$FAST" "$scenario" >"$LOGS/first"
        trace "$1" "$scenario" >"$LOGS/second"
        same_trace "$scenario $2" "$LOGS/first" "$LOGS/second"
    done
}

# Prints all events of one seed, and their hash.
trace() {
    "$1/campaign" replay "$2" --seed 1 --dump | grep -E '^ *[0-9]+ [0-9]+\.[0-9]{9} |^trace hash:'
}

# Fails with the first event in which two traces differ.
same_trace() {
    if cmp -s "$2" "$3"; then
        echo "$1: the same $(($(wc -l <"$2") - 1)) events, $(tail -n 1 "$2")"
        return
    fi
    echo "$1: the traces differ, starting here" >&2
    diff "$2" "$3" | awk '/^</ && !once++ || /^>/ && !then++' >&2 || true
    return 1
}

# Compares the trace hashes of a few seeds of every scenario with those of another commit. A move or
# a rename must not change any hash. The other commit's binary is cached in target/hashes.
hashes() {
    local commit other scenario seed before after differences=0
    commit=$(git rev-parse --verify "${1:?usage: .ci/run hashes REVISION}^{commit}")
    other=target/hashes/campaign-$commit
    if [[ ! -x $other ]]; then
        mkdir "$LOGS/source"
        # Cargo detects changes by modification time, so the extracted files get the current time.
        git archive "$commit" | tar -xm -C "$LOGS/source"
        cargo build --locked --profile long -p smalti-sim-tests --bin campaign \
            --config 'profile.long.inherits="dev"' --config profile.long.opt-level=1 \
            --manifest-path "$LOGS/source/Cargo.toml" --target-dir target/hashes/build
        cp target/hashes/build/long/campaign "$other"
    fi
    if [[ -z ${CAMPAIGN-} ]]; then
        programs
    fi
    for scenario in "${SCENARIOS[@]}" "${RAFT_SCENARIOS[@]}" "${LARGE_SCENARIOS[@]}"; do
        for seed in 0 1 2; do
            before=$(trace_hash "$other" "$scenario" "$seed")
            after=$(trace_hash "${CAMPAIGN:-$FAST/campaign}" "$scenario" "$seed")
            if [[ $before == "$after" ]]; then
                echo "$scenario, seed $seed: same ($after)"
            else
                echo "$scenario, seed $seed: DIFFERENT ($before before, $after now)"
                differences=$((differences + 1))
            fi
            [[ " ${LARGE_SCENARIOS[*]} " != *" $scenario "* ]] || break
        done
    done
    ((differences == 0))
}

trace_hash() {
    "$1" replay "$2" --seed "$3" | sed -n 's/^trace hash: //p' | grep .
}

# Searches the campaigns for a seed that detects each deliberate bug.
mutants() {
    programs
    "$FAST/campaign" mutants --starts 1
}

# Prints a range with the given number of seeds, which begins with FIRST_SEED.
seed_range() {
    echo "${FIRST_SEED:-0}..$((${FIRST_SEED:-0} + $1))"
}

# Runs more seeds of the scenarios. Each starts no further seed after SCENARIO_TIME (default 1h).
long_campaign() {
    programs
    local scenario run=("$FAST/campaign" run --for "${SCENARIO_TIME:-1h}")
    for scenario in "${SCENARIOS[@]}"; do
        "${run[@]}" "$scenario" --seeds "$(seed_range 300)"
    done
    "${run[@]}" raft-chaos --seeds "$(seed_range 1000)"
    "${run[@]}" raft-small --seeds "$(seed_range 5000)"
    "${run[@]}" api --seeds "$(seed_range 10000)"
    for scenario in overlay-scale streams-crowd; do
        "${run[@]}" "$scenario" --seeds "$(seed_range 1)"
    done
}

# Runs libFuzzer on each target in FUZZ_TARGETS for FUZZ_SECONDS, and prunes its corpus. The defaults
# are all targets and 30 s. A failing input is saved in fuzz/artifacts.
fuzz() {
    command -v c++ >/dev/null || install g++
    local target targets
    read -ra targets <<<"${FUZZ_TARGETS:-$(basename -s .rs fuzz/fuzz_targets/*.rs | xargs)}"
    for target in "${targets[@]}"; do
        case $target in
            raft) fuzzer_detects raft CommitOldTermByCount ;;
            catalog_merge) fuzzer_detects catalog_merge TransitTimeIgnored ;;
        esac
        fuzz/run "$target" --seconds "${FUZZ_SECONDS:-30}"
        fuzz/run "$target" --prune
    done
}

# Checks that a target finds a deliberate bug from an empty corpus.
fuzzer_detects() {
    if fuzz/run "$1" --mutant "$2" -seed=1 -runs=2000 "-artifact_prefix=$LOGS/" >"$LOGS/fuzz" ||
        ! grep -q '^replay:' "$LOGS/fuzz"; then
        cat "$LOGS/fuzz"
        echo "$1 has not detected $2" >&2
        return 1
    fi
    rm "$(awk '/^replay:/ { print $NF }' "$LOGS/fuzz")"{,.log}
    echo "$1 has detected $2"
}
