//! `flags node` runs one node of the service, and `flags ready` is its health check.

use std::error::Error;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::map_request;
use clap::Args;
use smalti::env::FromEnv;
use smalti::network::Config;
use smalti::{Network, NetworkBuilder, PeerId};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

/// Any error that ends the process.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// The time for which a stopping node waits for open requests. A stream of changes never ends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of one node, in addition to the `SMALTI_*` variables of `smalti node`.
#[derive(Args)]
pub struct NodeOptions {
    /// The id of the only operator who may run `smalti group` [default: any writer].
    #[arg(long, env = "SMALTI_OPERATOR", value_name = "ID")]
    operator: Option<PeerId>,
    /// The seconds for which the node still accepts requests after SIGTERM.
    #[arg(long, env = "FLAGS_DRAIN_SECONDS", default_value_t = 3)]
    drain_seconds: u64,
    #[command(flatten)]
    http: HttpOptions,
}

/// The settings of the HTTP server.
#[derive(Args)]
pub struct HttpOptions {
    /// The HTTP port of the service, on all interfaces.
    #[arg(long, env = "FLAGS_HTTP_PORT", default_value_t = 8_080)]
    port: u16,
}

/// Runs the node until Ctrl-C or SIGTERM, and serves the routes that `open` returns.
///
/// # Errors
/// Fails if the configuration is invalid, if a port is in use, or if `open` fails.
pub async fn run(
    options: NodeOptions,
    open: impl AsyncFnOnce(&Network) -> Result<Router, BoxError>,
) -> Result<(), BoxError> {
    start_logging();
    let mut stop = std::pin::pin!(stop_signal()?);
    let mut defaults = Config::default();
    defaults.listen = vec![(Ipv4Addr::UNSPECIFIED, 4_433).into()];
    defaults.prometheus_addr = Some((Ipv4Addr::UNSPECIFIED, 9_464).into());
    let mut builder = NetworkBuilder::from_env()?.with_config(defaults);
    if let Some(operator) = options.operator {
        builder = builder.with_operators([operator]);
    }
    let network = builder.build().await?;

    let result = smalti::select! {
        _ = &mut stop => Ok(()),
        // The port is closed until the node has caught up.
        routes = open(&network) => match routes {
            Ok(routes) => serve(routes, &options, stop).await,
            Err(error) => Err(error),
        },
    };
    // Shut down gracefully, which transfers this node's roles as leader and voter to other nodes.
    // Otherwise, they would see the stop as a crash.
    network.shutdown().await;
    result
}

/// The signal that has stopped the node.
#[derive(PartialEq)]
enum Stop {
    /// SIGTERM, or the closing of the console on Windows.
    Terminate,
    /// Ctrl-C.
    Interrupt,
}

/// Installs the signal handlers, and returns a future that waits for the first signal.
fn stop_signal() -> std::io::Result<impl Future<Output = Stop>> {
    #[cfg(unix)]
    use tokio::signal::unix::{SignalKind, signal};

    #[cfg(unix)]
    let mut terminate = signal(SignalKind::terminate())?;
    #[cfg(unix)]
    let mut interrupt = signal(SignalKind::interrupt())?;
    #[cfg(windows)]
    let mut terminate = tokio::signal::windows::ctrl_close()?;
    #[cfg(windows)]
    let mut interrupt = tokio::signal::windows::ctrl_c()?;
    Ok(async move {
        smalti::select! {
            _ = terminate.recv() => Stop::Terminate,
            _ = interrupt.recv() => Stop::Interrupt,
        }
    })
}

fn start_logging() {
    let filter = EnvFilter::try_from_env("SMALTI_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();
}

/// Serves `routes` until a signal arrives, and then drains the requests.
async fn serve(
    routes: Router,
    options: &NodeOptions,
    stop: impl Future<Output = Stop>,
) -> Result<(), BoxError> {
    let port = options.http.port;
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await;
    let listener = listener.map_err(|error| format!("failed to bind port {port}: {error}"))?;
    let (start_draining, is_draining) = watch::channel(false);
    let routes = routes.layer(map_request(move |request: Request| {
        let is_refused = *is_draining.borrow() && request.uri().path() == "/readyz";
        std::future::ready(if is_refused {
            Err((StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down"))
        } else {
            Ok(request)
        })
    }));
    let (close, closed) = tokio::sync::oneshot::channel::<()>();
    let server = axum::serve(listener, routes).with_graceful_shutdown(async { _ = closed.await });
    let stopping = async {
        // A load balancer sends requests until it notices that the node is stopping.
        if stop.await == Stop::Terminate {
            start_draining.send_replace(true);
            tokio::time::sleep(Duration::from_secs(options.drain_seconds)).await;
        }
        drop(close);
        tokio::time::sleep(REQUEST_TIMEOUT).await;
    };
    smalti::select! {
        ended = server.into_future() => Ok(ended?),
        () = stopping => Ok(()),
    }
}

/// Succeeds if the node on this machine is ready. The binary does this check itself, because the
/// container image has no HTTP client such as `curl`.
///
/// # Errors
/// Fails with the reason why the node is not ready.
pub fn check_ready(http: &HttpOptions) -> Result<(), BoxError> {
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
