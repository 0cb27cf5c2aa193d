//! Links between group members, each with a reader task and a writer task for both streams.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::future::join;
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{Alpn, CloseCode};
use smalti_consensus::bonds::{
    FRAME_LEN_MAX, Frame, GROUPS_ALPN, LinkId, LinkStream, StreamHeader,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::pairing::StreamPair;
use crate::connections::framed::{FrameReadError, FrameReader};
use crate::connections::link::{Access, Protocol, linger_expired};
use crate::connections::{ConnectionGuard, LinkError};
use crate::runtime::{ConnectionError, SendStream, StreamError};
use crate::task::{Tasks, optional};

/// The protocol of bonds. The bond state machine encodes and decodes the frames after the header.
pub(crate) struct BondProtocol;

impl Protocol for BondProtocol {
    const ALPN: Alpn = GROUPS_ALPN;
    const ACCESS: Access = Access::GroupKeys;
    const MESSAGE_LEN_MAX: usize = FRAME_LEN_MAX;
    type Message = StreamHeader;
}

/// The receiver of link events.
pub(in crate::groups) trait LinkHandler: Clone + Send + Sync + 'static {
    /// Called when a frame has arrived. Returns whether the bulk stream may be read.
    fn frame(&self, link: LinkId, stream: LinkStream, frame: Bytes) -> bool;
    /// Called when the transport has accepted a frame.
    fn sent(&self, link: LinkId, stream: LinkStream);
    /// Called when the peer has closed a link, or the link has failed.
    fn link_closed(&self, link: LinkId, code: Option<CloseCode>);
}

/// The multiplexer's handle of an open link.
///
/// Dropping the handle closes the link but not its connection. Reading stops, and queued frames are
/// sent within the time limit for closed links.
pub(in crate::groups) struct BondLinkHandle {
    queues: [Arc<FrameQueue>; 2],
    lease: Arc<ConnectionGuard>,
    codes: Arc<CloseCodes>,
    _closing: DropGuard,
}

/// The sending half of a stream.
///
/// A task that sends a frame writes as much as the transport accepts immediately, which avoids a
/// task switch. The link's writer task writes the remainder.
struct FrameQueue(Mutex<FrameQueueState>);

struct FrameQueueState {
    send: Box<dyn SendStream>,
    /// The chunks of the frames that the transport has not accepted yet. The first frame may be
    /// partly written. The queue is bounded, because the bond state machine allows only two frames
    /// in flight. It exceeds that limit only when it sends a leave message, because it then flushes
    /// all frames in its internal queue.
    frames: VecDeque<Vec<Bytes>>,
    /// Wakes the writer task.
    waker: Waker,
    /// Whether no more frames will be queued.
    has_ended: bool,
    /// The error after which the transport accepts no more data.
    failed: Option<StreamError>,
}

