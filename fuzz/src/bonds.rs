//! Fuzzes the bonds (the per-group sessions) between two nodes. The nodes join and leave groups,
//! respond as departed members, lose their links, restart, and receive forged frames. Either
//! stream of a link can be delayed.
//!
//! The input is a script. The [`BondNetwork`] checks the invariants of both state machines after
//! each step. Each node must report events in order: bonded, then messages in the order in which
//! they were sent, then unbonded. Only control messages may overtake.

use bytes::Bytes;
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::bonds::testing::{BY_TICKET, BondNetwork, group};
use smalti_consensus::bonds::{Input, LinkStream};
use smalti_consensus::messages::Priority;

use crate::Seed;
use crate::script::Script;

/// The numbers of the groups.
const GROUPS: [u8; 3] = [BY_TICKET, 1, 2];
/// The lengths of a short, a long and a fragmented message, and of one that fills the send window.
const LENGTHS: [usize; 4] = [16, 10_000, 20_000, 70_000];
const PRIORITIES: [Priority; 3] = [Priority::Normal, Priority::Deferred, Priority::Control];
/// The maximum number of actions of one script. The rest of the input is ignored.
const ACTIONS_MAX: usize = 300;
/// The durations by which one action can advance the clock. The first two are shorter than a round
/// trip, so that actions can interleave with the frames of a handshake.
const STEPS: [Duration; 5] = [
    Duration::from_millis(2),
    Duration::from_millis(10),
    Duration::from_millis(500),
    Duration::from_secs(3),
    Duration::from_secs(60),
];

/// Runs the target on one input.
///
/// # Panics
/// Panics if an invariant is violated, or if a state machine does not become idle.
pub fn run(input: &[u8]) {
    simulate(input);
}

/// Returns scripts in which the nodes bond, exchange messages, and unbond.
///
/// # Panics
/// Panics if a script delivers no message, because fuzzing would then miss most states.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let settle = [14, 0, 2];
    // Both nodes join the first group with the same key, and then send a message.
    let bond = [&[0, 0, 0, 0, 0, 1, 0, 0][..], &settle].concat();
    let speak = [&bond[..], &[6, 0, 0, 0, 0, 6, 1, 0, 1, 0], &settle].concat();
    // Node 0 leaves and answers as a departed member, and node 1 requests a bond with it.
    let depart = [1, 0, 0, 14, 0, 2, 2, 0, 0, 0, 3, 1, 0, 1];
    let answer = [&speak[..], &depart, &settle].concat();
    let part = [&answer[..], &[4, 0, 0], &settle, &[8, 0, 14, 0, 3]].concat();
    // Node 0 receives a forged ping, and node 1 restarts while the link is stalled.
    let faults = [10, 0, 0, 2, 0, 7, 9, 0, 1, 13, 1, 9, 0, 0];
    let restart = [&speak[..], &faults, &bond].concat();
    // Node 1 sends a short, a long and a short message while one of its streams is delayed.
    let mixed = [6, 1, 0, 0, 0, 6, 1, 0, 0, 1, 6, 1, 0, 0, 0, 14, 0, 3];
    let delay = |stream| [&bond[..], &[15, 1, stream, 2], &mixed].concat();
    let scripts = [
        ("delays-control", delay(0)),
        ("delays-bulk", delay(1)),
        ("speaks", speak),
        ("answers", answer),
        ("parts", part),
        ("restarts", restart),
    ];
    let seed = |(name, script): (&str, Vec<u8>)| {
        let received = simulate(&script).node(0).received;
        assert!(received > 0, "{name} delivers no message");
        (name.to_owned(), script)
    };
    scripts.map(seed).into()
}

fn simulate(input: &[u8]) -> BondNetwork {
    let mut network = BondNetwork::with_groups(0, 2, &[]);
    let mut script = Script::new(input);
    for _ in 0..ACTIONS_MAX {
        if !script.is_empty() {
            act(&mut network, &mut script);
        }
    }
    network
}

fn act(network: &mut BondNetwork, script: &mut Script<'_>) {
    let action = script.below(16);
    let node = script.below(2);
    let other = 1 - node;
    let peer = network.ids[other];
    let number = |script: &mut Script<'_>| GROUPS[script.below(GROUPS.len())];
    // One of four keys is wrong.
    let key = |script: &mut Script<'_>| script.below(4) as u8 / 3;
    let flag = |script: &mut Script<'_>| script.below(2) == 1;
    let stream = |script: &mut Script<'_>| LinkStream::ALL[script.below(2)];
    match action {
        0 => network.join(node, number(script), key(script)),
        1 => network.leave(node, number(script)),
        2 => network.answer_as_departed(node, number(script), key(script)),
        3 => {
            let group = group(number(script));
            let peers = flag(script).then_some(peer).into_iter().collect();
            network.input(node, Input::Seek { group, peers });
        }
        4 => {
            let group = group(number(script));
            network.input(node, Input::Unbond { group, peer });
        }
        5 => {
            let listed = &GROUPS[..script.below(GROUPS.len() + 1)];
            let groups = listed.iter().copied().map(group).collect();
            network.input(
                node,
                Input::Peer {
                    peer,
                    groups,
                    leaf_in: [].into(),
                },
            );
        }
        6 => {
            let number = number(script);
            let priority = PRIORITIES[script.below(PRIORITIES.len())];
            let len = LENGTHS[script.below(LENGTHS.len())];
            network.send_sized(node, number, other, priority, len);
        }
        7 => network.dial(node, other),
        8 => network.break_links(node, other),
        9 => network.set_stalled(node, other, flag(script)),
        10 => {
            let stream = stream(script);
            let len = script.below(128);
            network.forge(node, stream, Bytes::copy_from_slice(script.take(len)));
        }
        11 => network.admit(node, other, flag(script)),
        12 => network.revalidate(node, other),
        13 => {
            network.crash(node);
            network.start(node);
        }
        15 => network.delay(node, stream(script), STEPS[script.below(STEPS.len())]),
        _ => network.run(STEPS[script.below(STEPS.len())]),
    }
}
