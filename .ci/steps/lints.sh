# shellcheck shell=bash
# Steps that check the sources and the dependencies without running them.

format() {
    cargo fmt --all --check
}

# Lints the GitHub workflows and the shell scripts.
workflows() {
    if ! command -v micromamba >/dev/null && ! type actionlint shellcheck &>/dev/null; then
        echo "workflows is skipped: it requires micromamba, or actionlint and shellcheck"
        return
    fi
    prebuilt actionlint
    prebuilt shellcheck
    actionlint .github/workflows/*.yml
    shellcheck --external-sources --check-sourced .ci/{run,nat-traversal} fuzz/{run,instrument} \
        examples/tdx/{image,init,launcher}
}

# Checks the licences, sources and security advisories of all dependencies.
deny() {
    require cargo-deny
    cargo deny --version
    if timeout 120 cargo deny fetch db; then
        cargo deny --locked check
    else
        echo "advisories are skipped: their database is unreachable"
        cargo deny --locked check bans licenses sources
    fi
}

lints() {
    cargo clippy --locked --workspace --all-targets --features smalti-sim-integration/long -- -D warnings
}

# Prints the crates that a selection of packages compiles, with their features.
crates() {
    cargo tree --locked --edges normal,build --prefix none --format '{p} {f}' "$@" | sed 's/ (\*)$//' | sort -u
}

# Checks that applications get no features of tests, and that no change of features causes a rebuild.
features() {
    local crates
    crates -p smalti -p smalti-examples >"$LOGS/library"
    if grep -E '[ ,](testing|test-util)(,|$)' "$LOGS/library"; then
        echo "an application or the quickstart enables these features of tests" >&2
        return 1
    fi
    # Tokio gains `test-util`. Any other change would rebuild more than the crates that use tokio.
    if comm -23 <(crates -p smalti) <(crates -p smalti -p smalti-sim) | grep -v '^tokio v'; then
        echo "smalti-sim changes the features of these crates; enable them in smalti too" >&2
        return 1
    fi
    crates=$(cargo tree --locked -p smalti -e normal,build --prefix none | cut -d ' ' -f 1,2 | sort -u | wc -l)
    echo "smalti compiles $crates crates with its default features; the maximum is 133"
    ((crates <= 133))
    crates --edges dev --workspace "${LONG_FEATURES[@]}" >"$LOGS/built"
    crates --edges dev --workspace "${LONG_FEATURES[@]}" "${WITHOUT_LONG_TESTS[@]}" >"$LOGS/tested"
    if comm -13 "$LOGS/built" "$LOGS/tested" | grep .; then
        echo "long_tests would rebuild these crates, because it excludes a package that enables features" >&2
        return 1
    fi
}

# Checks the published crates with the oldest Rust version that they support.
rust_version() {
    local version prefix cargo
    version=$(manifest rust-version)
    prefix=$PWD/target/tools/rust-$version
    if command -v micromamba >/dev/null; then
        [[ -d $prefix ]] || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "rust=$version"
        cargo=(env "RUSTC=$prefix/bin/rustc" "$prefix/bin/cargo")
    else
        cargo=(rustup run --install "$version" cargo)
    fi
    "${cargo[@]}" --version
    "${cargo[@]}" check --locked --all-features -p smalti -p smalti-sim -p smalti-cli --target-dir target/rust-version
}
