//! Campaigns: scenarios over many seeds, and one seed again, as a program.
//!
//! Where [`check`](crate::check()) is a test, this is what runs through the night: it goes on after a failure, says how fast it was and which rare
//! states no seed has reached, compares the traces of seeds that run twice, and makes a failure smaller.
//!
//! ```no_run
//! use std::process::ExitCode;
//!
//! use smalti_sim::Simulation;
//! use smalti_sim::campaign::{self, Simulated};
//!
//! fn meeting(seed: u64) -> Simulation {
//!     Simulation::new(seed)
//!         .host("alice", |network| async move {
//!             network.discovery().catalog_watch().wait_for(|catalog| catalog.peers_count() == 1).await?;
//!             Ok(())
//!         })
//!         .service("bob", |_network| std::future::pending())
//! }
//!
//! fn main() -> ExitCode {
//!     campaign::main(&[&Simulated::new("meeting", "two nodes find each other", meeting)])
//! }
//! ```
//!
//! The program explains itself by `--help`.

mod arguments;
mod determinism;
mod output;
mod panics;
mod progress;
mod replay;
mod run;
mod scenario;
mod schedule;
mod shrink;
mod simulated;
#[cfg(test)]
mod tests;
mod workers;

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;

pub use self::arguments::Command;
use self::arguments::Shape;
use self::output::WhileRead;
pub use self::panics::catch;
pub use self::progress::Progress;
pub use self::scenario::{Nodes, Options, Outcome, Scenario};
pub use self::shrink::{ShrunkRun, shrink_failure};
pub use self::simulated::{Simulated, run_simulation};
pub use self::workers::{Finished, Order, for_each_seed, run_seed};
pub use crate::stopwatch::Stopwatch;

/// No seed failed.
const PASSED: u8 = 0;
/// Some seed failed.
const FAILED: u8 = 1;
/// What was asked for makes no sense.
const MISUSED: u8 = 2;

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

/// Does what the arguments of this program ask for. Results go to standard output, progress and mistakes in the arguments to
/// standard error. The exit code is 0 where no seed failed, 1 where one did, and 2 where the arguments make no sense.
#[must_use]
pub fn main(scenarios: &[&dyn Scenario]) -> ExitCode {
    let out = &mut io::stdout().lock();
    exit_code(answer(std::env::args_os(), scenarios, out))
}

/// The exit code of a program that has [answered](run_with_output) so.
#[must_use]
pub fn exit_code(answered: io::Result<u8>) -> ExitCode {
    match answered {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("campaign: the output cannot be written: {error}");
            ExitCode::FAILURE
        }
    }
}

fn answer(
    arguments: impl IntoIterator<Item = OsString>,
    scenarios: &[&dyn Scenario],
    out: &mut impl Write,
) -> io::Result<u8> {
    run_with_output(
        arguments,
        scenarios,
        out,
        |asked: Arguments, campaign, out| campaign.execute(&asked.command, out),
    )
}

/// Runs a campaign binary that has additional subcommands, and returns its exit code. `arguments`
/// starts with the name of the binary. `execute` runs the parsed command, and returns `true` if no
/// seed failed.
///
/// Where whoever reads `out` has gone (a broken pipe), the seeds run on in silence, so that the exit
/// code is the same as if all had been read.
///
/// # Errors
/// Where `out` cannot be written for any other reason.
pub fn run_with_output<A: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    scenarios: &[&dyn Scenario],
    out: &mut impl Write,
    carry_out: impl FnOnce(A, &Campaign<'_>, &mut dyn Write) -> io::Result<Result<bool, UsageError>>,
) -> io::Result<u8> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let program = arguments.first().cloned().unwrap_or_default();
    let asked = match A::try_parse_from(arguments) {
        Ok(asked) => asked,
        Err(error) => {
            let code = if error.use_stderr() { MISUSED } else { PASSED };
            return match error.print() {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
                Ok(()) | Err(_) => Ok(code),
            };
        }
    };
    let campaign = Campaign {
        scenarios,
        program: called_by(&program),
    };
    let result = carry_out(asked, &campaign, &mut WhileRead::new(out))?;
    Ok(match result {
        Ok(true) => PASSED,
        Ok(false) => FAILED,
        Err(misuse) => {
            eprintln!("error: {misuse}");
            MISUSED
        }
    })
}

/// The command that runs this program, as cargo has built it.
fn called_by(program: &OsStr) -> String {
    let program = Path::new(program);
    let is_example = program.parent().is_some_and(|it| it.ends_with("examples"));
    let kind = if is_example { "example" } else { "bin" };
    let name = program.file_stem().unwrap_or_default().display();
    format!("cargo run --release --{kind} {name} --")
}

/// Scenarios, and the program that runs them.
pub struct Campaign<'a> {
    scenarios: &'a [&'a dyn Scenario],
    program: String,
}

impl<'a> std::fmt::Debug for Campaign<'a> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Campaign").finish_non_exhaustive()
    }
}

