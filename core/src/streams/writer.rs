//! The tasks that write to one consumer and detect when it leaves.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use bytes::Bytes;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::streams::egress::Egress;
use smalti_messaging::streams::history::Replay;
use smalti_messaging::streams::producer::SubscriptionId;
use smalti_messaging::streams::segment::marker;
use smalti_messaging::streams::{Criteria, Marker, ProducerPosition, Reply, SubscriptionRefusal};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::fanout::{BATCH_LEN, NextBatch};
use super::folding::{FoldSnapshot, Folding};
use super::reply_writer::ReplyWriter;
use super::request::{CLOSE_TIMEOUT, Event, SubscriptionRequest};
use super::shared::ProducerCore;
use super::subscription_table::SubscriptionCounters;
use crate::connections::framed::{FrameReader, write_chunks};
use crate::connections::{ConnectionGuard, LinkError};
use crate::runtime::{Connection, SendStream, StreamError, TimeSource, oneshot};
use crate::task::Tasks;

/// The time that a consumer has to receive the data in the transport's buffers after the producer
/// has ended. It allows for 1 MiB at 10 kB/s.
const LINGER_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for sending a state to a view.
const STATE_TIMEOUT: Duration = Duration::from_secs(120);

/// The state that the worker shares with the writer of a subscription.
#[derive(Default)]
pub(super) struct WriterControl {
    code: OnceLock<CloseCode>,
    /// Cancelled when the subscription has ended or must end.
    ended: CancellationToken,
    /// Whether the egress limit is currently delaying the writer.
    throttled: AtomicBool,
    /// The number of segment bytes that the transport has accepted.
    bytes_sent: AtomicU64,
    /// The connection, once the writer has started.
    connection: OnceLock<Arc<dyn Connection>>,
}

impl WriterControl {
    /// Ends the subscription with the given close code.
    pub(super) fn close(&self, code: CloseCode) {
        // Only the first code is used.
        let _ = self.code.set(code);
        self.ended.cancel();
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.throttled.load(Ordering::Relaxed)
    }

    /// See [`Connection::drain_time`].
    pub(super) fn drain_time(&self) -> Duration {
        (self.connection.get()).map_or(Duration::ZERO, |connection| connection.drain_time())
    }

    /// Returns the number of bytes that the transport has accepted for the consumer.
    pub(super) fn bytes_sent(&self) -> u64 {
        self.bytes_sent.load(Ordering::Relaxed)
    }
}

/// The parameters of an accepted subscription.
pub(super) struct AcceptedSubscription {
    pub(super) tasks: Tasks,
    pub(super) core: Arc<ProducerCore>,
    pub(super) id: SubscriptionId,
    /// The position at which the subscription starts.
    pub(super) start: ProducerPosition,
    pub(super) criteria: Option<Criteria>,
    /// Whether the consumer requested past messages but the producer has no history.
    pub(super) lacks_history: bool,
    /// The folded state, if the consumer requested it.
    pub(super) folding: Option<Arc<Folding>>,
    pub(super) counters: Arc<SubscriptionCounters>,
    pub(super) end: Arc<WriterControl>,
    pub(super) events: mpsc::Sender<Event>,
}

/// The decision on a consumer that is on the waiting list.
pub(super) enum WaitlistDecision {
    Accepted(Box<AcceptedSubscription>),
    Refused(SubscriptionRefusal),
    Ended(CloseCode),
}

/// Holds a waiting consumer's request until the worker decides on it or the consumer leaves.
pub(super) async fn wait(
    mut request: SubscriptionRequest,
    max: u64,
    decided: oneshot::ReplyReceiver<WaitlistDecision>,
    tasks: &Tasks,
) {
    let left = async {
        request.reply_writer.reply(&Reply::Waiting { max }).await?;
        // The request has been answered, so it no longer counts towards the peer's budget.
        drop(request.permit.take());
        let (send, frames) = (&mut request.reply_writer.send, &mut request.frames);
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
        Ok(WaitlistDecision::Accepted(subscription)) => serve(request, *subscription).await,
        Ok(WaitlistDecision::Refused(refusal)) => request.refuse(refusal, tasks).await,
        Ok(WaitlistDecision::Ended(code)) => request.reply_writer.send.reset(code),
        Err(_) => request.reply_writer.send.reset(CloseCode::CANCELLED),
    }
}

