//! The `smalti` command, which runs standalone nodes, inspects networks and manages Raft groups.

mod args;
mod dashboard;
mod data;
mod derive;
mod group;
mod help;
mod id;
mod inspect;
mod log;
mod node;
mod observer;
mod progress;
mod secret;
mod settings;
mod ticket;
mod usage;

use std::io::Write as _;
use std::process::ExitCode;

use clap::CommandFactory;
use tracing_subscriber::EnvFilter;

use crate::args::{Arguments, Command, Verbosity};
use crate::data::machine::{execute, query};
use crate::data::output::note;
use crate::data::write::{append, put, remove, revoke};

fn main() -> ExitCode {
    let arguments = help::parse_arguments();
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
        Command::Node(arguments) => exit_code(runtime.block_on(node::run(arguments))),
        Command::Dashboard(arguments) => exit_code(runtime.block_on(dashboard::run(arguments))),
        Command::Group { command } => {
            let (arguments, action) = command.into_parts();
            exit_code_of_check(runtime.block_on(group::run(arguments, action)))
        }
        Command::Log { command } => exit_code_of_check(runtime.block_on(command.run())),
        Command::Get { arguments, options } => {
            exit_code_of_check(runtime.block_on(data::get(arguments, options)))
        }
        Command::Watch(arguments) => exit_code_of_check(runtime.block_on(data::watch(arguments))),
        Command::Put {
            name,
            first,
            second,
            arguments,
        } => exit_code_of_check(runtime.block_on(put(&name, arguments, first, second))),
        Command::Remove {
            name,
            key,
            range,
            arguments,
        } => exit_code_of_check(runtime.block_on(remove(&name, arguments, key, range))),
        Command::Revoke {
            name,
            key,
            token,
            arguments,
        } => exit_code_of_check(runtime.block_on(revoke(&name, arguments, key, token))),
        Command::Append {
            name,
            message,
            message_key,
            message_id,
            arguments,
        } => {
            let appending = append(&name, arguments, message, message_key, message_id);
            exit_code_of_check(runtime.block_on(appending))
        }
        Command::Query(arguments) => exit_code_of_check(runtime.block_on(query(arguments))),
        Command::Execute {
            name,
            command,
            arguments,
        } => exit_code_of_check(runtime.block_on(execute(&name, arguments, command))),
        Command::Tap(arguments) => exit_code_of_check(runtime.block_on(data::tap(arguments))),
        Command::Completions { shell } => exit_code(completions(shell)),
        Command::Id(arguments) => exit_code(id::run(&arguments)),
        Command::Inspect(arguments) => {
            exit_code_of_check(runtime.block_on(inspect::run(arguments)))
        }
        Command::Derive { setting } => exit_code(derive::run(setting)),
        Command::Secret(_) => exit_code(secret::run()),
        Command::Ticket(arguments) => exit_code_of_check(ticket::run(arguments)),
        Command::Options => exit_code(print(&help::shared_options())),
    }
}

/// Prints the completion script for `shell`.
fn completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    // `generate` panics if a write fails, so it must not write to a pipe.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "smalti", &mut script);
    print(&String::from_utf8_lossy(&script))
}

/// Returns the exit code of a command that either succeeds or fails with an error.
fn exit_code(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => fail(&failure, failure.code()),
    }
}

/// Returns the exit code of a command that reports success as a boolean, such as whether the
/// network is healthy.
fn exit_code_of_check(result: Result<bool, Failure>) -> ExitCode {
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(failure @ Failure::Impossible(_)) => fail(&failure, 1),
        Err(failure) => fail(&failure, 2),
    }
}

/// The error of a command. Usage errors are not included, because clap reports them with exit code
/// 2.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The tokio runtime cannot be created.
    #[error("failed to start the async runtime: {0}")]
    Executor(#[source] std::io::Error),
    /// The node cannot be started.
    #[error("failed to start the node: {0}")]
    Start(#[source] smalti::Error),
    /// The signal handlers cannot be installed.
    #[error("failed to install signal handlers: {0}")]
    Signals(#[source] std::io::Error),
    /// The process received a termination signal.
    #[error("interrupted")]
    Interrupted,
    /// The dashboard's HTTP address cannot be bound.
    #[error(
        "failed to serve the dashboard at {address}: {reason}; choose another address with --http"
    )]
    Http {
        address: std::net::SocketAddr,
        #[source]
        reason: std::io::Error,
    },
    /// The requested operation cannot be performed.
    #[error("{0}")]
    Impossible(String),
    /// The terminal cannot be used.
    #[error("failed to use the terminal: {0}")]
    Terminal(#[source] std::io::Error),
    /// The output cannot be written.
    #[error("failed to write the output: {0}")]
    Output(#[source] std::io::Error),
    /// No bootstrap peer admitted this node.
    #[error("cannot join the network '{network}'{}", reasons.iter().map(|r| format!("\n  {r}")).collect::<String>())]
    NotJoined {
        network: String,
        reasons: Vec<String>,
    },
}

impl Failure {
    /// Returns the exit code for a node that failed with this error.
    const fn code(&self) -> u8 {
        match self {
            Self::Start(error) if matches!(error.kind(), smalti::ErrorKind::InvalidInput) => 2,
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

/// Writes `text` to standard output and flushes it.
fn print(text: &str) -> Result<(), Failure> {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(text.as_bytes());
    written
        .and_then(|()| output.flush())
        .map_err(Failure::Output)
}

fn fail(failure: &Failure, code: u8) -> ExitCode {
    note(format_args!("error: {failure}"));
    ExitCode::from(code)
}

/// Starts logging to standard error, so that standard output contains only the command's results.
fn start_logging(verbosity: Verbosity) {
    let filter = EnvFilter::try_from_env("SMALTI_LOG")
        .unwrap_or_else(|_| EnvFilter::new(verbosity.filter()));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // The report of a failed write would panic in `smalti watch -v 2>&1 | head`.
        .log_internal_errors(false)
        .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
        .init();
}
