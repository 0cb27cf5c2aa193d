//! Scripted tests of whole networks.

use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;

use super::super::*;
use super::world::{SECOND, World, group};

fn assert_mesh(world: &World, numbers: &[u8]) {
    let size = world.ids.len();
    for &number in numbers {
        for a in 0..size {
            for b in 0..a {
                assert!(world.are_bonded(number, a, b), "{number}: {a} and {b}");
            }
        }
    }
}

fn losses(world: &World, index: usize) -> Vec<Loss> {
    let events = world.node(index).events.iter();
    events
        .filter_map(|event| match event {
            Event::Unbonded { why, .. } => Some(*why),
            _ => None,
        })
        .collect()
}

#[test]
fn members_bond_quickly_with_one_dial_per_pair() {
    let mut world = World::with_groups(1, 5, &[1]);
    world.run(SECOND / 2);
    assert_mesh(&world, &[1]);
    for index in 0..5 {
        assert_eq!(losses(&world, index), [], "{index}");
    }
    assert_eq!(
        world.dials, 10,
        "the node with the greater id waits for the other node to dial"
    );
}

#[test]
fn two_hundred_groups_share_their_links_and_their_heartbeats() {
    let numbers: Vec<u8> = (0..200).collect();
    let mut world = World::with_groups(1, 5, &numbers);
    world.run(SECOND * 2);
    assert_mesh(&world, &numbers);
    for index in 0..5 {
        assert_eq!(world.node(index).machine.links(), 4);
    }
    let before = world.frames;
    world.run(SECOND * 60);
    let per_link = (world.frames - before) / 10;
    // Both ends ping four times a second.
    assert!(
        (440..650).contains(&per_link),
        "{per_link} frames in a minute"
    );
    assert_mesh(&world, &numbers);
}

#[test]
fn link_survives_different_heartbeat_intervals() {
    let mut world = World::new(1, 2);
    for (node, interval) in [(0, SECOND / 4), (1, SECOND * 20)] {
        world.config.heartbeat_interval = interval;
        world.start(node);
        world.join(node, 1, 1);
    }
    world.run(SECOND * 70);
    assert_eq!(losses(&world, 0), []);
    assert_mesh(&world, &[1]);
}

#[test]
fn idle_nodes_synchronize_their_pings() {
    for seed in 0..10 {
        let mut world = World::with_groups(seed, 5, &[1]);
        world.latency = Duration::from_micros(100);
        // Most seeds synchronize within a few seconds. Two halves that are half an interval apart
        // take longer.
        world.run(SECOND * 60);
        let has_sent = |_: &u32| {
            let before = world.frames;
            world.run(SECOND / 50);
            world.frames > before
        };
        // The 10 s contain 39 heartbeat intervals, and there are ten links.
        let times = (0..500).filter(has_sent).count();
        assert!(times < 70, "seed {seed}: {times} times in 10 s");
    }
}

#[test]
fn ping_synchronization_does_not_loop_in_a_ring() {
    const NODES: u8 = 6;
    for latency in [10, 20, 25, 30, 40] {
        let mut world = World::with_groups(latency, NODES.into(), &[]);
        world.latency = Duration::from_millis(latency);
        for node in 0..NODES {
            for number in [node, (node + 1) % NODES] {
                world.join(node.into(), 10 + number, 10 + number);
            }
        }
        world.run(SECOND * 5);
        let before = world.frames;
        world.run(SECOND * 60);
        let per_link = (world.frames - before) / u64::from(NODES);
        assert!(
            (440..600).contains(&per_link),
            "{latency} ms: {per_link} frames in a minute"
        );
    }
}

#[test]
fn busy_link_piggybacks_pings_on_messages() {
    let mut world = World::with_groups(1, 2, &[1]);
    world.run(SECOND * 2);
    let before = world.frames;
    for _ in 0..600 {
        assert!(world.send(0, 1, 1, false) && world.send(1, 1, 0, false));
        world.run(SECOND / 10);
    }
    // Only a few pongs need separate frames.
    let others = world.frames - before - 2 * 600;
    assert!(others < 30, "{others} frames without a message");
}

#[test]
fn a_short_stall_does_not_close_a_link() {
    let mut world = World::with_groups(1, 3, &[1, 2, 3]);
    world.run(SECOND * 10);
    world.set_stalled(0, 2, true);
    world.run(SECOND);
    world.set_stalled(0, 2, false);
    world.run(SECOND * 10);
    assert_eq!(losses(&world, 0), []);
}

#[test]
fn heartbeats_of_many_groups_share_frames() {
    let numbers: Vec<u8> = (0..100).collect();
    let mut world = World::with_groups(1, 2, &numbers);
    world.run(SECOND);
    let before = world.frames;
    for &number in &numbers {
        assert!(world.send(0, number, 1, true));
        world.run(Duration::from_millis(1));
    }
    world.run(SECOND / 10);
    assert_eq!(world.node(1).received.len(), 100);
    assert!(
        world.frames - before < 10,
        "{} frames",
        world.frames - before
    );
}

