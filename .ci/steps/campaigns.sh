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
    # This range reaches every required point, some of which only one in 2,000 seeds reaches.
    "$FAST/campaign" run api --seeds 1030..3330
}

# Checks that a seed gives the same run in another process, and alongside other seeds.
determinism() {
    local scenario
    for scenario in "${SCENARIOS[@]}"; do
        "$FAST/campaign" check-determinism "$scenario" --seeds 0..1
    done
    for scenario in "${RAFT_SCENARIOS[@]}" api availability; do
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

# Compares the trace hashes of the named scenarios, or of all, with those of another commit. A move
# or a rename must not change any hash. The other commit's binary and hashes are cached in
# target/hashes. CAMPAIGN names a binary to use instead of the current build.
hashes() {
    local commit other cache scenario seed status=0
    commit=$(git rev-parse --verify "${1:?usage: .ci/run hashes REVISION [SCENARIO...]}^{commit}")
    shift
    # The slowest scenarios come first, so that all cores finish at about the same time. The other
    # `api-` scenarios only select worlds that are frequent in `api`.
    (($# > 0)) ||
        set -- "${LARGE_SCENARIOS[@]}" "${SCENARIOS[@]}" "${RAFT_SCENARIOS[@]}" api-creation api
    other=target/hashes/campaign-$commit
    cache=target/hashes/traces-$commit
    [[ -x $other ]] || build_campaign "$commit" "$other"
    [[ -n ${CAMPAIGN-} ]] || programs
    mkdir -p "$cache" "$LOGS/traces"
    export -f record_hash
    for scenario; do
        for seed in $(compared_seeds "$scenario"); do
            printf '%s\0' "$other" "$cache" "$scenario" "$seed"
            printf '%s\0' "${CAMPAIGN:-$FAST/campaign}" "$LOGS/traces" "$scenario" "$seed"
        done
    done | xargs -0 -n 4 -P "$(nproc)" bash -c 'record_hash "$@"' record_hash || status=1
    for scenario; do
        same_hashes "$scenario" "$cache" "$LOGS/traces" || status=1
    done
    return "$status"
}

# Builds the campaign binary of a commit, and copies it to a path.
build_campaign() {
    mkdir "$LOGS/source"
    # Cargo detects changes by modification time, so the extracted files get the current time.
    git archive "$1" | tar -xm -C "$LOGS/source"
    cargo build --locked --profile long -p smalti-sim-tests --bin campaign \
        --config 'profile.long.inherits="dev"' --config profile.long.opt-level=1 \
        --manifest-path "$LOGS/source/Cargo.toml" --target-dir target/hashes/build
    cp target/hashes/build/long/campaign "$2"
}

# Prints the seeds of a scenario that `hashes` compares.
compared_seeds() {
    local count=3
    case $1 in
        system | api-creation) count=20 ;;
        api | api-*) count=500 ;;
    esac
    [[ " ${LARGE_SCENARIOS[*]} " != *" $1 "* ]] || count=1
    seq 0 $((count - 1))
}

# Writes the trace hash of one seed to a file in a directory, unless that file exists. Each seed has
# its own file, so a cache remains valid if the compared seeds change. A failed run leaves no file.
record_hash() {
    local binary=$1 file=$2/$3.$4 scenario=$3 seed=$4 output hash
    [[ ! -s $file ]] || return 0
    # A saved world would replace that of the seed.
    if output=$(env -u SMALTI_WORLD "$binary" replay "$scenario" --seed "$seed" 2>&1) &&
        hash=$(sed -n 's/^trace hash: //p' <<<"$output" | grep .); then
        echo "$hash" >"$file"
    else
        echo "$binary replay $scenario --seed $seed: $(tail -n 3 <<<"${output:-no output}")" >&2
        return 1
    fi
}

# Compares the hashes of a scenario in two directories, and prints the result.
same_hashes() {
    local seed same=0 different=() failed=()
    for seed in $(compared_seeds "$1"); do
        if [[ ! -s $2/$1.$seed || ! -s $3/$1.$seed ]]; then
            failed+=("$seed")
        elif cmp -s "$2/$1.$seed" "$3/$1.$seed"; then
            same=$((same + 1))
        else
            different+=("$seed")
        fi
    done
    echo "$1: $same same, ${#different[@]} different, ${#failed[@]} failed"
    ((${#different[@]} == 0)) || echo "    DIFFERENT seeds: ${different[*]}"
    ((${#failed[@]} == 0)) || echo "    FAILED seeds: ${failed[*]}"
    ((${#different[@]} + ${#failed[@]} == 0))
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
    "${run[@]}" availability --seeds "$(seed_range 3000)"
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