impl FrameQueue {
    fn new(send: Box<dyn SendStream>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(FrameQueueState {
            send,
            frames: VecDeque::new(),
            waker: Waker::noop().clone(),
            has_ended: false,
            failed: None,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, FrameQueueState> {
        self.0.lock().ignore_poison()
    }
}

impl FrameQueueState {
    /// Writes as much as the transport accepts now, and returns the number of completed frames.
    fn write(&mut self) -> usize {
        let mut accepted = 0;
        // Register the writer task's waker, so that it resumes if the transport is full.
        let waker = self.waker.clone();
        let mut cx = Context::from_waker(&waker);
        while self.failed.is_none()
            && let Some(frame) = self.frames.front_mut()
        {
            let written = frame.iter().take_while(|chunk| chunk.is_empty()).count();
            let left = &mut frame[written..];
            if left.is_empty() {
                self.frames.pop_front();
                accepted += 1;
                continue;
            }
            match self.send.poll_write(&mut cx, left) {
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(error)) => {
                    self.failed = Some(error);
                    waker.wake_by_ref();
                }
                Poll::Pending => break,
            }
        }
        accepted
    }
}

/// The close codes of the two ends of a link, if they have set any.
#[derive(Default)]
struct CloseCodes {
    own: OnceLock<CloseCode>,
    peer: OnceLock<CloseCode>,
}

impl BondLinkHandle {
    /// Queues a frame, and returns the number of frames that the transport accepted during the
    /// call.
    ///
    /// If the peer has stopped the stream, no frame is accepted. The reader task detects that, or
    /// the state machine notices the missing responses.
    pub(in crate::groups) fn send(&self, stream: LinkStream, frame: Frame) -> usize {
        let mut queue = self.queues[stream as usize].lock();
        queue.frames.push_back(frame.into_chunks());
        // Earlier frames are waiting for the transport, which will wake the writer task.
        if queue.frames.len() > 1 {
            return 0;
        }
        queue.write()
    }

    /// Closes the link with `code` once all queued frames are sent.
    pub(in crate::groups) fn finish(self, code: CloseCode) {
        // This cannot fail, because only this method sets the code, and it consumes the handle.
        let _ = self.codes.own.set(code);
    }

    /// Closes the connection. Unsent frames are lost.
    pub(super) fn abort(self, code: CloseCode) {
        let connection = self.lease.connection();
        tracing::debug!(peer = %connection.peer().short(), %code, "closing the connection of a member");
        connection.close(code, "");
    }
}

impl Drop for BondLinkHandle {
    fn drop(&mut self) {
        for queue in &self.queues {
            let mut queue = queue.lock();
            queue.has_ended = true;
            queue.waker.wake_by_ref();
        }
    }
}

/// The resources for the two tasks of a link.
pub(in crate::groups) struct BondLinkParts {
    lease: Arc<ConnectionGuard>,
    codes: Arc<CloseCodes>,
    closing: CancellationToken,
    queues: [Arc<FrameQueue>; 2],
    frames: [FrameReader; 2],
}

/// Splits a link into the multiplexer's handle and the resources for its tasks.
pub(super) fn split(streams: StreamPair) -> (BondLinkHandle, BondLinkParts) {
    let (lease, control_send, control_frames) = streams.control.into_parts();
    let (_, bulk_send, bulk_frames) = streams.bulk.into_parts();
    let queues = [control_send, bulk_send].map(FrameQueue::new);
    let codes = Arc::new(CloseCodes::default());
    let closing = CancellationToken::new();
    let handle = BondLinkHandle {
        queues: queues.clone(),
        lease: lease.clone(),
        codes: codes.clone(),
        _closing: closing.clone().drop_guard(),
    };
    let parts = BondLinkParts {
        lease,
        codes,
        closing,
        queues,
        frames: [control_frames, bulk_frames],
    };
    (handle, parts)
}

impl BondLinkParts {
    /// Spawns the link's reader and writer tasks.
    pub(in crate::groups) fn start(self, id: LinkId, handler: &impl LinkHandler, tasks: &Tasks) {
        let connection = self.lease.connection().clone();
        let reader = BondLinkReader {
            id,
            handler: handler.clone(),
            lease: self.lease.clone(),
            codes: self.codes.clone(),
            frames: self.frames,
        };
        let [control, bulk] = LinkStream::ALL.map(|stream| BondLinkWriter {
            stream,
            id,
            handler: handler.clone(),
            _lease: self.lease.clone(),
            codes: self.codes.clone(),
            queue: self.queues[stream as usize].clone(),
        });
        let closed = linger_expired(tasks.clone(), self.closing.clone(), connection);
        tasks.spawn("read bond link", reader.run(self.closing));
        tasks.spawn("write bond link", async move {
            crate::select! {
                () = closed => (),
                _ = join(control.run(), bulk.run()) => (),
            }
        });
    }
}

struct BondLinkReader<U> {
    id: LinkId,
    handler: U,
    lease: Arc<ConnectionGuard>,
    codes: Arc<CloseCodes>,
    frames: [FrameReader; 2],
}

impl<U: LinkHandler> BondLinkReader<U> {
    /// Forwards frames to the state machine until either end closes the link, and reports a close
    /// by the peer. The failure of either stream ends the link.
    async fn run(mut self, closing: CancellationToken) {
        // Create the future once, because it is polled for every frame.
        let mut closed = pin!(closing.cancelled());
        let mut is_open = [true; 2];
        let mut accepts_bulk = true;
        loop {
            // A peer that closes the link finishes both streams, and all their frames still count.
            let reads_control = is_open[LinkStream::Control as usize];
            let reads_bulk = is_open[LinkStream::Bulk as usize] && accepts_bulk;
            if !reads_control && !reads_bulk {
                return self.ended(None);
            }
            let [control, bulk] = &mut self.frames;
            let (stream, frame) = crate::select! {
                () = closed.as_mut() => break,
                it = optional(reads_control.then(|| control.next())) => (LinkStream::Control, it),
                it = optional(reads_bulk.then(|| bulk.next())) => (LinkStream::Bulk, it),
            };
            match frame {
                Ok(Some(frame)) => accepts_bulk = self.handler.frame(self.id, stream, frame),
                Ok(None) => is_open[stream as usize] = false,
                Err(error) => return self.lost(error),
            }
        }
        let code = self.codes.own.get().copied().unwrap_or(CloseCode::NONE);
        self.frames.iter_mut().for_each(|frames| frames.stop(code));
    }

    fn lost(&self, error: FrameReadError) {
        match error {
            FrameReadError::Stream(error) => {
                tracing::debug!(peer = %self.lease.connection().peer().short(), %error, "bond link lost");
                self.ended(code_of(&error));
            }
            FrameReadError::Frame(error) => self.violated(&error.into()),
            FrameReadError::Truncated => self.violated(&LinkError::Truncated),
        }
    }

    fn violated(&self, error: &LinkError) {
        self.lease.report_violation(error);
        self.ended(None);
    }

    fn ended(&self, code: Option<CloseCode>) {
        let code = code.or_else(|| self.codes.peer.get().copied());
        self.handler.link_closed(self.id, code);
    }
}

struct BondLinkWriter<U> {
    id: LinkId,
    stream: LinkStream,
    handler: U,
    /// Keeps the connection open until all frames are sent.
    _lease: Arc<ConnectionGuard>,
    codes: Arc<CloseCodes>,
    queue: Arc<FrameQueue>,
}

impl<U: LinkHandler> BondLinkWriter<U> {
    /// Writes the frames that the transport did not accept immediately. Ends when the link is
    /// closed locally and all frames are sent, or when the peer stops the stream.
    ///
    /// This task does not report a failed link. The reader task does, after it has delivered all
    /// received frames.
    async fn run(self) {
        if let Err(StreamError::Stopped(code)) = poll_fn(|cx| self.poll(cx)).await {
            // The peer stops both streams with the same code.
            let _ = self.codes.peer.set(code);
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Result<(), StreamError>> {
        loop {
            let accepted = {
                let mut queue = self.queue.lock();
                queue.waker.clone_from(cx.waker());
                queue.write()
            };
            // The link's lock must not be held here. The calls below take the handler's lock, which
            // must always be taken before the link's lock.
            for _ in 0..accepted {
                self.handler.sent(self.id, self.stream);
            }
            if accepted == 0 {
                return self.poll_end(cx);
            }
        }
    }

    /// Returns `Ready` once nothing more can be written.
    fn poll_end(&self, cx: &Context<'_>) -> Poll<Result<(), StreamError>> {
        let mut queue = self.queue.lock();
        let queue = &mut *queue;
        if let Some(error) = &queue.failed {
            return Poll::Ready(Err(error.clone()));
        }
        let is_done = queue.has_ended && queue.frames.is_empty();
        if is_done {
            queue.send.finish();
        }
        let mut cx = Context::from_waker(cx.waker());
        match std::task::ready!(queue.send.poll_stopped(&mut cx)) {
            Ok(_) if is_done => Poll::Ready(Ok(())),
            Ok(code) => Poll::Ready(Err(StreamError::Stopped(code.unwrap_or(CloseCode::NONE)))),
            Err(error) => Poll::Ready(Err(error)),
        }
    }
}

/// Returns the code with which the peer closed a stream, if it set one.
fn code_of(error: &StreamError) -> Option<CloseCode> {
    let code = match error {
        StreamError::Stopped(code)
        | StreamError::Reset(code)
        | StreamError::Connection(ConnectionError::ClosedByPeer { code, .. }) => *code,
        StreamError::Closed | StreamError::Connection(_) => return None,
    };
    (code != CloseCode::NONE).then_some(code)
}
