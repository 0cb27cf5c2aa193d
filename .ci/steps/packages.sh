# shellcheck shell=bash
# Steps that use the crates as an application does.

readonly PUBLISHED=(smalti{,-base,-discovery,-messaging,-consensus,-collections,-core,-sim,-cli})
# The unpacked packages, and an application that uses them.
readonly PACKAGED=$PWD/target/packaged

# Packages the published crates, unpacks them, and checks their contents.
packages() {
    local name file size archive
    cargo package --quiet --locked --no-verify --allow-dirty "${PUBLISHED[@]/#/--package=}"
    rm -rf "$PACKAGED/crates"
    for name in "${PUBLISHED[@]}"; do
        archive=target/package/$name-$(manifest version).crate
        mkdir -p "$PACKAGED/crates/$name"
        # Cargo detects changes by modification time, so the extracted files get the current time.
        tar -xmzf "$archive" -C "$PACKAGED/crates/$name" --strip-components 1
        for file in README.md LICENSE-APACHE LICENSE-MIT; do
            cmp "$file" "$PACKAGED/crates/$name/$file"
        done
        size=$(($(wc -c <"$archive") / 1024))
        echo "$name: $size KiB; the maximum is 1024"
        ((size <= 1024))
    done
}

# Builds the packaged crates with the latest versions of their dependencies. Then tests an
# application against them, on a real node and in the simulator, and replays a shrunk failure.
external_crate() (
    packages
    local name file application=$PACKAGED/simulated-service
    mkdir -p "$PACKAGED/.cargo" "$application"
    {
        echo '[patch.crates-io]'
        for name in "${PUBLISHED[@]}"; do
            echo "$name.path = 'crates/$name'"
        done
    } | grep -v smalti-cli >"$PACKAGED/.cargo/config.toml"
    rm -rf "$application"/{src,tests,Cargo.lock}
    cp -r examples/simulated-service/{src,tests} "$application"
    sed "s/path = \"[^\"]*\"/version = '=$(manifest version)'/" examples/simulated-service/Cargo.toml \
        >"$application/Cargo.toml"

    cd "$PACKAGED/crates"
    printf '[workspace]\nresolver = "3"\nmembers = ["smalti*"]\n' >Cargo.toml
    cargo check --workspace --all-features --target-dir ../check
    cd "$application"
    cargo test -- --nocapture 2>&1 | tee "$LOGS/external"
    file=$(sed -n 's/.*SMALTI_REPLAY=\([^ ]*\) .*/\1/p' "$LOGS/external" | tr -d "'")
    SMALTI_REPLAY=$file SMALTI_LOG=off cargo test --test http -- --exact racy
)

# Checks the book's table of crates, and `check_isolated` under nextest.
third_party_crates() (
    require cargo-nextest
    local target=$PWD/target/third-party-crates
    cd examples/third-party-crates
    rm -f Cargo.lock
    cargo fmt --check
    cargo test --target-dir "$target" -- --show-output | grep -v '^order '
    cargo nextest run --target-dir "$target" the_service_runs
)

# Follows Getting started and the two tutorials, with the latest versions of the dependencies.
# The tests must reuse the protocol crates and the procedural macros of the first build.
tutorial() (
    .ci/tutorial "$LOGS/tutorial"
    if prebuilt actionlint; then
        actionlint "$LOGS/tutorial/bank/simulations.yml"
    else
        echo "the book's workflow is not linted: this requires micromamba or actionlint"
    fi
    export CARGO_TARGET_DIR=$LOGS/tutorial/bank/target SMALTI_REGRESSIONS=off
    cd "$LOGS/tutorial/jobs"
    cargo add serde --features derive
    cargo build
    cargo test --no-run --message-format json >"$LOGS/units"
    if grep '"fresh":false' "$LOGS/units" |
        grep -E '"kind":\["proc-macro"\]|#smalti-(base|discovery|messaging|consensus|collections)@'; then
        echo "the tests have compiled these crates" >&2
        return 1
    fi
    cargo test
)
