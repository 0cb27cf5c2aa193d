//! Scenarios that run full nodes with applications, to test behaviour that the state machines alone
//! do not cover.

mod catalogs;
mod churn;
mod clocks;
mod crowd;
mod jobs;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

pub use churn::DiscoveryChurn;
pub use clocks::Clocks;
pub use crowd::Crowd;
use smalti_core::discovery::Config;
use smalti_sim::Simulation;
use smalti_sim::campaign::run_simulation;
use smalti_sim::faults::FaultPlan;
use smalti_sim::rng::{Streams, between, chance};

use crate::{Coverage, Nodes, Options, Outcome};

/// The number of hosts per run. The maximum is limited because larger runs are slow.
const HOSTS: Nodes = Nodes {
    default: 8,
    min: 4,
    max: 16,
};

/// The maximum initial clock offset. It is small enough that no catalog entry is rejected for
/// having a timestamp in the future.
const OFFSET_MAX: Duration = Duration::from_secs(2);

/// The measurements, coverage and failure of a run, shared by its script and its applications.
#[derive(Clone, Default)]
pub(crate) struct Findings(Rc<RefCell<FindingsState>>);

#[derive(Default)]
struct FindingsState {
    measured: Vec<String>,
    coverage: Coverage,
    failure: Option<String>,
}

impl Findings {
    pub(crate) fn measure(&self, line: String) {
        self.0.borrow_mut().measured.push(line);
    }

    pub(crate) fn reach(&self, state: &'static str) {
        self.0.borrow_mut().coverage.reach(state);
    }

    /// Records the result of the script.
    pub(crate) fn conclude(&self, result: Result<(), String>) {
        self.0.borrow_mut().failure = result.err();
    }
}

/// Runs `simulation` and returns its outcome, merged with `findings`.
pub(crate) fn observe(
    simulation: Simulation,
    generated: Vec<String>,
    findings: &Findings,
    options: &Options,
) -> Outcome {
    let outcome = run_simulation(simulation, options);
    let found = std::mem::take(&mut *findings.0.borrow_mut());
    Outcome {
        generated,
        measured: found.measured,
        coverage: found.coverage,
        failure: outcome.failure.or(found.failure),
        ..outcome
    }
}

/// Returns the name of a host.
pub(crate) fn name(host: usize) -> String {
    format!("host-{host}")
}

/// Generates a fault plan that stays within the clock skew that nodes tolerate.
pub(crate) fn random_faults(streams: &Streams) -> FaultPlan {
    let mut plan = FaultPlan::swarm(&mut streams.stream("plan"));
    plan.offset_max = plan.offset_max.min(OFFSET_MAX);
    // Disable clock jumps, which could add up to more skew than nodes tolerate.
    plan.jumps = None;
    plan
}

/// Returns either the default configuration, or one with intervals so short that peers are purged
/// and rediscovered within a run.
fn random_config(streams: &Streams) -> Config {
    let mut rng = streams.stream("configuration");
    let mut config = Config::default();
    if !chance(&mut rng, 250_000) {
        let interval = between(&mut rng, Duration::from_secs(1), Duration::from_secs(3));
        config.announce_interval = interval;
        // The minimum valid value is twice the longest interval between two announcements.
        config.purge_after = interval * 4 + between(&mut rng, Duration::ZERO, interval * 6);
    }
    config
}

/// Returns the time limit for convergence after the last fault. A permanently crashed node is
/// purged after `purge_after`, measured by clocks that may run slow. The overlay may then need time
/// to reconnect.
fn convergence_timeout(config: &Config) -> Duration {
    let purged = config.purge_after + config.purge_after / 10;
    purged + config.announce_interval * 4 + Duration::from_secs(30)
}
