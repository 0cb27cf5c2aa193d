//! Runs seeded scenarios: `campaign --help` says how.

use std::io;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use smalti_sim::campaign::{self, exit_code, run_with_output};
use smalti_sim_tests::SCENARIOS;
use smalti_sim_tests::mutants::{Mutants, mutants};

/// Runs seeded scenarios over whole clusters, in simulation.
///
/// A run is a function of its seed: what fails once fails again when it is replayed. The exit code
/// is 0 where no seed failed, 1 where one did, and 2 where the arguments make no sense.
#[derive(Debug, Parser)]
#[command(name = "campaign", version, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    #[command(flatten)]
    Campaign(campaign::Command),
    /// Breaks the rules of the protocol one by one, and looks whether a scenario notices.
    ///
    /// Prints for each
    /// rule from how many starts it was noticed, and after how many seeds; then runs the same seeds
    /// with all rules in force.
    Mutants(Mutants),
}

fn main() -> ExitCode {
    let out = &mut io::stdout().lock();
    let answered = run_with_output(
        std::env::args_os(),
        SCENARIOS,
        out,
        |asked: Arguments, campaign, out| match asked.command {
            Command::Campaign(command) => campaign.execute(&command, out),
            Command::Mutants(arguments) => mutants(&arguments, SCENARIOS, out),
        },
    );
    exit_code(answered)
}
