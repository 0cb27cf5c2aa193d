//! Fuzzes arbitrary operations on two replicas of each kind of collection.
//!
//! Both replicas apply all commands, and the second occasionally restores a chunked snapshot of the
//! first. Both must return the same outputs and hold the same state. A chunk of arbitrary bytes
//! must either be rejected or restore a valid state.

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_collections::command::{Condition, OnMismatch};
use smalti_collections::{Collection, CollectionMachine, Command};
use smalti_consensus::application::ApplyContext;
use smalti_consensus::entries::RULES_RELEASE;
use smalti_consensus::ids::{Index, Term};
use smalti_consensus::storage::ChunkReader;
use smalti_core::collections::{Cell, Map, Once, PriorityQueue, Set, Vec as List};

use crate::Seed;
use crate::script::Script;

/// The maximum number of commands of one script. The rest of the input is ignored.
const COMMANDS_MAX: u64 = 100;
/// The bound on the encoded size of a command's operations, in bytes.
const OPERATIONS_LEN_MAX: usize = 32;
/// The maximum size of a snapshot chunk in bytes.
const CHUNK_LEN_MAX: usize = 64;

/// Runs the target on one input.
///
/// # Panics
/// Panics if the two replicas diverge.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    match script.below(6) {
        0 => act::<Map<u8, Vec<u8>>>(&mut script),
        1 => act::<List<u8>>(&mut script),
        2 => act::<Set<u8>>(&mut script),
        3 => act::<PriorityQueue<u8, u8, u8>>(&mut script),
        4 => act::<Cell<Option<u8>>>(&mut script),
        _ => act::<Once<Option<u8>>>(&mut script),
    }
}

/// Returns a script for each kind of collection, which fills it using its first operations.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let kinds = ["map", "vec", "set", "queue", "cell", "once"];
    let named = kinds.into_iter().enumerate().map(|(kind, name)| {
        let mut input = vec![kind as u8];
        // The key of a cell is nil, which is also a value of the cells below.
        let element = if kind < 4 { 7 } else { 0xc0 };
        for operation in 0..8 {
            // Each element is a length and a number. Operations have up to three elements.
            for elements in 0..4 {
                input.extend([0, 1, 0, 1 + 2 * elements, operation]);
                input.extend([1, element].repeat(elements.into()));
            }
            input.extend([1, 9]);
        }
        (name.to_owned(), input)
    });
    named.collect()
}

fn act<C: Collection>(script: &mut Script<'_>) {
    let mut one = CollectionMachine::new::<C>();
    let mut other = CollectionMachine::new::<C>();
    for index in 1..=COMMANDS_MAX {
        if script.is_empty() || one.conflict().is_some() {
            break;
        }
        match script.below(8) {
            1 => {
                let chunks = one.freeze().chunks(script.below(CHUNK_LEN_MAX));
                other
                    .restore(ChunkReader::new(&chunks))
                    .expect("a replica restores the snapshot of another");
            }
            2 => {
                let chunk = Bytes::copy_from_slice(script.take(CHUNK_LEN_MAX));
                let metadata = one.freeze().chunks(CHUNK_LEN_MAX).remove(0);
                let mut third = CollectionMachine::new::<C>();
                if third.restore(ChunkReader::new(&[metadata, chunk])).is_ok() {
                    let chunks = third.freeze().chunks(CHUNK_LEN_MAX);
                    third
                        .restore(ChunkReader::new(&chunks))
                        .expect("a restored state produces a valid snapshot");
                }
            }
            _ => {
                let count = script.below(4) as u32;
                let conditions = (0..script.below(3))
                    .map(|_| Condition {
                        bytes: Bytes::copy_from_slice(script.take(1)),
                        on_mismatch: OnMismatch::Report,
                    })
                    .collect();
                let len = script.below(OPERATIONS_LEN_MAX);
                let command = Command {
                    count,
                    conditions,
                    operations: script.take(len),
                    ..Command::default()
                };
                let mut entry = ApplyContext::new(Index(index), Term(1));
                entry.release = RULES_RELEASE;
                let outcomes = [&mut one, &mut other].map(|machine| machine.apply(entry, &command));
                assert_eq!(
                    outcomes[0], outcomes[1],
                    "the replicas return different outputs"
                );
            }
        }
        assert_eq!(one.undecodable_values(), other.undecodable_values());
        assert_eq!(one.is_hidden(), one.freeze().check_values().is_err());
        assert_eq!(
            digest(&one),
            digest(&other),
            "the replicas have different states"
        );
    }
}

fn digest(machine: &CollectionMachine) -> Digest {
    let chunks = machine.freeze().chunks(CHUNK_LEN_MAX);
    let parts: Vec<&[u8]> = chunks.iter().map(|chunk| &**chunk).collect();
    Digest::of("state", &parts)
}
