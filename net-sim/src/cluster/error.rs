//! How a run fails.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::Report;
use super::determinism::{Divergence, explain};

/// A run has failed. Its report says what had happened until then.
#[derive(Debug)]
pub struct SimulationError {
    /// Why.
    pub cause: Cause,
    /// What happened until then; the seed among it.
    pub report: Box<Report>,
}

impl fmt::Display for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "seed {}, after {} s: {}",
            self.report.seed, self.report.time, self.cause
        )
    }
}

impl std::error::Error for SimulationError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.cause {
            Cause::App { error, .. } => Some(&**error),
            Cause::Panic { .. }
            | Cause::Timeout { .. }
            | Cause::Spins { .. }
            | Cause::StatesDiffer { .. }
            | Cause::NotReplayable { .. }
            | Cause::Setup(_) => None,
        }
    }
}

/// Why a run has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// The application of a host has returned an error.
    #[error("the application of host {host} failed: {error}")]
    App {
        /// The host.
        host: String,
        /// What it returned.
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Something has panicked: an application, a task that it had spawned, a worker, or the script.
    #[error("{} panicked at {location}: {message}", .host.as_deref().unwrap_or("the simulation"))]
    Panic {
        /// The host; `None` where it was not on one, as in the script.
        host: Option<String>,
        /// What it said.
        message: String,
        /// Where in the source.
        location: String,
    },
    /// The time was over before all applications had ended.
    #[error("after {limit:?} these had not ended: {}", running.join(", "))]
    Timeout {
        /// How long the run could last.
        limit: Duration,
        /// The hosts whose applications were still running; `script` for the script.
        running: Vec<String>,
    },
    /// The tasks of a host have run on and on without letting time pass, as one does that asks for the time until it has come.
    #[error(
        "host {host} keeps itself busy, so that no time passes: wait for a time by `sleep`, and for others by what wakes the task, not by `yield_now`"
    )]
    Spins {
        /// The host.
        host: String,
    },
    /// Two members of a group hold something else after the same entries: its state machine, or the order or precision of something in it, is not the same
    /// on each member. [`Simulation::states_may_differ`](super::Simulation::states_may_differ) is for machines of which equal states have several forms.
    #[error(
        "hosts {} hold different states of a group after the same {entry} entries; check that `apply` is deterministic and that `restore` reverses `snapshot`", hosts.join(" and ")
    )]
    StatesDiffer {
        /// The hosts.
        hosts: [String; 2],
        /// The last entry that both have applied.
        entry: u64,
    },
    /// Two runs of the same seed differ, because the application depends on a clock, on randomness
    /// or on other state that the seed does not determine. The message lists the usual causes.
    #[error(fmt = not_replayable)]
    NotReplayable {
        /// The numbers of the events among which the runs first differ.
        first_divergence: Range<u64>,
        /// The first differing event, if further runs have reproduced the difference.
        divergence: Option<Box<Divergence>>,
    },
    /// The simulation makes no sense as it is set up.
    #[error("the simulation cannot be set up: {0}")]
    Setup(String),
}

fn not_replayable(
    events: &Range<u64>,
    divergence: &Option<Box<Divergence>>,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    explain(events, divergence.as_deref(), f)
}
