//! Shrinks a failed simulation to the smallest subset of its faults, hosts and operations that
//! still fails.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::{Cause, EnabledOperation, OperationId};
use crate::faults::FaultSchedule;
use crate::shrink::{FailedRun, Runner, kind_of, search};
use crate::time::SimTime;
use crate::{NodeIndex, Report, Simulation, SimulationError};

/// A run that is restricted to a subset of its faults, hosts and operations. This is the content of
/// a replay file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reduced {
    pub(crate) seed: u64,
    /// The only faults that are injected.
    pub(crate) faults: FaultSchedule,
    /// Hosts that are never started.
    pub(crate) absent: BTreeSet<NodeIndex>,
    /// The only operations that are enabled.
    pub(crate) operations: BTreeSet<OperationId>,
}

impl Reduced {
    /// Returns the complete run, which is the starting point for shrinking.
    pub(crate) fn whole(report: &Report) -> Self {
        Self {
            seed: report.seed,
            faults: report.fault_schedule(),
            absent: BTreeSet::new(),
            operations: report.operations.iter().map(|it| it.id).collect(),
        }
    }

    pub(crate) fn load(file: &Path) -> Result<Self, String> {
        let describe = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
        let text = std::fs::read_to_string(file).map_err(|error| describe(&error))?;
        serde_json::from_str(&text).map_err(|error| describe(&error))
    }

    pub(crate) fn save(&self, file: &Path) -> std::io::Result<()> {
        std::fs::write(file, serde_json::to_string_pretty(self)? + "\n")
    }
}

/// Removes the faults, hosts and operations that the failure does not require. The search stops
/// once `is_over` returns `true`.
pub(crate) fn shrink_simulation(
    error: &SimulationError,
    simulation: impl Fn() -> Simulation,
    is_over: impl Fn() -> bool,
) -> Reduced {
    // Do not remove hosts from a run that timed out. An application would wait forever for the
    // missing host, and that timeout would be mistaken for the original failure.
    let hosts = match error.cause {
        Cause::Timeout { .. } => 0,
        _ => error.report.hosts.len(),
    };
    let hosts: Vec<_> = (0..).take(hosts).map(NodeIndex).collect();
    let mut runs = SimulationRunner {
        kind: kind_of(&error.cause.to_string()),
        is_timeout: matches!(error.cause, Cause::Timeout { .. }),
        simulation: &simulation,
        is_over: &is_over,
    };
    let whole = Reduced::whole(&error.report);
    search(&mut runs, whole, failed(&error.report), &hosts)
}

/// Reruns a simulation and checks whether it fails with the same kind of error.
struct SimulationRunner<'a> {
    kind: String,
    is_timeout: bool,
    simulation: &'a dyn Fn() -> Simulation,
    is_over: &'a dyn Fn() -> bool,
}

impl Runner for SimulationRunner<'_> {
    fn run(&mut self, reduced: &Reduced, limit: Duration) -> Option<FailedRun> {
        let simulation = (self.simulation)()
            .reduced_to(reduced)
            .limit_duration(limit);
        let error = simulation.run().err()?;
        (kind_of(&error.cause.to_string()) == self.kind).then(|| failed(&error.report))
    }

    fn is_exhausted(&self) -> bool {
        (self.is_over)()
    }

    fn allows_permanent_faults(&self) -> bool {
        !self.is_timeout
    }
}

fn failed(report: &Report) -> FailedRun {
    FailedRun {
        operations: report.operations.iter().map(|it| it.id).collect(),
        after: report.time.since(SimTime::ZERO),
    }
}

/// Returns the time of each operation and a description that includes its host.
pub(crate) fn describe<'a>(
    operations: &'a [EnabledOperation],
    hosts: &'a [String],
) -> impl Iterator<Item = (SimTime, String)> + 'a {
    operations.iter().map(|it| {
        let host = hosts.get(it.id.host.0 as usize);
        let host = host.map_or("script", String::as_str);
        (it.at, format!("{host}: {}", it.text))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_a_timeout_does_not_make_a_fault_permanent() {
        let simulation = || {
            let second = Duration::from_secs(1);
            let slow = Simulation::new(0)
                .duration(second * 5)
                .host("slow", move |_| async move {
                    crate::sleep(second * 4).await;
                    Ok(())
                });
            slow.script(move |control| async move {
                control.sleep(second).await;
                control.crash("slow");
                control.sleep(second).await;
                control.restart("slow");
            })
        };
        let error = simulation().run().unwrap_err();
        assert_eq!(
            shrink_simulation(&error, simulation, || false)
                .faults
                .events
                .len(),
            2
        );
    }
}
