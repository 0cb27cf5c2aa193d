//! `campaign mutants`: checks that the scenarios detect deliberate bugs.
//!
//! A mutant is the protocol with one safety rule disabled. If a scenario passes with a mutant, the
//! scenario does not test that rule.

mod hunt;

use std::num::{NonZeroU64, NonZeroUsize};

use clap::Args;
pub use hunt::mutants;
use smalti_sim::campaign::UsageError;

/// What is asked of the command.
#[derive(Clone, Debug, Args)]
pub struct Mutants {
    /// Only this mutant; may be given several times. All where none is given
    #[arg(long, value_name = "NAME")]
    pub(super) mutant: Vec<String>,

    /// From how many seeds, far from each other, each mutant is looked for
    #[arg(long, value_name = "N", default_value = "10")]
    pub(super) starts: NonZeroU64,

    /// Minutes of processor time to look for one mutant from one start
    #[arg(long, value_name = "MINUTES", default_value_t = 10.0)]
    pub(super) minutes: f64,

    /// A mutant counts as shown only by a failure that was shrunk to at most 10 faults and 20 operations
    #[arg(long)]
    pub(super) shrink: bool,

    /// How many run at the same time [default: one for each processor]
    #[arg(long, short, value_name = "N")]
    pub(super) jobs: Option<NonZeroUsize>,
}

/// The mutants cannot be found.
fn misuse(cause: &str) -> UsageError {
    UsageError::Other(format!("mutants: {cause}"))
}
