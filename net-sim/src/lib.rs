//! Deterministic cluster simulation for Smalti and for applications built on it.
//!
//! A run is a function of its seed: the same seed gives the same trace hash, in debug and release, in this
//! process and another, with other seeds running beside it or not. What fails once fails again, and can be
//! looked at.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`check()`] | a simulation for many seeds, as one test |
//! | `campaign` | scenarios over many seeds, as a program; with the feature `campaign` |
//! | [`cluster`] | [`Simulation`]: whole nodes and applications on simulated hosts, for scenarios and users' own tests; up to some ten hosts |
//! | [`Deployment`] | replicas of an application under a simulated orchestrator |
//! | [`net`] | TCP and UDP sockets for applications, with adapters for axum, hyper and tonic |
//! | [`sans_io`] | an event loop that runs thousands of state machines without sockets |
//! | [`disk`] | a disk that loses and tears what is not synced, fails, fills up and rots |
//! | [`faults`] | the one vocabulary of what goes wrong, for both levels: plans, schedules, what becomes of each packet |
//! | [`link`] | the transport under simulated nodes: QUIC's shape without its cryptography, as a machine |
//! | [`history`] | what clients called and what came of it, recorded |
//! | [`linearizability`] | whether such a history is that of one object, and if not, why |
//! | [`shrink`] | the fewest faults with which a run still fails |
//! | [`trace`] | all that happened as one number, with checkpoints to find where two runs part |
//! | [`rng`] | random streams, each named by its purpose, all from one seed |
//! | [`time`] | the time of a run, and clocks that drift and jump |
//!
//! How it fits together, top down: a [`Simulation`] has its hosts run in turns, and applies faults and the script in between
//! (`cluster/running.rs`); each has an executor (`cluster/executors/`); a host's runtime (`cluster/runtime.rs`)
//! implements core's traits, each call going through the fence of the host's present life
//! (`cluster/state.rs`); its transport (`cluster/transport/`) drives a [`link::Endpoint`] over a socket
//! (`cluster/socket.rs`) on which [`faults::FaultLayer`] decides the fate of every packet. With the feature
//! `full`, `Simulation::over_quic` puts production's QUIC endpoint in that transport's place
//! (`cluster/full/`).
//!
//! What an application must not do to stay replayable: read a clock or draw randomness other than its
//! node's, start threads, iterate default-hashed maps, or use `tokio::select!` without `biased;`. Tasks of
//! `tokio::spawn` and `tokio::time` are fine: they run on the host's executor, whose clock is simulated. Runs are faster
//! [without tokio's timers](Simulation::without_tokio_timers).
//! [`Simulation::run_twice`] finds what was overlooked.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "campaign")]
#[cfg_attr(docsrs, doc(cfg(feature = "campaign")))]
pub mod campaign;
mod check;
pub mod cluster;
mod coverage;
pub mod disk;
pub mod faults;
pub mod history;
mod interrupt;
pub mod linearizability;
pub mod link;
mod names;
mod reduced;
pub mod rng;
mod runner;
pub mod sans_io;
mod seeds;
pub mod shrink;
#[cfg_attr(
    not(feature = "campaign"),
    expect(unreachable_pub, reason = "it is public for campaigns")
)]
mod stopwatch;
pub mod time;
mod timeline;
pub mod trace;

use std::fmt;

pub use check::check;
#[doc(inline)]
pub use cluster::net;
pub use cluster::{
    AppResult, Cause, Control, Deployment, DiskSnapshot, Nat, NotReady, OperationId, Orchestrator,
    Replica, Report, SimulatedTime, Simulation, SimulationError, WarmStart, operation_enabled,
    sleep, timeout,
};
pub use coverage::{Coverage, reached};
pub use seeds::{ParseSeedsError, Seeds};
use serde::{Deserialize, Serialize};

/// A node of a simulated network, by the order in which the nodes were added.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct NodeIndex(pub u32);

impl fmt::Display for NodeIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}
