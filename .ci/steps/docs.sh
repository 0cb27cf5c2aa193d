# shellcheck shell=bash
# Steps that check the API reference, the book and the monitoring templates.

docs() {
    # Including an example gives the dependencies the same features as in the `lints` step, which
    # avoids checking them again.
    RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --lib --example bootstrap
    .ci/api --check
}

# Builds the API reference with the features and flags in the manifests' settings for docs.rs, which
# uses a nightly compiler.
docs_rs() {
    local name options
    for name in smalti smalti-sim; do
        options=$(cargo metadata --locked --no-deps --format-version 1 | python3 -c '
import json, sys
packages = json.load(sys.stdin)["packages"]
settings = next(it for it in packages if it["name"] == sys.argv[1])["metadata"]["docs"]["rs"]
features = ["--all-features"] if settings.get("all-features") else []
features += ["--features=" + feature for feature in settings.get("features", [])]
print(*features, "--", *settings["rustdoc-args"])' "$name")
        read -ra options <<<"$options"
        RUSTC_BOOTSTRAP=${name/-/_} cargo rustdoc --locked --lib -p "$name" "${options[@]}" -D warnings
    done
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
    lychee --offline --include-fragments --no-progress --exclude-path 404.html docs/book ./*.md \
        sim-tests/*.md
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
