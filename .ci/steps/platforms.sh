# shellcheck shell=bash
# The step that builds for other platforms on x86-64 Linux.

# The toolchains and their target directories.
readonly CROSS=$PWD/target/platforms
readonly ARM=aarch64-unknown-linux-gnu MACOS=aarch64-apple-darwin WINDOWS=x86_64-pc-windows-gnu
# The quick tier, the CLI and the examples of the README. The excluded packages require Unix.
readonly PORTABLE=(--locked --workspace --lib --bins --tests --examples
    --exclude={smalti-sim-tests,smalti-fuzz,tdx-example})

# Checks that Smalti compiles for the other platforms without warnings, and tests it on emulated ARM.
platforms() {
    install_cross_toolchains
    check_macos
    check_windows
    cross cargo check --target "$ARM" "${PORTABLE[@]}"
    test_arm
}

# Installs the oldest supported Rust version with the other standard libraries, and C compilers.
install_cross_toolchains() {
    local version
    version=$(manifest rust-version).0
    mkdir -p "$CROSS"
    if ! type qemu-aarch64 aarch64-linux-gnu-gcc x86_64-w64-mingw32-gcc &>/dev/null; then
        install --no-install-recommends qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross \
            gcc-mingw-w64-x86-64-win32
    fi
    if [[ ! -d $CROSS/python ]]; then
        python3 -m pip --version &>/dev/null || install python3-pip
        python3 -m pip install --quiet --target "$CROSS/python" ziglang==0.14.1 cargo-zigbuild==0.24.1
    fi
    if [[ $("$CROSS/rust/bin/rustc" --version 2>/dev/null) == "rustc $version "* ]]; then
        return
    fi
    rm -rf "$CROSS/rust"
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$CROSS/rust" --channel conda-forge --no-deps \
            rust{,-src,-std-{x86_64-unknown-linux-gnu,"$ARM","$MACOS"}}="$version"
    else
        rustup toolchain install "$version" --profile minimal --component rust-src --target "$ARM,$MACOS"
        ln -s "$(rustup run "$version" rustc --print sysroot)" "$CROSS/rust"
    fi
}

# Runs a command with those toolchains. conda-forge has no standard library for MinGW, and building
# it requires RUSTC_BOOTSTRAP. All targets set the variable, so that they share procedural macros.
cross() {
    PATH=$CROSS/rust/bin:$CROSS/python/bin:$PATH PYTHONPATH=$CROSS/python RUSTC_BOOTSTRAP=1 \
        CARGO_TARGET_DIR=$CROSS/build CARGO_INCREMENTAL=0 RUSTFLAGS=-Dwarnings "$@"
}

check_macos() {
    cross cargo-zigbuild check --target "$MACOS" "${PORTABLE[@]}"
    cross cargo-zigbuild check --target "$MACOS" "${PORTABLE[@]}" --features smalti-sim/intercept-macos
}

check_windows() {
    cross cargo check -Zbuild-std --target "$WINDOWS" "${PORTABLE[@]}"
}

# Tests the interception and a durable restart, and compares traces with those of this machine.
test_arm() (
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64
    export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu SMALTI_TIER=long
    cross cargo test --locked --target "$ARM" --test basic durable_map_survives | tee "$LOGS/restart"
    grep -q ' 1 passed' "$LOGS/restart"
    # The skipped test starts its own binary, which would run without the emulator.
    local simulations=(--locked --test platforms -- --show-output --skip prints_one_notice)
    cross cargo test --target "$ARM" "${simulations[@]}" | tee "$LOGS/arm"
    cargo test "${simulations[@]}" | grep '^trace of' >"$LOGS/native"
    grep '^trace of' "$LOGS/arm" | diff "$LOGS/native" -
    echo "x86-64 and ARM have the same $(wc -l <"$LOGS/native") traces"
)
