//! `campaign mutants`: whether the simulator would notice the loss of a rule.
//!
//! Each mutant is the protocol with one of its rules broken on purpose. They exist only in a build of their
//! own, which the command makes; a scenario that passes where a rule is broken has no teeth for it.

#[cfg(smalti_mutants)]
mod hunt;
#[cfg(not(smalti_mutants))]
mod launch;

use std::num::{NonZeroU64, NonZeroUsize};

use clap::Args;
#[cfg(smalti_mutants)]
pub use hunt::mutants;
#[cfg(not(smalti_mutants))]
pub use launch::mutants;
use smalti_sim::campaign::Misuse;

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

#[cfg(not(smalti_mutants))]
impl Mutants {
    /// The same, as words of a command line.
    pub(super) fn as_command_line(&self) -> Vec<String> {
        let mut words = vec![
            format!("--starts={}", self.starts),
            format!("--minutes={}", self.minutes),
        ];
        words.extend(self.shrink.then(|| "--shrink".to_owned()));
        words.extend(self.jobs.map(|jobs| format!("--jobs={jobs}")));
        words.extend(self.mutant.iter().map(|name| format!("--mutant={name}")));
        words
    }
}

/// The mutants cannot be built, run, or found.
fn misuse(cause: &str) -> Misuse {
    Misuse::Other(format!("mutants: {cause}"))
}
