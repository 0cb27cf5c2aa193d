//! The errors of a run.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::determinism::{CRATES_TABLE, Divergence, Nondeterminism};
use super::{Phase, Report};
use crate::isolation::Isolation;

/// The error for a failed run, with the report of the run up to the failure.
#[derive(Debug)]
pub struct SimulationError {
    /// The reason for the failure.
    pub cause: Cause,
    /// The report of the run up to the failure, which includes the seed.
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
            Cause::App { error, .. } | Cause::Workload { error, .. } => Some(&**error),
            Cause::Panic { .. }
            | Cause::Timeout { .. }
            | Cause::BusyLoop { .. }
            | Cause::ClockLoop { .. }
            | Cause::StatesDiffer { .. }
            | Cause::NotReplayable { .. }
            | Cause::Setup(_) => None,
        }
    }
}

/// The reason why a run failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// The application of a host returned an error.
    #[error("the application of host {host} failed: {error}")]
    App {
        /// The name of the host.
        host: String,
        /// The error that the application returned.
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A [workload](super::Workload) returned an error.
    #[error("workload {name} failed in the {phase} phase: {error}")]
    Workload {
        /// The name of the workload.
        name: String,
        /// The phase in which the workload failed.
        phase: Phase,
        /// The error that the workload returned.
        error: Box<dyn std::error::Error + Send + Sync>,
    },
    /// An application, a spawned task, a worker or the script panicked.
    #[error("{} panicked at {location}: {message}", .host.as_deref().unwrap_or("the simulation"))]
    Panic {
        /// The name of the host, or `None` if the panic occurred outside any host, such as in the
        /// script.
        host: Option<String>,
        /// The panic message.
        message: String,
        /// The source location of the panic.
        location: String,
    },
    /// The time limit expired before all applications and the script had finished.
    #[error("timed out after {limit:?} while waiting for: {}", running.join(", "))]
    Timeout {
        /// The time limit, in simulated time.
        limit: Duration,
        /// The hosts, the workloads and the script that were still running, and the replicas for
        /// which a workload was waiting.
        running: Vec<String>,
    },
    /// The tasks of a host are in a busy loop, which prevents simulated time from advancing. A
    /// typical cause is a loop that polls the clock.
    #[error(
        "host {host} is in a busy loop, so simulated time cannot advance; look for a loop that \
         never waits, such as one that calls `yield_now` or receives from a closed channel"
    )]
    BusyLoop {
        /// The name of the host.
        host: String,
    },
    /// Code has read `Instant` or `SystemTime` a million times in one poll, as a loop does that
    /// waits for the clock without yielding.
    ///
    /// Simulated time does not advance during a poll. The simulator has advanced both clocks to end
    /// the loop, so this cause takes precedence over any other failure in the same step.
    #[error(
        "{} read the clock a million times in one poll, during which simulated time cannot \
         advance; replace the loop that waits for the clock with a sleep, or see {}",
        .host.as_deref().unwrap_or("the simulation"),
        CRATES_TABLE
    )]
    ClockLoop {
        /// The name of the host, or `None` if the loop ran outside any host, such as in the script.
        host: Option<String>,
    },
    /// Two members of a group have different states after applying the same entries.
    ///
    /// This usually means that the state machine is not deterministic, for example because ordering
    /// or numeric precision differs between members. The check compares snapshots, so disable it
    /// with [`Simulation::states_may_differ`](super::Simulation::states_may_differ) if equal states
    /// can have different snapshots.
    #[error(
        "hosts {} have different states of a group after the same {entry} entries; check that \
         `apply` is deterministic and that `restore` reverses `snapshot`, or call \
         `states_may_differ` if the state contains a `HashSet`", hosts.join(" and ")
    )]
    StatesDiffer {
        /// The names of the two hosts.
        hosts: [String; 2],
        /// The index of the last entry that both members have applied.
        entry: u64,
    },
    /// Two runs of the same seed differ, because the application depends on a clock, on randomness
    /// or on other state that the seed does not determine. The message lists the usual causes.
    #[error(fmt = not_replayable)]
    NotReplayable {
        /// The range of event numbers that contains the first difference between the runs.
        first_divergence: Range<u64>,
        /// The first differing event, if further runs have reproduced the difference.
        divergence: Option<Box<Divergence>>,
        /// Whether all later runs were identical, as if the first one had initialized a static.
        is_first_run_only: bool,
    },
    /// The configuration of the simulation is invalid.
    #[error("invalid simulation setup: {0}")]
    Setup(String),
}

fn not_replayable(
    events: &Range<u64>,
    divergence: &Option<Box<Divergence>>,
    is_first_run_only: &bool,
    f: &mut fmt::Formatter<'_>,
) -> fmt::Result {
    let found = Nondeterminism {
        first_divergence: events.clone(),
        divergence: divergence.clone(),
        is_first_run_only: *is_first_run_only,
    };
    f.write_str(&found.explain(Isolation::Thread))
}
