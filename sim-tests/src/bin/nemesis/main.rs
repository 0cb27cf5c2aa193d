//! Fault injection for real node processes, which are killed, paused, partitioned and restarted
//! while clients write. A black-box checker validates the clients' history.
//!
//! See `cargo run --release -p smalti-sim-tests --bin nemesis -- --help` for usage.

mod availability;
mod checker;
mod cluster;
mod disks;
mod history;
mod hosts;
mod kill_all;
mod node;
mod orders;
mod runs;
mod schedule;
mod settings;
mod soak;
mod switch;
mod upgrade;
mod versions;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand, ValueEnum};
use smalti::discovery::PeerAddr;

use crate::node::Workload;
use crate::schedule::Schedule;

const NOTES: &str = "\
Each run starts new nodes, with default settings unless the schedule changes them. All nodes write
unique values to one map and read it. Node 1 is the bootstrap peer of the other nodes. After the
faults, each node must resume writing within 30 s. Writing then stops, and each node must have every
acknowledged value and no value that was never written.

Each node runs in a network namespace on an isolated bridge, which requires root and `ip` from
iproute2. The namespaces are removed at the end. If a run fails, its logs and history are retained.
SMALTI_LOG sets the log filter, for example `smalti_core=debug`.

The schedules kill-all, versions, orders and disks have their own workloads and checks, and always
use durable storage. These and the upgrade schedules run on loopback, without network namespaces.

The schedule availability also has its own workload and uses durable storage, in network namespaces.
It fails if an operation fails or takes over 1 s.

The schedule soak runs all features together in network namespaces, and samples the resources of
each process. It fails if a resource of a node that is never restarted keeps growing.

Exit codes:
  0  all runs passed
  1  a run failed or was aborted
  2  the arguments are invalid
  3  network namespaces cannot be created";

/// Test real node processes under faults
///
/// Nodes are killed, paused, partitioned and restarted. No acknowledged write may be lost.
#[derive(Parser)]
#[command(name = "nemesis", version, after_help = NOTES, max_term_width = 120)]
struct Cli {
    #[command(subcommand)]
    command: Option<NemesisCommand>,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
struct Options {
    /// The fault schedule; may be repeated [default: all except availability, orders, disks and
    /// soak]
    #[arg(long, value_enum, value_name = "NAME")]
    schedule: Vec<Schedule>,
    /// The storage of the map; may be repeated [default: both]
    #[arg(long, value_enum, value_name = "KIND")]
    storage: Vec<Storage>,
    /// Keep starting runs for this many minutes, using a new seed for each pass [default: run each
    /// schedule once with each storage, and `soak` for 60 minutes]
    #[arg(long, value_name = "MINUTES")]
    minutes: Option<u64>,
    /// The seed for the order of the runs, the victims and the timing
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    seed: u64,
    /// Another build of this tool, with which the upgrade schedules start the nodes
    #[arg(long, value_name = "FILE")]
    other: Option<PathBuf>,
    /// The number of nodes
    #[arg(long, value_name = "NUMBER", default_value_t = 5, value_parser = clap::value_parser!(u32).range(3..=50))]
    nodes: u32,
    /// The number of kills in the schedule `kill-all`
    #[arg(long, value_name = "NUMBER", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=900))]
    rounds: u32,
    /// The CSV file to which the schedule `soak` writes its samples
    #[arg(long, value_name = "FILE", default_value = "soak.csv")]
    samples: PathBuf,
}

#[derive(Subcommand)]
enum NemesisCommand {
    /// Run one node (started by the tool itself)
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
    /// The data directory
    #[arg(long)]
    directory: Option<PathBuf>,
    /// The first value that the client writes
    #[arg(long)]
    first: u64,
    /// The number of settings that differ from their defaults
    #[arg(long, default_value_t = 0)]
    changed: usize,
    #[arg(long, value_enum, default_value_t)]
    workload: Workload,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Storage {
    /// In memory: a killed node loses its state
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

/// An error that ends a run or the tool.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("failed to create network namespaces: {0}; this requires root and `ip` from iproute2")]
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
        Some(NemesisCommand::Node(options)) => node::run(options).map(|()| true),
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
    fn command_line_is_well_formed() {
        super::Cli::command().debug_assert();
    }
}
