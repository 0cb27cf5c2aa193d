//! Randomized runs of two to five nodes. The simulated network checks every frame and event, and
//! the state machines check their invariants after each step.

use std::ops::Range;

use proptest::prelude::*;
use proptest::sample::select;
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;

use crate::bonds::LinkStream;
use crate::bonds::testing::{self, BY_TICKET, BondNetwork, SECOND};
use crate::messages::Priority;

#[derive(Clone, Debug)]
enum Op {
    Break(usize, usize),
    Partition(usize, usize, bool),
    Stall(usize, usize, bool),
    Restart(usize),
    Pause(usize, u64),
    Join(usize, u8),
    Leave(usize, u8),
    Announce(usize),
    Admit(usize, usize, bool),
    Revalidate(usize),
    Send(usize, u8, usize, Priority, usize),
    Delay(usize, LinkStream, u64),
    Flood(usize, u8, usize),
}

fn sends(node: Range<usize>, group: Range<u8>) -> impl Strategy<Value = Op> {
    let priority = select(&[Priority::Deferred, Priority::Normal, Priority::Control]);
    let len = prop_oneof![3 => 8..100usize, 1 => 8..20_000usize, 1 => 8..150_000usize];
    (node.clone(), group, node, priority, len)
        .prop_map(|(a, group, b, priority, len)| Op::Send(a, group, b, priority, len))
}

fn delays(node: Range<usize>) -> impl Strategy<Value = Op> {
    (node, select(&LinkStream::ALL), 0..500u64).prop_map(|(a, stream, ms)| Op::Delay(a, stream, ms))
}

/// Generates messages between two nodes whose streams are delayed while they leave and join.
fn stream_ops() -> impl Strategy<Value = Vec<(u64, Op)>> {
    let op = prop_oneof![
        20 => sends(0..2, 1..2),
        2 => delays(0..2),
        3 => (0..2usize).prop_map(|a| Op::Join(a, 1)),
        1 => (0..2usize).prop_map(|a| Op::Leave(a, 1)),
    ];
    prop::collection::vec((0..20u64, op), 100)
}

fn ops() -> impl Strategy<Value = Vec<(u64, Op)>> {
    let node = 0..5usize;
    let group = 1..5u8;
    let op = prop_oneof![
        2 => (node.clone(), node.clone()).prop_map(|(a, b)| Op::Break(a, b)),
        2 => (node.clone(), node.clone(), any::<bool>()).prop_map(|(a, b, on)| Op::Partition(a, b, on)),
        2 => (node.clone(), node.clone(), any::<bool>()).prop_map(|(a, b, on)| Op::Stall(a, b, on)),
        1 => node.clone().prop_map(Op::Restart),
        1 => (node.clone(), 0..8_000u64).prop_map(|(a, ms)| Op::Pause(a, ms)),
        2 => (node.clone(), group.clone()).prop_map(|(a, group)| Op::Join(a, group)),
        2 => (node.clone(), group.clone()).prop_map(|(a, group)| Op::Leave(a, group)),
        1 => node.clone().prop_map(Op::Announce),
        2 => (node.clone(), node.clone(), any::<bool>()).prop_map(|(a, b, on)| Op::Admit(a, b, on)),
        6 => sends(node.clone(), group.clone()),
        2 => delays(node.clone()),
        1 => (node.clone(), group, node).prop_map(|(a, group, b)| Op::Flood(a, group, b)),
    ];
    // Most operations are within one round trip of each other, and a few follow a longer pause.
    let pause = prop_oneof![4 => 0..30u64, 2 => 0..400u64, 1 => 0..7_000u64];
    prop::collection::vec((pause, op), 1..60)
}

/// Generates operations in which two nodes accept and reject each other's tickets, mostly during a
/// handshake. The general strategy rarely produces such sequences.
fn ticket_ops() -> impl Strategy<Value = Vec<(u64, Op)>> {
    let node = 0..2usize;
    let op = prop_oneof![
        6 => (node.clone(), any::<bool>()).prop_map(|(a, on)| Op::Admit(a, 1 - a, on)),
        4 => node.clone().prop_map(Op::Revalidate),
        4 => node.clone().prop_map(|a| Op::Join(a, BY_TICKET)),
        2 => node.clone().prop_map(|a| Op::Leave(a, BY_TICKET)),
        2 => (node.clone(), 0..8_000u64).prop_map(|(a, ms)| Op::Pause(a, ms)),
        2 => node.prop_map(|a| Op::Send(a, BY_TICKET, 1 - a, Priority::Normal, 50_000)),
        1 => Just(Op::Break(0, 1)),
    ];
    let pause = prop_oneof![8 => 0..25u64, 1 => 0..7_000u64];
    prop::collection::vec((pause, op), 1..16)
}

