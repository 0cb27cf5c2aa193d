//! The task that reads a shared subscription, and the channels of its consumers.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::BytesMut;
use smalti_base::id::{PeerId, StreamId};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::{CloseCode, WireVersion, encode_frame};
use smalti_messaging::streams::segment::{FRAME_LEN_MAX, SEGMENT_LEN};
use smalti_messaging::streams::sharing::{ChannelFrame, ChannelId, Demultiplexer};
use smalti_messaging::streams::slow_consumers::ReadState;
use smalti_messaging::streams::{HANDSHAKE_LEN_MAX, MessageType, STREAMS_ALPN, SubscribeFrom};
use tokio_util::sync::CancellationToken;

use crate::connections::framed::{FrameReadError, FrameReader, write_all};
use crate::connections::{ConnectionGuard, Connections, LinkError};
use crate::runtime::coop::yield_now;
use crate::runtime::{SendStream, StreamError};
use crate::task::Tasks;

/// The number of frames after which the task yields, so that it can send its requests.
const FRAMES_PER_TURN: u64 = 64;

/// The producer and the stream of a subscription.
type ReceiverKey = (PeerId, StreamId);

/// The subscriptions of a node.
#[derive(Clone)]
pub(super) struct SharedReceivers {
    tasks: Tasks,
    connections: Connections,
    active: Arc<Mutex<BTreeMap<ReceiverKey, Arc<SharedReceiver>>>>,
}

#[derive(Default)]
struct SharedReceiver {
    state: Mutex<SharedReceiverState>,
    /// Cancelled when the last channel has been closed.
    unused: CancellationToken,
}

#[derive(Default)]
struct SharedReceiverState {
    channels: Demultiplexer,
    guard: Option<Arc<ConnectionGuard>>,
    /// The reason why no further frames can arrive.
    failure: Option<LinkError>,
    /// The number of frames that have arrived.
    frames: u64,
    readers: BTreeMap<ChannelId, Waker>,
    task: Option<Waker>,
}

/// A consumer's channel in a shared subscription. Dropping it unsubscribes the consumer.
pub(super) struct RecvChannel {
    shared: Arc<SharedReceiver>,
    id: ChannelId,
}

impl SharedReceivers {
    pub(super) fn new(tasks: Tasks, connections: Connections) -> Self {
        Self {
            tasks,
            connections,
            active: Arc::default(),
        }
    }

    /// Adds a consumer to this node's subscription to `peer`, which is created if necessary.
    pub(super) fn open(
        &self,
        peer: PeerId,
        request: SubscribeFrom,
        message_type: Option<MessageType>,
    ) -> RecvChannel {
        let key = (peer, request.subscribe.stream);
        let mut active = self.active.lock().ignore_poison();
        if let Some(shared) = active.get(&key) {
            let state = shared.lock();
            // A subscription whose last channel has been closed is about to end.
            if !state.channels.is_empty() {
                let id = update(state, |channels| channels.open(request, message_type));
                let shared = shared.clone();
                return RecvChannel { shared, id };
            }
        }
        let shared = Arc::<SharedReceiver>::default();
        let id = shared.lock().channels.open(request, message_type);
        active.insert(key, shared.clone());
        drop(active);
        let running = self.clone().run(key, shared.clone());
        self.tasks.spawn("shared subscription", running);
        RecvChannel { shared, id }
    }

    async fn run(self, key: ReceiverKey, shared: Arc<SharedReceiver>) {
        let failure = crate::select! {
            () = shared.unused.cancelled() => None,
            result = self.connect(key.0, &shared) => result.err(),
        };
        let mut active = self.active.lock().ignore_poison();
        if active.get(&key).is_some_and(|it| Arc::ptr_eq(it, &shared)) {
            active.remove(&key);
        }
        drop(active);
        // A channel that has not received its end marker is incomplete.
        let failure = failure.unwrap_or_else(|| StreamError::Reset(CloseCode::CANCELLED).into());
        shared.notify_all(|state| state.failure = Some(failure));
    }

    /// Connects to the producer, and runs the subscription until its stream ends.
    async fn connect(&self, peer: PeerId, shared: &SharedReceiver) -> Result<(), LinkError> {
        let guard = Arc::new(self.connections.guard(peer, STREAMS_ALPN).await?);
        shared.notify_all(|state| state.guard = Some(guard.clone()));
        let (mut send, recv) = guard.connection().open().await?;
        let writing = async {
            // A producer that no longer reads requests may still have frames in flight.
            let _ = shared.write(&mut send, guard.wire_version()).await;
            std::future::pending().await
        };
        let result = crate::select! {
            result = writing => result,
            result = shared.read(FrameReader::new(recv, FRAME_LEN_MAX)) => result,
        };
        result.inspect_err(|error| {
            if !matches!(error, LinkError::Stream(_)) {
                guard.report_violation(error);
            }
        })
    }
}

