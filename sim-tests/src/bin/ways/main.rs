//! Measures how soon nodes behind real routers reach each other: through a relay, and straight. `.ci/nats` sets up the routers.

use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::Parser;
use mainline::Testnet;
use smalti::discovery::BootstrapPeer;
use smalti::network::PeerPath;
use smalti::{Network, standalone};
use tokio::time::{Instant, sleep, timeout};

/// Runs a relay, or a node that looks for another one through it.
#[derive(Parser)]
struct Options {
    /// Where to listen.
    #[arg(long)]
    listen: SocketAddr,
    /// The relay; without it, this node is one.
    #[arg(long)]
    relay: Option<BootstrapPeer>,
    /// Runs a directory of ten nodes in the place of BitTorrent's, until it is killed, and prints where they are.
    #[arg(long)]
    directory: bool,
    /// For how long a straight way is waited for, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
}

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    let options = Options::parse();
    if let (true, IpAddr::V4(address)) = (options.directory, options.listen.ip()) {
        let start = move || Testnet::builder(10).bind_address(address).build();
        let directory = tokio::task::spawn_blocking(start).await??;
        println!("{}", directory.bootstrap.join(","));
        return std::future::pending().await;
    }
    let builder = Network::builder("ways").no_auto_bootstrap();
    let builder = builder.with_addresses([options.listen]);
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
    let other = *other.ok_or("the relay has another id")?.id();

    let met = Instant::now();
    network.inspect(other).await?;
    println!("connected after {} ms", met.elapsed().as_millis());
    let straight = async {
        while !matches!(network.path_to(other), Some(PeerPath::Direct(_))) {
            // A connection on which nothing is said needs no way.
            let _ = timeout(Duration::from_millis(100), network.inspect(other)).await;
            sleep(Duration::from_millis(2)).await;
        }
    };
    match timeout(Duration::from_secs(options.seconds), straight).await {
        Ok(()) => println!("straight after {} ms", met.elapsed().as_millis()),
        Err(_) => println!("by the relay"),
    }
    // The other one may still look.
    sleep(Duration::from_secs(1)).await;
    network.shutdown().await;
    Ok(())
}
