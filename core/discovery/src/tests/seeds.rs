//! Tests of the redial policy for seeds.

use smalti_base::time::{Duration, Instant};

use super::super::*;
use super::laws::entry;
use super::single::{Single, peer};

#[test]
fn bootstrap_peer_is_redialled_until_it_responds() {
    let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
    let mut single = Single::new(config);
    assert_is_dialled_on_and_on(&mut single, 1);
}

#[test]
fn lost_bootstrap_peer_is_redialled_indefinitely() {
    for takes_leave in [false, true] {
        let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
        let mut single = Single::new(config);
        for index in 1..=5 {
            single.neighbour(index, Priority::Low);
            single.gossip(index, entry(index, 0, 0, 0, false));
        }
        if takes_leave {
            single.gossip(1, entry(1, 0, 1, 0, true));
        } else {
            single.input(Input::Disconnected(peer(1).id));
        }
        // Fill the active view, so that the node has no other reason to dial.
        single.neighbour(6, Priority::Low);
        assert_is_dialled_on_and_on(&mut single, 1);
        // A fresh entry of the peer arrives through another node.
        single.gossip(2, entry(1, single.now.as_nanos() / 1_000, 0, 0, false));
        assert_eq!(dials(&mut single, 1, 20), []);
    }
}

#[test]
fn unresponsive_bootstrap_peer_is_dialled_before_it_is_purged() {
    let config = Config::builder().with_bootstrap(peer(1)).build().unwrap();
    let mut single = Single::new(config);
    // Fill the active view, so that the node has no other reason to dial.
    for index in 2..7 {
        single.neighbour(index, Priority::Low);
    }
    single.gossip(2, entry(1, 0, 0, 0, false));
    assert_eq!(dials(&mut single, 1, 40), []);
    dials(&mut single, 1, 20);
    assert!(single.machine.catalog().get(&peer(1).id).is_some());
    assert_is_dialled_on_and_on(&mut single, 1);
}

#[test]
fn remembered_peers_are_dialled_until_they_are_discovered() {
    for heard_of in [1, 2] {
        let config = Config {
            remembered: vec![peer(1), peer(2)],
            ..Config::default()
        };
        let mut single = Single::new(config);
        assert!(!dials(&mut single, heard_of, 1).is_empty());
        for index in 3..8 {
            single.neighbour(index, Priority::Low);
        }
        single.gossip(3, entry(heard_of, 0, 0, 0, false));
        assert_eq!(dials(&mut single, heard_of, 40), []);
        assert!(dials(&mut single, 3 - heard_of, 200).len() > 1);
    }
}

#[test]
fn bootstrap_peer_without_an_id_accepts_any_responder() {
    let at: BootstrapPeer = "seed:4433".parse().unwrap();
    let stand_in = at.stand_in();
    let config = Config::builder().with_bootstrap(at).build().unwrap();
    let mut single = Single::new(config);
    // The initial dial fails. The first node that responds at the address later fails too.
    single.input(Input::ConnectFailed(stand_in.id));
    for answers in [1, 2] {
        let dialled = single.advance(Duration::from_secs(5));
        let is_dial = |output: &Output| *output == Output::Connect(stand_in.clone());
        assert!(dialled.iter().any(|(_, output)| is_dial(output)));
        let peer = peer(answers).id;
        let stand_in = stand_in.id;
        single.input(Input::Answered { stand_in, peer });
        let asked = single.input(Input::Connected(peer));
        let is_join = |output: &Output| {
            let priority = Priority::Join;
            matches!(output, Output::Send(to, Message::Neighbor { priority: p, .. })
                if *to == peer && *p == priority)
        };
        assert!(asked.iter().any(is_join), "{asked:?}");
        single.neighbour(answers, Priority::Low);
        assert!(single.machine.neighbours().contains(&peer));
        let after = single.advance(Duration::from_secs(20));
        assert!(!after.iter().any(|(_, output)| is_dial(output)));
        single.input(Input::Disconnected(peer));
    }
}

/// Advances time while all dials fail, and returns the times at which peer `index` was dialled.
fn dials(single: &mut Single, index: u64, seconds: u64) -> Vec<Instant> {
    let mut dials = Vec::new();
    for _ in 0..seconds * 10 {
        for (at, output) in single.advance(Duration::from_millis(100)) {
            if let Output::Connect(address) = output {
                dials.extend((address.id == peer(index).id).then_some(at));
                single.input(Input::ConnectFailed(address.id));
            }
        }
    }
    dials
}

/// Asserts that peer `index` is dialled every few seconds for ten minutes.
fn assert_is_dialled_on_and_on(single: &mut Single, index: u64) {
    let mut times = vec![single.now];
    times.extend(dials(single, index, 600));
    times.push(single.now);
    let gaps = times.windows(2).map(|pair| pair[1].since(pair[0]));
    assert!(gaps.max() < Some(Duration::from_secs(5)), "{times:?}");
    assert!(times.len() < 400, "{}", times.len());
}