/// Returns the key of `node` in `group`. Node 4 has a wrong key in group 3.
fn key_of(node: usize, group: u8) -> u8 {
    if (node, group) == (4, 3) { 99 } else { group }
}

fn apply(net: &mut BondNetwork, op: &Op) {
    let size = net.ids.len();
    let (a, b) = match *op {
        Op::Break(a, b) | Op::Partition(a, b, _) | Op::Stall(a, b, _) | Op::Admit(a, b, _) => {
            (a, b)
        }
        Op::Send(a, _, b, ..) | Op::Flood(a, _, b) => (a, b),
        Op::Restart(a) | Op::Pause(a, _) | Op::Announce(a) | Op::Revalidate(a) => (a, a + 1),
        Op::Join(a, _) | Op::Leave(a, _) | Op::Delay(a, ..) => (a, a + 1),
    };
    let a = a % size;
    let b = b % size;
    if a == b {
        return;
    }
    match *op {
        Op::Break(..) => net.break_links(a, b),
        Op::Partition(_, _, on) => net.set_partitioned(a, b, on),
        Op::Stall(_, _, on) => net.set_stalled(a, b, on),
        Op::Restart(_) => {
            let groups: Vec<u8> = net
                .node(a)
                .groups
                .iter()
                .map(|id| id.as_bytes()[0])
                .collect();
            net.crash(a);
            net.start(a);
            for group in groups {
                net.join(a, group, key_of(a, group));
            }
        }
        Op::Pause(_, ms) => net.pause(a, Duration::from_millis(ms)),
        Op::Join(_, group) => net.join(a, group, key_of(a, group)),
        Op::Leave(_, group) => net.leave(a, group),
        Op::Announce(_) => net.announce(a),
        Op::Admit(_, _, on) => net.admit(a, b, on),
        Op::Revalidate(_) => net.revalidate(a, b),
        Op::Send(_, group, _, priority, len) => net.send_sized(a, group, b, priority, len),
        Op::Delay(_, stream, ms) => net.delay(a, stream, Duration::from_millis(ms)),
        Op::Flood(_, group, _) => {
            for _ in 0..50 {
                net.send(a, group, b, Priority::Normal);
            }
        }
    }
}

/// Applies `ops` and heals the network. Then checks that each expected bond exists at both ends,
/// and every other bond at neither end.
fn check(seed: u64, size: usize, ops: &[(u64, Op)]) -> Result<(), TestCaseError> {
    let mut net = BondNetwork::with_groups(seed, size, &[1]);
    for (pause, op) in ops {
        net.run(Duration::from_millis(*pause));
        apply(&mut net, op);
    }
    for a in 0..size {
        for b in 0..a {
            net.set_partitioned(a, b, false);
            net.set_stalled(a, b, false);
        }
    }
    // Allow for a pause of 8 s, a link timeout of 5 s, a redial backoff of 5 s and an offer backoff
    // of 30 s.
    net.run(SECOND * 50);
    for group in 1..5u8 {
        for a in 0..size {
            for b in 0..size {
                let member = |node: usize| net.node(node).groups.contains(&testing::group(group));
                let expected = a != b
                    && member(a)
                    && member(b)
                    && key_of(a, group) == key_of(b, group)
                    && (group != BY_TICKET || net.admits(a, b) && net.admits(b, a));
                prop_assert_eq!(
                    net.is_bonded(a, group, b),
                    expected,
                    "group {}, {} with {}",
                    group,
                    a,
                    b
                );
                if expected {
                    let before = net.node(b).received;
                    prop_assert!(net.send(a, group, b, Priority::Normal));
                    net.run(SECOND / 5);
                    prop_assert_eq!(net.node(b).received, before + 1);
                }
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(8, 128)))]

    #[test]
    fn bonds_converge_at_both_ends_after_random_faults(
        seed in any::<u64>(),
        size in 3..6usize,
        ops in ops(),
    ) {
        check(seed, size, &ops)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(smalti_base::by_tier(64, 2_048)))]

    #[test]
    fn delayed_streams_preserve_the_order(seed in any::<u64>(), ops in stream_ops()) {
        check(seed, 2, &ops)?;
    }
}

proptest! {
    #[test]
    fn both_ends_agree_after_random_ticket_changes(seed in any::<u64>(), ops in ticket_ops()) {
        check(seed, 2, &ops)?;
    }
}
