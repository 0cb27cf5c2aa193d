//! An adapter from a [`Simulation`] to a scenario.

use super::{Nodes, Options, Outcome, Scenario};
use crate::names::HostNameMap;
use crate::time::SimTime;
use crate::{Cause, Report, Simulation};

/// A [`Scenario`] that builds a simulation for each seed, using the same kind of closure as
/// [`check`](crate::check()).
///
/// See the [module](crate::campaign) for an example.
pub struct Simulated<F> {
    name: &'static str,
    description: &'static str,
    simulation: F,
}

impl<F> std::fmt::Debug for Simulated<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulated").finish_non_exhaustive()
    }
}

impl<F: Fn(u64) -> Simulation + Sync> Simulated<F> {
    /// Creates a scenario with a name and a one-line description.
    pub const fn new(name: &'static str, description: &'static str, simulation: F) -> Self {
        Self {
            name,
            description,
            simulation,
        }
    }
}

impl<F: Fn(u64) -> Simulation + Sync> Scenario for Simulated<F> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn description(&self) -> &'static str {
        self.description
    }

    fn nodes(&self) -> Nodes {
        let hosts = (self.simulation)(0).hosts();
        Nodes {
            default: hosts,
            min: hosts,
            max: hosts,
        }
    }

    fn coverage_points(&self) -> &'static [&'static str] {
        &[]
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let simulation = (self.simulation)(seed);
        if let Err(error) = simulation.require_seed(seed) {
            return Outcome::of(&error.report, Some(&error.cause));
        }
        let (outcome, names) = run_with_names(simulation, options);
        Outcome {
            failure: outcome.failure.map(|cause| names.replace_ids(&cause)),
            ..outcome
        }
    }
}

/// Runs a simulation with `options`. Use this function in scenarios that perform additional checks
/// after the run.
#[must_use]
pub fn run_simulation(simulation: Simulation, options: &Options) -> Outcome {
    run_with_names(simulation, options).0
}

fn run_with_names(simulation: Simulation, options: &Options) -> (Outcome, HostNameMap) {
    let simulation = options.apply(simulation);
    let checked = simulation.require_replayable();
    match checked.and_then(|()| simulation.run()) {
        Ok(report) => (Outcome::of(&report, None), report.names),
        Err(error) => (
            Outcome::of(&error.report, Some(&error.cause)),
            error.report.names,
        ),
    }
}

impl Options {
    /// Configures `simulation` with these options.
    pub(crate) fn apply(&self, simulation: Simulation) -> Simulation {
        let mut simulation = simulation.record_lines(self.lines.clone());
        if let Some(faults) = &self.faults {
            simulation = simulation.fault_schedule(faults.clone());
        }
        if let Some(operations) = &self.operations {
            simulation = simulation.only_operations(operations.clone());
        }
        if let Some(limit) = self.limit {
            simulation.stop_at = limit;
        }
        simulation
    }
}

impl Outcome {
    /// Returns the outcome of a simulation, which has failed if it has a `cause`.
    pub(crate) fn of(report: &Report, cause: Option<&Cause>) -> Self {
        let mut coverage = report.coverage.clone();
        coverage.milestones.add(&report.milestones);
        let operations = report.operations.iter();
        Self {
            simulated: report.time.since(SimTime::ZERO),
            operations: operations.map(|operation| operation.id).collect(),
            coverage,
            faults: report.faults.clone(),
            schedule: Some(report.fault_schedule()),
            effects: report.effects.clone(),
            trace: report.trace.clone(),
            failure: cause.map(ToString::to_string),
            ..Self::default()
        }
    }
}
