//! Restricts a stream to consumers that run attested software in an Intel TDX trust domain.
//!
//! Both sides run the same binary. Outside a trust domain, the node produces secrets and accepts
//! only consumers with a valid attestation. Inside a trust domain, the node consumes the secrets
//! and counts them in a map that only trust domains with the same measurements can open.
//!
//! ```console
//! $ cargo run -p tdx-example -- --software keys
//! # In another terminal:
//! $ cargo run -p tdx-example -- --software keys --inside --bootstrap ID@IP:PORT
//! ```
//!
//! `--software` emulates TDX on a machine that lacks it. Without that option, the binary detects
//! whether it runs in a trust domain. `examples/tdx/image` packages the binary as a guest image.

use std::error::Error;
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Parser;
use smalti::collections::Map;
use smalti::declare::{CollectionWriter, StreamConsumer, StreamProducer};
use smalti::discovery::BootstrapPeer;
use smalti::tickets::tdx::{
    Measurement, Measurements, Quoter, SoftwarePlatform, Tdx, TdxNode, TrustedServices,
    use_platform,
};
use smalti::{Network, collection, stream};

/// The firmware measurement that consumers must have, from `--mrtd`.
static FIRMWARE: OnceLock<Measurement> = OnceLock::new();

stream! {
    /// Secrets that only attested consumers may receive.
    pub Secrets = String, "tdx.secrets", consumer require_ticket: trusted()
}

collection! {
    /// The number of secrets that each consumer has received. Only trust domains with the same
    /// measurements can replicate this map.
    pub Seen = Map<String, u64>, "tdx.seen", require_ticket: Tdx::new().require_own_mrtd().require_own_rtmr2()
}

/// Returns the validator for consumers of `Secrets`.
fn trusted() -> Tdx {
    match FIRMWARE.get() {
        Some(firmware) => Tdx::new().require_mrtd(*firmware),
        None => Tdx::new(),
    }
}

/// Send secrets to trust domains, or consume them in one.
#[derive(Parser)]
#[command(name = "tdx-example", version)]
struct Options {
    /// Emulate TDX with the keys in this file. Nodes must share the file to trust each other.
    #[arg(long, value_name = "FILE")]
    software: Option<PathBuf>,
    /// Emulate running inside a trust domain (requires --software).
    #[arg(long, requires = "software")]
    inside: bool,
    /// Write a quote to standard output and exit. Fetching the collateral requires one.
    #[arg(long)]
    quote: bool,
    /// The measurement of the firmware (MRTD) that consumers must run [default: any].
    #[arg(long, value_name = "HEX")]
    mrtd: Option<Measurement>,
    /// The address of a node to join through, as printed by that node.
    #[arg(long, value_name = "ID@IP:PORT")]
    bootstrap: Option<BootstrapPeer>,
    /// The address to listen on [default: all interfaces, a free port].
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
}

#[tokio::main]
async fn main() -> ExitCode {
    let options = Options::parse();
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_env_filter("warn")
        .init();
    match run(options).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("tdx-example: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(options: Options) -> Result<(), Box<dyn Error>> {
    let emulate = |file| SoftwarePlatform::stored_in(file, Measurements::default());
    let machine = options.software.map(emulate).transpose()?;
    if options.quote {
        let quote = match machine {
            Some(machine) => machine.quote(&[0; 64])?,
            None => TrustedServices::default().quote(&[0; 64])?,
        };
        std::io::stdout().write_all(&quote)?;
        return Ok(std::io::stdout().flush()?);
    }
    if let Some(machine) = machine {
        let platform = if options.inside {
            machine.platform()?
        } else {
            machine.outside()?
        };
        use_platform(platform);
    }
    if let Some(firmware) = options.mrtd {
        FIRMWARE.get_or_init(|| firmware);
    }
    let network = Network::builder("tdx-example")
        // Any node may join, because tickets protect the stream and the map.
        .with_open_network()
        .with_addresses(options.listen)
        .with_bootstrap(options.bootstrap)
        .build()
        .await?;
    println!("{}", network.local().addr());
    let work = async {
        if network.tdx().available() {
            consume(&network).await
        } else {
            produce(&network).await
        }
    };
    tokio::select! {
        result = work => result?,
        result = tokio::signal::ctrl_c() => result?,
    }
    network.shutdown().await;
    Ok(())
}

async fn produce(network: &Network) -> Result<(), Box<dyn Error>> {
    println!("outside of a trust domain: this node produces secrets");
    let secrets = Secrets::producer(network).build()?;
    for number in 1_u64.. {
        // `send` waits until an authorized consumer has subscribed.
        secrets.send(format!("secret {number}")).await?;
        println!("sent secret {number}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    Ok(())
}

async fn consume(network: &Network) -> Result<(), Box<dyn Error>> {
    println!("in a trust domain: this node consumes secrets");
    network.tdx().install_own_ticket().await?;
    let mut secrets = Secrets::consumer(network).build()?;
    let seen = Seen::online_writer(network).await?;
    let name = network.local().id().short();
    let mut count = 0;
    while let Some(secret) = secrets.recv().await {
        count += 1;
        seen.insert(name.clone(), count).await?;
        println!("{secret}, number {count} of this node");
    }
    Ok(())
}
