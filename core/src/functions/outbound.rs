//! The caller's end of the shared streams, of which a node has one for each peer that it calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::{Duration, Instant};
use smalti_messaging::functions::{Call, CallId, Message, Response};
use tokio::sync::Notify;

use super::attempt::CallStream;
use super::call::FunctionProtocol;
use crate::connections::{ConnectionGuard, Connections, LinkError};
use crate::runtime::oneshot;
use crate::task::timer::Timer;
use crate::task::{Tasks, optional};
use crate::tickets::Gate;

/// A stream ends if no call has used it for between one and two of these intervals.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The size in bytes at which a write takes no further call. Later calls can still be withdrawn.
const BATCH_LEN: usize = 64 << 10;
/// The size in bytes of the unwritten calls at which a further call counts as not sent yet.
const BACKLOG_LEN: usize = 1 << 20;
/// The estimated size of a call in addition to its request, in bytes.
const HEADER_LEN: usize = 128;

/// The end of a call's use of its shared stream.
pub(super) enum SharedOutcome {
    Answered(Response, Bytes),
    /// The responses follow on this stream.
    Moved(Box<CallStream>),
    /// The handler has not read the call, and never will.
    Unread,
}

struct UnwrittenCall {
    call: Box<Call>,
    deadline: Instant,
    request: Bytes,
    gate: Option<Gate>,
    /// Dropped when the call leaves the queue.
    _written: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
struct StreamState {
    unwritten: BTreeMap<CallId, UnwrittenCall>,
    /// The estimated size of the unwritten calls.
    unwritten_len: usize,
    /// All calls without an outcome. If a sender is dropped, the outcome is unknown. The second
    /// sender belongs to the task that fetches the responses.
    calls: BTreeMap<CallId, (oneshot::Sender<SharedOutcome>, Option<oneshot::Sender<()>>)>,
    cancelled: Vec<CallId>,
    is_open: bool,
    /// Whether the stream takes no further calls.
    is_closing: bool,
    is_used: bool,
    changed: Arc<Notify>,
}

impl StreamState {
    fn take_unwritten(&mut self, id: CallId) -> Option<UnwrittenCall> {
        let call = self.unwritten.remove(&id)?;
        self.unwritten_len -= HEADER_LEN + call.request.len();
        Some(call)
    }

    fn complete(&mut self, id: CallId, outcome: SharedOutcome) {
        // A call that is unknown has been cancelled.
        if !self.unwritten.contains_key(&id)
            && let Some((call, _)) = self.calls.remove(&id)
        {
            let _ = call.send(outcome);
        }
    }