#[test]
fn urgent_message_flushes_batched_messages() {
    let mut world = World::with_groups(1, 2, &[1, 2]);
    world.run(SECOND);
    world.latency = Duration::ZERO;
    world.send(0, 1, 1, true);
    world.run(Duration::from_millis(6));
    assert_eq!(world.node(1).received.len(), 0);
    world.send(0, 2, 1, false);
    world.run(Duration::from_millis(6));
    assert_eq!(world.node(1).received.len(), 2);
}

#[test]
fn simultaneous_dials_leave_one_link() {
    for seed in 0..20 {
        let mut world = World::new(seed, 2);
        world.start(0);
        world.start(1);
        world.join(0, 1, 1);
        world.join(1, 1, 1);
        world.run(Duration::from_millis(30));
        // Both nodes lose their link and dial simultaneously.
        for _ in 0..10 {
            world.break_links(0, 1);
            world.run(SECOND / 3);
        }
        world.run(SECOND * 6);
        assert_mesh(&world, &[1]);
        assert_eq!(world.node(0).machine.links(), 1);
        assert_eq!(world.node(1).machine.links(), 1);
        let before = world.dials;
        world.run(SECOND * 60);
        assert_eq!(world.dials, before);
    }
}

#[test]
fn restarted_peer_is_bonded_again_immediately() {
    let mut world = World::with_groups(1, 3, &[1]);
    world.run(SECOND);
    // The other nodes do not notice the crash.
    for other in [0, 1] {
        world.set_stalled(other, 2, true);
    }
    world.crash(2);
    for other in [0, 1] {
        world.set_stalled(other, 2, false);
    }
    world.start(2);
    world.join(2, 1, 1);
    world.run(SECOND);
    assert_mesh(&world, &[1]);
    assert_eq!(losses(&world, 0), [Loss::Replaced]);
}

#[test]
fn leaving_a_group_ends_only_its_bonds() {
    let mut world = World::with_groups(1, 3, &[1, 2]);
    world.run(SECOND);
    assert!(
        world.send(2, 1, 0, true),
        "the last message is queued before leaving"
    );
    world.leave(2, 1);
    world.run(SECOND);
    assert!(!world.is_bonded(0, 1, 2) && !world.is_bonded(2, 1, 0));
    assert!(world.are_bonded(1, 0, 1));
    assert_mesh(&world, &[2]);
    assert_eq!(losses(&world, 0), [Loss::Departed]);
    assert_eq!(losses(&world, 2), [Loss::Left, Loss::Left]);
    assert_eq!(world.node(0).received.len(), 1);
    world.join(2, 1, 1);
    world.run(SECOND);
    assert_mesh(&world, &[1, 2]);
}

#[test]
fn a_link_that_no_group_needs_is_closed() {
    let mut world = World::with_groups(1, 2, &[1]);
    world.run(SECOND);
    world.leave(0, 1);
    world.run(SECOND * 10);
    assert_eq!(world.node(0).machine.links(), 0);
    assert_eq!(world.node(1).machine.links(), 0);
    let before = world.dials;
    world.run(SECOND * 60);
    assert_eq!(world.dials, before);
}

#[test]
fn nodes_with_different_keys_never_bond_and_stop_trying() {
    let mut world = World::new(1, 3);
    for index in 0..3 {
        world.start(index);
        // Node 2 claims to be in the group, but has another key.
        world.join(index, 1, if index == 2 { 9 } else { 1 });
    }
    world.run(SECOND * 30);
    assert!(world.are_bonded(1, 0, 1));
    assert_eq!(losses(&world, 0), []);
    let refused = |index: usize, peer: usize, why| {
        let peer = world.ids[peer];
        let event = Event::Refused {
            group: group(1),
            peer,
            why,
        };
        let events = world.node(index).events.iter();
        events.filter(|had| **had == event).count()
    };
    for (index, peer) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
        let times = refused(index, peer, BondRefusal::NotProved)
            + refused(index, peer, BondRefusal::ProofRejected);
        assert!((1..=2).contains(&times), "{index} of {peer}: {times}");
        assert!(!world.is_bonded(index, 1, peer));
    }
    assert_eq!(world.node(2).machine.links(), 0, "unused links are closed");
    let before = world.dials;
    world.run(SECOND * 60);
    assert_eq!(world.dials, before);
}

#[test]
fn stalled_peer_times_out_and_reconnects() {
    let mut world = World::with_groups(1, 3, &[1]);
    world.run(SECOND);
    world.set_stalled(0, 1, true);
    world.run(SECOND * 4);
    assert_mesh(&world, &[1]);
    world.run(SECOND * 3);
    assert!(!world.is_bonded(0, 1, 1) && !world.is_bonded(1, 1, 0));
    assert!(matches!(
        losses(&world, 0)[..],
        [Loss::Silent | Loss::Stalled]
    ));
    assert!(world.are_bonded(1, 0, 2) && world.are_bonded(1, 1, 2));
    world.set_stalled(0, 1, false);
    world.run(SECOND * 6);
    assert_mesh(&world, &[1]);
}

