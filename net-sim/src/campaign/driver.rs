//! Parses the arguments of a campaign binary, and runs its command.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use clap::Parser;

use super::arguments::{Command, Shape};
use super::output::IgnoreBrokenPipe;
use super::{Scenario, replay, run, shrink};

/// The exit code if no seed failed.
const PASSED: u8 = 0;
/// The exit code if at least one seed failed.
const FAILED: u8 = 1;
/// The exit code for invalid arguments.
const USAGE_ERROR: u8 = 2;

/// Run seeded cluster scenarios in simulation.
///
/// A run is determined by its seed, so every failure can be replayed. The exit code is 0 if no seed
/// failed, 1 if a seed failed, and 2 if the arguments are invalid.
#[derive(Debug, Parser)]
#[command(name = "campaign", version, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

/// Converts the result of [`run_with_output`] into an exit code, and prints the error if there is
/// one.
#[must_use]
pub fn exit_code(answered: io::Result<u8>) -> ExitCode {
    match answered {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            eprintln!("campaign: failed to write the output: {error}");
            ExitCode::FAILURE
        }
    }
}

pub(super) fn run_arguments(
    arguments: impl IntoIterator<Item = OsString>,
    scenarios: &[&dyn Scenario],
    out: &mut impl Write,
) -> io::Result<u8> {
    run_with_output(
        arguments,
        scenarios,
        out,
        |parsed: Arguments, campaign, out| campaign.execute(&parsed.command, out),
    )
}

/// Runs a campaign binary that has additional subcommands, and returns its exit code.
///
/// `arguments` starts with the name of the binary. `carry_out` runs the parsed command, and returns
/// `true` if no seed failed.
///
/// If `out` is a broken pipe, the remaining seeds still run without output, so that the exit code
/// covers all seeds.
///
/// # Errors
/// Returns an error if writing to `out` fails for any other reason.
pub fn run_with_output<A: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    scenarios: &[&dyn Scenario],
    out: &mut impl Write,
    carry_out: impl FnOnce(A, &Campaign<'_>, &mut dyn Write) -> io::Result<Result<bool, UsageError>>,
) -> io::Result<u8> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let program = arguments.first().cloned().unwrap_or_default();
    let parsed = match A::try_parse_from(arguments) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() => {
            // `Error::print` would bypass the output capture of the test harness.
            eprint!("{error}");
            return Ok(USAGE_ERROR);
        }
        Err(help) => {
            return match help.print() {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
                Ok(()) | Err(_) => Ok(PASSED),
            };
        }
    };
    let campaign = Campaign {
        scenarios,
        program: command(&program, std::env::var("CARGO_PKG_NAME").ok()),
    };
    let result = carry_out(parsed, &campaign, &mut IgnoreBrokenPipe::new(out))?;
    Ok(match result {
        Ok(true) => PASSED,
        Ok(false) => FAILED,
        Err(usage_error) => {
            eprintln!("error: {usage_error}");
            USAGE_ERROR
        }
    })
}

/// Returns the command that runs this binary. `package` is known only if Cargo has started it.
fn command(program: &OsStr, package: Option<String>) -> String {
    let program = Path::new(program);
    let Some(package) = package else {
        return program.display().to_string();
    };
    let is_example = program.parent().is_some_and(|it| it.ends_with("examples"));
    let kind = if is_example { "example" } else { "bin" };
    let name = program.file_stem().unwrap_or_default().display();
    format!("cargo run --release -p {package} --{kind} {name} --")
}

/// A set of scenarios, with the command that runs their binary.
pub struct Campaign<'a> {
    pub(super) scenarios: &'a [&'a dyn Scenario],
    pub(super) program: String,
}

impl<'a> std::fmt::Debug for Campaign<'a> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Campaign").finish_non_exhaustive()
    }
}

