//! Runs the body of each fuzz target on a bounded number of seeded random inputs.

use rand::{Rng, RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti_fuzz::{
    Body, Seed, TARGETS, bonds, calls, catalog_merge, collections, control_messages,
    hostile_member, inner_messages, overlay, raft, registrations, storage_recovery, stored_files,
    ticket_parse, value_decode, wire_decode,
};

/// The number of iterations for decoder targets, which take microseconds per input. Each iteration
/// runs one random input and one mutated seed.
const DECODED: usize = 5_000;
/// The number of iterations for targets that are slow on some inputs.
const READ: usize = 2_000;
/// The number of iterations for script targets, which take milliseconds per input.
const SCRIPTS: usize = 200;
/// The number of iterations for store files, which take tens of milliseconds per input.
const FILES: usize = 100;
/// The number of iterations for the `raft` target, which takes about 50 ms per input.
const CLUSTERS: usize = 20;
/// The number of iterations for the `hostile_member` target.
const GROUPS: usize = 300;
/// The maximum length of a random input.
const LEN_MAX: usize = 256;

#[test]
fn wire_decode_passes_random_inputs() {
    run_random(wire_decode::run, &wire_decode::seeds(), DECODED);
}

#[test]
fn ticket_parse_passes_random_inputs() {
    run_random(ticket_parse::run, &ticket_parse::seeds(), READ);
}

#[test]
fn value_decode_passes_random_inputs() {
    run_random(value_decode::run, &value_decode::seeds(), READ);
}

#[test]
fn catalog_merge_passes_random_inputs() {
    run_random(catalog_merge::run, &catalog_merge::seeds(), SCRIPTS);
}

#[test]
fn bonds_passes_random_inputs() {
    run_random(bonds::run, &bonds::seeds(), READ);
}

#[test]
fn calls_passes_random_inputs() {
    run_random(calls::run, &calls::seeds(), READ);
}

#[test]
fn overlay_passes_random_inputs() {
    run_random(overlay::run, &overlay::seeds(), SCRIPTS);
}

#[test]
fn collections_passes_random_inputs() {
    run_random(collections::run, &collections::seeds(), READ);
}

#[test]
fn raft_passes_random_inputs() {
    run_random(raft::run, &raft::seeds(), CLUSTERS);
}

#[test]
fn hostile_member_passes_random_inputs() {
    run_random(hostile_member::run, &hostile_member::seeds(), GROUPS);
}

#[test]
fn storage_recovery_passes_random_inputs() {
    run_random(storage_recovery::run, &storage_recovery::seeds(), FILES);
}

#[test]
fn control_messages_passes_random_inputs() {
    run_random(control_messages::run, &control_messages::seeds(), DECODED);
}

#[test]
fn inner_messages_passes_random_inputs() {
    run_random(inner_messages::run, &inner_messages::seeds(), SCRIPTS);
}

#[test]
fn registrations_passes_random_inputs() {
    run_random(registrations::run, &registrations::seeds(), SCRIPTS);
}

#[test]
fn stored_files_passes_random_inputs() {
    run_random(stored_files::run, &stored_files::seeds(), READ);
}

#[test]
fn every_seed_passes() {
    for target in TARGETS {
        let seeds = (target.seeds)();
        seeds.iter().for_each(|(_, input)| (target.body)(input));
    }
}

#[test]
fn empty_input_passes() {
    for target in TARGETS {
        (target.body)(&[]);
    }
}

/// Runs `body` on `count` random inputs and on `count` mutated seeds.
fn run_random(body: Body, seeds: &[Seed], count: usize) {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..count {
        let mut random = vec![0; rng.random_range(0..=LEN_MAX)];
        rng.fill_bytes(&mut random);
        body(&random);
        let (_, seed) = &seeds[rng.random_range(0..seeds.len())];
        body(&mutate(seed.clone(), &mut rng));
    }
}

/// Flips, removes or inserts a few bytes, or truncates the input.
fn mutate(mut input: Vec<u8>, rng: &mut ChaCha8Rng) -> Vec<u8> {
    for _ in 0..rng.random_range(1..4) {
        let at = rng.random_range(0..=input.len());
        let byte = rng.next_u64() as u8;
        match rng.random_range(0..4) {
            0 => input.truncate(at),
            1 => input.insert(at, byte),
            _ if at == input.len() => input.push(byte),
            2 => drop(input.remove(at)),
            _ => input[at] ^= 1 << (byte % 8),
        }
    }
    input
}