    /// Ends the unwritten calls and those from `unread` on, which the router may send again.
    fn close(&mut self, unread: CallId) {
        let unwritten = std::mem::take(&mut self.unwritten);
        let first = unwritten.keys().next().map_or(unread, |id| unread.min(*id));
        for (_, (call, _)) in self.calls.split_off(&first) {
            let _ = call.send(SharedOutcome::Unread);
        }
        (self.is_closing, self.unwritten_len) = (true, 0);
    }
}

/// Identifies a stream by its peer and its first call.
type StreamKey = (PeerId, CallId);

#[derive(Default)]
struct SharedStreams {
    all: BTreeMap<StreamKey, StreamState>,
    next_id: CallId,
}

/// The shared streams of a node's callers.
pub(super) struct Outbound {
    tasks: Tasks,
    connections: Connections,
    streams: Mutex<SharedStreams>,
}

impl Outbound {
    pub(super) fn new(tasks: Tasks, connections: Connections) -> Arc<Self> {
        Arc::new(Self {
            tasks,
            connections,
            streams: Mutex::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, SharedStreams> {
        self.streams.lock().ignore_poison()
    }

    fn with<T: Default>(&self, key: StreamKey, change: impl FnOnce(&mut StreamState) -> T) -> T {
        self.lock()
            .all
            .get_mut(&key)
            .map(change)
            .unwrap_or_default()
    }

    /// Queues a call on the stream to `peer`, and opens that stream if there is none.
    pub(super) fn start(
        self: &Arc<Self>,
        (peer, gate): (PeerId, Option<Gate>),
        call: Box<Call>,
        deadline: Instant,
        request: Bytes,
    ) -> SharedCall {
        let mut streams = self.lock();
        let id = streams.next_id;
        streams.next_id += 1;
        let current = streams
            .all
            .range((peer, 0)..=(peer, CallId::MAX))
            .next_back()
            .filter(|(_, it)| !it.is_closing);
        let key = current.map_or((peer, id), |(key, _)| *key);
        let stream = streams.all.entry(key).or_default();
        // Most calls are written immediately, and need no notification of that.
        let must_wait = !stream.is_open || stream.unwritten_len >= BACKLOG_LEN;
        let (_written, written) = must_wait.then(oneshot::channel).unzip();
        let (sender, outcome) = oneshot::channel();
        if stream.unwritten.is_empty() {
            stream.changed.notify_one();
        }
        stream.unwritten_len += HEADER_LEN + request.len();
        (stream.unwritten).insert(
            id,
            UnwrittenCall {
                call,
                deadline,
                request,
                gate,
                _written,
            },
        );
        stream.calls.insert(id, (sender, None));
        stream.is_used = true;
        drop(streams);
        if key.1 == id {
            let driver = StreamDriver {
                outbound: self.clone(),
                key,
            };
            self.tasks.spawn("shared stream of calls", driver.run());
        }
        SharedCall {
            outbound: self.clone(),
            key,
            id,
            written,
            outcome,
            is_unread: None,
        }
    }
}

/// A call on a shared stream. Dropping it cancels the call.
pub(super) struct SharedCall {
    outbound: Arc<Outbound>,
    key: StreamKey,
    id: CallId,
    /// Ends when the call leaves the queue, if the stream is being opened or has a backlog.
    pub(super) written: Option<oneshot::ReplyReceiver<()>>,
    outcome: oneshot::ReplyReceiver<SharedOutcome>,
    /// Whether the handler cannot have started the call, once the call has left the stream.
    is_unread: Option<bool>,
}

impl SharedCall {
    /// Waits for the outcome, which is `None` if the stream is lost. Cancel safe.
    pub(super) async fn outcome(&mut self) -> Option<SharedOutcome> {
        if self.is_unread.is_some() {
            return None;
        }
        let outcome = (&mut self.outcome).await.ok();
        self.is_unread = Some(matches!(outcome, Some(SharedOutcome::Unread)));
        outcome
    }

    /// Removes the call if it has not been written, and returns whether it did so.
    pub(super) fn take_back(&self) -> bool {
        let is_unwritten = |stream: &mut StreamState| {
            stream.take_unwritten(self.id).is_some() && stream.calls.remove(&self.id).is_some()
        };
        self.outbound.with(self.key, is_unwritten)
    }

    /// Cancels the call, and returns whether the handler cannot have started it.
    pub(super) fn withdraw(&mut self) -> bool {
        *self.is_unread.get_or_insert_with(|| {
            let is_unwritten = self.outbound.with(self.key, |stream| {
                let is_unwritten = stream.take_unwritten(self.id).is_some();
                if stream.calls.remove(&self.id).is_some() && !is_unwritten {
                    stream.cancelled.push(self.id);
                    stream.changed.notify_one();
                }
                is_unwritten
            });
            is_unwritten || matches!(self.outcome.inner().try_recv(), Ok(SharedOutcome::Unread))
        })
    }
}

impl Drop for SharedCall {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// The task of one stream. Dropping it ends the stream's calls.
struct StreamDriver {
    outbound: Arc<Outbound>,
    key: StreamKey,
}

impl StreamDriver {
    async fn run(self) {
        crate::select! {
            result = self.exchange() => if let Err(error) = result {
                tracing::debug!(peer = %self.key.0.short(), %error, "lost a shared stream of calls");
            },
            () = self.idle() => {},
        }
    }

    async fn idle(&self) {
        let runtime = self.outbound.tasks.runtime();
        let mut timer = Timer::new(runtime.clone());
        let is_needed = |stream: &mut StreamState| {
            let is_needed = std::mem::take(&mut stream.is_used) || !stream.calls.is_empty();
            stream.is_closing |= !is_needed;
            is_needed
        };
        while self.outbound.with(self.key, is_needed) {
            timer
                .until(Some((
                    runtime.now() + IDLE_INTERVAL,
                    "idle stream of calls",
                )))
                .await;
        }
    }

    /// Opens the stream of a call that has moved, even if the application does not poll the call.
    fn fetch(&self, connection: &ConnectionGuard, id: CallId, token: u64) {
        let (outbound, key, connection) = (self.outbound.clone(), self.key, connection.clone());
        // Each call has at most one task, which ends if the call does.
        let (sender, ended) = oneshot::channel();
        let register = |stream: &mut StreamState| {
            let call = stream.calls.get_mut(&id);
            call.is_some_and(|(_, fetch)| fetch.is_none() && fetch.replace(sender).is_none())
        };
        if outbound.with(key, register) {
            self.outbound.tasks.spawn("fetch a reply", async move {
                let fetched = crate::select! {
                    _ = ended => return,
                    fetched = CallStream::fetch(&connection, token) => fetched,
                };
                let lost = |_| SharedOutcome::Answered(Response::Aborted, Bytes::new());
                let outcome = fetched.map_or_else(lost, SharedOutcome::Moved);
                outbound.with(key, |stream| stream.complete(id, outcome));
            });
        }
    }

    async fn exchange(&self) -> Result<(), LinkError> {
        let (
            Outbound {
                tasks, connections, ..
            },
            key,
        ) = (&*self.outbound, self.key);
        let link = connections.open::<FunctionProtocol>(key.0).await?;
        let (connection, (mut sender, mut receiver)) = (link.guard().clone(), link.split());
        sender.queue(&Message::Share)?;
        let changed = self.outbound.with(key, |stream| {
            stream.is_open = true;
            stream.changed.clone()
        });
        let mut has_work = true;
        let unread = loop {
            let is_writing = sender.unsent() > 0;
            crate::select! {
                message = receiver.recv() => match message?.ok_or(LinkError::NoResponse { peer: key.0 })? {
                    Message::Answer { id, response, payload } if response != Response::Item => {
                        let outcome = SharedOutcome::Answered(response, payload);
                        self.outbound.with(key, |stream| stream.complete(id, outcome));
                    }
                    Message::Moved { id, token } => self.fetch(&connection, id, token),
                    Message::Closed { unread } => break unread,
                    _ => {
                        let error = "unexpected message on a shared stream of calls".to_owned();
                        return Err(receiver.violation(LinkError::Violation(error)));
                    }
                },
                flushed = optional(is_writing.then(|| sender.flush())) => flushed?,
                () = optional((has_work && !is_writing).then(|| std::future::ready(()))) => {
                    let now = tasks.runtime().now();
                    let take = |it: &mut StreamState| (take_batch(it, key.0, now), !it.unwritten.is_empty());
                    let (batch, has_more) = self.outbound.with(key, take);
                    has_work = has_more;
                    batch.iter().try_for_each(|message| sender.queue(message))?;
                },
                () = changed.notified() => has_work = true,
            }
        };
        self.outbound.with(key, |stream| stream.close(unread));
        // The calls that have moved may not have read their first response yet.
        let runtime = tasks.runtime();
        runtime
            .sleep_until(runtime.now() + IDLE_INTERVAL, "closed stream of calls")
            .await;
        Ok(())
    }
}

/// Returns the next messages to write. Their calls then count as possibly started.
fn take_batch(stream: &mut StreamState, peer: PeerId, now: Instant) -> Vec<Message> {
    let mut batch = Vec::from_iter(stream.cancelled.drain(..).map(Message::Cancel));
    let end = stream.unwritten_len.saturating_sub(BATCH_LEN);
    while stream.unwritten_len > end
        && let Some(&id) = stream.unwritten.keys().next()
        && let Some(UnwrittenCall {
            mut call,
            deadline,
            request,
            gate,
            ..
        }) = stream.take_unwritten(id)
    {
        // Safety: the application may not have polled the call since it has become invalid.
        if now >= deadline || gate.is_some_and(|gate| gate.decision(&peer) != Some(true)) {
            stream.complete(id, SharedOutcome::Unread);
            continue;
        }
        call.left = deadline.since(now);
        batch.push(Message::Start { id, call, request });
    }
    batch
}

impl Drop for StreamDriver {
    fn drop(&mut self) {
        // The lock is held until the outcomes are sent, so that a withdrawal finds them.
        let mut streams = self.outbound.lock();
        if let Some(mut stream) = streams.all.remove(&self.key) {
            stream.close(CallId::MAX);
        }
    }
}
