//! Runs a [`CreationCluster`] of three nodes on a small stack, while a script alters and forges
//! their messages and their stored tables.
//!
//! No machine panics, emits outputs without end, or sends a message that cannot be decoded.

use smalti_base::wire::{decode, encode};
use smalti_consensus::config::Storage;
use smalti_consensus::creation::testing::{CreationCluster, list};
use smalti_consensus::creation::{GroupOutput, Input, ListEntry};
use smalti_consensus::driver::Claim;

use crate::script::Script;
use crate::{Seed, small_stack};

const NODES: usize = 3;
/// The maximum number of actions of one script.
const ACTIONS_MAX: usize = 64;

/// Replaces a range of `bytes` with bytes of the script.
fn alter(bytes: &mut Vec<u8>, script: &mut Script<'_>) {
    let start = script.short() % (bytes.len() + 1);
    let end = bytes.len().min(start + usize::from(script.byte()));
    bytes.splice(start..end, script.bytes().iter().copied());
}

fn act(cluster: &mut CreationCluster, script: &mut Script<'_>) {
    let action = usize::from(script.byte());
    let node = action / 10 % NODES;
    let other = (node + 1 + action / 30 % 2) % NODES;
    let peer = cluster.id(other);
    match action % 10 {
        0 => {
            for _ in 0..script.byte() {
                cluster.step(action / 10);
            }
        }
        1 => cluster.stall(f64::from(script.byte()) / 4.0),
        2 => {
            let storage = [Storage::InMemory, Storage::Durable][script.below(2)];
            cluster.nodes[node].settings.storage = storage;
            cluster.open(node, Claim::Candidate);
        }
        3 => cluster.delete(node),
        4 => cluster.leave(node),
        5 if script.below(2) == 0 => cluster.queue(node, Input::Disconnected(peer)),
        5 => cluster.queue(node, Input::SessionClosed(peer)),
        6 => cluster.alter_message(node, other, |bytes| alter(bytes, script)),
        7 => {
            if let Ok(request) = decode(script.bytes()) {
                cluster.queue(node, Input::Request(peer, request));
            }
        }
        8 => {
            if let Ok(reply) = decode(script.bytes()) {
                cluster.queue(node, Input::Reply(peer, reply));
            }
        }
        _ => {
            let stored = &mut cluster.nodes[node].stored;
            let mut bytes = encode(stored).expect("a table can be encoded");
            alter(&mut bytes, script);
            *stored = decode(&bytes).unwrap_or_default();
            cluster.start(&[node]);
        }
    }
}

fn simulate(input: &[u8]) -> CreationCluster {
    let mut cluster = CreationCluster::new(NODES, &[], None);
    cluster.remove_write_key();
    // Node 0 has no disk and gets a new id at each start, so it is listed by its address.
    let mut peers = list(&[0]);
    for node in 1..NODES {
        cluster.nodes[node].config.has_disk = true;
        cluster.start(&[node]);
        peers.push(ListEntry::Peer {
            id: cluster.id(node),
            has_name: false,
        });
    }
    for node in 0..NODES {
        cluster.nodes[node].config.list.clone_from(&peers);
        cluster.start(&[node]);
    }
    let mut script = Script::new(input);
    for _ in 0..ACTIONS_MAX {
        if !script.is_empty() {
            act(&mut cluster, &mut script);
        }
    }
    cluster
}

/// Runs the target on one input.
///
/// # Panics
/// Panics if a state machine violates an invariant.
pub fn run(input: &[u8]) {
    small_stack::run(|input| drop(simulate(input)), input);
}

/// Returns scripts that create a group, and then delete it, restart a node or alter a message.
///
/// # Panics
/// Panics if a script does not create a group, because fuzzing would then miss most states.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let settle = [0, 255, 1, 4, 0, 255];
    let created = |storage: u8| [&[12, storage][..], &settle, &settle].concat();
    let scripts = [
        ("in-memory", [&created(0)[..], &[22, 0], &settle].concat()),
        ("deleted", [&created(1)[..], &[13], &settle].concat()),
        (
            "restarted",
            [&created(1)[..], &[29, 0, 0, 0, 0, 1], &settle].concat(),
        ),
        (
            "altered",
            [&created(1)[..], &[2, 1, 0, 2, 6, 33, 0, 1, 1, 9], &settle].concat(),
        ),
        (
            "forged",
            [&created(0)[..], &[7, 1, 2, 8, 2, 4, 1], &settle].concat(),
        ),
    ];
    let seed = |(name, script): (&str, Vec<u8>)| {
        let outputs = &simulate(&script).nodes[1].outputs;
        let is_confirmation = |output| matches!(output, &GroupOutput::Confirm(_));
        assert!(
            outputs.iter().any(is_confirmation),
            "{name} creates no group"
        );
        (name.to_owned(), script)
    };
    scripts.map(seed).into()
}
