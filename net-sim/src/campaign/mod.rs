//! Campaigns, which run scenarios for many seeds from a command-line binary.
//!
//! Use [`check`](crate::check()) in tests, and a campaign for long runs such as nightly jobs. A
//! campaign continues after a failure, and reports its speed and the coverage points that no seed
//! reached. It can also replay a seed, shrink a failure, and check determinism by running each seed
//! twice. Run the binary with `--help` for details.
//!
//! # Examples
//! ```no_run
//! use std::process::ExitCode;
//!
//! use smalti_sim::Simulation;
//! use smalti_sim::campaign::{self, Simulated};
//!
//! fn discovery(seed: u64) -> Simulation {
//!     Simulation::new(seed)
//!         .host("alice", |network| async move {
//!             let mut catalog = network.discovery().catalog_watch();
//!             catalog.wait_for(|catalog| catalog.peers_count() == 1).await?;
//!             Ok(())
//!         })
//!         .service("bob", |_network| std::future::pending())
//! }
//!
//! fn main() -> ExitCode {
//!     campaign::main(&[&Simulated::new("discovery", "two nodes find each other", discovery)])
//! }
//! ```
//!
//! # Guarantees
//!
//! - If a scenario is deterministic, the outcome of a seed does not depend on the number of threads
//!   or on the other seeds.
//! - A panic in a scenario fails only the seed that caused it.
//! - A scenario that has run no seed before its time limit counts as a failed seed.
//! - The exit code is 0 if no seed failed, 1 if a seed failed, and 2 if the arguments are invalid.

pub(crate) mod arguments;
pub(crate) mod driver;
mod output;
mod replay;
mod run;
pub(crate) mod shrink;
#[cfg(test)]
mod tests;

use std::io;
use std::process::ExitCode;

use self::driver::{Campaign, UsageError, exit_code, run_arguments};
use crate::runner::run_seed;
pub use crate::runner::{Excuse, Nodes, Options, Outcome, Scenario, Simulated, run_simulation};
use crate::shrink::search::ShrunkRun;

/// Runs the command in the arguments of this process. See the [module](self) for an example.
///
/// Results are written to standard output, and progress and usage errors to standard error. The
/// exit code is 0 if no seed failed, 1 if a seed failed, and 2 if the arguments are invalid.
#[must_use]
pub fn main(scenarios: &[&dyn Scenario]) -> ExitCode {
    let out = &mut io::stdout().lock();
    exit_code(run_arguments(std::env::args_os(), scenarios, out))
}
