# shellcheck shell=bash
# Steps that run real processes on this machine.

# Waits until a process has written a line to a file, or a line that matches the third argument.
# Fails if the process exits first.
wait_for_output() {
    until grep -qs "${3-.}" "$1"; do
        kill -0 "$2"
        sleep 0.1
    done
}

# Renders the dashboard of a two-node network in a browser.
dashboard() {
    if ! command -v chromium >/dev/null; then
        install chromium
    fi
    local node=$LOGS/node page=$LOGS/page shown
    "$FAST/smalti" node --network market --listen 127.0.0.1:0 --tag corn >"$node" &
    local node_pid=$!
    wait_for_output "$node" "$node_pid"
    "$FAST/smalti" dashboard --network market --bootstrap "$(cat "$node")" --listen 127.0.0.1:0 --http 127.0.0.1:0 >"$page" &
    local page_pid=$!
    wait_for_output "$page" "$page_pid"
    local options=(--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking
        --disable-component-update --disable-sync --user-data-dir="$LOGS/browser")
    ((EUID)) || options+=(--no-sandbox)
    shown=$(chromium "${options[@]}" --virtual-time-budget=5000 --dump-dom "$(cat "$page")" 2>"$LOGS/browser.log") || cat "$LOGS/browser.log"
    kill "$node_pid" "$page_pid"
    wait "$node_pid" "$page_pid" || true
    local text
    for text in '>no problems<' '>1 node<' '>corn<' 'peak 0 in the last'; do
        if [[ $shown != *"$text"* ]]; then
            printf '%s\n' "$shown" "the page lacks '$text'" >&2
            return 1
        fi
    done
    echo "the browser shows the node"
}

# Kills real processes with real disks for a few rounds.
kills() {
    "$FAST/nemesis" --schedule kill-all --nodes 3 --rounds 3
}

# Runs a rolling upgrade and a rollback of an application whose types change.
versions() {
    "$FAST/nemesis" --schedule versions --nodes 3
}

# Processes keyed orders during a rolling update, a kill and an outage of a dependency.
orders() {
    "$FAST/nemesis" --schedule orders --nodes 3
}

# Damages the files of a real process, and makes its system calls fail.
disks() {
    command -v strace >/dev/null || install strace
    "$FAST/nemesis" --schedule disks --nodes 3
}

# Injects faults into real processes in network namespaces. There is time for only one or two runs,
# so each commit uses a different seed. A restart and a scaling must delay no operation by over 1 s.
nemesis() {
    local seed code=0
    seed=$(git rev-list --count HEAD 2>/dev/null) || seed=0
    "$FAST/nemesis" --minutes 1 --seed "$seed" || code=$?
    if ((code == 3)); then
        echo "nemesis is skipped: it requires root and network namespaces"
        return
    fi
    ((code == 0)) || return "$code"
    "$FAST/nemesis" --schedule availability --nodes 6
}

# Runs all features under faults, and fails if a resource keeps growing.
soak() {
    programs
    "$FAST/nemesis" --schedule soak --nodes 3 --minutes "${SOAK_MINUTES:-60}" --samples target/soak.csv
}

# Runs nodes behind real NATs in network namespaces, and checks which pairs get a direct path and
# which stay relayed.
nat_traversal() {
    local probe=smalti-probe can=''
    if ((EUID == 0)) && command -v ip >/dev/null && ip netns add "$probe" 2>/dev/null; then
        command -v nft >/dev/null || install nftables
        ! ip netns exec "$probe" nft "table ip nat { chain after { type nat hook postrouting priority 100; masquerade; }; }" 2>/dev/null || can=yes
        ip netns del "$probe"
    fi
    if [[ -z $can ]]; then
        echo "nat_traversal is skipped: it requires root, network namespaces and nftables"
        return
    fi
    .ci/nat-traversal "$FAST/paths" | tee "$LOGS/nat_traversal"
    [[ $(grep -c 'direct after' "$LOGS/nat_traversal") == 5 && $(grep -c relayed "$LOGS/nat_traversal") == 2 ]]
    .ci/nat-traversal chat "$FAST/paths" "$FAST/examples/group-chat"
}

# Runs a rolling upgrade from the commit in .ci/baseline and a rollback to it, under load. Each
# version also opens the data directories of the other. The baseline's binary is cached.
upgrade() {
    local commit other
    commit=$(<.ci/baseline)
    other=$PWD/target/baseline/nemesis-$commit
    if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
        echo "the baseline commit is missing; in a shallow clone, run: git fetch --depth 1 origin $commit" >&2
        return 1
    fi
    if [[ ! -x $other ]]; then
        mkdir "$LOGS/baseline"
        git archive "$commit" | tar -xm -C "$LOGS/baseline"
        # In a shared target directory, Cargo would confuse the artifacts of the two commits.
        cargo build --locked -p smalti-sim-tests --bin nemesis \
            --manifest-path "$LOGS/baseline/Cargo.toml" --target-dir target/baseline/build
        mv target/baseline/build/debug/nemesis "$other"
        rm -r target/baseline/build
    fi
    "$FAST/nemesis" --schedule upgrade --other "$other" --nodes 3
}
