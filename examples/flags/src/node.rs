//! `flags node` runs one node of the service, and `flags ready` is its health check.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use clap::Args;
use smalti::env::FromEnv;
use smalti::network::Config;
use smalti::{Network, NetworkBuilder, PeerId};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::BoxError;

/// The settings of one node, in addition to the `SMALTI_*` variables of `smalti node`.
#[derive(Args)]
pub(crate) struct NodeOptions {
    /// The id of the only operator who may run `smalti group` [default: any writer].
    #[arg(long, env = "SMALTI_OPERATOR", value_name = "ID")]
    operator: Option<PeerId>,
    #[command(flatten)]
    http: HttpOptions,
}

#[derive(Args)]
pub(crate) struct HttpOptions {
    /// The HTTP port of the service, on all interfaces.
    #[arg(long, env = "FLAGS_HTTP_PORT", default_value_t = 8_080)]
    port: u16,
}

/// Runs the node until Ctrl-C or SIGTERM.
pub(crate) async fn run(options: NodeOptions) -> Result<(), BoxError> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut defaults = Config::default();
    defaults.listen = vec![(Ipv4Addr::UNSPECIFIED, 4_433).into()];
    defaults.prometheus_addr = Some((Ipv4Addr::UNSPECIFIED, 9_464).into());
    let mut builder = NetworkBuilder::from_env()?.with_config(defaults);
    if let Some(operator) = options.operator {
        builder = builder.with_operators([operator]);
    }
    let network = builder.build().await?;

    let mut server = tokio::spawn(serve(network.clone(), options.http.port));
    let result = smalti::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        ended = &mut server => ended?,
    };
    // Shut down gracefully, which transfers this node's roles as leader and voter to other nodes.
    // Otherwise, they would see the stop as a crash.
    network.shutdown().await;
    result
}

/// Opens the flags and then serves them, so the port is closed until the node has caught up.
async fn serve(network: Network, port: u16) -> Result<(), BoxError> {
    let service = flags::service(&network).await?;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    let listener = listener.map_err(|error| format!("failed to bind port {port}: {error}"))?;
    Ok(axum::serve(listener, service).await?)
}

/// Succeeds if the node on this machine is ready. The binary does this check itself, because the
/// container image has no HTTP client such as `curl`.
pub(crate) fn check_ready(http: &HttpOptions) -> Result<(), BoxError> {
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
