//! Tests of the redial policy for seeds.

use smalti_base::time::{Duration, Instant};

use super::super::*;
use super::laws::entry;
use super::single::{SingleNode, peer};

#[test]
fn bootstrap_peer_is_redialled_until_it_responds() {
    let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
    let mut single = SingleNode::new(config);
    assert_is_redialled(&mut single, 1);
}

#[test]
fn lost_bootstrap_peer_is_redialled_indefinitely() {
    for leaves_gracefully in [false, true] {
        let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
        let mut single = SingleNode::new(config);
        for index in 1..=5 {
            single.neighbour(index, Priority::Low);
            single.gossip(index, entry(index, 0, 0, 0, false));
        }
        if leaves_gracefully {
            single.gossip(1, entry(1, 0, 1, 0, true));
        } else {
            single.input(Input::Disconnected(peer(1).id));
        }
        // Fill the active view, so that the node has no other reason to dial.
        single.neighbour(6, Priority::Low);
        assert_is_redialled(&mut single, 1);
        // A fresh entry of the peer arrives through another node.
        single.gossip(2, entry(1, single.now.as_nanos() / 1_000, 0, 0, false));
        assert_eq!(dials(&mut single, 1, 20), []);
    }
}

#[test]
fn unresponsive_bootstrap_peer_is_dialled_before_it_is_purged() {
    let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
    let mut single = SingleNode::new(config);
    // Fill the active view, so that the node has no other reason to dial.
    for index in 2..7 {
        single.neighbour(index, Priority::Low);
    }
    single.gossip(2, entry(1, 0, 0, 0, false));
    assert_eq!(dials(&mut single, 1, 40), []);
    dials(&mut single, 1, 20);
    assert!(single.machine.catalog().get(&peer(1).id).is_some());
    assert_is_redialled(&mut single, 1);
}

#[test]
fn remembered_peers_are_dialled_until_they_are_discovered() {
    for discovered in [1, 2] {
        let config = Config {
            remembered: vec![peer(1), peer(2)],
            ..Config::default()
        };
        let mut single = SingleNode::new(config);
        assert!(!dials(&mut single, discovered, 1).is_empty());
        for index in 3..8 {
            single.neighbour(index, Priority::Low);
        }
        single.gossip(3, entry(discovered, 0, 0, 0, false));
        assert_eq!(dials(&mut single, discovered, 40), []);
        assert!(dials(&mut single, 3 - discovered, 200).len() > 1);
    }
}

#[test]
fn bootstrap_peer_without_an_id_accepts_any_responder() {
    let at: BootstrapPeer = "seed:4433".parse().unwrap();
    let placeholder = at.peer_or_placeholder();
    let config = Config::builder().with_bootstrap(at).build().unwrap();
    let mut single = SingleNode::new(config);
    // The initial dial fails. The first node that responds at the address later fails too.
    single.input(Input::ConnectFailed(placeholder.id));
    for responder in [1, 2] {
        let dialled = single.advance(Duration::from_secs(5));
        let is_dial = |output: &Output| *output == Output::Connect(placeholder.clone());
        assert!(dialled.iter().any(|(_, output)| is_dial(output)));
        let peer = peer(responder).id;
        let placeholder = placeholder.id;
        single.input(Input::Identified { placeholder, peer });
        let outputs = single.input(Input::Connected(peer));
        let is_join = |output: &Output| {
            let priority = Priority::Join;
            matches!(output, Output::Send(to, Message::Neighbor { priority: p, .. })
                if *to == peer && *p == priority)
        };
        assert!(outputs.iter().any(is_join), "{outputs:?}");
        single.neighbour(responder, Priority::Low);
        assert!(single.machine.neighbours().contains(&peer));
        let after = single.advance(Duration::from_secs(20));
        assert!(!after.iter().any(|(_, output)| is_dial(output)));
        single.input(Input::Disconnected(peer));
    }
}

#[test]
fn joining_node_syncs_with_a_bootstrap_peer_in_every_notation() {
    let id = peer(1).id;
    for at in ["seed:4433", "10.0.0.1:4433"] {
        for at in [at.to_owned(), format!("{id}@{at}")] {
            let bootstrap: BootstrapPeer = at.parse().unwrap();
            let placeholder = bootstrap.peer_or_placeholder().id;
            let config = Config::builder().with_bootstrap(bootstrap).build().unwrap();
            let mut single = SingleNode::new(config);
            single.advance(Duration::from_millis(100));
            if placeholder != id {
                let peer = id;
                single.input(Input::Identified { placeholder, peer });
            }
            single.input(Input::Connected(id));
            let message = Message::NeighborReply {
                accepted: true,
                summary: Fingerprint::default(),
            };
            let outputs = single.input(Input::Message { from: id, message });
            let is_sync =
                |it: &Output| matches!(it, Output::SyncOpen { peer, .. } if peer.id == id);
            assert!(outputs.iter().any(is_sync), "{at}: {outputs:?}");
        }
    }
}

/// Advances time while all dials fail, and returns the times at which peer `index` was dialled.
pub(super) fn dials(single: &mut SingleNode, index: u64, seconds: u64) -> Vec<Instant> {
    let mut dials = Vec::new();
    for _ in 0..seconds * 10 {
        for (at, output) in single.advance(Duration::from_millis(100)) {
            if let Output::Connect(address) = output {
                if address.id == peer(index).id {
                    dials.push(at);
                }
                single.input(Input::ConnectFailed(address.id));
            }
        }
    }
    dials
}

/// Asserts that peer `index` is dialled every few seconds for ten minutes.
fn assert_is_redialled(single: &mut SingleNode, index: u64) {
    let mut times = vec![single.now];
    times.extend(dials(single, index, 600));
    times.push(single.now);
    let gaps = times.windows(2).map(|pair| pair[1].since(pair[0]));
    assert!(gaps.max() < Some(Duration::from_secs(5)), "{times:?}");
    assert!(times.len() < 400, "{}", times.len());
}
