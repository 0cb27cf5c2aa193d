//! An adapter from a [`Simulation`] to a scenario.

use super::{Nodes, Options, Outcome, Scenario};
use crate::time::SimTime;
use crate::{Simulation, SimulationError};

/// A [`Scenario`] that builds a simulation for each seed, using the same kind of closure as
/// [`check`](crate::check()).
///
/// See the [module](super) for an example.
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

    fn runs_full_nodes(&self) -> bool {
        cfg!(feature = "full")
    }

    fn run(&self, seed: u64, options: &Options) -> Outcome {
        let simulation = (self.simulation)(seed);
        let names = simulation.names();
        let outcome = run_simulation(simulation, options);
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
    let mut simulation = simulation.record_lines(options.lines.clone());
    if let Some(faults) = &options.faults {
        simulation = simulation.with_fault_schedule(faults.clone());
    }
    if let Some(operations) = &options.operations {
        simulation = simulation.only_operations(operations.clone());
    }
    if let Some(limit) = options.limit {
        simulation = simulation.limit_duration(limit);
    }
    #[cfg(feature = "full")]
    if options.full_stack {
        simulation = simulation.over_quic();
    }
    let (report, cause) = match simulation
        .require_replayable()
        .and_then(|()| simulation.run())
    {
        Ok(report) => (report, None),
        Err(SimulationError { cause, report }) => (*report, Some(cause)),
    };
    Outcome {
        simulated: report.time.since(SimTime::ZERO),
        operations: report.operations.iter().map(|it| it.id).collect(),
        coverage: report.coverage,
        faults: report.faults,
        effects: report.effects,
        trace: report.trace,
        failure: cause.map(|cause| cause.to_string()),
        ..Outcome::default()
    }
}
