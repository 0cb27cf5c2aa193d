//! The tasks that write to one consumer and detect when it leaves.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::streams::egress::Egress;
use smalti_messaging::streams::history::{Index, Origin, Replay};
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::marker;
use smalti_messaging::streams::{Criteria, Marker, ProducerInstance, Reply, SubscriptionRefusal};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::answer::Answer;
use super::archive::Reader;
use super::fanout::{BATCH_LEN, Taken};
use super::folding::{Folding, Snapshot};
use super::request::{Event, FAREWELL_TIMEOUT, Request};
use super::roster::Counters;
use super::shared::Core;
use crate::connections::framed::{FrameReader, write_chunks};
use crate::connections::{Lease, LinkError};
use crate::runtime::{Clock, Connection, SendStream, StreamError};
use crate::task::Tasks;

/// The time that a consumer has to receive the data in the transport's buffers after the producer
/// has ended. It allows for 1 MiB at 10 kB/s.
const REST_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for sending a state to a view.
const STATE_TIMEOUT: Duration = Duration::from_secs(120);

/// The state that the worker shares with the writer of a subscription.
#[derive(Default)]
pub(super) struct End {
    code: OnceLock<CloseCode>,
    /// Cancelled when the subscription has ended or must end.
    ended: CancellationToken,
    /// Whether the egress limit is currently delaying the writer.
    held: AtomicBool,
    /// The number of segment bytes that the transport has accepted.
    moved: AtomicU64,
    /// The connection, once the writer has started.
    connection: OnceLock<Arc<dyn Connection>>,
}

impl End {
    /// Ends the subscription with the given close code.
    pub(super) fn with(&self, code: CloseCode) {
        // Only the first code is used.
        let _ = self.code.set(code);
        self.ended.cancel();
    }

    pub(super) fn is_held(&self) -> bool {
        self.held.load(Ordering::Relaxed)
    }

    /// See [`Connection::drain_time`].
    pub(super) fn drain_time(&self) -> Duration {
        (self.connection.get()).map_or(Duration::ZERO, |connection| connection.drain_time())
    }

    /// Returns the number of bytes that the transport has accepted for the consumer.
    pub(super) fn moved(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }
}

/// The parameters of an accepted subscription.
pub(super) struct Grant {
    pub(super) tasks: Tasks,
    pub(super) core: Arc<Core>,
    pub(super) id: SubscriptionId,
    pub(super) origin: Origin,
    /// The current run of the producer.
    pub(super) instance: ProducerInstance,
    pub(super) criteria: Option<Criteria>,
    /// Whether the consumer requested past messages but the producer has no history.
    pub(super) has_no_past: bool,
    /// The folded state, if the consumer requested it.
    pub(super) folding: Option<Arc<Folding>>,
    pub(super) counters: Arc<Counters>,
    pub(super) end: Arc<End>,
    pub(super) events: mpsc::Sender<Event>,
}

/// The decision on a consumer that is on the waiting list.
pub(super) enum Verdict {
    Accepted(Grant),
    Refused(SubscriptionRefusal),
    Ended(CloseCode),
}

