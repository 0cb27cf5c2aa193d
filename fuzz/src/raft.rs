//! Fuzzes the schedules of the `raft-small` scenario.
//!
//! The scenario checks the safety rules after every step. At the end, it checks that the group
//! recovers and that the history of the clients is linearizable.

use smalti_base::Mutant;
use smalti_sim::campaign::Options;
use smalti_sim_tests::raft::RaftSchedule;

use crate::Seed;
use crate::actions::{Failure, NOT_DETERMINISTIC, ScheduleTarget};

/// One in this many inputs runs twice, to check that the run is deterministic.
const REPEAT_EVERY: u8 = 16;

/// The format and the checks of the target.
pub const TARGET: ScheduleTarget = ScheduleTarget {
    name: "raft",
    header_len: RaftSchedule::HEADER_LEN,
    action_len: RaftSchedule::ACTION_LEN,
    actions_max: RaftSchedule::ACTIONS_MAX,
    generate,
    check,
    trace: Some(trace),
};

/// Runs the target on one input.
///
/// # Panics
/// Prints a report and panics if a check fails.
pub fn run(input: &[u8]) {
    TARGET.run(input);
}

fn generate(seed: u64) -> Vec<u8> {
    RaftSchedule::generate(seed).encode()
}

fn check(input: &[u8], mutant: Option<Mutant>) -> Result<(), Failure> {
    let options = Options {
        mutant,
        ..Options::default()
    };
    let schedule = RaftSchedule::decode(input);
    let outcome = schedule.run(&options);
    let repeats = input.first().is_some_and(|byte| byte % REPEAT_EVERY == 1);
    let cause = match outcome.failure {
        Some(cause) => cause,
        None if repeats && schedule.run(&options).trace.hash() != outcome.trace.hash() => {
            NOT_DETERMINISTIC.to_owned()
        }
        None => return Ok(()),
    };
    Err(Failure {
        input: input.to_vec(),
        actions: outcome.generated,
        cause,
    })
}

fn trace(input: &[u8], mutant: Option<Mutant>) -> Vec<String> {
    let options = Options {
        mutant,
        lines: 0..u64::MAX,
        ..Options::default()
    };
    let outcome = RaftSchedule::decode(input).run(&options);
    [&outcome.measured, outcome.trace.lines()].concat()
}

/// Returns a generated input. The inputs that detect the deliberate bugs complete the corpus.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    vec![("generated".to_owned(), generate(0))]
}
