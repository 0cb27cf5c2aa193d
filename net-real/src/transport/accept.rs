//! Accepts connections. Handshakes run concurrently, so a slow one does not block the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use quinn::crypto::rustls::HandshakeData;
use smalti_base::wire::Alpn;
use smalti_core::runtime::{BoxFuture, Budget, Connection, SourceIp};

use super::connection::QuicConnection;
use super::endpoint::QuicEndpoint;

/// The maximum number of dialers whose first packet is waiting to be processed.
pub(super) const INCOMING_MAX: usize = 1_024;

/// The maximum number of bytes buffered for each of these dialers.
pub(super) const INCOMING_BYTES_MAX: u64 = 8 * 1_024;

/// Once this many handshakes are in progress, a new dialer must first validate its address with a
/// Retry packet (RFC 9000, section 8.1). A dialer with a forged address cannot do so, and can
/// therefore never cause the eviction of a handshake.
const UNVALIDATED_MAX: usize = 64;

/// A handshake in progress, which resolves to `None` if it fails.
type Handshake = BoxFuture<'static, Option<(quinn::Connection, Alpn)>>;

/// The handshakes in progress. Quinn drives them, and the acceptor only awaits their results.
pub(super) struct Acceptor {
    handshakes: tokio::sync::Mutex<FuturesUnordered<Handshake>>,
    /// Tracks the handshakes of each validated source address. All handshakes from unvalidated
    /// addresses share the source `None`.
    budget: Budget<Option<SourceIp>>,
    evicted: Arc<AtomicU64>,
}

impl Default for Acceptor {
    fn default() -> Self {
        Self {
            handshakes: tokio::sync::Mutex::default(),
            budget: Budget::new(SourceIp::PENDING_MAX, SourceIp::ALL_PENDING_MAX),
            evicted: Arc::default(),
        }
    }
}

impl Acceptor {
    /// Returns the number of handshakes that were evicted.
    pub(super) fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Waits for the next completed handshake, or returns `None` once the endpoint is closed. This
    /// method is cancel safe.
    pub(super) async fn next(&self, endpoint: &QuicEndpoint) -> Option<Arc<dyn Connection>> {
        let mut handshakes = self.handshakes.lock().await;
        let quinn = endpoint.quinn()?;
        loop {
            smalti_core::select! {
                done = next_of(&mut handshakes) => {
                    let connection = done
                        .and_then(|(inner, protocol)| QuicConnection::new(inner, protocol, endpoint));
                    if let Some(connection) = connection {
                        return Some(Arc::new(connection));
                    }
                },
                incoming = quinn.accept() => match incoming {
                    Some(incoming) => begin(self, endpoint, incoming, &handshakes),
                    None => {
                        handshakes.clear();
                        return None;
                    }
                },
            }
        }
    }
}

/// Waits for the next handshake to finish. Never completes if there are no handshakes.
async fn next_of(
    handshakes: &mut FuturesUnordered<Handshake>,
) -> Option<(quinn::Connection, Alpn)> {
    if handshakes.is_empty() {
        std::future::pending::<()>().await;
    }
    handshakes.next().await.flatten()
}

/// Begins the handshake with a dialer, or asks the dialer to validate its address first.
fn begin(
    acceptor: &Acceptor,
    endpoint: &QuicEndpoint,
    incoming: quinn::Incoming,
    handshakes: &FuturesUnordered<Handshake>,
) {
    let address = incoming.remote_address();
    let source = incoming.remote_address_validated().then(|| address.into());
    if source.is_none() && handshakes.len() >= UNVALIDATED_MAX {
        if let Err(error) = incoming.retry() {
            tracing::debug!(%address, %error, "failed to send a Retry packet");
        }
        return;
    }
    let connecting = match endpoint.accept_incoming(incoming) {
        Ok(connecting) => connecting,
        Err(error) => {
            tracing::debug!(%address, %error, "failed to accept a connection");
            return;
        }
    };
    let timeout = endpoint.sleep(endpoint.settings.handshake_timeout);
    let protocols = endpoint.protocols.clone();
    let reservation = acceptor.budget.reserve(source, 1);
    let evicted = acceptor.evicted.clone();
    handshakes.push(Box::pin(async move {
        let connection = smalti_core::select! {
            result = connecting => match result {
                Ok(connection) => connection,
                Err(error) => {
                    tracing::debug!(%address, %error, "handshake failed");
                    return None;
                }
            },
            () = reservation.evicted() => {
                evicted.fetch_add(1, Ordering::Relaxed);
                tracing::debug!(%address, "handshake evicted");
                return None;
            },
            () = timeout => {
                tracing::debug!(%address, "handshake timed out");
                return None;
            }
        };
        let data = connection
            .handshake_data()?
            .downcast::<HandshakeData>()
            .ok()?;
        let name = data.protocol?;
        let protocol = protocols
            .into_iter()
            .find(|p| p.as_str().as_bytes() == name)?;
        Some((connection, protocol))
    }));
}