/// Changes the channels, unlocks them, and wakes the subscription's task if it has new work.
fn update<T>(
    mut state: MutexGuard<'_, SharedReceiverState>,
    change: impl FnOnce(&mut Demultiplexer) -> T,
) -> T {
    let had_room = state.channels.has_room();
    let result = change(&mut state.channels);
    let has_work = state.channels.has_requests() || state.channels.has_room() != had_room;
    let task = state.task.take_if(|_| has_work);
    drop(state);
    task.into_iter().for_each(Waker::wake);
    result
}

impl SharedReceiver {
    fn lock(&self) -> MutexGuard<'_, SharedReceiverState> {
        self.state.lock().ignore_poison()
    }

    fn notify_all(&self, change: impl FnOnce(&mut SharedReceiverState)) {
        let mut state = self.lock();
        change(&mut state);
        let readers = std::mem::take(&mut state.readers);
        drop(state);
        readers.into_values().for_each(Waker::wake);
    }

    /// Waits in the subscription's task until `is_met` holds.
    async fn until(&self, is_met: fn(&Demultiplexer) -> bool) {
        poll_fn(|cx| {
            let mut state = self.lock();
            if is_met(&state.channels) {
                return Poll::Ready(());
            }
            state.task = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    async fn write(
        &self,
        send: &mut Box<dyn SendStream>,
        version: WireVersion,
    ) -> Result<(), LinkError> {
        loop {
            self.until(Demultiplexer::has_requests).await;
            let mut frames = BytesMut::new();
            while frames.len() < SEGMENT_LEN
                && let Some(request) = self.lock().channels.poll_request(version)
            {
                encode_frame(&request, HANDSHAKE_LEN_MAX, &mut frames)?;
            }
            write_all(send, &mut frames.freeze()).await?;
        }
    }

    async fn read(&self, mut frames: FrameReader) -> Result<(), LinkError> {
        let mut wakers = Vec::new();
        loop {
            for _ in 0..FRAMES_PER_TURN {
                self.until(Demultiplexer::has_room).await;
                let frame = match poll_fn(|cx| frames.poll_next_in_chunks(cx)).await {
                    Ok(Some(frame)) => frame,
                    Ok(None) => return Ok(()),
                    Err(FrameReadError::Stream(error)) => return Err(error.into()),
                    Err(FrameReadError::Frame(error)) => return Err(error.into()),
                    Err(FrameReadError::Truncated) => return Err(LinkError::Truncated),
                };
                let mut state = self.lock();
                state.frames += 1;
                let SharedReceiverState {
                    channels, readers, ..
                } = &mut *state;
                let received = channels.receive(frame, |id| wakers.extend(readers.remove(&id)));
                // The frame may have paused a channel, which requires a request.
                update(state, |_| ());
                wakers.drain(..).for_each(Waker::wake);
                received.map_err(|error| LinkError::Violation(error.to_string()))?;
            }
            yield_now().await;
        }
    }
}

impl RecvChannel {
    /// Waits until the node is connected to the producer.
    pub(super) async fn connected(&self) -> Result<Arc<ConnectionGuard>, LinkError> {
        poll_fn(|cx| {
            let mut state = self.shared.lock();
            match &state.guard {
                Some(guard) => Poll::Ready(Ok(guard.clone())),
                None => self.wait(&mut state, cx).map(Err),
            }
        })
        .await
    }

    /// Polls for the next frame. The frames that have arrived precede any error.
    pub(super) fn poll_next(&self, cx: &Context<'_>) -> Poll<Result<ChannelFrame, LinkError>> {
        let mut state = self.shared.lock();
        if !state.channels.has_frames(self.id) {
            return self.wait(&mut state, cx).map(Err);
        }
        let frame = update(state, |channels| channels.take(self.id));
        frame.map_or(Poll::Pending, |frame| Poll::Ready(Ok(frame)))
    }

    /// Returns the failure of the subscription, or registers the reader for the next change.
    fn wait(&self, state: &mut SharedReceiverState, cx: &Context<'_>) -> Poll<LinkError> {
        if let Some(failure) = &state.failure {
            return Poll::Ready(failure.clone());
        }
        state.readers.insert(self.id, cx.waker().clone());
        Poll::Pending
    }

    /// Returns the number of frames that all channels of the subscription have received.
    pub(super) fn shared_progress(&self) -> u64 {
        self.shared.lock().frames
    }

    /// Sends `report` to the producer.
    pub(super) fn report(&self, report: ReadState) {
        update(self.shared.lock(), |channels| {
            channels.report(self.id, report);
        });
    }

    /// Requests the end of the channel after the messages that the producer has queued for it.
    pub(super) fn leave(&self) {
        update(self.shared.lock(), |channels| channels.leave(self.id));
    }
}

impl Drop for RecvChannel {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        let _reader = state.readers.remove(&self.id);
        let is_unused = update(state, |channels| {
            channels.close(self.id);
            channels.is_empty()
        });
        if is_unused {
            self.shared.unused.cancel();
        }
    }
}
