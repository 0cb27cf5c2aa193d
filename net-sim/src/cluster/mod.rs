//! Whole nodes and applications in a simulated network: the level "fast".
//!
//! A [`Simulation`] has hosts, each running an application as it would in production, with a
//! [`Network`](smalti_core::Network) of its own. Each host has an executor of its own, with a
//! clock that stands still while anything can run; between them is the transport of [`link`](crate::link),
//! over sockets whose packets go through our own [faults](crate::faults).
//!
//! ```
//! use std::time::Duration;
//! use smalti_core::Network;
//! use smalti_sim::Simulation;
//!
//! async fn finds_the_others(network: Network) -> smalti_sim::AppResult {
//!     network.discovery().catalog_watch().wait_for(|catalog| catalog.peers_count() == 2).await?;
//!     Ok(())
//! }
//!
//! let simulation = Simulation::new(7)
//!     .host("a", finds_the_others)
//!     .host("b", finds_the_others)
//!     .host("c", finds_the_others)
//!     .script(|control| async move {
//!         control.partition("a", ["b", "c"]);
//!         control.sleep(Duration::from_secs(2)).await;
//!         control.repair_all();
//!     });
//! let report = simulation.run().unwrap();
//! assert_eq!(report.trace_hash, simulation.run().unwrap().trace_hash);
//! ```

mod agreement;
mod alarm;
mod control;
mod current;
mod deployment;
pub(crate) mod determinism;
mod effects;
mod error;
mod executors;
#[cfg(feature = "full")]
mod full;
mod injector;
mod log;
mod nat;
mod nearby;
pub mod net;
mod observations;
mod operations;
mod panics;
mod places;
mod points;
mod present;
mod processor;
mod pulse;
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
mod transport;
pub(crate) mod variation;
mod waiting;
mod warm;
mod wire;

pub use control::{Control, HostNames};
pub(crate) use current::{CurrentRun, here};
pub use deployment::{Deployment, DiskSnapshot, NotReady, Orchestrator, Replica};
pub use determinism::Divergence;
pub use error::{Cause, SimulationError};
pub use log::SimulatedTime;
pub(crate) use log::{Fields, log_filter, log_to_stderr};
pub use nat::Nat;
pub(crate) use operations::SCRIPT;
pub use operations::{Operation, OperationId, operation_enabled};
pub(crate) use panics::quietly;
pub(crate) use pulse::Pulse;
pub use report::Report;
pub use simulation::{AppResult, PORT, Simulation};
pub use waiting::{sleep, timeout};
pub use warm::WarmStart;
