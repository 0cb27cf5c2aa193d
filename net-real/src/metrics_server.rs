//! Serves `/metrics`, `/livez` and `/readyz` over HTTP.

use std::io;
use std::net::SocketAddr;

use smalti_core::monitoring::Metrics;
use tokio::net::TcpListener;

use crate::internal::http::{self, Answer, StatusCode};

pub(crate) async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Serves requests until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, metrics: Metrics) {
    http::serve(listener, move |target| answer(target.path, &metrics)).await;
}

fn answer(path: &str, metrics: &Metrics) -> Answer {
    match path {
        "/metrics" => Answer {
            status: StatusCode::OK,
            kind: Metrics::CONTENT_TYPE,
            text: metrics.encode(),
        },
        "/livez" => Answer::plain(StatusCode::OK, "ok"),
        "/readyz" => match metrics.read().not_ready() {
            None => Answer::plain(StatusCode::OK, "ok"),
            Some(reason) => Answer::plain(StatusCode::SERVICE_UNAVAILABLE, &reason),
        },
        _ => Answer::plain(
            StatusCode::NOT_FOUND,
            "not found; the endpoints are /metrics, /livez and /readyz",
        ),
    }
}
