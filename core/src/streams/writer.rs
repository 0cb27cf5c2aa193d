//! Writes to one consumer of a producer, and hears when it leaves.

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

/// How long a consumer may take for what the transport has when a producer ends: 1 MiB, at ten kilobytes a second.
const REST_TIMEOUT: Duration = Duration::from_secs(120);

/// How long a consumer may take for a state.
const STATE_TIMEOUT: Duration = Duration::from_secs(120);

/// What the worker and the writer of a subscription share.
#[derive(Default)]
pub(super) struct End {
    code: OnceLock<CloseCode>,
    /// Cancelled when the subscription has ended, or is to end.
    ended: CancellationToken,
    /// Whether it is sent no more for now, because it has been sent enough.
    held: AtomicBool,
    /// The bytes of segments that the transport has taken.
    moved: AtomicU64,
    /// The connection, once the consumer is served.
    connection: OnceLock<Arc<dyn Connection>>,
}

impl End {
    /// Ends the subscription; the consumer is told this.
    pub(super) fn with(&self, code: CloseCode) {
        // Only the first counts.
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

    /// The bytes that the transport has taken for the consumer.
    pub(super) fn moved(&self) -> u64 {
        self.moved.load(Ordering::Relaxed)
    }
}

/// What a consumer is served with.
pub(super) struct Grant {
    pub(super) tasks: Tasks,
    pub(super) core: Arc<Core>,
    pub(super) id: SubscriptionId,
    pub(super) origin: Origin,
    /// The present life of the producer.
    pub(super) instance: ProducerInstance,
    pub(super) criteria: Option<Criteria>,
    /// Whether the consumer has asked for messages of the past, and there are none.
    pub(super) has_no_past: bool,
    /// Where the state is that the consumer has asked for.
    pub(super) folding: Option<Arc<Folding>>,
    pub(super) counters: Arc<Counters>,
    pub(super) end: Arc<End>,
    pub(super) events: mpsc::Sender<Event>,
}

/// What becomes of a consumer that waits.
pub(super) enum Verdict {
    Accepted(Grant),
    Refused(SubscriptionRefusal),
    Ended(CloseCode),
}

/// Lets a consumer wait until it is decided whether it is served, or it leaves.
pub(super) async fn wait(
    mut request: Request,
    max: u64,
    decided: oneshot::Receiver<Verdict>,
    tasks: &Tasks,
) {
    let left = async {
        request.answer.reply(&Reply::Waiting { max }).await?;
        // It has been answered, so that others may ask.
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

/// Writes to a consumer until it leaves, or one of both ends.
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
            Err(error) => tracing::debug!(%error, "a consumer is gone"),
        },
    }
    if !has_all {
        // The producer ends without waiting for it. Without this the connection would be closed as unused, and the rest lost.
        let tasks = grant.tasks.clone();
        grant.tasks.spawn("rest of a stream", async move {
            let taken = poll_fn(|cx| answer.send.poll_stopped(cx));
            let _ = tasks.timeout(REST_TIMEOUT, "rest of a stream", taken).await;
            drop(lease);
        });
    }
    end.ended.cancel();
    // Fails only where the producer has ended.
    let _ = events.send(Event::Ended(id)).await;
}

/// Tells the worker when the consumer asks for the end. Apart from writing, so that this costs nothing while messages
/// flow.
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
            let error = "a consumer says nothing after it has subscribed".to_owned();
            lease.report_violation(&LinkError::Violation(error));
        }
        // The next write finds out.
        Err(_) => {}
    }
    // The connection is kept as long as the subscription.
    end.ended.cancelled().await;
}

/// Writes all that is sent until the producer ends, or what was there when the consumer asked for the end. Gives whether the consumer has
/// all of it by then; `false` where the transport still has some.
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

/// The way to a consumer that is accepted.
struct Sending<'a> {
    grant: &'a Grant,
    send: &'a mut Box<dyn SendStream>,
    egress: Option<Egress>,
}

impl Sending<'_> {
    /// Sends a state, in parts, so that it never takes much more room than it has.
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

    /// Sends messages until there will be no more.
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
                        // Nothing to write, so that only this tells that the consumer has left.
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
                    // What was kept is there at once, and may be much.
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

    /// Sends what there is, `len` bytes together, no faster than the consumer may be sent to.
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

/// Gives way to the executor's other tasks once.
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
