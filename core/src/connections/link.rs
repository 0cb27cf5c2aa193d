//! A typed, framed, bidirectional stream to one peer.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_base::wire::{
    Alpn, CloseCode, WireVersion, append_frame, append_header, decode, encode_frame,
};
use tokio_util::sync::CancellationToken;

use super::framed::{FrameReadError, FrameReader, write_all};
use super::{ConnectionGuard, LinkError};
use crate::runtime::{BiStream, Connection, SendStream};
use crate::task::Tasks;

/// How long a locally closed link may take to send its queued data.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The base timeout for a peer to acknowledge a datagram, to which four round trips are added. A
/// peer that sends nothing during two consecutive timeouts is considered dead.
const ACK_TIMEOUT: Duration = Duration::from_millis(300);

/// Payloads up to this size in bytes are copied, so that they are sent together with the preceding
/// frames.
const COPIED_MAX: usize = 16 << 10;

/// The peers that may use a protocol.
///
/// Every protocol requires the network id and secret, which the hello proves. The variants name
/// the additional check that the protocol applies to each request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Every member of the network.
    Network,
    /// The holders of the tickets that the stream or function requires.
    Tickets,
    /// The peers that prove the keys of the group.
    GroupKeys,
    /// Depends on the request. Every member of the network may inspect a node. Admin commands
    /// require a named operator or, if the node names none, a writer of the group.
    PerRequest,
}

/// The compile-time definition of the protocol on a [`Link`].
pub(crate) trait Protocol: Send + Sync + 'static {
    /// The name and version of the protocol in the TLS handshake.
    const ALPN: Alpn;
    /// The peers that may use the protocol. A test of the threat model covers this constant for
    /// every protocol.
    const ACCESS: Access;
    /// The maximum size of an encoded message, in bytes. A peer that exceeds it is disconnected.
    const MESSAGE_LEN_MAX: usize;
    /// The message type for both directions.
    type Message: Serialize + DeserializeOwned + Send + 'static;

    /// Returns the wire version that has introduced `message`, or its newest part. A link refuses
    /// to send the message to an older peer.
    fn since(_message: &Self::Message) -> WireVersion {
        WireVersion::default()
    }
}

/// A typed, framed, bidirectional stream of protocol `P` to one peer.
///
/// Dropping the link resets the stream in both directions. [`LinkSender::finish`] closes it
/// gracefully.
pub(crate) struct Link<P: Protocol> {
    sender: LinkSender<P>,
    receiver: LinkReceiver<P>,
}

impl<P: Protocol> Link<P> {
    pub(crate) fn new(guard: ConnectionGuard, stream: BiStream) -> Self {
        let (send, recv) = stream;
        let guard = Arc::new(guard);
        Self {
            sender: LinkSender {
                guard: guard.clone(),
                stream: send,
                queued: BytesMut::new(),
                writing: Bytes::new(),
                protocol: PhantomData,
            },
            receiver: LinkReceiver {
                guard,
                frames: FrameReader::new(recv, P::MESSAGE_LEN_MAX),
                protocol: PhantomData,
            },
        }
    }

    /// Returns the id of the remote peer.
    #[must_use]
    pub(crate) fn peer(&self) -> PeerId {
        self.sender.peer()
    }

    /// Sends one message. See [`LinkSender::send`].
    ///
    /// # Errors
    /// Fails if the message is too large or the link is lost.
    pub(crate) async fn send(&mut self, message: &P::Message) -> Result<(), LinkError> {
        self.sender.send(message).await
    }

    /// Receives the next message. See [`LinkReceiver::recv`].
    ///
    /// # Errors
    /// Fails if the link is lost or the peer violates the protocol.
    pub(crate) async fn recv(&mut self) -> Result<Option<P::Message>, LinkError> {
        self.receiver.recv().await
    }

    /// Polls for the first message, and calls `charge` with the number of bytes that the message
    /// occupies so far.
    pub(super) fn poll_request(
        &mut self,
        cx: &mut Context<'_>,
        charge: impl Fn(usize),
    ) -> Poll<Result<Option<P::Message>, LinkError>> {
        let receiver = &mut self.receiver;
        let polled = receiver.frames.poll_first(cx);
        let frame_len = match &polled {
            Poll::Ready(Ok(Some(frame))) => frame.len(),
            _ => 0,
        };
        charge(frame_len + receiver.frames.buffered());
        let frame = receiver.check(ready!(polled))?;
        Poll::Ready(frame.map(|frame| receiver.decode(&frame)).transpose())
    }

    /// Returns the guard that keeps the link's connection open.
    pub(crate) fn guard(&self) -> &ConnectionGuard {
        &self.sender.guard
    }

