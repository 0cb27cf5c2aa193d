//! Bugs that users make, each in an application of a few lines: `check` finds them all, and leaves little of the run.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "applications keep time by tokio, as in production"
)]

mod leases;
mod messages;
mod shared;
mod swarm;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::{Simulation, check};

/// All runs are short, so that little time is enough to make them small.
const SEEDS: u64 = 200;
/// What is left of a run at most.
const FAULTS_MAX: usize = 10;
const OPERATIONS_MAX: usize = 20;

const CHURN: Churn = Churn {
    every: Duration::from_secs(3),
    lasts: Duration::from_secs(2),
};

/// Crashes of all hosts but the first ones.
fn crashes(spared: u32) -> FaultPlan {
    FaultPlan::default().with_crashes(CHURN).with_spared(spared)
}

/// Partitions that last for about so many seconds.
fn partitions(lasts: u64) -> FaultPlan {
    FaultPlan::default().with_partitions(Churn {
        lasts: Duration::from_secs(lasts),
        ..CHURN
    })
}

/// Has `check` find the bug, which shows by these words.
fn finds(words: &str, simulation: impl Fn(u64) -> Simulation + Sync) {
    let simulation = |seed| simulation(seed).duration(Duration::from_secs(30));
    let found = std::panic::catch_unwind(AssertUnwindSafe(|| check(SEEDS, simulation)));
    let told = found.expect_err("no seed fails");
    let told = told.downcast::<String>().expect("it says why");
    let mut lines = told.lines();
    assert!(
        lines.next().is_some_and(|line| line.contains(words)),
        "{told}"
    );
    let left = lines.find_map(|line| line.strip_prefix("shrunk to "));
    let left = left.expect("it says what the failure takes");
    let count = |what: &str| {
        let part = left.split(", ").find(|part| part.contains(what));
        let count = part.and_then(|part| part.split(' ').next());
        count.map_or(0, |count| count.parse().expect("it is a number"))
    };
    assert!(count("faults") <= FAULTS_MAX, "{told}");
    assert!(count("operations") <= OPERATIONS_MAX, "{told}");
}
