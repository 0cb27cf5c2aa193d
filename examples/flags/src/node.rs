//! `flags node` runs one node of the service, and `flags ready` is its health check.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use axum::http::StatusCode;
use axum::routing::get;
use clap::Args;
use smalti::discovery::BootstrapPeer;
use smalti::{Network, PeerId};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::Failure;

/// The settings of one node. The `SMALTI_*` variables are the same as those of `smalti node`.
#[derive(Args)]
pub(crate) struct Options {
    /// The name of the network.
    #[arg(long, env = "SMALTI_NETWORK", default_value = "flags")]
    network: String,
    /// The secret that all nodes share. Generate it with `smalti secret`.
    #[arg(long, env = "SMALTI_NETWORK_SECRET", hide_env_values = true)]
    network_secret: String,
    /// The node's name [default: HOSTNAME:PORT].
    #[arg(long, env = "SMALTI_NAME")]
    name: Option<String>,
    /// The bootstrap list, which must be the same on all nodes.
    #[arg(long, env = "SMALTI_BOOTSTRAP", value_name = "HOST:PORT")]
    #[arg(value_delimiter = ' ', required = true)]
    bootstrap: Vec<BootstrapPeer>,
    /// How long to wait for members to reconnect if all bootstrap peers start without stored state
    /// [default: 15, or 45 with a DNS name].
    ///
    /// Set it to 0 if the bootstrap list covers every member.
    #[arg(long, env = "SMALTI_BOOTSTRAP_WAIT", value_name = "SECONDS")]
    bootstrap_wait: Option<u32>,
    /// The minimum number of bootstrap peers that must agree before a group is created.
    #[arg(long, env = "SMALTI_BOOTSTRAP_EXPECT", value_name = "NODES")]
    bootstrap_expect: Option<u32>,
    /// The id of the only operator who may run `smalti group` [default: any writer].
    #[arg(long, env = "SMALTI_OPERATOR", value_name = "ID")]
    operator: Option<PeerId>,
    /// The UDP address for traffic between nodes.
    #[arg(long, env = "SMALTI_LISTEN", default_value = "0.0.0.0:4433")]
    listen: SocketAddr,
    /// The directory for the node's key and the flags.
    #[arg(long, env = "SMALTI_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// The address of the metrics and the liveness probe.
    #[arg(long, env = "SMALTI_PROMETHEUS_ADDR", default_value = "0.0.0.0:9464")]
    prometheus_addr: SocketAddr,
    #[command(flatten)]
    http: Http,
}

#[derive(Args)]
pub(crate) struct Http {
    /// The HTTP port of the service, on all interfaces.
    #[arg(long, env = "FLAGS_HTTP_PORT", default_value_t = 8_080)]
    port: u16,
}

/// Runs the node until Ctrl-C or SIGTERM.
pub(crate) async fn run(options: Options) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut builder = Network::builder(options.network.as_str())
        .with_network_secret(options.network_secret)
        .with_bootstrap(options.bootstrap)
        .with_addresses([options.listen])
        .with_data_dir(options.data_dir)
        .with_prometheus_addr(options.prometheus_addr);
    if let Some(seconds) = options.bootstrap_wait {
        builder = builder.with_bootstrap_wait(Duration::from_secs(seconds.into()));
    }
    if let Some(nodes) = options.bootstrap_expect {
        builder = builder.with_bootstrap_expect(nodes);
    }
    if let Some(operator) = options.operator {
        builder = builder.with_operators([operator]);
    }
    if let Some(name) = options.name {
        builder = builder.with_name(name);
    }
    let network = builder.build().await?;

    let mut server = tokio::spawn(serve(network.clone(), options.http.port));
    let result = smalti::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        ended = &mut server => ended?,
    };
    // Transfers the leadership and the vote. Without this call, a stop looks like a crash.
    network.shutdown().await;
    result
}

/// Opens the flags and then serves them, so the port is closed until the node has caught up.
async fn serve(network: Network, port: u16) -> Result<(), Failure> {
    let service = flags::service(&network).await?;
    let metrics = network.metrics().clone();
    let readiness = async move || match metrics.read().not_ready() {
        None => (StatusCode::OK, "ok".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason),
    };
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    let listener = listener.map_err(|error| format!("failed to bind port {port}: {error}"))?;
    Ok(axum::serve(listener, service.route("/readyz", get(readiness))).await?)
}

/// Succeeds if the node on this machine is ready. The container image has no other HTTP client.
pub(crate) fn check_ready(http: &Http) -> Result<(), Failure> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, http.port))
        .map_err(|error| format!("the service is not listening: {error}"))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    match head.split(' ').nth(1) {
        Some("200") => Ok(()),
        _ => Err(format!("not ready: {body}").into()),
    }
}
