//! The `smalti` command: runs a node without an application, and looks into a network.

mod args;
mod dashboard;
mod data;
mod group;
mod id;
mod inspect;
mod node;
mod observer;
mod secret;
mod ticket;
mod top;

use std::io::Write as _;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use smalti::network;
use tracing_subscriber::EnvFilter;

use crate::args::{Arguments, Command, Verbosity};

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if let Some(message) = arguments.renamed_option() {
        return fail(&Failure::Impossible(message.to_owned()), 2);
    }
    start_logging(arguments.verbosity());
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return fail(&Failure::Executor(error), 2),
    };
    match arguments.command {
        Command::Node(arguments) => ended(runtime.block_on(node::run(arguments))),
        Command::Dashboard(arguments) => ended(runtime.block_on(dashboard::run(arguments))),
        Command::Group { command } => judged(runtime.block_on(group::run(*command))),
        Command::Get(arguments) => judged(runtime.block_on(data::get(arguments))),
        Command::Watch(arguments) => judged(runtime.block_on(data::watch(arguments))),
        Command::Tap(arguments) => judged(runtime.block_on(data::tap(arguments))),
        Command::Completions { shell } => ended(completions(shell)),
        Command::Id(arguments) => ended(id::run(&arguments)),
        Command::Inspect(arguments) => judged(runtime.block_on(inspect::run(arguments))),
        Command::Secret(_) => ended(secret::run()),
        Command::Ticket(arguments) => judged(ticket::run(arguments)),
        Command::Top(arguments) => judged(runtime.block_on(top::run(arguments))),
    }
}

/// Prints the completion script for `shell`.
fn completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    // `generate` panics if a write fails, so it must not write to a pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "smalti", &mut script);
    print(&String::from_utf8_lossy(&script))
}

/// The exit code of a command that runs until it is told to end.
fn ended(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => fail(&failure, failure.code()),
    }
}

/// The exit code of a command that says whether all is well, or whether it has done what it was to do.
fn judged(result: Result<bool, Failure>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure @ Failure::Impossible(_)) => fail(&failure, 1),
        Err(failure) => fail(&failure, 2),
    }
}

/// Why the command has failed. Wrong usage is not among them: it ends with code 2, as all commands do.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// Threads or the event queue cannot be had.
    #[error("the asynchronous runtime cannot be started: {0}")]
    Executor(#[source] std::io::Error),
    /// The node cannot be started.
    #[error("the node cannot be started: {0}")]
    Start(#[from] network::Error),
    /// Signals cannot be waited for.
    #[error("signals cannot be waited for: {0}")]
    Signals(#[source] std::io::Error),
    /// The process was told to end.
    #[error("interrupted")]
    Interrupted,
    /// The page cannot be served.
    #[error("the page cannot be served at {address}: {reason}; choose another address by --http")]
    Http {
        address: std::net::SocketAddr,
        #[source]
        reason: std::io::Error,
    },
    /// What the user wants cannot be done.
    #[error("{0}")]
    Impossible(String),
    /// The terminal cannot be used.
    #[error("the terminal cannot be used: {0}")]
    Terminal(#[source] std::io::Error),
    /// The output cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[source] std::io::Error),
    /// No bootstrap peer lets this node in.
    #[error("cannot join the network '{network}'{}", reasons.iter().map(|r| format!("\n  {r}")).collect::<String>())]
    NotJoined {
        network: String,
        reasons: Vec<String>,
    },
}

impl Failure {
    /// The exit code of a node that has failed by it.
    const fn code(&self) -> u8 {
        match self {
            Self::Start(
                network::Error::BootstrapWithoutId(_)
                | network::Error::InvalidName(_)
                | network::Error::AcceptedSecretWithoutPrimary
                | network::Error::OpenNetworkWithSecret,
            ) => 2,
            Self::Executor(_)
            | Self::Start(_)
            | Self::Signals(_)
            | Self::Terminal(_)
            | Self::Interrupted
            | Self::Impossible(_)
            | Self::Http { .. }
            | Self::Output(_)
            | Self::NotJoined { .. } => 1,
        }
    }
}

/// Writes `text` to standard output at once.
fn print(text: &str) -> Result<(), Failure> {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(text.as_bytes());
    written
        .and_then(|()| output.flush())
        .map_err(Failure::Output)
}

fn fail(failure: &Failure, code: u8) -> ExitCode {
    eprintln!("error: {failure}");
    ExitCode::from(code)
}

/// Logs go to standard error, so that standard output has nothing but what was asked for.
fn start_logging(verbosity: Verbosity) {
    let filter = EnvFilter::try_from_env("SMALTI_LOG")
        .unwrap_or_else(|_| EnvFilter::new(verbosity.filter()));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .init();
}
