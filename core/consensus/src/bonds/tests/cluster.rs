//! Scripted tests of whole networks.

use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;

use super::super::*;
use crate::bonds::testing::{BondNetwork, SECOND, group};
use crate::messages::Priority;

fn assert_mesh(net: &BondNetwork, numbers: &[u8]) {
    let size = net.ids.len();
    for &number in numbers {
        for a in 0..size {
            for b in 0..a {
                assert!(net.are_bonded(number, a, b), "{number}: {a} and {b}");
            }
        }
    }
}

fn losses(net: &BondNetwork, index: usize) -> Vec<UnbondReason> {
    let events = net.node(index).events.iter();
    events
        .filter_map(|event| match event {
            Event::Unbonded { reason, .. } => Some(*reason),
            _ => None,
        })
        .collect()
}

#[test]
fn members_bond_quickly_with_one_dial_per_pair() {
    let mut net = BondNetwork::with_groups(1, 5, &[1]);
    net.run(SECOND / 2);
    assert_mesh(&net, &[1]);
    for index in 0..5 {
        assert_eq!(losses(&net, index), [], "{index}");
    }
    assert_eq!(
        net.dials, 10,
        "the node with the greater id waits for the other node to dial"
    );
}

#[test]
fn two_leaves_are_bonded_only_while_one_of_them_wants_it() {
    let mut net = BondNetwork::with_groups(1, 3, &[1]);
    let set_leaf = |net: &mut BondNetwork, index, is_leaf| {
        let group = group(1);
        net.input(index, Input::Leaf { group, is_leaf });
        net.run(SECOND * 10);
    };
    net.run(SECOND);
    for (index, other) in [(1, 2), (2, 1)] {
        let peer = net.ids[other];
        let groups = [group(1)].into();
        let leaf_in = [group(1)].into();
        net.input(
            index,
            Input::Peer {
                peer,
                groups,
                leaf_in,
            },
        );
        set_leaf(&mut net, index, true);
    }
    let assert_star = |net: &BondNetwork| {
        for index in [1, 2] {
            assert!(net.are_bonded(1, 0, index));
            let bonds = net.node(index);
            assert_eq!((bonds.links(), bonds.topology(group(1)).count()), (1, 1));
        }
    };
    assert_star(&net);
    // The catalog of the other node still lists this one as a leaf.
    for index in [1, 2] {
        set_leaf(&mut net, index, false);
        assert_mesh(&net, &[1]);
        set_leaf(&mut net, index, true);
        assert_star(&net);
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn two_hundred_groups_share_their_links_and_their_heartbeats() {
    let numbers: Vec<u8> = (0..200).collect();
    let mut net = BondNetwork::with_groups(1, 5, &numbers);
    net.run(SECOND * 2);
    assert_mesh(&net, &numbers);
    for index in 0..5 {
        assert_eq!(net.node(index).links(), 4);
    }
    let before = net.frames;
    net.run(SECOND * 60);
    let per_link = (net.frames - before) / 10;
    // Both ends ping four times a second.
    assert!(
        (440..650).contains(&per_link),
        "{per_link} frames in a minute"
    );
    assert_mesh(&net, &numbers);
}

#[test]
fn link_survives_different_heartbeat_intervals() {
    let mut net = BondNetwork::new(1, 2);
    for (node, interval) in [(0, SECOND / 4), (1, SECOND * 20)] {
        net.config.heartbeat_interval = interval;
        net.start(node);
        net.join(node, 1, 1);
    }
    net.run(SECOND * 70);
    assert_eq!(losses(&net, 0), []);
    assert_mesh(&net, &[1]);
}

#[test]
fn idle_nodes_synchronize_their_pings() {
    for seed in 0..smalti_base::by_tier(1, 10) {
        let mut net = BondNetwork::with_groups(seed, 5, &[1]);
        net.latency = Duration::from_micros(100);
        // Most seeds synchronize within a few seconds. It takes longer if the nodes form two sets
        // whose pings are half an interval apart.
        net.run(SECOND * 60);
        let has_sent = |_: &u32| {
            let before = net.frames;
            net.run(SECOND / 50);
            net.frames > before
        };
        // Count the 20 ms slots with traffic in 10 s, which is about 39 heartbeat intervals. If the
        // ten links are synchronized, each interval has traffic in only one or two slots.
        let times = (0..500).filter(has_sent).count();
        assert!(times < 70, "seed {seed}: {times} times in 10 s");
    }
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn ping_synchronization_does_not_loop_in_a_ring() {
    const NODES: u8 = 6;
    for latency in [10, 20, 25, 30, 40] {
        let mut net = BondNetwork::with_groups(latency, NODES.into(), &[]);
        net.latency = Duration::from_millis(latency);
        for node in 0..NODES {
            for number in [node, (node + 1) % NODES] {
                net.join(node.into(), 10 + number, 10 + number);
            }
        }
        net.run(SECOND * 5);
        let before = net.frames;
        net.run(SECOND * 60);
        let per_link = (net.frames - before) / u64::from(NODES);
        assert!(
            (440..600).contains(&per_link),
            "{latency} ms: {per_link} frames in a minute"
        );
    }
}

#[test]
fn busy_link_piggybacks_pings_on_messages() {
    let mut net = BondNetwork::with_groups(1, 2, &[1]);
    net.run(SECOND * 2);
    let before = net.frames;
    for _ in 0..600 {
        assert!(net.send(0, 1, 1, Priority::Normal) && net.send(1, 1, 0, Priority::Normal));
        net.run(SECOND / 10);
    }
    // Only a few pongs need separate frames.
    let others = net.frames - before - 2 * 600;
    assert!(others < 30, "{others} frames without a message");
}

#[test]
fn a_short_stall_does_not_close_a_link() {
    let mut net = BondNetwork::with_groups(1, 3, &[1, 2, 3]);
    net.run(SECOND * 10);
    net.set_stalled(0, 2, true);
    net.run(SECOND);
    net.set_stalled(0, 2, false);
    net.run(SECOND * 10);
    assert_eq!(losses(&net, 0), []);
}

#[test]
fn heartbeats_of_many_groups_share_frames() {
    let numbers: Vec<u8> = (0..100).collect();
    let mut net = BondNetwork::with_groups(1, 2, &numbers);
    net.run(SECOND);
    // The length of a heartbeat.
    let len = 200;
    let before = net.frames;
    for &number in &numbers {
        net.send_sized(0, number, 1, Priority::Deferred, len);
        net.run(Duration::from_millis(1));
    }
    net.run(SECOND / 10);
    assert_eq!(net.node(1).received, 100);
    assert!(net.frames - before < 10, "{} frames", net.frames - before);
}

#[test]
fn urgent_message_flushes_batched_messages() {
    let mut net = BondNetwork::with_groups(1, 2, &[1, 2]);
    net.run(SECOND);
    net.latency = Duration::ZERO;
    net.send(0, 1, 1, Priority::Deferred);
    net.run(Duration::from_millis(6));
    assert_eq!(net.node(1).received, 0);
    net.send(0, 2, 1, Priority::Normal);
    net.run(Duration::from_millis(6));
    assert_eq!(net.node(1).received, 2);
}

#[test]
fn simultaneous_dials_leave_one_link() {
    for seed in 0..20 {
        let mut net = BondNetwork::new(seed, 2);
        net.start(0);
        net.start(1);
        net.join(0, 1, 1);
        net.join(1, 1, 1);
        net.run(Duration::from_millis(30));
        // Both nodes lose their link and dial simultaneously.
        for _ in 0..10 {
            net.break_links(0, 1);
            net.run(SECOND / 3);
        }
        net.run(SECOND * 6);
        assert_mesh(&net, &[1]);
        assert_eq!(net.node(0).links(), 1);
        assert_eq!(net.node(1).links(), 1);
        let before = net.dials;
        net.run(SECOND * 60);
        assert_eq!(net.dials, before);
    }
}

#[test]
fn restarted_peer_is_bonded_again_immediately() {
    let mut net = BondNetwork::with_groups(1, 3, &[1]);
    net.run(SECOND);
    // The other nodes do not notice the crash.
    for other in [0, 1] {
        net.set_stalled(other, 2, true);
    }
    net.crash(2);
    for other in [0, 1] {
        net.set_stalled(other, 2, false);
    }
    net.start(2);
    net.join(2, 1, 1);
    net.run(SECOND);
    assert_mesh(&net, &[1]);
    assert_eq!(losses(&net, 0), [UnbondReason::Replaced]);
}

#[test]
fn leaving_a_group_ends_only_its_bonds() {
    let mut net = BondNetwork::with_groups(1, 3, &[1, 2]);
    net.run(SECOND);
    assert!(
        net.send(2, 1, 0, Priority::Deferred),
        "the last message is queued before leaving"
    );
    net.leave(2, 1);
    net.run(SECOND);
    assert!(!net.is_bonded(0, 1, 2) && !net.is_bonded(2, 1, 0));
    assert!(net.are_bonded(1, 0, 1));
    assert_mesh(&net, &[2]);
    assert_eq!(losses(&net, 0), [UnbondReason::Departed]);
    assert_eq!(losses(&net, 2), [UnbondReason::Left, UnbondReason::Left]);
    assert_eq!(net.node(0).received, 1);
    net.join(2, 1, 1);
    net.run(SECOND);
    assert_mesh(&net, &[1, 2]);
}

#[test]
fn a_link_that_no_group_needs_is_closed() {
    let mut net = BondNetwork::with_groups(1, 2, &[1]);
    net.run(SECOND);
    net.leave(0, 1);
    net.run(SECOND * 10);
    assert_eq!(net.node(0).links(), 0);
    assert_eq!(net.node(1).links(), 0);
    let before = net.dials;
    net.run(SECOND * 60);
    assert_eq!(net.dials, before);
}

#[test]
fn nodes_with_different_keys_never_bond_and_stop_trying() {
    let mut net = BondNetwork::new(1, 3);
    for index in 0..3 {
        net.start(index);
        // Node 2 claims to be in the group, but has another key.
        net.join(index, 1, if index == 2 { 9 } else { 1 });
    }
    net.run(SECOND * 30);
    assert!(net.are_bonded(1, 0, 1));
    assert_eq!(losses(&net, 0), []);
    let refused = |index: usize, peer: usize, reason| {
        let peer = net.ids[peer];
        let event = Event::Refused {
            group: group(1),
            peer,
            reason,
        };
        let events = net.node(index).events.iter();
        events.filter(|had| **had == event).count()
    };
    for (index, peer) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
        let times = refused(index, peer, BondRefusal::InvalidProof)
            + refused(index, peer, BondRefusal::ProofRejected);
        assert!((1..=2).contains(&times), "{index} of {peer}: {times}");
        assert!(!net.is_bonded(index, 1, peer));
    }
    assert_eq!(net.node(2).links(), 0, "unused links are closed");
    let before = net.dials;
    net.run(SECOND * 60);
    assert_eq!(net.dials, before);
}

#[test]
fn stalled_peer_times_out_and_reconnects() {
    let mut net = BondNetwork::with_groups(1, 3, &[1]);
    net.run(SECOND);
    net.set_stalled(0, 1, true);
    net.run(SECOND * 4);
    assert_mesh(&net, &[1]);
    net.run(SECOND * 3);
    assert!(!net.is_bonded(0, 1, 1) && !net.is_bonded(1, 1, 0));
    assert!(matches!(
        losses(&net, 0)[..],
        [UnbondReason::HeartbeatTimeout | UnbondReason::Stalled]
    ));
    assert!(net.are_bonded(1, 0, 2) && net.are_bonded(1, 1, 2));
    net.set_stalled(0, 1, false);
    net.run(SECOND * 6);
    assert_mesh(&net, &[1]);
}

#[test]
fn paused_node_does_not_time_out_its_peers() {
    let mut net = BondNetwork::with_groups(1, 3, &[1]);
    net.run(SECOND);
    // The pause is shorter than the link timeout, but longer than two heartbeat intervals.
    net.pause(1, SECOND * 4);
    net.run(SECOND * 6);
    assert_mesh(&net, &[1]);
    net.pause(1, SECOND * 20);
    net.run(SECOND * 19);
    assert_eq!(losses(&net, 0), [UnbondReason::HeartbeatTimeout]);
    net.run(SECOND * 8);
    assert_mesh(&net, &[1]);
    assert!(
        !losses(&net, 1).contains(&UnbondReason::HeartbeatTimeout),
        "{:?}",
        losses(&net, 1)
    );
}

#[test]
fn the_round_trip_time_is_measured() {
    let mut net = BondNetwork::with_groups(1, 2, &[1]);
    net.latency = Duration::from_millis(40);
    net.run(SECOND * 20);
    let bonds: Vec<_> = net.node(0).topology(group(1)).collect();
    let [info] = bonds[..] else {
        panic!("{bonds:?}");
    };
    assert_eq!(info.peer, net.ids[1]);
    assert!(matches!(info.state, BondState::Bonded { since } if since.as_nanos() > 0));
    let rtt = info.rtt.unwrap();
    assert!((80..95).contains(&rtt.as_millis()), "{rtt:?}");
}

#[test]
fn topology_reports_each_bond_state() {
    let mut net = BondNetwork::new(1, 2);
    net.start(0);
    net.start(1);
    net.set_partitioned(0, 1, true);
    net.join(0, 1, 1);
    net.join(1, 1, 1);
    let state = |net: &BondNetwork| {
        let mut bonds = net.node(0).topology(group(1));
        bonds.next().map(|info| info.state)
    };
    assert_eq!(state(&net), None);
    net.run(SECOND * 10);
    assert!(matches!(state(&net), Some(BondState::Unlinked { .. })));
    net.set_partitioned(0, 1, false);
    net.run(SECOND * 6);
    assert!(matches!(state(&net), Some(BondState::Bonded { .. })));
    net.leave(1, 1);
    net.run(SECOND / 50);
    assert!(matches!(state(&net), Some(BondState::Refused(None))));
    net.leave(0, 1);
    assert_eq!(state(&net), None);
}

#[test]
fn shutdown_announces_departure_and_closes_gracefully() {
    let mut net = BondNetwork::with_groups(1, 3, &[1, 2]);
    net.run(SECOND);
    net.send(0, 1, 1, Priority::Deferred);
    net.input(0, Input::Close);
    net.run(SECOND / 10);
    assert_eq!(losses(&net, 1), [UnbondReason::Departed; 2]);
    assert_eq!(net.node(1).received, 1);
    assert_eq!(net.node(0).links(), 0);
    net.run(SECOND * 60);
    assert!(net.are_bonded(1, 1, 2) && net.are_bonded(2, 1, 2));
    assert_eq!(CloseCode::GRACEFUL_SHUTDOWN.as_u32(), 204);
}

/// A recovery would otherwise wait forever for the incarnation that has left.
#[test]
fn leaving_ends_a_bond_that_the_peer_has_requested() {
    let mut net = BondNetwork::with_groups(31, 2, &[1]);
    let seek = Input::Seek {
        group: group(1),
        peers: [net.ids[0]].into(),
    };
    net.run(SECOND * 5);
    net.input(1, seek);
    net.leave(0, 1);
    net.answer_as_departed(0, 1, 1);
    net.run(SECOND * 5);
    assert_eq!(losses(&net, 1), [UnbondReason::Departed]);
    assert!(net.are_bonded(1, 0, 1));
}

#[test]
fn departed_node_bonds_only_on_request() {
    let mut net = BondNetwork::with_groups(31, 2, &[1]);
    net.run(SECOND * 5);
    assert!(net.are_bonded(1, 0, 1));
    net.leave(0, 1);
    net.run(SECOND);
    net.answer_as_departed(0, 1, 1);
    net.run(SECOND * 60);
    assert!(!net.is_bonded(0, 1, 1), "no peer has requested a bond");
    let seek = |peers: &[usize], net: &BondNetwork| Input::Seek {
        group: group(1),
        peers: peers.iter().map(|peer| net.ids[*peer]).collect(),
    };
    net.input(1, seek(&[0], &net));
    net.run(SECOND * 5);
    assert!(net.are_bonded(1, 0, 1));
    let part = Input::Unbond {
        group: group(1),
        peer: net.ids[1],
    };
    net.input(0, part);
    net.run(SECOND / 2);
    assert!(!net.is_bonded(0, 1, 1) && !net.is_bonded(1, 1, 0));
    net.run(SECOND * 5);
    assert!(net.are_bonded(1, 0, 1), "the bond is offered again");
    net.input(1, seek(&[], &net));
    let part = Input::Unbond {
        group: group(1),
        peer: net.ids[1],
    };
    net.input(0, part);
    net.run(SECOND * 60);
    assert!(!net.is_bonded(0, 1, 1), "the bond is no longer requested");
    // After rejoining, the node is a regular member.
    net.join(0, 1, 1);
    net.run(SECOND * 5);
    assert!(net.are_bonded(1, 0, 1));
}
