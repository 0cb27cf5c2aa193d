//! Deterministic cluster simulation for Smalti and for applications built on it.
//!
//! A run is determined by its seed. A seed produces the same trace hash in debug and release
//! builds, in any process, and regardless of the seeds that run in parallel. Every failure can
//! therefore be replayed and debugged.
//!
//! The part "Test" of the book, in `docs/src` of the repository, has a tutorial and a guide to each
//! task.
//!
//! # Examples
//!
//! ```
//! use smalti_sim::{Simulation, check_isolated};
//!
//! // Runs four seeds, each with different faults.
//! check_isolated(4, |seed| {
//!     Simulation::new(seed)
//!         .swarm_faults()
//!         .service("bob", |_network| std::future::pending())
//!         .host("alice", |network| async move {
//!             let mut catalog = network.discovery().catalog_watch();
//!             catalog.wait_for(|catalog| catalog.peers_count() > 0).await?;
//!             Ok(())
//!         })
//! });
//! ```
//!
//! # Overview
//!
//! | Item | Purpose |
//! | --- | --- |
//! | [`check_isolated`] | Runs a simulation for many seeds as one test, each in a new process |
//! | [`check()`] | Runs the seeds of a test on threads of one process |
//! | `campaign` | Runs scenarios for many seeds as a binary (feature `campaign`) |
//! | [`cluster`] | [`Simulation`]: full nodes and applications on up to about ten hosts |
//! | [`Deployment`] | Replicas of an application under a simulated orchestrator |
//! | [`Workload`] | A reusable load and its checks, which can be combined with others |
//! | [`net`] | TCP and UDP sockets for applications, with adapters for axum, hyper and tonic |
//! | [`disk`] | A disk with lost and torn writes, I/O errors, limited space and corruption |
//! | [`faults`] | Fault plans and fault schedules |
//! | [`history`] | Records of client operations and their outcomes |
//! | [`linearizability`] | A linearizability checker that produces counterexamples |
//! | [`trace`] | A hash of all events, with checkpoints that locate a divergence |
//! | [`rng`] | Labelled random streams that are derived from one seed |
//! | [`time`] | Simulated time |
//!
//! # Guarantees
//!
//! - If the applications are deterministic, the same simulation with the same seed always produces
//!   the same trace on the same platform.
//! - Time is simulated, so the speed and load of the machine do not affect the trace.
//! - Simulated nodes use neither the real network nor the real disk.
//! - A run that passes shows only that its seed found no failure. Simulation is not exhaustive.
//!
//! # Keeping an application deterministic
//!
//! On 64-bit Linux with glibc, the default feature `intercept` makes `HashMap`, `rand::rng()`,
//! `Uuid::new_v4`, `SystemTime` and `Instant` follow the seed and the clock of the host. On macOS,
//! this requires the feature `intercept-macos`. Without interception, an application must avoid
//! them, and the first simulation of a process prints a notice. An application must never start
//! threads, or use real files or sockets. State that belongs to the process, such as a `static` or
//! the order of `tokio::select!` without `biased;`, repeats only with [`check_isolated`]. The book
//! has a table of third-party crates.
//!
//! `tokio::spawn` and `tokio::time` are allowed, because they use the executor of the host, whose
//! clock is simulated. Runs are faster [without tokio's timers](Simulation::without_tokio_timers).
//! [`Simulation::run_twice`] detects nondeterminism that was overlooked.
//!
//! # Limits of the interception
//!
//! - Only the thread of the simulation is intercepted. Other threads see the real system.
//! - `SystemTime` follows the wall clock of the host, including its drift and its jumps. `Instant`
//!   does not drift, so that it agrees with tokio's timers. To test an application with a drifting
//!   monotonic clock, use [`Network::clock`](smalti_core::Network::clock).
//! - The order of a `HashMap` or a `HashSet` differs between x86-64 and ARM. If an application
//!   iterates over one, replay a seed on the architecture on which it has failed.
//! - `HashMap` and `rand::rng()` store their state per thread. Tests and campaigns therefore build
//!   each run on a new thread. [`Simulation::run`], [`Simulation::run_twice`] and
//!   [`Simulation::run_to_warm_start`] cannot do that, so `HashMap` and `rand::rng()` do not repeat
//!   there. `rand::rng()` can also remain seeded on the caller's thread afterwards.
//! - All hosts share the randomness of their thread, so a failure that depends on it shrinks
//!   poorly. A log field that generates a random value changes the run, and the replay then prints
//!   a warning.
//! - A blocking wait with a timeout, such as `recv_timeout`, never expires in a run or in the
//!   function that builds the run.
//! - Except with [`check_isolated`], a lazy static that uses randomness or creates a `HashMap`
//!   changes the run that initializes it. A replay therefore repeats its seed and does not show the
//!   first run. The *value* of such a static comes from the seed that runs first, so it can differ
//!   in a replay.
//! - Time does not advance during a poll, so a loop cannot wait for the clock. After a million
//!   reads of `Instant` or `SystemTime` in one poll, the simulator advances both to end the loop,
//!   and fails the run. Up to 61 consecutive polls of a task from `tokio::spawn` can count as one,
//!   if the task is woken immediately and does not call `yield_now`.
//! - A loop that waits for `tokio::time::Instant` or the node's clock without yielding is not
//!   ended. The simulator reports the host as [stuck](Simulation#failures).
//! - Under [`check()`], in a campaign, or on a platform other than Linux, the simulator does not
//!   notice that a run has started a thread. On Linux, [`check_isolated`] prints a warning, but it
//!   ignores the threads that were started before the call.
//!
//! # Architecture
//!
//! 1. A [`Simulation`] advances in steps. In each step, it runs its hosts in turn. Between steps,
//!    it injects faults and polls the test's script (`cluster/running.rs`). Each host has its own
//!    executor (`cluster/executors/`). By default, turmoil provides that executor, as a tokio
//!    runtime whose clock advances in steps.
//! 2. The runtime of a host implements Smalti's runtime traits (`cluster/runtime.rs`). Every call
//!    is fenced, so it has no effect once the host has crashed (`cluster/state.rs`).
//! 3. Each node runs the production QUIC endpoint with simulated timers and seeded cryptography
//!    (`cluster/quic/`). Its socket (`cluster/socket.rs`) passes each packet to the fault layer
//!    (`faults/layer.rs`), which decides whether and when the packet arrives.

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(feature = "campaign")]
#[cfg_attr(docsrs, doc(cfg(feature = "campaign")))]
pub mod campaign;
mod check;
mod clock;
pub mod cluster;
mod coverage;
pub mod disk;
pub mod faults;
mod hasher;
pub mod history;
mod intercept;
#[doc(hidden)]
pub mod internal;
mod interrupt;
mod isolation;
pub mod linearizability;
mod names;
pub mod rng;
#[cfg_attr(
    not(feature = "campaign"),
    expect(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "only the campaign module exports scenarios"
    )
)]
mod runner;
mod seeds;
mod shrink;
#[cfg_attr(
    not(feature = "campaign"),
    expect(unreachable_pub, reason = "only the campaign module exports it")
)]
mod stopwatch;
pub mod time;
mod timeline;
pub mod trace;

use std::fmt;

pub use check::{check, check_isolated};
#[doc(inline)]
pub use cluster::net;
pub use cluster::{
    AppResult, Cause, Control, Deployment, DiskSnapshot, Nat, NotReady, OperationId, Orchestrator,
    Phase, Replica, Report, SimulatedTime, Simulation, SimulationError, WarmStart, Workload,
    is_crashing, operation_enabled, phase, sleep, timeout, wait_for_phase,
};
pub use coverage::{Coverage, reached};
pub use seeds::{ParseSeedsError, Seeds};
use serde::{Deserialize, Serialize};

/// The index of a node in a simulated network. Nodes are numbered in the order in which they were
/// added.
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
