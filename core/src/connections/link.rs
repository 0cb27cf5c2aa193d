//! A typed, framed, bidirectional stream to one peer.

use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, CloseCode, append_frame, append_header, decode, encode_frame};
use tokio_util::sync::CancellationToken;

use super::framed::{FrameReadError, FrameReader, write_all};
use super::{Lease, LinkError};
use crate::runtime::{BiStream, Connection, SendStream};
use crate::task::Tasks;

/// How long a link that this end has closed may take to send what is queued.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A peer of which nothing comes for so long and four round trips, twice, is gone: it would acknowledge what it is sent.
const SILENT_FOR: Duration = Duration::from_millis(300);

/// Payloads up to this length, in bytes, are copied so that they go out with what is before them.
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
    /// The named operators or, if the node names none, the peers that may write to the group.
    Operators,
}

/// What two ends of a [`Link`] agree on at compile time.
#[doc(hidden)]
pub trait Protocol: Send + Sync + 'static {
    /// Names the protocol and its version in the TLS handshake.
    const ALPN: Alpn;
    /// The peers that may use the protocol. The threat model's test covers each declaration.
    const ACCESS: Access;
    /// The longest encoded message, in bytes. A peer that sends a longer one is disconnected.
    const MESSAGE_LEN_MAX: usize;
    /// The messages, in both directions.
    type Message: Serialize + DeserializeOwned + Send + 'static;
}

/// A typed, framed, bidirectional stream of protocol `P` to one peer.
///
/// Dropping it abandons the stream in both directions; [`LinkSender::finish`] ends it in good order.
#[doc(hidden)]
pub struct Link<P: Protocol> {
    sender: LinkSender<P>,
    receiver: LinkReceiver<P>,
}

impl<P: Protocol> Link<P> {
    pub(crate) fn new(lease: Lease, (send, recv): BiStream) -> Self {
        let lease = Arc::new(lease);
        Self {
            sender: LinkSender {
                lease: lease.clone(),
                stream: send,
                queued: BytesMut::new(),
                writing: Bytes::new(),
                protocol: PhantomData,
            },
            receiver: LinkReceiver {
                lease,
                frames: FrameReader::new(recv, P::MESSAGE_LEN_MAX),
                protocol: PhantomData,
            },
        }
    }

    /// The peer at the other end.
    #[must_use]
    pub fn peer(&self) -> PeerId {
        self.sender.peer()
    }

    /// Sends one message. See [`LinkSender::send`].
    ///
    /// # Errors
    /// [`LinkError`] where the message does not fit or the link is lost.
    pub async fn send(&mut self, message: &P::Message) -> Result<(), LinkError> {
        self.sender.send(message).await
    }

    /// The next message. See [`LinkReceiver::recv`].
    ///
    /// # Errors
    /// [`LinkError`] where the link is lost or the peer breaks the protocol.
    pub async fn recv(&mut self) -> Result<Option<P::Message>, LinkError> {
        self.receiver.recv().await
    }

    /// Polls for the first message, and passes the bytes that it occupies so far to `charge`.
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

    /// What keeps its connection.
    pub(crate) fn lease(&self) -> &Lease {
        &self.sender.lease
    }

    /// The parts, for protocols that write and read frames of their own.
    pub(crate) fn into_parts(self) -> (Arc<Lease>, Box<dyn SendStream>, FrameReader) {
        (self.sender.lease, self.sender.stream, self.receiver.frames)
    }

    /// Both halves, to be used by two tasks.
    #[must_use]
    pub fn split(self) -> (LinkSender<P>, LinkReceiver<P>) {
        (self.sender, self.receiver)
    }
}

/// The sending half of a [`Link`].
#[doc(hidden)]
pub struct LinkSender<P: Protocol> {
    lease: Arc<Lease>,
    stream: Box<dyn SendStream>,
    /// Frames that are not with the stream yet.
    queued: BytesMut,
    /// What is left of the frames being written.
    writing: Bytes,
    protocol: PhantomData<fn(P)>,
}

impl<P: Protocol> LinkSender<P> {
    /// The peer at the other end.
    #[must_use]
    pub fn peer(&self) -> PeerId {
        self.lease.connection().peer()
    }

    /// The connection that carries the link.
    #[must_use]
    pub fn connection(&self) -> &Arc<dyn Connection> {
        self.lease.connection()
    }

