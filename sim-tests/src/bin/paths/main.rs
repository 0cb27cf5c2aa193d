//! Measures how long nodes behind real NATs take to connect through a relay and to switch to a
//! direct path. `.ci/nat-traversal` sets up the NATs.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::Parser;
use mainline::Testnet;
use smalti::discovery::BootstrapPeer;
use smalti::{Network, standalone};
use smalti_core::internal::{PeerPath, path_to};
use tokio::time::{Instant, sleep, timeout};

/// Run a relay, or a node that connects to another node through it
#[derive(Parser)]
struct PathsOptions {
    /// The address to listen on
    #[arg(long)]
    listen: SocketAddr,
    /// The relay to use; without this option, the node is a relay
    #[arg(long)]
    relay: Option<BootstrapPeer>,
    /// Run a private DHT of ten nodes until killed, as a substitute for the Mainline DHT, and print
    /// its addresses
    #[arg(long)]
    directory: bool,
    /// How long to wait for a direct path, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    let options = PathsOptions::parse();
    if let (true, IpAddr::V4(address)) = (options.directory, options.listen.ip()) {
        let start = move || Testnet::builder(10).bind_address(address).build();
        let directory = tokio::task::spawn_blocking(start).await??;
        println!("{}", directory.bootstrap.join(","));
        return std::future::pending().await;
    }
    let builder = Network::builder("ways").no_auto_bootstrap();
    let builder = builder.with_open_network().with_addresses([options.listen]);
    let Some(relay) = options.relay else {
        let network = builder.with_relaying().build().await?;
        println!("{}", network.local().addr());
        return Ok(standalone::run(&network).await?);
    };
    let network = builder.with_bootstrap(relay.clone()).build().await?;
    let mut catalog = network.discovery().catalog_watch();
    let other = catalog
        .wait_for(|catalog| catalog.peers_count() == 2)
        .await?;
    let other = other.peers().find(|peer| Some(*peer.id()) != relay.id);
    let other = *other.ok_or("the relay has an unexpected id")?.id();

    let discovered = Instant::now();
    network.admin().inspect(other).await?;
    println!("connected after {} ms", discovered.elapsed().as_millis());
    let direct = async {
        while !matches!(path_to(&network, other), Some(PeerPath::Direct(_))) {
            // Send a request, because an idle connection does not look for a direct path.
            let _ = timeout(Duration::from_millis(100), network.admin().inspect(other)).await;
            sleep(Duration::from_millis(2)).await;
        }
    };
    match timeout(Duration::from_secs(options.seconds), direct).await {
        Ok(()) => println!("direct after {} ms", discovered.elapsed().as_millis()),
        Err(_) => println!("relayed"),
    }
    // Stay up briefly, because the other node may still be looking for a direct path.
    sleep(Duration::from_secs(1)).await;
    network.shutdown().await;
    Ok(())
}
