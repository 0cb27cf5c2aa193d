//! Runs seeded scenarios. See `campaign --help` for usage.

use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use smalti_sim::internal::{self, exit_code, run_with_output};
use smalti_sim_tests::SCENARIOS;
use smalti_sim_tests::mutants::{Mutants, mutants};

/// Run seeded cluster scenarios in simulation
///
/// A run is a deterministic function of its seed, so every failure can be replayed. The exit code
/// is 0 if all seeds passed, 1 if a seed failed, and 2 if the arguments are invalid.
#[derive(Debug, Parser)]
#[command(name = "campaign", version, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: CampaignCommand,
}

#[derive(Debug, Subcommand)]
enum CampaignCommand {
    #[command(flatten)]
    Campaign(internal::Command),
    /// Check that the scenarios detect deliberate bugs
    ///
    /// Disables the protocol's safety rules one at a time. For each rule, searches for a failing
    /// run from several starting seeds, and prints how many searches succeeded and how many seeds
    /// they needed. Then runs the same seeds with all rules enabled.
    Mutants(Mutants),
}

fn main() -> ExitCode {
    let out = &mut io::stdout().lock();
    let result = run_with_output(
        std::env::args_os(),
        SCENARIOS,
        out,
        |parsed: Arguments, campaign, out| match parsed.command {
            CampaignCommand::Campaign(command) => campaign.execute(&command, out),
            CampaignCommand::Mutants(arguments) => mutants(&arguments, SCENARIOS, out),
        },
    );
    exit_code(result)
}
