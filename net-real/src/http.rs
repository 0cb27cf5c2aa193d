//! A minimal HTTP server that answers `GET` requests with a string.
//!
//! The module is public only so that `smalti dashboard` can use the same server as the metrics
//! endpoint. It is not part of the stable API.

use std::convert::Infallible;
use std::time::Duration;

use http_body_util::Full;
pub use hyper::StatusCode;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The maximum number of open connections. Further clients wait until a connection closes.
const CONNECTIONS_MAX: usize = 32;

/// The time within which a client must send its request headers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed `accept`, for example if the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The response to a request.
pub struct Answer {
    /// The status code.
    pub status: StatusCode,
    /// The content type.
    pub kind: &'static str,
    /// The body.
    pub text: String,
}

impl Answer {
    /// Creates a plain text response.
    pub fn plain(status: StatusCode, text: &str) -> Self {
        Self {
            status,
            kind: "text/plain; charset=utf-8",
            text: format!("{text}\n"),
        }
    }
}

/// Serves requests until the future is dropped. `answer` maps a request path to its response.
pub async fn serve(
    listener: TcpListener,
    answer: impl Fn(&str) -> Answer + Clone + Send + 'static,
) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::debug!(%error, "an HTTP connection was not accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let answer = answer.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let answered = match *request.method() {
                Method::GET | Method::HEAD => answer(request.uri().path()),
                _ => Answer::plain(StatusCode::METHOD_NOT_ALLOWED, "only GET is answered"),
            };
            async { Ok::<_, Infallible>(response(answered)) }
        });
        connections.spawn(async move {
            let served = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(REQUEST_TIMEOUT)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = served.await {
                tracing::debug!(%error, "an HTTP request was not answered");
            }
        });
    }
}

fn response(answer: Answer) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(answer.text.into()));
    *response.status_mut() = answer.status;
    let kind = HeaderValue::from_static(answer.kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
