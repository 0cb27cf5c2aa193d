# shellcheck shell=bash
# Steps that check the API reference, the book and the monitoring templates.

docs() {
    # Including an example gives the dependencies the same features as in the `lints` step, which
    # avoids checking them again.
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --lib --example bootstrap
    .ci/api --check
}

# Builds the book and checks its local links and anchors. The `doctests` step compiles its Rust blocks.
book() {
    require mdbook
    require lychee
    docs/images.py --check
    mdbook build docs 2>&1 | tee "$LOGS/book"
    if grep -E 'WARN|ERROR' "$LOGS/book"; then
        return 1
    fi
    lychee --offline --include-fragments --no-progress --exclude-path 404.html docs/book ./*.md
}

# Evaluates the alerting rules against sample metrics.
alerts() {
    local prefix=$PWD/target/tools/prometheus package=promtool
    PATH=$PATH:$prefix/usr/bin
    if ! command -v promtool >/dev/null; then
        # Older distributions ship the tool with the server, which an installation would start.
        install dpkg
        apt-cache show "$package" 2>/dev/null | grep -q . || package=prometheus
        (cd "$LOGS" && apt-get download -qq "$package")
        mkdir -p "$prefix"
        dpkg-deb --extract "$LOGS/$package"_*.deb "$prefix"
    fi
    promtool test rules docs/monitoring/alerts.test.yml
}