/// Writes to a consumer until either side ends the subscription.
pub(super) async fn serve(request: SubscriptionRequest, subscription: AcceptedSubscription) {
    let SubscriptionRequest {
        guard,
        mut reply_writer,
        frames,
        permit,
        ..
    } = request;
    drop(permit);
    let (id, end, events) = (
        subscription.id,
        subscription.end.clone(),
        subscription.events.clone(),
    );
    end.connection.get_or_init(|| guard.connection().clone());
    subscription.tasks.spawn(
        "stream leave",
        watch_for_leave(id, frames, guard.clone(), end.clone(), events.clone()),
    );
    let mut is_acknowledged = true;
    crate::select! {
        () = end.ended.cancelled() => {
            reply_writer.send.reset(end.code.get().copied().unwrap_or(CloseCode::CANCELLED));
        },
        result = write(&subscription, &mut reply_writer) => match result {
            Ok(taken) => is_acknowledged = taken,
            Err(error) => tracing::debug!(%error, "failed to write to a consumer"),
        },
    }
    if !is_acknowledged {
        // The consumer has not acknowledged all data, and the producer ends without waiting for the
        // acknowledgement. A separate task therefore holds the connection open. Otherwise the
        // connection would be closed as unused, and the buffered data would be lost.
        let tasks = subscription.tasks.clone();
        subscription.tasks.spawn("stream linger", async move {
            let taken = poll_fn(|cx| reply_writer.send.poll_stopped(cx));
            let _ = tasks.timeout(LINGER_TIMEOUT, "stream linger", taken).await;
            drop(guard);
        });
    }
    end.ended.cancel();
    // Sending fails only if the producer has ended.
    let _ = events.send(Event::Ended(id)).await;
}

/// Notifies the worker when the consumer unsubscribes gracefully. This is a separate task, so that
/// it adds no overhead to writing.
async fn watch_for_leave(
    id: SubscriptionId,
    mut frames: FrameReader,
    guard: Arc<ConnectionGuard>,
    end: Arc<WriterControl>,
    events: mpsc::Sender<Event>,
) {
    let received = crate::select! {
        () = end.ended.cancelled() => return,
        received = frames.next() => received,
    };
    match received {
        Ok(None) => {
            let _ = events.send(Event::Leave(id)).await;
        }
        Ok(Some(_)) => {
            let error = "the consumer sent data after subscribing".to_owned();
            guard.report_violation(&LinkError::Violation(error));
        }
        // The next write detects the error.
        Err(_) => {}
    }
    // Hold the connection until the subscription ends.
    end.ended.cancelled().await;
}

/// Writes messages until the producer ends or the consumer has unsubscribed gracefully. Returns
/// `false` if the transport still has unacknowledged data.
async fn write(
    subscription: &AcceptedSubscription,
    reply_writer: &mut ReplyWriter,
) -> Result<bool, StreamError> {
    let core = &subscription.core;
    let mut accepted = subscription.start;
    let mut snapshot = None;
    if let Some(folding) = &subscription.folding {
        let (folding, fanout) = (folding.clone(), core.fanout.clone());
        let Some(taken) = folding.begin(fanout, &*core.runtime, subscription.id).await else {
            reply_writer
                .reply(&Reply::Refused(SubscriptionRefusal::NoState))
                .await?;
            reply_writer.send.finish();
            return Ok(true);
        };
        accepted.next = taken.next;
        snapshot = Some(taken);
    }
    reply_writer
        .reply(&Reply::Accepted(accepted, core.schema))
        .await?;
    let mut sending = SubscriptionSender {
        subscription,
        send: &mut reply_writer.send,
        egress: core.max_egress.map(Egress::new),
    };
    if let Some(snapshot) = snapshot {
        let sent = sending.state(snapshot);
        let sent = subscription
            .tasks
            .timeout(STATE_TIMEOUT, "state", sent)
            .await;
        sent.ok_or(StreamError::Closed)??;
    }
    if subscription.lacks_history {
        let end = accepted.next;
        let until = Marker::Until { end, is_live: true };
        sending.send_marker(end, &until).await?;
    }
    sending.messages().await?;
    reply_writer.send.finish();
    let taken = poll_fn(|cx| reply_writer.send.poll_stopped(cx));
    let taken = subscription
        .tasks
        .timeout(CLOSE_TIMEOUT, "end of a stream", taken);
    Ok(taken.await.is_some())
}