#[test]
fn paused_node_does_not_time_out_its_peers() {
    let mut world = World::with_groups(1, 3, &[1]);
    world.run(SECOND);
    // The pause is shorter than the link timeout, but longer than two heartbeat intervals.
    world.pause(1, SECOND * 4);
    world.run(SECOND * 6);
    assert_mesh(&world, &[1]);
    world.pause(1, SECOND * 20);
    world.run(SECOND * 19);
    assert_eq!(losses(&world, 0), [Loss::Silent]);
    world.run(SECOND * 8);
    assert_mesh(&world, &[1]);
    assert!(
        !losses(&world, 1).contains(&Loss::Silent),
        "{:?}",
        losses(&world, 1)
    );
}

#[test]
fn the_round_trip_time_is_measured() {
    let mut world = World::with_groups(1, 2, &[1]);
    world.latency = Duration::from_millis(40);
    world.run(SECOND * 20);
    let bonds: Vec<_> = world.node(0).machine.topology(group(1)).collect();
    let [info] = bonds[..] else {
        panic!("{bonds:?}");
    };
    assert_eq!(info.peer, world.ids[1]);
    assert!(matches!(info.state, BondState::Bonded { since } if since.as_nanos() > 0));
    let rtt = info.rtt.unwrap();
    assert!((80..95).contains(&rtt.as_millis()), "{rtt:?}");
}

#[test]
fn topology_reports_each_bond_state() {
    let mut world = World::new(1, 2);
    world.start(0);
    world.start(1);
    world.set_cut(0, 1, true);
    world.join(0, 1, 1);
    world.join(1, 1, 1);
    let state = |world: &World| {
        let mut bonds = world.node(0).machine.topology(group(1));
        bonds.next().map(|info| info.state)
    };
    assert_eq!(state(&world), None);
    world.run(SECOND * 10);
    assert!(matches!(state(&world), Some(BondState::Unlinked { .. })));
    world.set_cut(0, 1, false);
    world.run(SECOND * 6);
    assert!(matches!(state(&world), Some(BondState::Bonded { .. })));
    world.leave(1, 1);
    world.run(SECOND / 50);
    assert!(matches!(state(&world), Some(BondState::Refused(None))));
    world.leave(0, 1);
    assert_eq!(state(&world), None);
}

#[test]
fn shutdown_announces_departure_and_closes_gracefully() {
    let mut world = World::with_groups(1, 3, &[1, 2]);
    world.run(SECOND);
    world.send(0, 1, 1, true);
    world.input(0, Input::Close);
    world.run(SECOND / 10);
    assert_eq!(losses(&world, 1), [Loss::Departed; 2]);
    assert_eq!(world.node(1).received.len(), 1);
    assert_eq!(world.node(0).machine.links(), 0);
    world.run(SECOND * 60);
    assert!(world.are_bonded(1, 1, 2) && world.are_bonded(2, 1, 2));
    assert_eq!(CloseCode::GRACEFUL_SHUTDOWN.as_u32(), 204);
}

#[test]
fn departed_node_bonds_only_on_request() {
    let mut world = World::with_groups(31, 2, &[1]);
    world.run(SECOND * 5);
    assert!(world.are_bonded(1, 0, 1));
    world.leave(0, 1);
    world.run(SECOND);
    world.answer_for(0, 1);
    world.run(SECOND * 60);
    assert!(!world.is_bonded(0, 1, 1), "no peer has requested a bond");
    let seek = |peers: &[usize], world: &World| Input::Seek {
        group: group(1),
        peers: peers.iter().map(|peer| world.ids[*peer]).collect(),
    };
    world.input(1, seek(&[0], &world));
    world.run(SECOND * 5);
    assert!(world.are_bonded(1, 0, 1));
    let part = Input::Part {
        group: group(1),
        peer: world.ids[1],
    };
    world.input(0, part);
    world.run(SECOND / 2);
    assert!(!world.is_bonded(0, 1, 1) && !world.is_bonded(1, 1, 0));
    world.run(SECOND * 5);
    assert!(world.are_bonded(1, 0, 1), "the bond is offered again");
    world.input(1, seek(&[], &world));
    let part = Input::Part {
        group: group(1),
        peer: world.ids[1],
    };
    world.input(0, part);
    world.run(SECOND * 60);
    assert!(!world.is_bonded(0, 1, 1), "the bond is no longer requested");
    // After rejoining, the node is a regular member.
    world.nodes[0].as_mut().unwrap().groups.clear();
    world.join(0, 1, 1);
    world.run(SECOND * 5);
    assert!(world.are_bonded(1, 0, 1));
}
