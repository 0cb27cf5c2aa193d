//! Fuzzes the `raft-small` scenario, whose parameters, faults and operations come from the input.
//!
//! The scenario checks the safety rules after every step. At the end, it checks that the group
//! recovers and that the history of the clients is linearizable.

use smalti_base::Mutant;
use smalti_sim::campaign::Options;
use smalti_sim_tests::raft::Small;

use crate::Seed;

/// The number of trace events that the report of a failure includes.
const REPORTED_EVENTS: u64 = 200;
/// One in this many inputs runs twice, to check that the run is deterministic.
const REPEAT_EVERY: u64 = 8;

/// Runs the target on one input.
///
/// # Panics
/// Panics if a check fails. The message includes the decoded input and the last events.
pub fn run(input: &[u8]) {
    let Err(cause) = check(input, None) else {
        return;
    };
    let events = Small::run_script(input, &Options::default()).trace.events();
    let options = Options {
        lines: events.saturating_sub(REPORTED_EVENTS)..events,
        ..Options::default()
    };
    let outcome = Small::run_script(input, &options);
    let script = outcome.generated.join("\n");
    panic!(
        "{script}\n\n{}\n\n{cause}",
        outcome.trace.lines().join("\n")
    );
}

/// Runs one input with a deliberate bug, or without one.
///
/// # Errors
/// Returns the description of the check that has failed.
pub fn check(input: &[u8], mutant: Option<Mutant>) -> Result<(), String> {
    let options = Options {
        mutant,
        ..Options::default()
    };
    let outcome = Small::run_script(input, &options);
    if let Some(cause) = outcome.failure {
        return Err(cause);
    }
    // The last byte of the header selects nothing else.
    let selector = input.get(Small::HEADER_LEN - 1).copied().map(u64::from);
    let repeats = selector.is_some_and(|byte| byte % REPEAT_EVERY == 1);
    if repeats && Small::run_script(input, &options).trace.hash() != outcome.trace.hash() {
        return Err("the same input produced two different traces".to_owned());
    }
    Ok(())
}

/// Returns a script with every kind of action. The inputs that detect the deliberate bugs are the
/// rest of the corpus.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let actions = (0..24).flat_map(|kind| [kind, kind, 128, 130]);
    let input = [100; Small::HEADER_LEN].into_iter().chain(actions);
    vec![("all-actions".to_owned(), input.collect())]
}
