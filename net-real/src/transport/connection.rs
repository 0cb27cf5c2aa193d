//! One connection to one peer for one protocol.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, Side};
use smalti_core::runtime::{BiStream, BoxFuture, Connection, ConnectionError, SendDatagramError};

use super::credits::Credits;
use super::endpoint::QuicEndpoint;
use super::error::LocalClose;
use super::identity::peer_of_chain;
use super::stream::{QuicRecvStream, QuicSendStream};

/// The memory in bytes that quinn charges to the receive buffer for each datagram. Quinn announces
/// the whole buffer as the maximum size of a datagram, but closes the connection if a datagram and
/// this overhead exceed the buffer.
const DATAGRAM_OVERHEAD: usize = size_of::<Bytes>();

/// A QUIC connection whose handshake is complete.
pub(super) struct QuicConnection {
    inner: quinn::Connection,
    peer: PeerId,
    protocol: Alpn,
    close: Arc<LocalClose>,
    /// Counts the peer's streams of which this end holds a half.
    accepted: StreamCounter,
    /// Counts the receiving halves of the streams that this end has opened.
    opened: StreamCounter,
    credits: Arc<Credits>,
}

/// Counts streams using the reference count of an `Arc`.
#[derive(Default)]
struct StreamCounter(Arc<()>);

/// Counts one stream until all clones are dropped.
#[derive(Clone)]
pub(super) struct CountedStream {
    _reference: Arc<StreamCounter>,
}

impl StreamCounter {
    fn add(&self) -> CountedStream {
        CountedStream {
            _reference: Arc::new(Self(self.0.clone())),
        }
    }

    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

impl QuicConnection {
    /// Wraps an established connection. Returns `None` if the handshake did not provide the peer's
    /// key, which the TLS verifiers prevent.
    pub(super) fn new(
        inner: quinn::Connection,
        protocol: Alpn,
        endpoint: &QuicEndpoint,
    ) -> Option<Self> {
        let chain = inner.peer_identity()?;
        let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        Some(Self {
            peer: peer_of_chain(&chain)?,
            protocol,
            close: LocalClose::new(endpoint.close_code.clone(), Some(inner.clone())),
            credits: Credits::new(inner.clone(), endpoint),
            inner,
            accepted: StreamCounter::default(),
            opened: StreamCounter::default(),
        })
    }

    fn halves(
        &self,
        send: quinn::SendStream,
        recv: quinn::RecvStream,
        accepted: Option<CountedStream>,
    ) -> BiStream {
        let close = &self.close;
        (
            Box::new(QuicSendStream::new(
                send,
                self.credits.clone(),
                close.clone(),
                accepted.clone(),
            )),
            Box::new(QuicRecvStream::new(
                recv,
                self.credits.clone(),
                close.clone(),
                accepted.unwrap_or_else(|| self.opened.add()),
            )),
        )
    }

    fn error(&self, error: quinn::ConnectionError) -> ConnectionError {
        self.close.connection_error(error)
    }
}

impl Connection for QuicConnection {
    fn peer(&self) -> PeerId {
        self.peer
    }

    fn protocol(&self) -> Alpn {
        self.protocol
    }

    fn side(&self) -> Side {
        if self.inner.side().is_client() {
            Side::Dialer
        } else {
            Side::Acceptor
        }
    }

    fn remote_address(&self) -> SocketAddr {
        canonical(self.inner.remote_address())
    }

    fn rtt(&self) -> Duration {
        self.inner.rtt()
    }

    fn admit(&self) {
        self.credits.admit();
    }

    fn received(&self) -> u64 {
        self.inner.stats().udp_rx.datagrams
    }

    fn open(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            let mut opening = pin!(self.inner.open_bi());
            match poll_fn(|cx| self.credits.poll_open(cx, opening.as_mut())).await {
                Ok((send, recv)) => {
                    let stream = self.halves(send, recv, None);
                    self.credits.cover_streams(self.opened.count());
                    Ok(stream)
                }
                Err(error) => Err(self.error(error)),
            }
        })
    }

    fn accept(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            match self.inner.accept_bi().await {
                Ok((send, recv)) => {
                    let id = recv.id();
                    let stream = self.halves(send, recv, Some(self.accepted.add()));
                    self.credits.on_accepted(id, self.accepted.count());
                    Ok(stream)
                }
                Err(error) => Err(self.error(error)),
            }
        })
    }

    fn send_datagram(&self, datagram: Bytes) -> Result<(), SendDatagramError> {
        let len = datagram.len();
        let max = self.inner.max_datagram_size();
        let max = max.map(|max| max.saturating_sub(DATAGRAM_OVERHEAD));
        if let Some(max) = max.filter(|max| len > *max) {
            return Err(SendDatagramError::TooLarge { len, max });
        }
        self.inner
            .send_datagram(datagram)
            .map_err(|error| match error {
                quinn::SendDatagramError::UnsupportedByPeer
                | quinn::SendDatagramError::Disabled => SendDatagramError::Unsupported,
                quinn::SendDatagramError::TooLarge => SendDatagramError::TooLarge {
                    len,
                    max: self.inner.max_datagram_size().unwrap_or(0),
                },
                quinn::SendDatagramError::ConnectionLost(error) => self.error(error).into(),
            })
    }

    fn read_datagram(&self) -> BoxFuture<'_, Result<Bytes, ConnectionError>> {
        Box::pin(async {
            let datagram = self.inner.read_datagram().await;
            datagram.map_err(|error| self.error(error))
        })
    }

    fn export_keying_material(
        &self,
        label: &[u8],
        context: &[u8],
    ) -> Result<[u8; 32], ConnectionError> {
        let mut output = [0; 32];
        match self
            .inner
            .export_keying_material(&mut output, label, context)
        {
            Ok(()) => Ok(output),
            Err(_) => Err(self.close_reason().unwrap_or_else(|| {
                ConnectionError::Transport("failed to export keying material".into())
            })),
        }
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.close.close(code, reason);
    }

    fn close_reason(&self) -> Option<ConnectionError> {
        self.inner.close_reason().map(|error| self.error(error))
    }

    fn closed(&self) -> BoxFuture<'_, ConnectionError> {
        Box::pin(async { self.error(self.inner.closed().await) })
    }
}

/// Converts an IPv4-mapped IPv6 address, as reported by a dual-stack socket, to plain IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