/// The sending half of an accepted subscription.
struct SubscriptionSender<'a> {
    subscription: &'a AcceptedSubscription,
    send: &'a mut Box<dyn SendStream>,
    egress: Option<Egress>,
}

impl SubscriptionSender<'_> {
    /// Sends a state in chunks, so that framing needs little additional memory.
    async fn state(&mut self, snapshot: FoldSnapshot) -> Result<(), StreamError> {
        let (mut state, next) = (snapshot.state.clone(), snapshot.next);
        let mut is_last = false;
        while !is_last {
            let chunk = state.split_to(state.len().min(BATCH_LEN));
            is_last = state.is_empty();
            self.send_marker(next, &Marker::State { chunk, is_last })
                .await?;
        }
        Ok(())
    }

    async fn send_marker(&mut self, first: u64, control: &Marker) -> Result<(), StreamError> {
        let frame = marker(first, control);
        let len = frame.len();
        self.chunks(&mut vec![frame], len).await
    }

    /// Sends messages until the subscription ends.
    async fn messages(&mut self) -> Result<(), StreamError> {
        let subscription = self.subscription;
        let core = &subscription.core;
        let burst_len = self.egress.as_ref().map_or(usize::MAX, Egress::burst_len);
        let limit = burst_len.min(BATCH_LEN);
        let mut replay = Replay::new(subscription.criteria.clone(), core.selects);
        let mut chunks = Vec::new();
        loop {
            let taken = poll_fn(|cx| {
                match core
                    .fanout
                    .poll_take(cx, subscription.id, limit, &mut chunks)
                {
                    Poll::Ready(taken) => Poll::Ready(Ok(taken)),
                    // An idle writer has no write that could fail, so it polls the stream to detect
                    // that the consumer has left.
                    Poll::Pending => self.send.poll_stopped(cx).map(|it| Err(left(it))),
                }
            });
            let messages = match taken.await? {
                NextBatch::Segments(messages) => messages,
                NextBatch::Buffered {
                    from,
                    messages,
                    live,
                } => {
                    // Yield to the executor, because the history is always ready and may be large.
                    yield_now().await;
                    replay.convert(from, live, messages, &mut chunks)
                }
                NextBatch::End => return Ok(()),
            };
            let len = chunks.iter().map(Bytes::len).sum();
            subscription.counters.add(messages, len);
            self.chunks(&mut chunks, len).await?;
        }
    }

    /// Writes `chunks`, which total `len` bytes, and then waits for the egress limit.
    async fn chunks(&mut self, chunks: &mut Vec<Bytes>, len: usize) -> Result<(), StreamError> {
        let (end, runtime) = (&self.subscription.end, &self.subscription.core.runtime);
        let bytes_sent = |len| _ = end.bytes_sent.fetch_add(len as u64, Ordering::Relaxed);
        write_chunks(self.send, chunks, bytes_sent).await?;
        chunks.clear();
        let Some(egress) = &mut self.egress else {
            return Ok(());
        };
        egress.spend(TimeSource::now(&**runtime), len);
        end.throttled.store(true, Ordering::Relaxed);
        crate::select! {
            stopped = poll_fn(|cx| self.send.poll_stopped(cx)) => return Err(left(stopped)),
            () = runtime.sleep_until(egress.ready_at(), "egress") => (),
        }
        end.throttled.store(false, Ordering::Relaxed);
        Ok(())
    }
}

/// Yields to the executor once.
async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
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