    /// Which run of the peer is at the other end.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.lease.incarnation()
    }

    /// Adds `message` to what the next [`flush`](Self::flush) writes.
    ///
    /// # Errors
    /// [`LinkError::Frame`] where it does not fit a frame; the link is as before.
    pub fn queue(&mut self, message: &P::Message) -> Result<(), LinkError> {
        Ok(encode_frame(message, P::MESSAGE_LEN_MAX, &mut self.queued)?)
    }

    /// Adds a message that is encoded already.
    ///
    /// # Errors
    /// [`LinkError::Frame`] where it does not fit a frame; the link is as before.
    pub(crate) fn queue_encoded(&mut self, message: &[u8]) -> Result<(), LinkError> {
        Ok(append_frame(message, P::MESSAGE_LEN_MAX, &mut self.queued)?)
    }

    /// Queues `payload` as one frame of at most `max` bytes.
    pub(crate) fn queue_payload(&mut self, payload: &[u8], max: usize) -> Result<(), LinkError> {
        Ok(append_frame(payload, max, &mut self.queued)?)
    }

    /// Sends what is queued, and the bytes that it has announced, `max` at most. Where the future is dropped, no more can be sent.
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

    /// Hands all that is queued to the stream. Cancellation safe: what was not written stays queued.
    ///
    /// # Errors
    /// [`LinkError`] where the link is lost.
    pub async fn flush(&mut self) -> Result<(), LinkError> {
        loop {
            write_all(&mut self.stream, &mut self.writing).await?;
            if self.queued.is_empty() {
                return Ok(());
            }
            self.writing = self.queued.split().freeze();
        }
    }

    /// Queues `message` and flushes. Cancellation safe in that the peer never sees a torn frame: a message
    /// whose sending was cancelled goes out with the next one.
    ///
    /// # Errors
    /// [`LinkError`] where the message does not fit or the link is lost.
    pub async fn send(&mut self, message: &P::Message) -> Result<(), LinkError> {
        self.queue(message)?;
        self.flush().await
    }

    /// Says that no more follows.
    pub fn finish(&mut self) {
        self.stream.finish();
    }

    /// Completes when the peer has received all that was sent before [`finish`](Self::finish), or wants no
    /// more of it.
    ///
    /// # Errors
    /// [`LinkError`] where the connection is lost first.
    pub async fn stopped(&mut self) -> Result<Option<CloseCode>, LinkError> {
        Ok(poll_fn(|cx| self.stream.poll_stopped(cx)).await?)
    }

    /// Abandons the stream with `code`.
    pub fn reset(&mut self, code: CloseCode) {
        self.stream.reset(code);
    }
}

/// The receiving half of a [`Link`].
#[doc(hidden)]
pub struct LinkReceiver<P: Protocol> {
    lease: Arc<Lease>,
    frames: FrameReader,
    protocol: PhantomData<fn() -> P>,
}

impl<P: Protocol> LinkReceiver<P> {
    /// The peer at the other end.
    #[must_use]
    pub fn peer(&self) -> PeerId {
        self.lease.connection().peer()
    }

    /// The next message, or `None` where the peer has finished. Cancellation safe.
    ///
    /// # Errors
    /// [`LinkError`] where the link is lost. Where the peer breaks the protocol, its connection is closed with
    /// the code that says how.
    pub async fn recv(&mut self) -> Result<Option<P::Message>, LinkError> {
        let frame = self.recv_frame().await?;
        frame.map(|frame| self.decode(&frame)).transpose()
    }

    fn decode(&self, frame: &Bytes) -> Result<P::Message, LinkError> {
        decode(frame).map_err(|error| self.violation(error.into()))
    }

    /// The next frame as it came, for protocols that decode it elsewhere.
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

    /// The bytes that a message has announced, `max` at most. Cancellation safe in that the next call goes on with them.
    pub(crate) async fn recv_payload(&mut self, max: usize) -> Result<Option<Bytes>, LinkError> {
        self.frames.set_len_max(max);
        let payload = self.recv_frame().await;
        self.frames.set_len_max(P::MESSAGE_LEN_MAX);
        payload
    }

    /// Tells the peer to send no more.
    pub fn stop(&mut self, code: CloseCode) {
        self.frames.stop(code);
    }

    /// A peer that breaks the protocol loses its connection, and is told why.
    pub(crate) fn violation(&self, error: LinkError) -> LinkError {
        self.lease.report_violation(&error);
        error
    }
}

/// Completes when a link that this end has closed has had its time to send what was queued: a peer that
/// does not read cannot keep it, nor one that has died.
pub(crate) async fn closed_for_long(
    tasks: Tasks,
    closing: CancellationToken,
    connection: Arc<dyn Connection>,
) {
    closing.cancelled().await;
    let runtime = tasks.runtime();
    let end = runtime.now() + CLOSE_TIMEOUT;
    let mut silences = 0;
    while silences < 2 {
        let received = connection.received();
        // A peer that is there acknowledges this, whether it reads or not.
        let _ = connection.send_datagram(Bytes::new());
        let patience = SILENT_FOR + 4 * connection.rtt();
        let next = end.min(runtime.now() + patience);
        runtime.sleep_until(next, "end of closed link").await;
        if next == end {
            return;
        }
        silences = match connection.received() == received {
            true => silences + 1,
            false => 0,
        };
    }
}