/// Holds a waiting consumer's request until the worker decides on it or the consumer leaves.
pub(super) async fn wait(
    mut request: Request,
    max: u64,
    decided: oneshot::Receiver<Verdict>,
    tasks: &Tasks,
) {
    let left = async {
        request.answer.reply(&Reply::Waiting { max }).await?;
        // The request has been answered, so it no longer counts towards the peer's budget.
        drop(request.permit.take());
        let (send, frames) = (&mut request.answer.send, &mut request.frames);
        poll_fn(|cx| {
            if frames.poll_next(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
            send.poll_stopped(cx).map_ok(|_| ())
        })
        .await
    };
    let decided = crate::select! {
        left = left => {
            let _: Result<(), StreamError> = left;
            return;
        },
        decided = decided => decided,
    };
    match decided {
        Ok(Verdict::Accepted(grant)) => serve(request, grant).await,
        Ok(Verdict::Refused(refusal)) => request.refuse(refusal, tasks).await,
        Ok(Verdict::Ended(code)) => request.answer.send.reset(code),
        Err(_) => request.answer.send.reset(CloseCode::CANCELLED),
    }
}

/// Writes to a consumer until either side ends the subscription.
pub(super) async fn serve(request: Request, grant: Grant) {
    let Request {
        lease,
        mut answer,
        frames,
        permit,
        ..
    } = request;
    drop(permit);
    let (id, end, events) = (grant.id, grant.end.clone(), grant.events.clone());
    end.connection.get_or_init(|| lease.connection().clone());
    grant.tasks.spawn(
        "stream leave",
        hear(id, frames, lease.clone(), end.clone(), events.clone()),
    );
    let mut has_all = true;
    crate::select! {
        () = end.ended.cancelled() => {
            answer.send.reset(end.code.get().copied().unwrap_or(CloseCode::CANCELLED));
        },
        result = write(&grant, &mut answer) => match result {
            Ok(taken) => has_all = taken,
            Err(error) => tracing::debug!(%error, "failed to write to a consumer"),
        },
    }
    if !has_all {
        // The producer does not wait for this consumer. Hold the connection, which would otherwise
        // be closed as unused and lose the buffered data.
        let tasks = grant.tasks.clone();
        grant.tasks.spawn("stream linger", async move {
            let taken = poll_fn(|cx| answer.send.poll_stopped(cx));
            let _ = tasks.timeout(REST_TIMEOUT, "stream linger", taken).await;
            drop(lease);
        });
    }
    end.ended.cancel();
    // Sending fails only if the producer has ended.
    let _ = events.send(Event::Ended(id)).await;
}

/// Notifies the worker when the consumer unsubscribes gracefully. This is a separate task, so that
/// it adds no overhead to writing.
async fn hear(
    id: SubscriptionId,
    mut frames: FrameReader,
    lease: Arc<Lease>,
    end: Arc<End>,
    events: mpsc::Sender<Event>,
) {
    let heard = crate::select! {
        () = end.ended.cancelled() => return,
        heard = frames.next() => heard,
    };
    match heard {
        Ok(None) => {
            let _ = events.send(Event::Leave(id)).await;
        }
        Ok(Some(_)) => {
            let error = "the consumer sent data after subscribing".to_owned();
            lease.report_violation(&LinkError::Violation(error));
        }
        // The next write detects the error.
        Err(_) => {}
    }
    // Hold the connection until the subscription ends.
    end.ended.cancelled().await;
}

/// Writes messages until the producer ends or the consumer has unsubscribed gracefully. Returns
/// `false` if the transport still has unacknowledged data.
async fn write(grant: &Grant, answer: &mut Answer) -> Result<bool, StreamError> {
    let core = &grant.core;
    let mut accepted = grant.origin.place;
    let mut snapshot = None;
    if let Some(folding) = &grant.folding {
        let (folding, fanout) = (folding.clone(), core.fanout.clone());
        let Some(taken) = folding.begin(fanout, &*core.runtime, grant.id).await else {
            answer
                .reply(&Reply::Refused(SubscriptionRefusal::NoState))
                .await?;
            answer.send.finish();
            return Ok(true);
        };
        accepted.next = taken.next;
        snapshot = Some(taken);
    }
    answer.reply(&Reply::Accepted(accepted)).await?;
    let mut sending = Sending {
        grant,
        send: &mut answer.send,
        egress: core.max_egress.map(Egress::new),
    };
    if let Some(snapshot) = snapshot {
        let sent = sending.state(snapshot);
        let sent = grant.tasks.timeout(STATE_TIMEOUT, "state", sent).await;
        sent.ok_or(StreamError::Closed)??;
    }
    if grant.has_no_past {
        let end = accepted.next;
        let told = Marker::Until { end, is_live: true };
        sending.say(end, &told).await?;
    }
    sending.messages().await?;
    answer.send.finish();
    let taken = poll_fn(|cx| answer.send.poll_stopped(cx));
    let taken = grant
        .tasks
        .timeout(FAREWELL_TIMEOUT, "end of a stream", taken);
    Ok(taken.await.is_some())
}

/// The sending half of an accepted subscription.
struct Sending<'a> {
    grant: &'a Grant,
    send: &'a mut Box<dyn SendStream>,
    egress: Option<Egress>,
}

