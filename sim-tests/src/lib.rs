//! Seeded simulation scenarios for Smalti clusters, and the `campaign` command that runs them.
//!
//! A [`Scenario`] defines a cluster, a workload with faults, and the invariants that must hold
//! during and after the run. Each run is a deterministic function of its seed.

pub mod cluster;
pub mod collections;
pub mod contention;
pub mod deployments;
pub mod groups;
pub mod logs;
pub mod mutants;
pub mod overlay;
pub mod processes;
pub mod raft;
pub mod transport_suite;
mod values;
pub mod versions;

use smalti_sim::Coverage;
use smalti_sim::campaign::{Nodes, Options, Outcome, Scenario};

/// All scenarios, in listing order.
pub static SCENARIOS: &[&dyn Scenario] = &[
    &cluster::Converges,
    &cluster::DiscoveryChurn,
    &cluster::Clocks,
    &cluster::Deliver,
    &cluster::Crowd,
    &cluster::StreamsChaos,
    &overlay::Scale,
    &overlay::OverlayChurn,
    &raft::RaftChaos,
    &raft::RolledBack,
    &raft::Meetings,
    &raft::Small,
    &groups::GroupsChaos,
    &collections::CollectionsChaos,
    &groups::Created,
    &groups::Late,
    &groups::PowerCut,
    &groups::SLOW_LINKS,
    &groups::Placement,
    &versions::Rolling,
    &overlay::Steady,
    &deployments::Deployments,
    &contention::CALLS_CHAOS,
    &contention::LEASES_CHAOS,
    &logs::LogChaos,
];
