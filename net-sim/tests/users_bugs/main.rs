//! Small applications with typical bugs. `check` must find each bug and shrink the failing run.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "applications use tokio's clock, as in production"
)]

mod leases;
mod messages;
mod shared;
mod swarm;

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::{Simulation, check};

/// The number of seeds to search. All runs are short, so they shrink quickly.
const SEEDS: u64 = 200;
/// The maximum number of faults in a shrunk run. `OPERATIONS_MAX` is the limit for operations.
const FAULTS_MAX: usize = 10;
const OPERATIONS_MAX: usize = 20;

const CHURN: Churn = Churn {
    every: Duration::from_secs(3),
    lasts: Duration::from_secs(2),
};

/// Returns a plan in which any host may crash, except for the first `spared` hosts.
fn crashes(spared: u32) -> FaultPlan {
    FaultPlan::default().with_crashes(CHURN).with_spared(spared)
}

/// Returns a plan with partitions that last about `lasts` seconds.
fn partitions(lasts: u64) -> FaultPlan {
    FaultPlan::default().with_partitions(Churn {
        lasts: Duration::from_secs(lasts),
        ..CHURN
    })
}

/// Asserts that `check` finds a failure whose message contains `words`, and shrinks the run.
fn assert_finds_bug(words: &str, simulation: impl Fn(u64) -> Simulation + Sync) {
    let simulation = |seed| simulation(seed).duration(Duration::from_secs(30));
    let found = std::panic::catch_unwind(AssertUnwindSafe(|| check(SEEDS, simulation)));
    let report = found.expect_err("some seed should fail");
    let report = report
        .downcast::<String>()
        .expect("the panic has a message");
    let mut lines = report.lines();
    assert!(
        lines.next().is_some_and(|line| line.contains(words)),
        "{report}"
    );
    let summary = lines.find_map(|line| line.strip_prefix("shrunk to "));
    let summary = summary.expect("the report describes the shrunk run");
    let count = |label: &str| {
        let part = summary.split(", ").find(|part| part.contains(label));
        let count = part.and_then(|part| part.split(' ').next());
        count.map_or(0, |count| count.parse().expect("the count is a number"))
    };
    assert!(count("faults") <= FAULTS_MAX, "{report}");
    assert!(count("operations") <= OPERATIONS_MAX, "{report}");
}
