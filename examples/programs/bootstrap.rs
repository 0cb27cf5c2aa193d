//! A ready-to-deploy bootstrap node, which other nodes contact to join a network.
//!
//! ```console
//! $ export SMALTI_BOOTSTRAP_NETWORK_SECRET=$(smalti secret)
//! $ cargo run --example bootstrap -- --network-id=mynet --data-dir=bootstrap-data --dht
//! $ cargo run --example bootstrap -- --network-id=mynet --peers=ID --dht    # on another machine
//! ```

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Parser};
use smalti::backend::QuicRuntime;
use smalti::discovery::{BootstrapPeer, Config};
use smalti::network::RelayMode;
use smalti::{Network, NetworkId, standalone};
use tracing_subscriber::filter::LevelFilter;

/// Run a bootstrap node until Ctrl-C or SIGTERM.
///
/// Prints the node's id and addresses, which other nodes pass to --peers. With --node-key or
/// --data-dir, the id is stable across restarts. Without --network-secret, any host that knows the
/// network id can join.
#[derive(Parser)]
#[command(name = "bootstrap", version)]
struct Options {
    /// The network id: 64 hexadecimal digits, or any other string.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP_NETWORK_ID",
        hide_env_values = true
    )]
    #[arg(value_name = "ID")]
    network_id: String,
    /// The secret that all nodes of the network share. Generate it with `smalti secret`.
    ///
    /// Other users of this machine can read the command line, so prefer the environment variable.
    #[arg(long, env = "SMALTI_BOOTSTRAP_NETWORK_SECRET", hide_env_values = true)]
    #[arg(value_name = "SECRET")]
    network_secret: Option<String>,
    /// Confirms that the network intentionally has no secret, which suppresses a warning.
    #[arg(long, env = "SMALTI_BOOTSTRAP_OPEN_NETWORK")]
    open_network: bool,
    /// The node's private key: 64 hexadecimal digits, or any other string [default: the key in the
    /// data directory, or a new key].
    ///
    /// The key determines the node's id. It does not restrict who can join the network.
    #[arg(long, env = "SMALTI_BOOTSTRAP_NODE_KEY", hide_env_values = true)]
    #[arg(value_name = "KEY")]
    node_key: Option<String>,
    /// An alias of --node-key. This is not the network secret.
    #[arg(long, short, env = "SMALTI_BOOTSTRAP_SECRET", hide_env_values = true)]
    #[arg(value_name = "KEY", conflicts_with = "node_key")]
    secret: Option<String>,
    /// The node's name in logs and tools [default: from the host name and the port].
    #[arg(long, env = "SMALTI_BOOTSTRAP_NAME", value_name = "NAME")]
    name: Option<String>,
    /// Other bootstrap nodes, separated by spaces.
    ///
    /// An id without an address is enough in the local network, or if both nodes use --dht.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP_PEERS",
        value_name = "ID[@IP:PORT]",
        value_delimiter = ' '
    )]
    peers: Vec<BootstrapPeer>,
    /// Publish this node's addresses in the public Mainline DHT, and look up other nodes there.
    ///
    /// The addresses are encrypted with the network id and secret. Without --network-secret, any
    /// host on the internet that knows the network id can read them and join the network.
    #[arg(long, env = "SMALTI_BOOTSTRAP_DHT")]
    dht: bool,
    /// The nodes of a private DHT to use instead of the Mainline DHT, separated by commas.
    #[arg(long, env = "SMALTI_BOOTSTRAP_DHT_NODES", value_name = "IP:PORT")]
    #[arg(value_delimiter = ',', value_parser = smalti::env::list_item, requires = "dht")]
    dht_nodes: Vec<String>,
    /// How long to wait for members to reconnect if all bootstrap peers start without stored state
    /// [default: 15, or 45 with a DNS name].
    ///
    /// Set it to 0 if the bootstrap list covers every member.
    #[arg(long, env = "SMALTI_BOOTSTRAP_WAIT", value_name = "SECONDS")]
    bootstrap_wait: Option<u32>,
    /// The node's tags, separated by commas.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP_TAGS",
        default_value = "bootstrap",
        value_name = "TAG",
        value_delimiter = ',',
        value_parser = smalti::env::list_item
    )]
    tags: Vec<String>,
    /// The address to listen on [default: all interfaces, a free port].
    #[arg(long, short, env = "SMALTI_BOOTSTRAP_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// The directory that stores the node's secret key and the addresses of its peers.
    #[arg(long, env = "SMALTI_BOOTSTRAP_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Disable relaying. By default, this node relays traffic between nodes that cannot connect
    /// directly. With this flag, it neither acts as a relay nor uses one.
    #[arg(long, env = "SMALTI_BOOTSTRAP_NO_RELAY")]
    no_relay: bool,
    /// Increase log verbosity (-v for debug, -vv for trace).
    #[arg(long, short, env = "SMALTI_BOOTSTRAP_VERBOSE", action = ArgAction::Count)]
    verbose: u8,
    /// Suppress all output and logs.
    #[arg(
        long,
        short,
        env = "SMALTI_BOOTSTRAP_QUIET",
        conflicts_with = "verbose"
    )]
    quiet: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    let level = match (options.quiet, options.verbose) {
        (true, _) => LevelFilter::OFF,
        (_, 0) => LevelFilter::INFO,
        (_, 1) => LevelFilter::DEBUG,
        _ => LevelFilter::TRACE,
    };
    tracing_subscriber::fmt()
        .with_max_level(level)
        .with_writer(std::io::stderr)
        .init();
    match run(options).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bootstrap: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: Options) -> Result<(), Box<dyn Error>> {
    let discovery = Config::builder()
        .with_bootstrap(options.peers)
        .with_tags(options.tags);
    let network_id = NetworkId::from(options.network_id);
    let mut builder = Network::builder(network_id)
        .with_addresses(options.listen)
        .with_discovery(discovery);
    builder = if options.no_relay {
        builder.with_relay_mode(RelayMode::Disabled)
    } else {
        builder.with_relaying()
    };
    // A bootstrap node exists for other machines, so it is open unless it has a secret.
    if options.open_network || options.network_secret.is_none() {
        builder = builder.with_open_network();
    }
    if let Some(secret) = options.network_secret {
        builder = builder.with_network_secret(secret);
    } else if !options.open_network && !network_id.is_generated() {
        tracing::warn!(
            "any host that guesses the network's name can join; set --network-secret, or confirm \
             with --open-network"
        );
    }
    if let Some(key) = options.node_key.or(options.secret) {
        builder = builder.with_secret_key(key.as_str());
    }
    if let Some(seconds) = options.bootstrap_wait {
        builder = builder.with_bootstrap_wait(Duration::from_secs(seconds.into()));
    }
    if let Some(name) = options.name {
        builder = builder.with_name(name);
    }
    if let Some(directory) = options.data_dir {
        builder = builder.with_data_dir(directory);
    }
    if options.dht {
        builder = builder.with_dht();
    }
    let mut runtime = QuicRuntime::new();
    if !options.dht_nodes.is_empty() {
        runtime = runtime.with_dht_nodes(options.dht_nodes);
    }
    let network = builder.build_on(Arc::new(runtime)).await?;
    let running = standalone::run(&network);
    if !options.quiet {
        println!("{}", network.local().addr());
    }
    Ok(running.await?)
}
