//! `campaign mutants`: checks that the scenarios detect deliberate bugs.
//!
//! A mutant is the protocol with one safety rule disabled. If a scenario passes with a mutant, the
//! scenario does not test that rule.

mod hunt;

use std::num::{NonZeroU64, NonZeroUsize};

use clap::Args;
pub use hunt::mutants;
use smalti_sim::internal::UsageError;

/// The arguments of `campaign mutants`.
#[derive(Clone, Debug, Args)]
pub struct Mutants {
    /// Test only this mutant; can be repeated [default: all]
    #[arg(long, value_name = "NAME")]
    pub(super) mutant: Vec<String>,

    /// Search this scenario instead of the one that is listed for each mutant
    #[arg(long, value_name = "NAME")]
    pub(super) scenario: Option<String>,

    /// Number of independent starting seeds per mutant
    #[arg(long, value_name = "N", default_value = "10")]
    pub(super) starts: NonZeroU64,

    /// CPU time limit per mutant and starting seed, in minutes
    #[arg(long, value_name = "MINUTES", default_value_t = 10.0)]
    pub(super) minutes: f64,

    /// Require failures to shrink to 10 faults and 20 operations
    #[arg(long)]
    pub(super) shrink: bool,

    /// Number of parallel searches [default: one per core]
    #[arg(long, short, value_name = "N")]
    pub(super) jobs: Option<NonZeroUsize>,
}

/// Returns a usage error of this command.
fn usage_error(cause: &str) -> UsageError {
    UsageError::Other(format!("mutants: {cause}"))
}
