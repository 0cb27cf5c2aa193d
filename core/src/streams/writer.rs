//! The task that writes to one consumer and detects when it leaves.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::streams::egress::Egress;
use smalti_messaging::streams::history::Replay;
use smalti_messaging::streams::producer::{Input, NextBatch, SubscriptionId};
use smalti_messaging::streams::segment::marker;
use smalti_messaging::streams::sharing::ChannelState;
use smalti_messaging::streams::{Criteria, Marker, ProducerPosition, Reply, SubscriptionRefusal};
use tokio::sync::mpsc;

use super::fanout::BATCH_LEN;
use super::folding::{FoldSnapshot, Folding};
use super::request::Event;
use super::shared::ProducerCore;
use super::shared_sender::SendChannel;
use super::subscription_table::SubscriptionCounters;
use crate::runtime::coop::yield_now;
use crate::runtime::{TimeSource, oneshot};

/// The timeout for sending a state to a view.
const STATE_TIMEOUT: Duration = Duration::from_secs(120);

/// The parameters of an accepted subscription.
pub(super) struct AcceptedSubscription {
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
    pub(super) channel: Arc<SendChannel>,
    pub(super) events: mpsc::Sender<Event>,
}

/// Waits until a consumer on the waiting list is accepted, and then serves it. Returns early if the
/// consumer leaves or the worker ends its channel.
pub(super) async fn wait(
    channel: &SendChannel,
    accepted: oneshot::ReplyReceiver<AcceptedSubscription>,
) {
    let accepted = crate::select! {
        () = channel.leaving() => return channel.end(CloseCode::STREAM_ENDED),
        accepted = accepted => accepted,
    };
    if let Ok(subscription) = accepted {
        serve(&subscription).await;
    }
}

/// Writes to a consumer until either side ends the subscription.
pub(super) async fn serve(subscription: &AcceptedSubscription) {
    let id = subscription.id;
    let channel = &subscription.channel;
    // Sending fails only if the producer has ended.
    let report = async |input| drop(subscription.events.send(Event::Input(input)).await);
    let watching = async {
        let mut known = ChannelState::default();
        while let Some(state) = channel.changed(known).await {
            if state.report != known.report {
                report(Input::Reported(id, state.report)).await;
            }
            if state.is_leaving && !known.is_leaving {
                report(Input::Leave(id)).await;
            }
            known = state;
        }
    };
    let writing = async {
        let code = write(subscription, channel).await;
        if code != CloseCode::STREAM_ENDED {
            return channel.end(code);
        }
        // Safety: the transport can hold minutes of messages, which a shutdown would discard after
        // `close` has returned. The subscription therefore lasts until they have arrived.
        channel.finish();
        std::future::pending::<()>().await;
    };
    let input = crate::select! {
        () = watching => if channel.is_lost() { Input::Lost(id) } else { Input::Ended(id) },
        () = writing => Input::Lost(id),
    };
    report(input).await;
}

/// Writes messages until the producer ends or the consumer has unsubscribed gracefully, and returns
/// the close code.
async fn write(subscription: &AcceptedSubscription, channel: &SendChannel) -> CloseCode {
    let core = &subscription.core;
    let mut accepted = subscription.start;
    let mut snapshot = None;
    if let Some(folding) = &subscription.folding {
        let folding = folding.clone();
        let fanout = core.fanout.clone();
        let Some(taken) = folding
            .begin(fanout, &**core.tasks.runtime(), subscription.id)
            .await
        else {
            channel.reply(Reply::Refused(SubscriptionRefusal::NoState));
            return CloseCode::STREAM_ENDED;
        };
        accepted.next = taken.next;
        snapshot = Some(taken);
    }
    let age = core.tasks.runtime().now().since(core.created_at);
    channel.reply(Reply::Accepted(accepted, core.schema, age));
    let mut sending = SubscriptionSender {
        subscription,
        egress: core.max_egress.map(Egress::new),
    };
    if let Some(snapshot) = snapshot {
        let sent = sending.state(snapshot);
        let sent = core.tasks.timeout(STATE_TIMEOUT, "state", sent);
        if sent.await.is_none() {
            return CloseCode::TIMED_OUT;
        }
    }
    if subscription.lacks_history {
        let end = accepted.next;
        let until = Marker::Until { end, is_live: true };
        sending.send_marker(end, &until).await;
    }
    sending.messages().await;
    CloseCode::STREAM_ENDED
}

/// The sending half of an accepted subscription.
struct SubscriptionSender<'a> {
    subscription: &'a AcceptedSubscription,
    egress: Option<Egress>,
}

impl SubscriptionSender<'_> {
    /// Sends a state in chunks, so that framing needs little additional memory.
    async fn state(&mut self, snapshot: FoldSnapshot) {
        let mut state = snapshot.state.clone();
        let next = snapshot.next;
        let mut is_last = false;
        while !is_last {
            let chunk = state.split_to(state.len().min(BATCH_LEN));
            is_last = state.is_empty();
            self.send_marker(next, &Marker::State { chunk, is_last })
                .await;
        }
    }

    async fn send_marker(&mut self, first: u64, control: &Marker) {
        let frame = marker(first, control);
        let len = frame.len();
        self.chunks(&mut vec![frame], len).await;
    }

    /// Sends messages until the subscription ends.
    async fn messages(&mut self) {
        let subscription = self.subscription;
        let core = &subscription.core;
        let burst_len = self.egress.as_ref().map_or(usize::MAX, Egress::burst_len);
        let limit = burst_len.min(BATCH_LEN);
        let mut replay = Replay::new(subscription.criteria.clone(), core.selects);
        let mut chunks = Vec::new();
        loop {
            let taken = poll_fn(|cx| {
                core.fanout
                    .update(|it| it.poll_take(subscription.id, cx.waker(), limit, &mut chunks))
            });
            let messages = match taken.await {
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
                NextBatch::End => return,
            };
            let len = chunks.iter().map(Bytes::len).sum();
            subscription.counters.add(messages, len);
            self.chunks(&mut chunks, len).await;
        }
    }

    /// Writes `chunks`, which total `len` bytes, and then waits for the egress limit.
    async fn chunks(&mut self, chunks: &mut Vec<Bytes>, len: usize) {
        let runtime = self.subscription.core.tasks.runtime();
        self.subscription.channel.write(chunks).await;
        if let Some(egress) = &mut self.egress {
            egress.spend(TimeSource::now(&**runtime), len);
            runtime.sleep_until(egress.ready_at(), "egress").await;
        }
    }
}
