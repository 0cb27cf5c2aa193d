# shellcheck shell=bash
# Steps that run the examples in containers and virtual machines.

# Runs the flags example under write load, with Compose and with published ports.
containers() {
    local code=0
    if command -v python3 >/dev/null; then
        .ci/containers "$FAST" --rounds 3 || code=$?
    else
        code=3
    fi
    if ((code == 3)); then
        echo "containers is skipped: it requires Linux, Docker Engine, Compose and Python 3"
        return
    fi
    return "$code"
}

# Runs the Kubernetes manifest of the flags example under write load, on a private cluster.
kubernetes() {
    local prefix=$PWD/target/tools/kubernetes code=3
    if ((EUID == 0)) && { [[ -d $prefix ]] || command -v micromamba >/dev/null; }; then
        command -v containerd >/dev/null || install containerd runc
        [[ -d /usr/lib/cni ]] || install containernetworking-plugins
        [[ -d $prefix ]] || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge \
            kubernetes-{server,node,client}=1.34 etcd coredns
        code=0
        PATH=$PATH:$prefix/bin .ci/kubernetes/run "$FAST" || code=$?
    fi
    if ((code == 3)); then
        echo "kubernetes is skipped: it requires root, namespaces, cgroup v1 and micromamba"
        return
    fi
    return "$code"
}

# Packages two applications as TDX images, and boots them with software emulation, without TDX.
tdx_image() {
    local firmware=/usr/share/ovmf/OVMF.fd launcher=$LOGS/launcher output code=0
    if [[ ! -f $firmware ]] || ! type qemu-system-x86_64 cpio jq xz &>/dev/null; then
        install --no-install-recommends qemu-system-x86 ovmf cpio jq xz-utils
    fi
    local image=("$PWD/examples/tdx/image" --firmware "$firmware" --output)

    # A package of another workspace receives its arguments, a variable and the collateral.
    cargo new --quiet --vcs none "$LOGS/guest"
    cat >"$LOGS/guest/src/main.rs" <<'EOF'
fn main() {
    let collateral = std::fs::read_to_string("/etc/smalti/tdx-collateral.json");
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    println!("{arguments:?} {:?} {collateral:?}", std::env::var("NAME"));
    std::process::exit(7);
}
EOF
    (cd "$LOGS/guest" && "${image[@]}" "$launcher" --package guest && "${image[@]}" ../again --bin guest)
    cmp "$launcher" "$LOGS/again"
    printf '{}' >"$LOGS/collateral"
    output=$(timeout 600 "$launcher" --emulate --env 'NAME=a b' --collateral "$LOGS/collateral" -- '' 'c, *') || code=$?
    echo "the guest printed $output and exited with $code"
    [[ $output == '["", "c, *"] Ok("a b") Ok("{}")' ]]
    ((code == 7))

    # The example in the guest receives a secret from the host, and is reachable from the host.
    timeout 600 "$FAST/tdx-example" --software "$LOGS/keys" --listen 127.0.0.1:0 >"$LOGS/producer" &
    local producer=$! port=14433
    wait_for_output "$LOGS/producer" "$producer"
    "${image[@]}" "$launcher" --executable "$FAST/tdx-example" --file "$LOGS/keys:/keys"
    timeout 600 "$launcher" --emulate --forward "127.0.0.1:$port" -- --software /keys --inside \
        --listen "0.0.0.0:$port" --bootstrap "$(sed 's/@127.0.0.1/@10.0.2.2/; q' "$LOGS/producer")" >"$LOGS/consumer" &
    local consumer=$!
    # `inspect` also reports a problem, because it cannot reach the address that the guest announces.
    wait_for_output "$LOGS/consumer" "$consumer" '^secret' &&
        "$FAST/smalti" inspect --network tdx-example --listen 127.0.0.1:0 \
            --bootstrap "$(grep -om 1 '^[0-9a-f]*@' "$LOGS/consumer")127.0.0.1:$port" >"$LOGS/peers" || true
    kill "$producer" "$consumer" || true
    wait "$producer" "$consumer" || true
    head "$LOGS/consumer"
    grep -m 1 '^secret' "$LOGS/consumer"
    grep '^2 peers' "$LOGS/peers"
}
