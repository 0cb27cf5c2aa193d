//! Runs three nodes of the service in one process, or one node of a deployment.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use flags::node::{self, BoxError};
use smalti::Network;
use smalti::discovery::{Config, PeerAddr};
use tokio::net::TcpListener;

/// Run three nodes of a feature-flag service until Ctrl-C.
///
/// Each node has a separate HTTP port and data directory.
#[derive(Parser)]
#[command(name = "flags", version, args_conflicts_with_subcommands = true)]
struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    /// The loopback HTTP port of the first node. The other nodes use the next two ports.
    #[arg(long, default_value_t = 8_080, value_parser = clap::value_parser!(u16).range(1..=65_533))]
    port: u16,
    /// The directory in which the flags persist across runs.
    #[arg(long, value_name = "DIR", default_value = "target/flags")]
    data_dir: PathBuf,
}

#[derive(Subcommand)]
enum Command {
    /// Run one node, configured by the SMALTI_* variables of `smalti node`
    Node(node::NodeOptions),
    /// Exit with code 0 if the local node is ready
    Ready(node::HttpOptions),
}

const NODES: u16 = 3;

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let result = match options.command {
        None => run(&options).await,
        Some(Command::Node(options)) => {
            node::run(options, async |network| Ok(flags::service(network).await?)).await
        }
        Some(Command::Ready(http)) => node::check_ready(&http),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("flags: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: &Options) -> Result<(), BoxError> {
    let mut nodes: Vec<Network> = Vec::new();
    for number in 0..NODES {
        let first = nodes.first().map(|node| node.local().addr());
        let directory = options.data_dir.join(number.to_string());
        nodes.push(start(directory, first).await?);
    }
    let mut serving = Vec::new();
    for (node, port) in nodes.iter().zip(options.port..) {
        let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], port))).await;
        let listener = listener.map_err(|error| format!("port {port}: {error}; see --port"))?;
        let node = node.clone();
        serving.push(tokio::spawn(async move {
            let service = flags::service(&node).await?;
            println!("flags at http://127.0.0.1:{port}/flags");
            axum::serve(listener, service).await?;
            Ok::<_, BoxError>(())
        }));
    }
    smalti::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        ended = futures_util::future::select_all(serving) => ended.0??,
    }
    for node in nodes {
        node.shutdown().await;
    }
    Ok(())
}

async fn start(directory: PathBuf, first: Option<PeerAddr>) -> Result<Network, smalti::Error> {
    let builder = Network::builder("flags")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from(([127, 0, 0, 1], 0))])
        .with_discovery(Config::builder().with_bootstrap(first))
        .with_data_dir(directory);
    builder.build().await
}
