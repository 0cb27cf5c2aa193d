# shellcheck shell=bash
# Installs the programs that the steps require.

install() {
    local sudo=()
    ((EUID == 0)) || sudo=(sudo)
    "${sudo[@]}" apt-get update -qq
    DEBIAN_FRONTEND=noninteractive "${sudo[@]}" apt-get install -y -qq "$@" >/dev/null
}

# Prints a field of the workspace's manifest.
manifest() {
    sed -n "s/^$1 = \"\(.*\)\"/\1/p" Cargo.toml
}

# Installs a prebuilt tool in target/tools if it is not on the path. Fails without micromamba.
prebuilt() {
    local prefix=$PWD/target/tools/$1
    PATH=$PATH:$prefix/bin
    command -v "$1" >/dev/null || {
        command -v micromamba >/dev/null &&
            micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "$1"
    }
}

# Installs a Rust tool in target/tools if it is not on the path. Compiling it takes several minutes.
require() {
    prebuilt "$1" || cargo install --locked --root "$PWD/target/tools/$1" "$1"
}

tools() {
    if ! command -v cc >/dev/null; then
        install gcc libc6-dev
    fi
    if ! command -v python3 >/dev/null; then
        install python3
    fi
    cargo fmt --version 2>/dev/null || rustup component add rustfmt
    cargo clippy --version 2>/dev/null || rustup component add clippy
    cargo --version
    cc --version | sed -n 1p
}
