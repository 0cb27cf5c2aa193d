//! The command line.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};

use super::Options;
use crate::seeds::{Seeds, parse_range};

/// What a campaign can be asked for, as subcommands of a program.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Lists the scenarios.
    List,
    /// Runs a scenario over many seeds.
    ///
    /// Prints a line for each seed that fails, with the cause and the command that replays it; then
    /// how fast it went, and which rare states no seed has reached; last how many seeds there were
    /// and how many failed.
    Run(RunArguments),
    /// Runs one seed again and prints its trace hash.
    Replay(ReplayArguments),
    /// Makes the failure of a seed smaller.
    ///
    /// Runs the seed again and again, with a calmer network, fewer operations of clients and fewer
    /// of the faults that struck, for as long as it fails in the same way. Prints the smallest list
    /// of faults found, and saves it for `replay --schedule`.
    Shrink(ShrinkArguments),
    /// Runs each seed twice and compares the traces.
    ///
    /// All seeds run once, and then again on other threads and in another order, beside other
    /// seeds. Where two traces differ, the first event that does is printed. A seed that fails
    /// counts as a failure too.
    CheckDeterminism(RunArguments),
}

/// What a run is a function of, besides its scenario and its seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Args)]
pub(super) struct Shape {
    /// Another number of nodes than the scenario's own. The same seed is then another run.
    #[arg(long, value_name = "N")]
    pub(super) nodes: Option<u32>,
    /// Runs whole nodes with production's QUIC stack and stores, over the simulated network and disks. It is several times
    /// slower.
    #[arg(long)]
    #[serde(default)]
    pub(super) full_stack: bool,
    /// Has all members break a rule, by its name: the failures of deliberate bugs can be looked at and made smaller, too.
    #[cfg(feature = "testing")]
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    #[serde(skip)]
    pub(super) mutant: Option<smalti_base::Mutant>,
}

/// The deliberate bug that is called so.
#[cfg(feature = "testing")]
fn mutant(name: &str) -> Result<smalti_base::Mutant, String> {
    let all = smalti_base::Mutant::ALL.iter();
    let found = all
        .map(|(mutant, _)| *mutant)
        .find(|it| format!("{it:?}") == name);
    found.ok_or_else(|| format!("there is no mutant {name}"))
}

impl Shape {
    pub(super) fn options(self) -> Options {
        Options {
            nodes: self.nodes,
            full_stack: self.full_stack,
            #[cfg(feature = "testing")]
            mutant: self.mutant,
            ..Options::default()
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct RunArguments {
    /// The scenario, or `all`.
    pub(super) scenario: String,
    /// The seeds, as FIRST..END (END is not among them), or a single one.
    #[arg(long, value_name = "RANGE", default_value = "0..100")]
    pub(super) seeds: Seeds,
    /// How many seeds run at the same time [default: one for each processor].
    #[arg(long, short, value_name = "N")]
    pub(super) jobs: Option<NonZeroUsize>,
    #[command(flatten)]
    pub(super) shape: Shape,
}

#[derive(Clone, Debug, Args)]
pub struct ReplayArguments {
    /// The scenario.
    pub(super) scenario: String,
    /// The seed.
    #[arg(long)]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// Prints the trace, or the events numbered FIRST..END of it. A whole trace may have millions
    /// of lines.
    #[arg(long, value_name = "RANGE", num_args = 0..=1, require_equals = true,
        default_missing_value = "0..18446744073709551615", value_parser = parse_range)]
    pub(super) dump: Option<Range<u64>>,
    /// Prints what was drawn from the seed, and every fault that struck.
    #[arg(long)]
    pub(super) faults: bool,
    /// Runs it with the faults, the number of nodes and the operations of a file that `shrink` saved.
    #[arg(long, value_name = "FILE", conflicts_with = "nodes")]
    pub(super) schedule: Option<PathBuf>,
    /// Writes what the hosts log to standard error, each line with the simulated time and the host.
    #[arg(long, value_name = "FILTER", num_args = 0..=1, require_equals = true, default_missing_value = "debug")]
    pub(super) log: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ShrinkArguments {
    /// The scenario.
    pub(super) scenario: String,
    /// The seed.
    #[arg(long)]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// The most runs that it may take.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub(super) runs: u32,
    /// Where the smallest schedule is saved [default: SCENARIO-SEED.json].
    #[arg(long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
}
