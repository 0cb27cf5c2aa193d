//! A minimal HTTP server that answers `GET` requests with a string.
//!
//! The module is public only so that `smalti dashboard` can use the same server as the metrics
//! endpoint. It is not part of the stable API.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use http_body_util::Full;
pub use hyper::StatusCode;
pub use hyper::body::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// The maximum number of open connections. At the limit, a new connection evicts the oldest one
/// instead of waiting. Otherwise slow clients could delay a liveness probe, and the orchestrator
/// would restart a healthy node.
const CONNECTIONS_MAX: usize = 64;

/// The maximum size of the headers of a request, and of each buffer of a connection, in bytes.
const BUFFER_SIZE_MAX: usize = 16 * 1024;

/// The age after which a connection accepts no further requests.
const KEEP_ALIVE_MAX: Duration = Duration::from_secs(30);

/// The time after [`KEEP_ALIVE_MAX`] within which a client must read its last response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The time within which a client must send its request headers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed `accept`, for example if the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The resource that a client requests.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    /// The `Host` header without its port, or `None` if the header is missing or malformed.
    pub host: Option<&'a str>,
    /// The path, without the query string.
    pub path: &'a str,
}

/// The response to a request.
pub struct Answer {
    /// The status code.
    pub status: StatusCode,
    /// The content type.
    pub kind: &'static str,
    /// The body, which many responses can share without a copy.
    pub text: Bytes,
}

impl Answer {
    /// Creates a plain text response.
    pub fn plain(status: StatusCode, text: &str) -> Self {
        Self {
            status,
            kind: "text/plain; charset=utf-8",
            text: format!("{text}\n").into(),
        }
    }
}

/// Serves requests until the future is dropped. `answer` returns the response to each request.
///
/// Any stranger can send requests, so `answer` must not compute or copy a large body for each one.
pub async fn serve(
    listener: TcpListener,
    answer: impl Fn(Target<'_>) -> Answer + Clone + Send + 'static,
) {
    let mut tasks = JoinSet::new();
    let mut oldest_first = VecDeque::<AbortHandle>::new();
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "failed to accept an HTTP connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        while tasks.try_join_next().is_some() {}
        oldest_first.retain(|task| !task.is_finished());
        if oldest_first.len() >= CONNECTIONS_MAX
            && let Some(oldest) = oldest_first.pop_front()
        {
            oldest.abort();
        }
        oldest_first.push_back(tasks.spawn(serve_connection(stream, answer.clone())));
        // Let the new connection's task run. Otherwise a burst of further connections could evict
        // this connection before its request is read.
        tokio::task::yield_now().await;
    }
}

async fn serve_connection(stream: TcpStream, answer: impl Fn(Target<'_>) -> Answer) {
    let service = service_fn(move |request: Request<Incoming>| {
        let host = request.headers().get(HOST);
        let authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let answered = match *request.method() {
            Method::GET | Method::HEAD => answer(Target {
                host: authority.as_ref().map(Authority::host),
                path: request.uri().path(),
            }),
            _ => Answer::plain(
                StatusCode::METHOD_NOT_ALLOWED,
                "only GET and HEAD are supported",
            ),
        };
        std::future::ready(Ok::<_, Infallible>(response(answered)))
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(BUFFER_SIZE_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let mut served = timeout(KEEP_ALIVE_MAX, connection.as_mut()).await;
    if served.is_err() {
        connection.as_mut().graceful_shutdown();
        served = timeout(DRAIN_TIMEOUT, connection).await;
    }
    match served {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "HTTP connection failed"),
        Err(_) => tracing::debug!("HTTP connection timed out"),
    }
}

fn response(answer: Answer) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(answer.text));
    *response.status_mut() = answer.status;
    let kind = HeaderValue::from_static(answer.kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
