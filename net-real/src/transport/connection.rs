//! One connection to one peer for one protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use quinn::VarInt;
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

/// A QUIC connection whose handshake is complete.
pub(super) struct QuicConnection {
    inner: quinn::Connection,
    peer: PeerId,
    protocol: Alpn,
    close: Arc<LocalClose>,
    accepted: Arc<HalfCounter>,
    /// Counts the receiving halves of the streams that this end has opened.
    opened: Arc<HalfCounter>,
    /// The number of streams that the peer may currently have open. It is zero until the peer is
    /// admitted.
    streams_permitted: AtomicU32,
    initial_streams: u32,
    streams_max: u32,
    credits: Arc<Credits>,
}

/// Counts open stream halves using the reference count of its `Arc`.
#[derive(Debug)]
pub(super) struct HalfCounter;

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
            accepted: Arc::new(HalfCounter),
            opened: Arc::new(HalfCounter),
            streams_permitted: AtomicU32::new(if endpoint.is_restricted() {
                0
            } else {
                endpoint.settings.initial_streams()
            }),
            initial_streams: endpoint.settings.initial_streams(),
            streams_max: endpoint.settings.streams_max,
        })
    }

    fn halves(
        &self,
        send: quinn::SendStream,
        recv: quinn::RecvStream,
        accepted: Option<&Arc<HalfCounter>>,
    ) -> BiStream {
        let close = &self.close;
        let accepted = accepted.cloned();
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
                accepted.unwrap_or_else(|| self.opened.clone()),
            )),
        )
    }

    /// Doubles the peer's stream limit once half of the permitted streams are open.
    fn permit_more_streams(&self) {
        let permitted = self.streams_permitted.load(Ordering::Relaxed);
        // Each stream holds two references, and the connection holds one.
        let halves = Arc::strong_count(&self.accepted) - 1;
        let more = permitted.saturating_mul(2).min(self.streams_max);
        if halves < permitted as usize || more == permitted {
            return;
        }
        let exchanged = self.streams_permitted.compare_exchange(
            permitted,
            more,
            Ordering::Relaxed,
            Ordering::Relaxed,
        );
        if exchanged.is_ok() {
            self.inner
                .set_max_concurrent_bi_streams(VarInt::from_u32(more));
        }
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
        let streams = self.initial_streams;
        if self.streams_permitted.fetch_max(streams, Ordering::Relaxed) == 0 {
            self.inner.set_max_concurrent_bi_streams(streams.into());
            self.credits.admit();
        }
    }

    fn received(&self) -> u64 {
        self.inner.stats().udp_rx.datagrams
    }

    fn open(&self) -> BoxFuture<'_, Result<BiStream, ConnectionError>> {
        Box::pin(async {
            match self.inner.open_bi().await {
                Ok((send, recv)) => {
                    let stream = self.halves(send, recv, None);
                    self.credits
                        .cover_streams(Arc::strong_count(&self.opened) - 1);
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
                    let stream = self.halves(send, recv, Some(&self.accepted));
                    self.permit_more_streams();
                    Ok(stream)
                }
                Err(error) => Err(self.error(error)),
            }
        })
    }

    fn send_datagram(&self, datagram: Bytes) -> Result<(), SendDatagramError> {
        let len = datagram.len();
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
