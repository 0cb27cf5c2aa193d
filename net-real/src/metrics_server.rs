//! Serves `/metrics`, `/livez` and `/readyz` over HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use smalti_base::sync::IgnorePoison;
use smalti_core::monitoring::{Metrics, MetricsSnapshot};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::internal::http::{self, Answer, Bytes, StatusCode};

/// The time for which all requests share one snapshot. The requests are not authenticated and run
/// on the node's runtime, so their number must not determine how often the metrics are computed.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(1);

/// The node's metrics, and their latest snapshot.
struct SharedMetrics {
    metrics: Metrics,
    latest: Mutex<Option<SharedSnapshot>>,
}

struct SharedSnapshot {
    taken_at: Instant,
    /// The body of `/readyz` if the node is not ready.
    not_ready: Option<Bytes>,
    /// The snapshot until it is encoded, which a node that only serves probes never requires.
    unencoded: Option<MetricsSnapshot>,
    encoded: Bytes,
}

impl SharedMetrics {
    /// Calls `answer` with a recent snapshot. Concurrent requests wait for the same snapshot.
    fn with_snapshot(&self, answer: impl FnOnce(&mut SharedSnapshot) -> Answer) -> Answer {
        let mut latest = self.latest.lock().ignore_poison();
        latest.take_if(|it| it.taken_at.elapsed() >= SNAPSHOT_AGE_MAX);
        answer(latest.get_or_insert_with(|| SharedSnapshot::take(&self.metrics)))
    }
}

impl SharedSnapshot {
    fn take(metrics: &Metrics) -> Self {
        let taken_at = Instant::now();
        let snapshot = metrics.read();
        Self {
            taken_at,
            not_ready: snapshot.not_ready().map(|reason| (reason + "\n").into()),
            unencoded: Some(snapshot),
            encoded: Bytes::new(),
        }
    }

    fn metrics(&mut self) -> Answer {
        if let Some(snapshot) = self.unencoded.take() {
            self.encoded = snapshot.encode().into();
        }
        Answer {
            status: StatusCode::OK,
            kind: Metrics::CONTENT_TYPE,
            text: self.encoded.clone(),
        }
    }

    fn readiness(&self) -> Answer {
        let ready = Answer::plain(StatusCode::OK, "ok");
        match self.not_ready.clone() {
            None => ready,
            Some(text) => Answer {
                status: StatusCode::SERVICE_UNAVAILABLE,
                text,
                ..ready
            },
        }
    }
}

pub(crate) async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(address).await
}

/// Serves requests until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, metrics: Metrics) {
    let latest = Mutex::default();
    let metrics = Arc::new(SharedMetrics { metrics, latest });
    http::serve(listener, move |target| answer(target.path, &metrics)).await;
}

fn answer(path: &str, metrics: &SharedMetrics) -> Answer {
    match path {
        "/metrics" => metrics.with_snapshot(SharedSnapshot::metrics),
        "/livez" => Answer::plain(StatusCode::OK, "ok"),
        "/readyz" => metrics.with_snapshot(|it| it.readiness()),
        _ => Answer::plain(
            StatusCode::NOT_FOUND,
            "not found; the endpoints are /metrics, /livez and /readyz",
        ),
    }
}
