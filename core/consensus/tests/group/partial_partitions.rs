//! Tests that a group stays available if some of its members are not connected to each other.

use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::config::Config;
use smalti_consensus::driver::{Input, ReadId};

use super::Net;

/// The pairs of node indexes that are not connected.
type DisconnectedPairs = &'static [(usize, usize)];

/// Topologies in which any two nodes are connected directly or through one other node.
const NETWORKS: [(&str, usize, DisconnectedPairs); 6] = [
    ("a line of three", 3, &[(0, 2)]),
    ("a ring of four", 4, &[(0, 2), (1, 3)]),
    (
        "a ring of five",
        5,
        &[(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)],
    ),
    ("two halves of five", 5, &[(0, 3), (0, 4), (1, 3), (1, 4)]),
    (
        "a star of five",
        5,
        &[(1, 2), (1, 3), (1, 4), (2, 3), (2, 4), (3, 4)],
    ),
    ("one disconnected pair", 5, &[(1, 4)]),
];

/// Disconnects the pairs in `disconnected`, with node indexes rotated by `rotation`, and checks
/// that exactly the members with a connection to the leader can write and read.
fn assert_available(name: &str, count: usize, disconnected: DisconnectedPairs, rotation: usize) {
    let mut cluster = Net::new(count, Config::default());
    cluster.run(Duration::from_secs(8));
    let name = format!("{name} rotated by {rotation}");
    let rotate = |it: usize| (it + rotation) % count;
    for (one, other) in disconnected
        .iter()
        .map(|(one, other)| (rotate(*one), rotate(*other)))
    {
        for (from, to) in [(one, other), (other, one)] {
            cluster.blocked_links.insert((from, to));
            cluster.unbond(from, to);
        }
    }
    // A leader that cannot reach a quorum is replaced first.
    cluster.run(Duration::from_secs(12));
    let leader = cluster.leader().expect(&name);
    let term = cluster.status(leader).term;
    let (cut_off, connected): (Vec<usize>, Vec<usize>) =
        (0..count).partition(|n| cluster.blocked_links.contains(&(leader, *n)));
    for n in 0..count {
        cluster.execute(n, n as u64);
        cluster.input(n, Input::Read(ReadId(n as u64), Duration::ZERO));
    }
    cluster.run(Duration::from_secs(2));
    assert_eq!(cluster.hooks.calls.len(), connected.len(), "{name}");
    assert_eq!(cluster.hooks.reads, connected.len(), "{name}");
    cluster.run(Duration::from_secs(60));
    for n in &connected {
        assert_eq!(cluster.list(*n).len(), connected.len(), "{name}: {n}");
    }

    cluster.blocked_links.clear();
    for n in cut_off {
        cluster.bond(leader, n);
        cluster.bond(n, leader);
    }
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.leader(), Some(leader), "{name}");
    for n in 0..count {
        assert_eq!(cluster.status(n).term, term, "{name}: {n}");
        assert_eq!(cluster.list(n).len(), count, "{name}: {n}");
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_partial_partition_stops_only_the_members_without_the_leader() {
    for (name, count, disconnected) in NETWORKS {
        for rotation in 0..count {
            assert_available(name, count, disconnected, rotation);
        }
    }
}