impl Sending<'_> {
    /// Sends a state in chunks, so that framing needs little additional memory.
    async fn state(&mut self, snapshot: Snapshot) -> Result<(), StreamError> {
        let (mut state, next) = (snapshot.state.clone(), snapshot.next);
        let mut is_last = false;
        while !is_last {
            let part = state.split_to(state.len().min(BATCH_LEN));
            is_last = state.is_empty();
            self.say(next, &Marker::State { part, is_last }).await?;
        }
        Ok(())
    }

    async fn say(&mut self, first: u64, said: &Marker) -> Result<(), StreamError> {
        let frame = marker(first, said);
        let len = frame.len();
        self.chunks(&mut vec![frame], len).await
    }

    /// Sends messages until the subscription ends.
    async fn messages(&mut self) -> Result<(), StreamError> {
        let grant = self.grant;
        let core = &grant.core;
        let burst_len = self.egress.as_ref().map_or(usize::MAX, Egress::burst_len);
        let limit = burst_len.min(BATCH_LEN);
        let mut reader = Reader::default();
        let mut replay = Replay::new(
            grant.origin,
            grant.instance,
            core.message_type.clone(),
            grant.criteria.clone(),
            core.selects,
        );
        let mut chunks = Vec::new();
        loop {
            let taken =
                poll_fn(
                    |cx| match core.fanout.poll_take(cx, grant.id, limit, &mut chunks) {
                        Poll::Ready(taken) => Poll::Ready(Ok(taken)),
                        // An idle writer can detect only in this way that the consumer has left.
                        Poll::Pending => self.send.poll_stopped(cx).map(|it| Err(left(it))),
                    },
                );
            let messages = match taken.await? {
                Taken::Segments(messages) => messages,
                Taken::Kept {
                    from,
                    messages,
                    live,
                } => {
                    // Yield to the executor, because the history is always ready and may be large.
                    let_others_run().await;
                    let index = core.archive.as_ref().and_then(|archive| archive.index());
                    let run = index.as_deref().and_then(Index::current_run);
                    replay.convert_buffered(run, from, live, messages, &mut chunks)
                }
                Taken::Stored(offset) => {
                    let Some(archive) = &core.archive else {
                        return Ok(());
                    };
                    let found = archive.read(&mut reader, offset, limit).await;
                    let (messages, next) = replay.push_stored(offset, found, &mut chunks);
                    core.fanout.read_up_to(grant.id, next);
                    messages
                }
                Taken::End => return Ok(()),
            };
            let len = chunks.iter().map(Bytes::len).sum();
            grant.counters.add(messages, len);
            self.chunks(&mut chunks, len).await?;
        }
    }

    /// Writes `chunks`, which total `len` bytes, and then waits for the egress limit.
    async fn chunks(&mut self, chunks: &mut Vec<Bytes>, len: usize) -> Result<(), StreamError> {
        let (end, runtime) = (&self.grant.end, &self.grant.core.runtime);
        let moved = |len| _ = end.moved.fetch_add(len as u64, Ordering::Relaxed);
        write_chunks(self.send, chunks, moved).await?;
        chunks.clear();
        let Some(egress) = &mut self.egress else {
            return Ok(());
        };
        egress.spend(Clock::now(&**runtime), len);
        end.held.store(true, Ordering::Relaxed);
        crate::select! {
            stopped = poll_fn(|cx| self.send.poll_stopped(cx)) => return Err(left(stopped)),
            () = runtime.sleep_until(egress.ready_at(), "egress") => (),
        }
        end.held.store(false, Ordering::Relaxed);
        Ok(())
    }
}

/// Yields to the executor once.
async fn let_others_run() {
    let mut has_waited = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn left(stopped: Result<Option<CloseCode>, StreamError>) -> StreamError {
    match stopped {
        Ok(code) => StreamError::Stopped(code.unwrap_or(CloseCode::NONE)),
        Err(error) => error,
    }
}
