//! Counts the packets of protected nodes, in a network namespace that has a second interface.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::io::Write;
use std::net::{Ipv6Addr, SocketAddr};
use std::process::Command;

use smalti::collections::Map;
use smalti::discovery::PeerAddr;
use smalti::{Network, NetworkId, Random, SecretKey};

use crate::nodes::bounded;

/// Routes all other addresses to the interface `near`, and runs the arguments. Without ARP and
/// link-local addresses, the kernel generates no traffic. No packet leaves the namespace.
const SETUP: &str = r#"
    set -e
    PATH=$PATH:/usr/sbin:/sbin
    ip link set lo up
    ip link add near type veth peer name far
    for device in near far; do
        ip link set $device addrgenmode none arp off
        ip link set $device up
    done
    ip address add 192.0.2.1/24 dev near
    ip address add 2001:db8::1/64 dev near nodad
    ip route add default dev near
    ip -6 route add default dev near
    exec "$@"
"#;

/// The variable that is set inside the namespace.
const INSIDE: &str = "TEST_INSIDE_NAMESPACE";

fn in_namespace() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", SETUP, "sh"]);
    command
}

fn sent_packets() -> u64 {
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap();
    let (_, counters) = table.split_once("near:").unwrap();
    counters.split_whitespace().nth(9).unwrap().parse().unwrap()
}

#[test]
fn a_protected_node_sends_no_packet_on_another_interface() {
    if std::env::var_os(INSIDE).is_some() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        return runtime.block_on(async { bounded(count_packets()).await });
    }
    let probe = in_namespace().arg("true").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        // The harness would capture the output of `eprintln`.
        let notice = "the test of protected nodes is skipped: it requires network namespaces, \
                      IPv6 and iproute2";
        return writeln!(std::io::stderr(), "{notice}").unwrap();
    }
    let mut command = in_namespace();
    command.arg(std::env::current_exe().unwrap());
    command.arg("a_protected_node_sends_no_packet_on_another_interface");
    let output = command.env(INSIDE, "yes").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains("ok. 1 passed"), "{stdout}{stderr}");
}

async fn count_packets() {
    let a = Network::new("tea-trade").await.unwrap();
    let b = Network::new("tea-trade").await.unwrap();
    let on_ipv6 = Network::builder("other").with_addresses([(Ipv6Addr::LOCALHOST, 0).into()]);
    let on_ipv6 = on_ipv6.build().await.unwrap();

    // Each of these peers has one address that a protected node may dial.
    let remote = ["[2001:db8::2]:9", "192.0.2.2:9", "[::1]:9"];
    let remote = remote.map(|it| it.parse::<SocketAddr>().unwrap());
    let mut named = PeerAddr::new(SecretKey::from("named").peer_id(), [remote[2]]);
    named.hosts.push("shop.test:9".parse().unwrap());
    let peers = vec![
        PeerAddr::new(SecretKey::from("remote").peer_id(), remote),
        named,
    ];
    for node in [&a, &on_ipv6] {
        node.discovery().dial(peers.clone()).await.unwrap();
    }

    let open = async |node| Map::<u8, u8>::builder(node, "map").online_writer().await;
    let (first, second) = tokio::try_join!(open(&a), open(&b)).unwrap();
    first.insert(1, 2).await.unwrap();
    assert_eq!(second.strong().await.unwrap().get(&1), Some(&2));

    // A CLI command is open, and announces only the addresses of `near`.
    let command = Network::builder("tea-trade").with_open_network();
    let command = command.no_auto_bootstrap().build().await.unwrap();
    let addresses = command.local().addresses();
    assert!(!addresses.iter().any(|it| it.ip().is_loopback()));
    a.discovery()
        .sync_with(command.local().addr())
        .await
        .unwrap();

    tokio::join!(
        a.shutdown(),
        b.shutdown(),
        on_ipv6.shutdown(),
        command.shutdown()
    );
    assert_eq!(sent_packets(), 0, "a protected node has sent packets");

    // The counter does notice a node that is not protected.
    let exposed = Network::new(NetworkId::random()).await.unwrap();
    while sent_packets() == 0 {
        tokio::task::yield_now().await;
    }
    exposed.shutdown().await;
}