    /// Splits the link into its raw parts, for protocols that do their own framing.
    pub(crate) fn into_parts(self) -> (Arc<ConnectionGuard>, Box<dyn SendStream>, FrameReader) {
        (self.sender.guard, self.sender.stream, self.receiver.frames)
    }

    /// Borrows both halves, so that one task can send and receive concurrently.
    pub(crate) const fn halves(&mut self) -> (&mut LinkSender<P>, &mut LinkReceiver<P>) {
        (&mut self.sender, &mut self.receiver)
    }

    /// Splits the link into halves that can be used by different tasks.
    #[must_use]
    pub(crate) fn split(self) -> (LinkSender<P>, LinkReceiver<P>) {
        (self.sender, self.receiver)
    }
}

/// The sending half of a [`Link`].
pub(crate) struct LinkSender<P: Protocol> {
    guard: Arc<ConnectionGuard>,
    stream: Box<dyn SendStream>,
    /// The frames that have not been written to the stream yet.
    queued: BytesMut,
    /// The unwritten remainder of the frames that are being written.
    writing: Bytes,
    protocol: PhantomData<fn(P)>,
}

impl<P: Protocol> LinkSender<P> {
    /// Returns the raw stream and its connection, for protocols that frame their own responses.
    pub(crate) fn into_stream(self) -> (Arc<ConnectionGuard>, Box<dyn SendStream>) {
        (self.guard, self.stream)
    }

    /// Returns the id of the remote peer.
    #[must_use]
    pub(crate) fn peer(&self) -> PeerId {
        self.guard.connection().peer()
    }

    /// Returns the connection that carries the link.
    #[must_use]
    pub(crate) fn connection(&self) -> &Arc<dyn Connection> {
        self.guard.connection()
    }

    /// Returns the wire version of the link's connection.
    pub(crate) fn wire_version(&self) -> WireVersion {
        self.guard.wire_version()
    }

    /// Returns whether the peer's wire version includes `message`.
    pub(crate) fn supports(&self, message: &P::Message) -> bool {
        P::since(message) <= self.wire_version()
    }

    /// Queues `message` for the next [`flush`](Self::flush).
    ///
    /// # Errors
    /// Returns [`LinkError::Frame`] if the message does not fit into a frame, and
    /// [`LinkError::PeerTooOld`] if the peer does not [support](Self::supports) it. The link
    /// remains usable.
    pub(crate) fn queue(&mut self, message: &P::Message) -> Result<(), LinkError> {
        // The peer would close the connection, which other links share.
        if !self.supports(message) {
            return Err(LinkError::PeerTooOld { peer: self.peer() });
        }
        Ok(encode_frame(message, P::MESSAGE_LEN_MAX, &mut self.queued)?)
    }

    /// Queues a message that is already encoded.
    ///
    /// # Errors
    /// Returns [`LinkError::Frame`] if the message does not fit into a frame. The link remains
    /// usable.
    pub(crate) fn queue_encoded(&mut self, message: &[u8]) -> Result<(), LinkError> {
        Ok(append_frame(message, P::MESSAGE_LEN_MAX, &mut self.queued)?)
    }

    /// Queues `payload` as one frame of at most `max` bytes.
    pub(crate) fn queue_payload(&mut self, payload: &[u8], max: usize) -> Result<(), LinkError> {
        Ok(append_frame(payload, max, &mut self.queued)?)
    }

    /// Sends the queued frames, followed by `payload` as one frame of at most `max` bytes.
    ///
    /// Not cancel safe. If the future is dropped, the link must not be used for sending again.
    pub(crate) async fn send_payload(
        &mut self,
        payload: Bytes,
        max: usize,
    ) -> Result<(), LinkError> {
        if payload.len() <= COPIED_MAX {
            append_frame(&payload, max, &mut self.queued)?;
            return self.flush().await;
        }
        append_header(payload.len(), max, &mut self.queued)?;
        self.flush().await?;
        self.writing = payload;
        self.flush().await
    }

    /// Returns the number of queued bytes that have not been written to the stream.
    pub(crate) fn unsent(&self) -> usize {
        self.queued.len() + self.writing.len()
    }

    /// Writes all queued frames to the stream.
    ///
    /// # Errors
    /// Fails if the link is lost.
    ///
    /// # Cancel safety
    /// This method is cancel safe. Unwritten data remains queued.
    pub(crate) async fn flush(&mut self) -> Result<(), LinkError> {
        loop {
            write_all(&mut self.stream, &mut self.writing).await?;
            if self.queued.is_empty() {
                return Ok(());
            }
            self.writing = self.queued.split().freeze();
        }
    }

    /// Queues `message` and flushes the link.
    ///
    /// # Errors
    /// Fails if the message is too large or the link is lost.
    ///
    /// # Cancel safety
    /// The peer never receives a partial frame. If the future is dropped, the message is sent
    /// together with the next one.
    pub(crate) async fn send(&mut self, message: &P::Message) -> Result<(), LinkError> {
        self.queue(message)?;
        self.flush().await
    }

