//! Any operations on each kind of collection, on two members.
//!
//! One applies all commands, the other is now and then given the state of the first in chunks. Whatever the operations are, both must answer the same and hold
//! the same, and what is no state must be refused.

use bytes::Bytes;
use smalti_base::id::Digest;
use smalti_collections::{Collection, Command, Machine};
use smalti_consensus::Index;
use smalti_core::collections::{Cell, Map, Once, PriorityQueue, Set, Vec as List};

use crate::Seed;
use crate::script::Script;

/// Commands of one script. What follows is not read.
const COMMANDS_MAX: u64 = 100;
/// The longest operations of a command.
const OPERATIONS_LEN_MAX: usize = 32;
/// The longest chunks in which a state is given.
const CHUNK_LEN_MAX: usize = 64;

/// The body of the target.
///
/// # Panics
/// Where the two members do not hold the same.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    match script.below(6) {
        0 => act::<Map<u8, Vec<u8>>>(&mut script),
        1 => act::<List<u8>>(&mut script),
        2 => act::<Set<u8>>(&mut script),
        3 => act::<PriorityQueue<u8, u8, u8>>(&mut script),
        4 => act::<Cell<u8>>(&mut script),
        _ => act::<Once<u8>>(&mut script),
    }
}

/// Scripts in which something is put into each kind, by its first operations.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let kinds = ["map", "vec", "set", "queue", "cell", "once"];
    let named = kinds.into_iter().enumerate().map(|(kind, name)| {
        let mut input = vec![kind as u8];
        for operation in 0..8 {
            input.extend([0, 1, 4, operation, 1, 1, 7]);
            input.extend([1, 9]);
        }
        (name.to_owned(), input)
    });
    named.collect()
}

fn act<C: Collection>(script: &mut Script<'_>) {
    let (mut one, mut other) = (Machine::new::<C>(), Machine::new::<C>());
    for index in 1..=COMMANDS_MAX {
        if script.is_empty() {
            break;
        }
        match script.below(8) {
            1 => {
                let chunks = one.freeze().chunks(script.below(CHUNK_LEN_MAX));
                other
                    .restore(&chunks)
                    .expect("a member gives what another takes");
            }
            2 => {
                let chunk = Bytes::copy_from_slice(script.take(CHUNK_LEN_MAX));
                let mut third = Machine::new::<C>();
                if third.restore(&[chunk]).is_ok() {
                    let chunks = third.freeze().chunks(CHUNK_LEN_MAX);
                    third
                        .restore(&chunks)
                        .expect("what was taken is given again");
                }
            }
            _ => {
                let (count, len) = (script.below(4) as u32, script.below(OPERATIONS_LEN_MAX));
                let command = Command::of_operations::<C>(count, script.take(len));
                let outcomes =
                    [&mut one, &mut other].map(|machine| machine.apply(Index(index), &command));
                assert_eq!(outcomes[0], outcomes[1], "members answer differently");
            }
        }
        assert_eq!(
            digest(&one),
            digest(&other),
            "members hold different things"
        );
    }
}

fn digest(machine: &Machine) -> Digest {
    let chunks = machine.freeze().chunks(CHUNK_LEN_MAX);
    let parts: Vec<&[u8]> = chunks.iter().map(|chunk| &**chunk).collect();
    Digest::of("state", &parts)
}
