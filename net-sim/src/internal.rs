//! The parts of the simulator that Smalti's own tests and fuzz targets use. They are not part of
//! the public API, and may change in any release.

#[cfg(feature = "campaign")]
pub use crate::campaign::{
    arguments::Command,
    driver::{Campaign, UsageError, exit_code, run_with_output},
    shrink::shrink_failure,
};
pub use crate::clock::NodeClock;
#[cfg(any(test, feature = "testing"))]
pub use crate::faults::layer::Transmission;
pub use crate::faults::layer::{Copies, FaultLayer};
pub use crate::hasher::{TraceHasher, digest};
pub use crate::shrink::{kind_of, minimize};
#[cfg(feature = "campaign")]
pub use crate::{
    cluster::panics::catch,
    runner::{Finished, for_each_seed, run_seed},
    shrink::search::ShrunkRun,
    stopwatch::Stopwatch,
};

/// Lowers the number of groups that each node of `simulation` can join.
#[must_use]
pub const fn with_groups_max(mut simulation: crate::Simulation, max: usize) -> crate::Simulation {
    simulation.groups_max = Some(max);
    simulation
}

/// Lets the run continue and end without `replica`, whose fault is never repaired.
///
/// The orchestrator no longer lists or awaits the replica. In contrast to a scale-down, the process
/// is not stopped, and the DNS record remains.
pub fn abandon_replica(orchestrator: &crate::Orchestrator, replica: &str) {
    orchestrator.abandon(replica);
}
