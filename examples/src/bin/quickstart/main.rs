//! A tour of Smalti in four steps: gossip discovery, pub/sub, a Raft group and a replicated map.
//!
//! Run it with `cargo run -p smalti-examples`. All nodes run in this process and communicate
//! over QUIC on loopback. Each step checks its result.

mod group;
mod map;
mod node;
mod pubsub;

use std::error::Error;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use smalti::Network;

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

const TIMEOUT: Duration = Duration::from_secs(120);

const NEXT_STEPS: &str = "\
All checks passed. Next steps:
  Read the code of this tour:  examples/src/bin/quickstart/
  Write your own application:  docs/src/getting-started.md";

#[tokio::main]
async fn main() -> ExitCode {
    let result = tokio::time::timeout(TIMEOUT, run()).await;
    match result.unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}").into())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run() -> Result<()> {
    println!("Smalti quickstart: all nodes run in this process and use QUIC on loopback.");

    println!("\n1. Gossip discovery");
    let nodes = discover().await?;
    let bootstrap = nodes[0].local().addr();

    println!("\n2. Pub/sub");
    pubsub::run(&nodes).await?;

    println!("\n3. Raft group and leader failover");
    group::run(&bootstrap).await?;

    println!("\n4. Replicated map");
    map::run(&nodes, &bootstrap).await?;

    // A graceful shutdown transfers leadership and notifies the peers.
    join_all(nodes.iter().map(Network::shutdown)).await;
    println!("\n{NEXT_STEPS}");
    Ok(())
}

/// Starts nodes 1 to 5, and waits until each node has discovered the other four.
async fn discover() -> Result<Vec<Network>> {
    println!("   Starting nodes 1-5. Nodes 2-5 know only the address of node 1.");
    let started = Instant::now();
    let first = node::builder().build().await?;
    let join = |_| node::builder().with_bootstrap(first.local().addr()).build();
    let mut nodes = try_join_all((2..=5).map(join)).await?;
    nodes.insert(0, first);

    let peers = nodes.len() - 1;
    for node in &nodes {
        // The catalog is a node's view of the cluster. Gossip keeps the catalog up to date.
        let mut catalog = node.discovery().catalog_watch();
        catalog
            .wait_for(|catalog| catalog.peers_count() == peers)
            .await?;
    }
    let millis = started.elapsed().as_millis();
    println!("   Every node discovered its {peers} peers ({millis} ms).");
    Ok(nodes)
}