impl<'a> Campaign<'a> {
    /// Does what was asked for. `true` where no seed failed.
    ///
    /// # Errors
    /// Where `out` cannot be written. Within the result: where what is asked for makes no sense.
    pub fn execute(
        &self,
        command: &Command,
        mut out: impl Write,
    ) -> io::Result<Result<bool, UsageError>> {
        let out = &mut out;
        match command {
            Command::List => self.list(out),
            Command::Run(it) => self.with_selected(&it.scenario, it.shape, |selected| {
                run::run(it, selected, self, out)
            }),
            Command::Replay(it) => self.with_selected(&it.scenario, it.shape, |selected| {
                replay::replay(it, selected, out)
            }),
            Command::Shrink(it) => self.with_selected(&it.scenario, it.shape, |selected| {
                shrink::shrink(it, selected, self, out)
            }),
            Command::CheckDeterminism(it) => {
                self.with_selected(&it.scenario, it.shape, |selected| {
                    determinism::check(it, selected, self, out)
                })
            }
        }
    }

    /// Hands the scenarios that `name` means to `act`, unless that makes no sense.
    fn with_selected(
        &self,
        name: &str,
        shape: Shape,
        act: impl FnOnce(&[&dyn Scenario]) -> io::Result<Result<bool, UsageError>>,
    ) -> io::Result<Result<bool, UsageError>> {
        match self.select(name, shape) {
            Ok(selected) => act(&selected),
            Err(misuse) => Ok(Err(misuse)),
        }
    }

    fn list(&self, out: &mut impl Write) -> io::Result<Result<bool, UsageError>> {
        let names = self.scenarios.iter().map(|scenario| scenario.name().len());
        let width = names.max().unwrap_or(0);
        for scenario in self.scenarios {
            let (name, nodes) = (scenario.name(), scenario.nodes().default);
            let description = scenario.description();
            writeln!(out, "{name:width$}  {nodes:>5} nodes  {description}")?;
        }
        Ok(Ok(true))
    }

    /// The command that runs a seed again.
    fn replay_command(&self, scenario: &dyn Scenario, seed: u64, shape: Shape) -> String {
        let (program, name) = (&self.program, scenario.name());
        let nodes = shape.nodes.map(|nodes| format!(" --nodes {nodes}"));
        let depth = shape.full_stack.then(|| " --full-stack".to_owned());
        let [nodes, depth] = [nodes, depth].map(Option::unwrap_or_default);
        format!("{program} replay {name} --seed {seed}{nodes}{depth}")
    }

    /// The scenarios that `name` means: one, or all.
    fn select(&self, name: &str, shape: Shape) -> Result<Vec<&'a dyn Scenario>, UsageError> {
        let is_asked = |scenario: &&&dyn Scenario| match name {
            "all" => scenario.runs_full_nodes() || !shape.full_stack,
            name => scenario.name() == name,
        };
        let selected: Vec<_> = self.scenarios.iter().filter(is_asked).copied().collect();
        if selected.is_empty() {
            let known = self
                .scenarios
                .iter()
                .map(|scenario| scenario.name())
                .collect();
            let name = name.to_owned();
            return Err(UsageError::UnknownScenario { name, known });
        }
        for scenario in &selected {
            if shape.full_stack && !scenario.runs_full_nodes() {
                let scenario = scenario.name();
                return Err(UsageError::SansIo { scenario });
            }
            let bounds = scenario.nodes();
            if let Some(nodes) = shape.nodes
                && !(bounds.min..=bounds.max).contains(&nodes)
            {
                return Err(UsageError::Nodes {
                    scenario: scenario.name(),
                    nodes,
                    min: bounds.min,
                    max: bounds.max,
                });
            }
        }
        Ok(selected)
    }
}

/// What is asked for cannot be done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UsageError {
    /// There is no such scenario.
    #[error("there is no scenario '{name}'; the scenarios are {}", .known.join(", "))]
    UnknownScenario {
        /// What was asked for.
        name: String,
        /// Those that there are.
        known: Vec<&'static str>,
    },
    /// The scenario does not take so many nodes.
    #[error("{scenario} takes {min} to {max} nodes, not {nodes}")]
    Nodes {
        /// Which.
        scenario: &'static str,
        /// What was asked for.
        nodes: u32,
        /// The fewest that it takes.
        min: u32,
        /// The most.
        max: u32,
    },
    /// It takes no other faults than its own.
    #[error("{scenario} draws its faults itself and takes no other ones")]
    FixedFaults {
        /// Which.
        scenario: &'static str,
    },
    /// The scenario does not support `--full-stack`.
    #[error("{scenario} runs only state machines and does not support --full-stack")]
    SansIo {
        /// Which.
        scenario: &'static str,
    },
    /// The seed does not fail.
    #[error("{scenario} with seed {seed} passes: there is nothing to make smaller")]
    Passes {
        /// Which.
        scenario: &'static str,
        /// The seed.
        seed: u64,
    },
    /// It does not fail with the faults that it has recorded.
    #[error(
        "{scenario} with seed {seed} fails with '{drawn}', but not with the faults it has recorded: it is no function of them"
    )]
    NotReproduced {
        /// Which.
        scenario: &'static str,
        /// The seed.
        seed: u64,
        /// How it fails with the faults that are drawn.
        drawn: String,
    },
    /// A file cannot be read or written, or is none of this run.
    #[error("{}: {cause}", .file.display())]
    Schedule {
        /// The file.
        file: PathBuf,
        /// Why.
        cause: String,
    },
    /// Something else, in words.
    #[error("{0}")]
    Other(String),
}
