//! Real processes of nodes under faults: killed, paused, cut off from each other and started again, while clients write. What
//! the clients have seen is judged by a checker that knows nothing of Smalti.
//!
//! `cargo run --release --bin nemesis -- --help` tells what can be chosen.

mod checker;
mod cluster;
mod history;
mod hosts;
mod kill_all;
mod kill_producer;
mod node;
mod runs;
mod schedule;
mod settings;
mod switch;
mod versions;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use smalti::discovery::PeerAddr;

use crate::node::Workload;
use crate::schedule::Schedule;

const NOTES: &str = "\
Each run starts its nodes anew, with default settings unless the schedule changes them. All write to one map, unique values, and read it. Node 1 is the
bootstrap peer of all others. After the faults each node must write again within 30 s; then all stop writing, and each
must show every value that was acknowledged to anybody, and none that nobody wrote.

The nodes have network namespaces of their own on a bridge that is connected to nothing else, so this takes root and `ip`
of iproute2. All is removed at the end. Where a run fails, the logs of its nodes and its history are kept.
SMALTI_LOG takes a filter for the logs, such as `smalti_core=debug`.

The schedules kill-all, kill-producer and versions have their own workloads and checks, and always use durable storage.
They run on loopback and require neither root nor network namespaces.

Exit codes:
  0  all runs passed
  1  a run failed, or could not go on
  2  the command line is wrong
  3  network namespaces cannot be made here";

/// Tests real processes under faults: nodes are killed, paused, cut off and started again, and nothing that was
/// acknowledged may be lost.
#[derive(Parser)]
#[command(name = "nemesis", version, after_help = NOTES, max_term_width = 120)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
struct Options {
    /// What strikes the nodes; may be repeated [default: all]
    #[arg(long, value_enum, value_name = "NAME")]
    schedule: Vec<Schedule>,
    /// Where the map is kept; may be repeated [default: both]
    #[arg(long, value_enum, value_name = "KIND")]
    storage: Vec<Storage>,
    /// Goes on beginning runs until so many minutes have passed, with another seed each time all were run [default: each
    /// schedule runs once with each storage]
    #[arg(long, value_name = "MINUTES")]
    minutes: Option<u64>,
    /// What the order of the runs, the victims and the times are drawn from
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
    /// Another build of this tool, whose nodes the schedule `upgrade` puts in the place of this one's
    #[arg(long, value_name = "FILE")]
    other: Option<PathBuf>,
    /// How many nodes
    #[arg(long, value_name = "NUMBER", default_value_t = 5, value_parser = clap::value_parser!(u32).range(3..=50))]
    nodes: u32,
    /// The number of kills in the schedules `kill-all` and `kill-producer`
    #[arg(long, value_name = "NUMBER", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=900))]
    rounds: u32,
}

#[derive(Subcommand)]
enum Command {
    /// One of the nodes; started by the command itself.
    #[command(hide = true)]
    Node(NodeOptions),
}

#[derive(Args)]
struct NodeOptions {
    #[arg(long)]
    node_key: String,
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    bootstrap: Vec<PeerAddr>,
    #[arg(long, value_enum)]
    storage: Storage,
    /// Where it keeps what outlives it.
    #[arg(long)]
    directory: Option<PathBuf>,
    /// The first value that its client writes.
    #[arg(long)]
    first: u64,
    /// So many settings are not the default.
    #[arg(long, default_value_t = 0)]
    changed: usize,
    #[arg(long, value_enum, default_value_t)]
    workload: Workload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Storage {
    /// In memory: a node that is killed has forgotten all
    Memory,
    /// On disk
    Durable,
}

impl From<Storage> for smalti::groups::Storage {
    fn from(storage: Storage) -> Self {
        match storage {
            Storage::Memory => Self::InMemory,
            Storage::Durable => Self::Durable,
        }
    }
}

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// Why the tool cannot go on.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("network namespaces cannot be made here: {0}; this takes root, and `ip` of iproute2")]
    NoNamespaces(String),
    #[error("interrupted")]
    Interrupted,
    /// A check failed, and the cluster has recorded the reason. Only the current run ends.
    #[error("a check failed")]
    Violation,
    #[error("{0}")]
    Other(String),
    #[error("{0}")]
    System(#[from] std::io::Error),
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match &cli.command {
        Some(Command::Node(options)) => node::run(options).map(|()| true),
        None => runs::run(&cli.options).map_err(Into::into),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("nemesis: {error}");
            match error.downcast_ref() {
                Some(Failure::NoNamespaces(_)) => ExitCode::from(3),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_well_formed() {
        super::Cli::command().debug_assert();
    }
}