    /// Finishes the stream, which tells the peer that no more messages follow.
    pub(crate) fn finish(&mut self) {
        self.stream.finish();
    }

    /// Waits until the peer has received all data sent before [`finish`](Self::finish), or has
    /// stopped the stream.
    ///
    /// # Errors
    /// Fails if the connection is lost first.
    pub(crate) async fn stopped(&mut self) -> Result<Option<CloseCode>, LinkError> {
        Ok(poll_fn(|cx| self.stream.poll_stopped(cx)).await?)
    }

    /// Resets the stream with `code`.
    pub(crate) fn reset(&mut self, code: CloseCode) {
        self.stream.reset(code);
    }
}

/// The receiving half of a [`Link`].
pub(crate) struct LinkReceiver<P: Protocol> {
    guard: Arc<ConnectionGuard>,
    frames: FrameReader,
    protocol: PhantomData<fn() -> P>,
}

impl<P: Protocol> LinkReceiver<P> {
    /// Returns the id of the remote peer.
    #[must_use]
    pub(crate) fn peer(&self) -> PeerId {
        self.guard.connection().peer()
    }

    /// Receives the next message, or `None` if the peer has finished the stream.
    ///
    /// # Errors
    /// Fails if the link is lost or the peer violates the protocol. After a violation, the
    /// connection is closed with the corresponding code.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(crate) async fn recv(&mut self) -> Result<Option<P::Message>, LinkError> {
        let frame = self.recv_frame().await?;
        frame.map(|frame| self.decode(&frame)).transpose()
    }

    /// Returns the next message if it has already begun to arrive, and is complete.
    ///
    /// # Errors
    /// Fails like [`recv`](Self::recv).
    pub(crate) fn try_recv(&mut self) -> Result<Option<P::Message>, LinkError> {
        if self.buffered() == 0 {
            return Ok(None);
        }
        self.recv().now_or_never().unwrap_or(Ok(None))
    }

    fn decode(&self, frame: &Bytes) -> Result<P::Message, LinkError> {
        decode(frame).map_err(|error| self.violation(error.into()))
    }

    /// Receives the next frame without decoding it.
    pub(crate) async fn recv_frame(&mut self) -> Result<Option<Bytes>, LinkError> {
        let read = self.frames.next().await;
        self.check(read)
    }

    /// Closes the connection if a read has failed because of a protocol violation.
    fn check<T>(&self, read: Result<T, FrameReadError>) -> Result<T, LinkError> {
        match read {
            Ok(frame) => Ok(frame),
            Err(FrameReadError::Stream(error)) => Err(error.into()),
            Err(FrameReadError::Frame(error)) => Err(self.violation(error.into())),
            Err(FrameReadError::Truncated) => Err(self.violation(LinkError::Truncated)),
        }
    }

    /// Receives a payload frame of at most `max` bytes. If the future is dropped, the next call
    /// resumes reading the payload.
    pub(crate) async fn recv_payload(&mut self, max: usize) -> Result<Option<Bytes>, LinkError> {
        self.frames.set_len_max(max);
        let payload = self.recv_frame().await;
        self.frames.set_len_max(P::MESSAGE_LEN_MAX);
        payload
    }

    /// Returns the number of bytes that were received but not returned yet.
    pub(crate) fn buffered(&self) -> usize {
        self.frames.buffered()
    }

    /// Asks the peer to stop sending.
    pub(crate) fn stop(&mut self, code: CloseCode) {
        self.frames.stop(code);
    }

    /// Reports a protocol violation, which closes the connection and sends the reason to the peer.
    pub(crate) fn violation(&self, error: LinkError) -> LinkError {
        self.guard.report_violation(&error);
        error
    }
}

/// Waits until `closing` is cancelled and the link has had time to send its queued data. This
/// prevents a dead peer, or one that does not read, from keeping the link open.
pub(crate) async fn linger_expired(
    tasks: Tasks,
    closing: CancellationToken,
    connection: Arc<dyn Connection>,
) {
    closing.cancelled().await;
    let runtime = tasks.runtime();
    let end = runtime.now() + CLOSE_TIMEOUT;
    let mut missed_acks = 0;
    while missed_acks < 2 {
        let received = connection.received();
        // A live peer's transport acknowledges this datagram even if the peer does not read.
        let _ = connection.send_datagram(Bytes::new());
        let timeout = ACK_TIMEOUT + 4 * connection.rtt();
        let next = end.min(runtime.now() + timeout);
        runtime.sleep_until(next, "end of closed link").await;
        if next == end {
            return;
        }
        missed_acks = if connection.received() == received {
            missed_acks + 1
        } else {
            0
        };
    }
}
