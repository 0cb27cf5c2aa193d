//! Simulation of full nodes and their applications.
//!
//! A [`Simulation`] consists of hosts. Each host runs an application as in production, with its own
//! [`Network`](smalti_core::Network) and its own executor. The clock of an executor advances only
//! when no task can run. Nodes communicate through the production QUIC stack, and every
//! packet passes through the [fault layer](crate::faults).
//!
//! # Examples
//! ```
//! use std::time::Duration;
//!
//! use smalti::Network;
//! use smalti_sim::Simulation;
//!
//! async fn discover_peers(network: Network) -> smalti_sim::AppResult {
//!     let mut catalog = network.discovery().catalog_watch();
//!     catalog.wait_for(|catalog| catalog.peers_count() == 2).await?;
//!     Ok(())
//! }
//!
//! let simulation = Simulation::new(7)
//!     .host("a", discover_peers)
//!     .host("b", discover_peers)
//!     .host("c", discover_peers)
//!     .script(|control| async move {
//!         control.partition("a", ["b", "c"]);
//!         control.sleep(Duration::from_secs(2)).await;
//!         control.repair_all();
//!     });
//! let report = simulation.run().unwrap();
//! assert_eq!(report.trace_hash, simulation.run().unwrap().trace_hash);
//! ```
//!
//! # Guarantees
//!
//! - A run is determined by its seed, hosts, faults and script, provided that the applications are
//!   deterministic.
//! - A crashed host has no further effects on the network or its disk, even from its
//!   [destructors](is_crashing).
//! - A panic in any task fails its own run and no other run.

mod addresses;
mod alarm;
mod buggify;
mod cached_time;
mod control;
mod cpu;
mod current;
mod deployment;
pub(crate) mod determinism;
mod divergence_check;
mod effects;
mod error;
mod executors;
mod injector;
mod local_discovery;
mod log;
mod nat;
pub mod net;
mod observations;
mod operations;
pub(crate) mod panics;
mod phases;
mod quic;
mod report;
mod running;
mod runtime;
mod simulation;
mod socket;
mod state;
mod stores;
#[cfg(test)]
mod tests;
mod timers;
pub(crate) mod variation;
mod waiting;
mod warm_start;
pub(crate) mod watchdog;
mod wire;
mod workload;

pub use control::{Control, HostNames};
pub(crate) use current::{CurrentRun, current_time_and_host, try_now};
pub use deployment::{Deployment, DiskSnapshot, NotReady, Orchestrator, Replica};
pub use determinism::Divergence;
pub use error::{Cause, SimulationError};
pub use log::SimulatedTime;
pub(crate) use log::{TabSeparatedTime, log_filter, log_to_sink, log_to_stderr};
pub use nat::Nat;
pub(crate) use operations::SCRIPT;
pub use operations::{EnabledOperation, OperationId, operation_enabled};
pub use panics::is_crashing;
pub use phases::{Phase, phase, wait_for_phase};
pub use report::Report;
pub use simulation::{AppResult, PORT, Simulation};
pub use waiting::{sleep, timeout};
pub use warm_start::WarmStart;
pub use workload::Workload;
