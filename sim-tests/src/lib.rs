//! Seeded simulation scenarios for Smalti clusters, and the `campaign` command that runs them.
//!
//! A [`Scenario`] defines a cluster, a workload with faults, and the invariants that must hold
//! during and after the run. Each run is a deterministic function of its seed.

#[cfg(feature = "all-scenarios")]
pub mod api;
#[cfg(feature = "all-scenarios")]
pub mod availability;
#[cfg(feature = "all-scenarios")]
pub mod cluster;
#[cfg(feature = "all-scenarios")]
pub mod deployments;
#[cfg(feature = "all-scenarios")]
pub mod groups;
pub mod mutants;
#[cfg(feature = "all-scenarios")]
pub mod overlay;
#[cfg(feature = "all-scenarios")]
pub mod processes;
pub mod raft;
#[cfg(feature = "all-scenarios")]
mod remedies;
pub mod sans_io;
#[cfg(feature = "all-scenarios")]
mod short_lived;
#[cfg(feature = "all-scenarios")]
pub mod system;
#[cfg(feature = "all-scenarios")]
pub mod transport_suite;
#[cfg(feature = "all-scenarios")]
mod values;
#[cfg(feature = "all-scenarios")]
pub mod versions;

use smalti_sim::Coverage;
use smalti_sim::campaign::{Excuse, Nodes, Options, Outcome, Scenario};

/// All scenarios, in listing order.
pub static SCENARIOS: &[&dyn Scenario] = &[
    #[cfg(feature = "all-scenarios")]
    &system::System,
    #[cfg(feature = "all-scenarios")]
    &availability::AvailabilityScenario,
    #[cfg(feature = "all-scenarios")]
    &api::ALL,
    #[cfg(feature = "all-scenarios")]
    &api::COLLECTIONS,
    #[cfg(feature = "all-scenarios")]
    &api::LEASES,
    #[cfg(feature = "all-scenarios")]
    &api::GUEST,
    #[cfg(feature = "all-scenarios")]
    &api::STREAMS,
    #[cfg(feature = "all-scenarios")]
    &api::CALLS,
    #[cfg(feature = "all-scenarios")]
    &api::LOGS,
    #[cfg(feature = "all-scenarios")]
    &api::MACHINES,
    #[cfg(feature = "all-scenarios")]
    &api::CREATION,
    #[cfg(feature = "all-scenarios")]
    &cluster::DiscoveryChurn,
    #[cfg(feature = "all-scenarios")]
    &cluster::Clocks,
    #[cfg(feature = "all-scenarios")]
    &cluster::Crowd,
    #[cfg(feature = "all-scenarios")]
    &overlay::Scale,
    #[cfg(feature = "all-scenarios")]
    &overlay::OverlayChurn,
    &raft::RaftChaos,
    &raft::Small,
    #[cfg(feature = "all-scenarios")]
    &groups::Late,
    #[cfg(feature = "all-scenarios")]
    &groups::SLOW_LINKS,
    #[cfg(feature = "all-scenarios")]
    &overlay::Steady,
];