impl<'a> Campaign<'a> {
    /// Executes `command`, and returns `true` if no seed failed.
    ///
    /// # Errors
    /// The outer result is an error if writing to `out` fails. The inner result is a [`UsageError`]
    /// if the command is invalid.
    pub fn execute(
        &self,
        command: &Command,
        mut out: impl Write,
    ) -> io::Result<Result<bool, UsageError>> {
        let out = &mut out;
        match command {
            Command::List => self.list(out),
            Command::Run(run) => self.with_selected(&run.scenario, run.shape, |selected| {
                self.run(run, selected, run::run_seed_checked, out).map(Ok)
            }),
            Command::CheckDeterminism(run) => {
                self.with_selected(&run.scenario, run.shape, |selected| {
                    self.run(run, selected, run::run_seed_twice, out).map(Ok)
                })
            }
            Command::Replay(replay) => {
                self.with_selected(&replay.scenario, replay.shape, |selected| {
                    replay::replay(replay, selected, out)
                })
            }
            Command::Shrink(shrink) => {
                self.with_selected(&shrink.scenario, shrink.shape, |selected| {
                    shrink::shrink(shrink, selected, self, out)
                })
            }
        }
    }

    /// Calls `act` with the scenarios that `name` selects, or returns a usage error.
    fn with_selected(
        &self,
        name: &str,
        shape: Shape,
        act: impl FnOnce(&[&dyn Scenario]) -> io::Result<Result<bool, UsageError>>,
    ) -> io::Result<Result<bool, UsageError>> {
        match self.select(name, shape) {
            Ok(selected) => act(&selected),
            Err(usage_error) => Ok(Err(usage_error)),
        }
    }

    fn list(&self, out: &mut impl Write) -> io::Result<Result<bool, UsageError>> {
        let names = self.scenarios.iter().map(|scenario| scenario.name().len());
        let width = names.max().unwrap_or(0);
        for scenario in self.scenarios {
            let name = scenario.name();
            let nodes = scenario.nodes().default;
            let description = scenario.description();
            writeln!(out, "{name:width$}  {nodes:>5} nodes  {description}")?;
        }
        Ok(Ok(true))
    }

    /// Returns the command that replays a seed.
    pub(super) fn replay_command(
        &self,
        scenario: &dyn Scenario,
        seed: u64,
        shape: Shape,
    ) -> String {
        let program = &self.program;
        let name = scenario.name();
        let nodes = shape.nodes.map(|nodes| format!(" --nodes {nodes}"));
        let nodes = nodes.unwrap_or_default();
        let command = format!("{program} replay {name} --seed {seed}{nodes}");
        #[cfg(feature = "testing")]
        if let Some(mutant) = shape.mutant {
            return format!("{command} --mutant {mutant:?}");
        }
        command
    }

    /// Returns the scenario `name`, or all scenarios if `name` is `all`.
    pub(super) fn select(
        &self,
        name: &str,
        shape: Shape,
    ) -> Result<Vec<&'a dyn Scenario>, UsageError> {
        let is_selected = |scenario: &&&dyn Scenario| name == "all" || scenario.name() == name;
        let selected: Vec<_> = self.scenarios.iter().filter(is_selected).copied().collect();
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

/// The error for a command that cannot be executed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UsageError {
    /// No scenario has the requested name.
    #[error("unknown scenario '{name}'; the scenarios are {}", .known.join(", "))]
    UnknownScenario {
        /// The requested name.
        name: String,
        /// The names of all scenarios.
        known: Vec<&'static str>,
    },
    /// The scenario does not support the requested number of nodes.
    #[error("{scenario} requires {min} to {max} nodes, not {nodes}")]
    Nodes {
        /// The name of the scenario.
        scenario: &'static str,
        /// The requested number of nodes.
        nodes: u32,
        /// The minimum number of nodes.
        min: u32,
        /// The maximum number of nodes.
        max: u32,
    },
    /// The scenario does not accept a fault schedule, so its failures cannot be shrunk.
    #[error("{scenario} generates its own faults and does not accept a fault schedule")]
    FixedFaults {
        /// The name of the scenario.
        scenario: &'static str,
    },
    /// The seed passes, so there is no failure to shrink.
    #[error("{scenario} passes with seed {seed}, so there is nothing to shrink")]
    Passes {
        /// The name of the scenario.
        scenario: &'static str,
        /// The seed.
        seed: u64,
    },
    /// Replaying the recorded faults does not reproduce the failure.
    #[error(
        "{scenario} fails with seed {seed} ('{generated}'), but replaying the recorded faults does \
         not reproduce the failure"
    )]
    NotReproduced {
        /// The name of the scenario.
        scenario: &'static str,
        /// The seed.
        seed: u64,
        /// The failure of the original run.
        generated: String,
    },
    /// Any other error, as a message.
    #[error("{0}")]
    Other(String),
}
