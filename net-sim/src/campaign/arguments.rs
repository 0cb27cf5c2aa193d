//! The command-line arguments.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::Options;
use crate::runner::parse_duration;
use crate::seeds::{Seeds, parse_range};

/// The subcommands of a campaign binary.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the scenarios.
    List,
    /// Run a scenario for many seeds.
    ///
    /// Prints the cause and the replay command for each seed that fails. Then prints the simulation
    /// speed, the coverage points that no seed reached, and the numbers of seeds and failures.
    Run(RunArguments),
    /// Replay one seed and print its trace hash.
    Replay(ReplayArguments),
    /// Shrink the failure of a seed.
    ///
    /// Reruns the seed with fewer network faults, client operations and injected faults for as long
    /// as it fails in the same way. Prints the smallest fault schedule that was found, and saves it
    /// for `replay --schedule`.
    Shrink(ShrinkArguments),
    /// Run each seed twice and compare the traces.
    ///
    /// If two traces differ, prints the first differing event. A seed whose run fails also counts
    /// as a failure.
    CheckDeterminism(RunArguments),
}

/// The parameters that determine a run, in addition to the scenario and the seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub(super) struct Shape {
    /// Override the number of nodes, which changes the run of each seed.
    #[arg(long, value_name = "N")]
    pub(super) nodes: Option<u32>,
    /// Enable a deliberate bug on all members, to replay or shrink its failures.
    #[cfg(feature = "testing")]
    #[arg(long, value_name = "NAME", value_parser = mutant)]
    pub(super) mutant: Option<smalti_base::Mutant>,
}

/// Parses the name of a mutant.
#[cfg(feature = "testing")]
fn mutant(name: &str) -> Result<smalti_base::Mutant, String> {
    let all = smalti_base::Mutant::ALL.iter();
    let found = all
        .map(|(mutant, _)| *mutant)
        .find(|it| format!("{it:?}") == name);
    found.ok_or_else(|| format!("unknown mutant {name}"))
}

impl Shape {
    pub(super) fn options(self) -> Options {
        Options {
            nodes: self.nodes,
            #[cfg(feature = "testing")]
            mutant: self.mutant,
            ..Options::default()
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct RunArguments {
    /// The name of the scenario, or `all`.
    pub(super) scenario: String,
    /// The seeds, as FIRST..END (END is exclusive) or a single seed [default: 0..100, or new random
    /// seeds with --for].
    #[arg(long, value_name = "RANGE")]
    pub(super) seeds: Option<Seeds>,
    /// Start no further seed of a scenario after this time, such as 90s, 10m or 2h.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    pub(super) limit: Option<Duration>,
    /// The number of seeds to run in parallel [default: one per core].
    #[arg(long, short, value_name = "N")]
    pub(super) jobs: Option<NonZeroUsize>,
    #[command(flatten)]
    pub(super) shape: Shape,
}

#[derive(Clone, Debug, Args)]
pub struct ReplayArguments {
    /// The name of the scenario.
    pub(super) scenario: String,
    /// The seed to replay.
    #[arg(long)]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// Print the trace, or only the events FIRST..END. A full trace may have millions of lines.
    #[arg(long, value_name = "RANGE", num_args = 0..=1, require_equals = true,
        default_missing_value = "0..18446744073709551615", value_parser = parse_range)]
    pub(super) dump: Option<Range<u64>>,
    /// Print the generated parameters and every injected fault.
    #[arg(long)]
    pub(super) faults: bool,
    /// Use the faults, node count and operations from a file that `shrink` saved.
    #[arg(long, value_name = "FILE")]
    pub(super) schedule: Option<PathBuf>,
    /// Print the logs of the hosts to standard error, with the simulated time and the host.
    #[arg(long, value_name = "FILTER", num_args = 0..=1, require_equals = true, default_missing_value = "debug")]
    pub(super) log: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ShrinkArguments {
    /// The name of the scenario.
    pub(super) scenario: String,
    /// The seed to shrink.
    #[arg(long)]
    pub(super) seed: u64,
    #[command(flatten)]
    pub(super) shape: Shape,
    /// The maximum number of runs.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub(super) runs: u32,
    /// The file for the shrunk schedule [default: SCENARIO-SEED.json].
    #[arg(long, value_name = "FILE")]
    pub(super) output: Option<PathBuf>,
}
