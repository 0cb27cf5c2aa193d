//! The lifecycle of a group: creation, changes of voters, deletion, `leave()` and node names.
//!
//! No model has a clock. Any step can be delayed indefinitely, which covers partitions, pauses,
//! lost messages and DNS answers that lead nowhere.

mod confirmation;
mod creation;
mod deletion;
mod leaving;
mod names;
mod revival;
mod voters;

use crate::models::search::{Model, Report, Step, search};

/// The maximum number of states of one search.
const STATES_MAX: usize = 8_000_000;

/// A set of nodes or of bootstrap peers, one bit each.
type Set = u8;

const fn bit(index: usize) -> Set {
    1 << index
}

const fn is_majority(part: Set, whole: Set) -> bool {
    2 * (part & whole).count_ones() > whole.count_ones()
}

/// Returns whether to search the large configurations too.
fn is_large() -> bool {
    std::env::var_os("SMALTI_LARGE_MODELS").is_some()
}

/// Collects the steps that lead from one state.
struct Steps<'a, S, A> {
    from: &'a S,
    found: &'a mut Vec<Step<S, A>>,
}

impl<S: Copy, A> Steps<'_, S, A> {
    /// Adds a step that eventually happens if nothing else fails.
    fn fair(&mut self, action: A, change: impl FnOnce(&mut S)) {
        self.add(action, true, change);
    }

    /// Adds a step that may never happen.
    fn fault(&mut self, action: A, change: impl FnOnce(&mut S)) {
        self.add(action, false, change);
    }

    fn add(&mut self, action: A, fair: bool, change: impl FnOnce(&mut S)) {
        let mut next = *self.from;
        change(&mut next);
        self.found.push(Step { action, next, fair });
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "tests build each model inline"
)]
fn run(model: impl Model) -> Report {
    let report = search(&model, STATES_MAX);
    let test = std::thread::current();
    println!(
        "{}: {} states",
        test.name().unwrap_or_default(),
        report.states
    );
    report
}

/// Asserts that an exhaustive search finds neither a broken rule nor a stuck state.
#[track_caller]
fn holds(model: impl Model) {
    run(model).assert_sound();
}

/// Asserts that the search finds a state that breaks `rule`.
#[track_caller]
fn breaks(rule: &str, model: impl Model) {
    let report = run(model);
    let broken = report.broken.as_ref().map(|broken| broken.rule);
    assert_eq!(broken, Some(rule), "{report}");
}

/// Asserts that the search finds a state from which no goal can be reached.
#[track_caller]
fn gets_stuck(model: impl Model) {
    let report = run(model);
    assert!(report.complete && report.stuck > 0, "{report}");
}
