//! Seeded simulation scenarios for Smalti clusters, and the `campaign` command that runs them.
//!
//! A [`Scenario`] defines a cluster, a workload with faults, and the invariants that must hold
//! during and after the run. Each run is a deterministic function of its seed.

pub mod cluster;
pub mod deployments;
pub mod groups;
pub mod mutants;
pub mod overlay;
pub mod processes;
pub mod raft;
pub mod sans_io;
pub mod system;
pub mod transport_suite;
mod values;
pub mod versions;

use smalti_sim::Coverage;
use smalti_sim::campaign::{Nodes, Options, Outcome, Scenario};

/// All scenarios, in listing order.
pub static SCENARIOS: &[&dyn Scenario] = &[
    &system::System,
    &cluster::DiscoveryChurn,
    &cluster::Clocks,
    &cluster::Crowd,
    &overlay::Scale,
    &overlay::OverlayChurn,
    &raft::RaftChaos,
    &raft::RolledBack,
    &raft::Meetings,
    &raft::Small,
    &groups::Late,
    &groups::SLOW_LINKS,
    &overlay::Steady,
];
