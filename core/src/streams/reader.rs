//! The task that subscribes to one producer and reads its segments.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_discovery::EntryVersion;
use smalti_messaging::datum::serde_schema;
use smalti_messaging::streams::segment::{Progress, Segment};
use smalti_messaging::streams::sharing::ChannelFrame;
use smalti_messaging::streams::slow_consumers::{ReadState, StopDetector};
use smalti_messaging::streams::{
    Marker, MessageType, ProducerPosition, Reply, StartAt, Subscribe, SubscribeFrom,
    SubscriptionRefusal,
};

use super::folding::STATE_LEN_MAX;
use super::inbox::{ConsumerInbox, Delivery};
use super::shared_receiver::{RecvChannel, SharedReceivers};
use super::subscription::{ConsumerQueue, Event, Subscription};
use crate::connections::{ConnectionGuard, LinkError};
use crate::runtime::{StreamError, oneshot};
use crate::task::Tasks;

/// The time within which a connected producer must reply or send other frames.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of buffered bytes that may still reference the network packets in which they
/// arrived. Above this limit, segments are copied out of their packets. A reference keeps the whole
/// packet in memory, including the data of other streams.
const IN_PACKETS_MAX: usize = 2 << 20;

/// The maximum plausible latency of a message.
const DELAY_MAX: Duration = Duration::from_secs(3_600);

/// The reader of one subscription.
pub(super) struct SubscriptionReader {
    pub(super) tasks: Tasks,
    pub(super) receivers: SharedReceivers,
    pub(super) subscribe: Subscribe,
    pub(super) message_type: Option<MessageType>,
    pub(super) start_at: StartAt,
    /// The version of this node's tickets.
    pub(super) tickets: Option<EntryVersion>,
    /// The received chunks of a view's initial state.
    pub(super) state: BytesMut,
    pub(super) subscription: Arc<Subscription>,
    pub(super) inbox: Arc<ConsumerInbox>,
    pub(super) events: ConsumerQueue,
}

/// The reason why a subscription ended.
enum SubscriptionEnd {
    Refused(SubscriptionRefusal),
    /// The producer ended the subscription with this code.
    Code(CloseCode),
    Failed(LinkError),
}

impl From<LinkError> for SubscriptionEnd {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::Stream(StreamError::Reset(code)) => Self::Code(code),
            error => Self::Failed(error),
        }
    }
}

impl SubscriptionReader {
    pub(super) async fn run(&mut self) {
        let cancelled = self.subscription.cancelled.clone();
        let invalidated = self.subscription.invalidated.clone();
        let end = crate::select! {
            // The worker cancelled the subscription, so no event is needed.
            () = cancelled.cancelled() => return,
            () = invalidated.cancelled() => SubscriptionEnd::Code(CloseCode::STREAM_SCHEMA_DIFFERS),
            result = self.read() => match result {
                Ok(()) => return,
                Err(end) => end,
            },
        };
        let attempt = self.subscription.attempt;
        let event = match end {
            SubscriptionEnd::Refused(refusal) => Event::Refused { attempt, refusal },
            SubscriptionEnd::Code(code) => Event::Ended {
                attempt,
                code: Some(code),
            },
            SubscriptionEnd::Failed(error) => {
                let peer = self.subscription.peer;
                tracing::debug!(peer = %peer.short(), %error, "subscription failed");
                Event::Ended {
                    attempt,
                    code: None,
                }
            }
        };
        self.emit(event).await;
    }

    /// Subscribes, and reads until the subscription ends. Returns `Ok` if it was cancelled.
    async fn read(&mut self) -> Result<(), SubscriptionEnd> {
        let request = SubscribeFrom {
            subscribe: self.subscribe.clone(),
            start_at: self.start_at,
            tickets: self.tickets,
        };
        let peer = self.subscription.peer;
        let channel = self
            .receivers
            .open(peer, request, self.message_type.clone());
        let guard = channel.connected().await?;
        let _ = self.subscription.guard.set(guard.clone());
        let guard = &*guard;
        self.emit(Event::Connected(self.subscription.attempt)).await;
        let (accepted, age) = self.handshake(&channel, guard).await?;
        // The run must be set before the first message is delivered.
        let _ = self.subscription.instance.set(accepted.instance);
        self.inbox.begin(self.subscription.attempt, accepted);
        if self.subscription.cancelled.is_cancelled() {
            // The worker may have cancelled the subscription before `begin` registered it in the
            // inbox. The worker's call of `end` then had no effect, so repeat it here.
            self.inbox.end(self.subscription.attempt);
            return Ok(());
        }
        self.emit_and_flush(Event::Accepted {
            attempt: self.subscription.attempt,
            accepted,
            age,
        })
        .await;
        // An empty segment sets the consumer's position even if no message follows.
        self.put(&channel, Segment::empty(accepted.next)).await;
        let mut progress = Progress::new(accepted.next);
        let leave = self.subscription.leave.clone();
        let mut leave = pin!(leave.cancelled());
        let mut has_left = false;
        loop {
            let frame = poll_fn(|cx| {
                if !has_left && leave.as_mut().poll(cx).is_ready() {
                    has_left = true;
                    channel.leave();
                }
                channel.poll_next(cx)
            });
            self.take(&channel, frame.await?, &mut progress, guard)
                .await?;
        }
    }

    /// Processes a frame, and waits for capacity in the inbox.
    async fn take(
        &mut self,
        channel: &RecvChannel,
        frame: ChannelFrame,
        progress: &mut Progress,
        guard: &ConnectionGuard,
    ) -> Result<(), SubscriptionEnd> {
        let frame = match frame {
            ChannelFrame::Segment(frame) => frame,
            ChannelFrame::Marker(first, marker) => {
                return self
                    .handle_marker(channel, first, marker, progress, guard)
                    .await;
            }
        };
        let len = frame.remaining();
        let segment = if self.subscribe.criteria.is_some() {
            Segment::parse_selected(frame)
        } else {
            Segment::parse(frame)
        };
        let segment = segment.map_err(|error| violation(guard, &error))?;
        let count = segment.left();
        let sent = segment.at();
        let now = self.tasks.runtime().wall();
        let missing = progress
            .advance_over(&segment)
            .map_err(|error| violation(guard, &error))?;
        self.report_missing(missing).await?;
        self.put(channel, segment).await;
        let counters = &self.subscription.counters;
        counters.add(count.into(), len);
        // A latency outside this range indicates clock skew.
        if sent <= now && now.since(sent) < DELAY_MAX {
            counters.delayed(now.since(sent), count.into());
        }
        Ok(())
    }

    /// Handles a marker that applies from sequence number `first` on.
    async fn handle_marker(
        &mut self,
        channel: &RecvChannel,
        first: u64,
        marker: Marker,
        progress: &mut Progress,
        guard: &ConnectionGuard,
    ) -> Result<(), SubscriptionEnd> {
        let (end, is_live) = match marker {
            Marker::Until { end, is_live } => (end, is_live),
            Marker::State {
                chunk: part,
                is_last,
            } => {
                self.state.extend_from_slice(&part);
                if self.state.len() > STATE_LEN_MAX {
                    return Err(violation(guard, &"the state exceeds the maximum size"));
                }
                if is_last {
                    *self.subscription.state() = Some(self.state.split().freeze());
                    self.put(channel, Segment::empty(first)).await;
                }
                return Ok(());
            }
            Marker::End(code) => return Err(SubscriptionEnd::Code(code)),
            Marker::Recipients(_) | Marker::Reply(_) => {
                return Err(violation(guard, &"the producer repeated a handshake reply"));
            }
        };
        let missing = progress
            .skip(first, end)
            .map_err(|error| violation(guard, &error))?;
        self.report_missing(missing).await?;
        self.put(channel, Segment::empty(end)).await;
        if is_live {
            self.emit(Event::Live(self.subscription.attempt)).await;
        }
        Ok(())
    }

    /// Reports missing messages. A gap invalidates the state of a view, so its subscription ends
    /// and a new snapshot is requested.
    async fn report_missing(&self, messages: u64) -> Result<(), SubscriptionEnd> {
        if messages > 0 {
            let attempt = self.subscription.attempt;
            self.emit_and_flush(Event::Missing { attempt, messages })
                .await;
            if matches!(self.start_at, StartAt::State(_)) {
                return Err(SubscriptionEnd::Code(CloseCode::STREAM_TOO_SLOW));
            }
        }
        Ok(())
    }

    /// Pushes a segment into the inbox. While that is full, reports whether the application reads.
    async fn put(&self, channel: &RecvChannel, mut segment: Segment) {
        if self.inbox.bytes() + segment.len() > IN_PACKETS_MAX {
            segment.compact();
        }
        let from = self.subscription.clone();
        let mut delivery = Some(Delivery { segment, from });
        let attempt = self.subscription.attempt;
        let mut reported = ReadState::Reading;
        let watching = async {
            let runtime = self.tasks.runtime();
            let mut detector = StopDetector::new(runtime.now(), self.inbox.total_read());
            loop {
                runtime
                    .sleep_until(detector.check_at(), "check reads")
                    .await;
                let state = detector.check(runtime.now(), self.inbox.total_read());
                if std::mem::replace(&mut reported, state) != state {
                    channel.report(state);
                }
            }
        };
        crate::select! {
            () = poll_fn(|cx| self.inbox.poll_push(cx, attempt, &mut delivery)) => {},
            () = watching => {},
        }
        if reported == ReadState::Stopped {
            channel.report(ReadState::Reading);
        }
    }

    /// Performs the handshake, including any time on the producer's waiting list. Returns the
    /// start of the subscription and the age of the producer.
    async fn handshake(
        &self,
        channel: &RecvChannel,
        guard: &ConnectionGuard,
    ) -> Result<(ProducerPosition, Duration), SubscriptionEnd> {
        let mut reply = loop {
            // On a slow path, the reply can wait a long time behind the frames of other consumers.
            let before = channel.shared_progress();
            let reply = read_reply(channel, guard);
            match self
                .tasks
                .timeout(REPLY_TIMEOUT, "reply to a subscription", reply)
                .await
            {
                Some(reply) => break reply?,
                None if channel.shared_progress() != before => {}
                None => return Err(SubscriptionEnd::Code(CloseCode::TIMED_OUT)),
            }
        };
        if let Reply::Waiting { max } = reply {
            let attempt = self.subscription.attempt;
            self.emit(Event::Waiting { attempt, max }).await;
            reply = read_reply(channel, guard).await?;
        }
        match reply {
            Reply::Accepted(accepted, schema, age) => {
                let _ = self.subscription.is_opaque.set(schema != serde_schema());
                Ok((accepted, age))
            }
            Reply::Refused(refusal) => Err(SubscriptionEnd::Refused(refusal)),
            Reply::Waiting { .. } => {
                Err(violation(guard, &"the producer repeated a handshake reply"))
            }
        }
    }

    async fn emit(&self, event: Event) {
        // Sending fails only if the consumer has ended.
        let _ = self.events.send(event).await;
    }

    /// Emits an event that can reveal a gap, and waits until the worker has handled it. Messages
    /// bypass the worker, so they could otherwise reach the application before the gap's report.
    async fn emit_and_flush(&self, event: Event) {
        let (done, handled) = oneshot::channel();
        self.emit(event).await;
        self.emit(Event::Flush(done)).await;
        // Receiving fails only if the consumer has ended.
        let _ = handled.await;
    }
}

async fn read_reply(
    channel: &RecvChannel,
    guard: &ConnectionGuard,
) -> Result<Reply, SubscriptionEnd> {
    match poll_fn(|cx| channel.poll_next(cx)).await? {
        ChannelFrame::Marker(_, Marker::Reply(reply)) => Ok(reply),
        ChannelFrame::Marker(_, Marker::End(code)) => Err(SubscriptionEnd::Code(code)),
        _ => Err(violation(guard, &"the producer sent data before its reply")),
    }
}

/// Closes the connection because of a protocol violation, and reports the reason to the producer.
fn violation(guard: &ConnectionGuard, error: &impl std::fmt::Display) -> SubscriptionEnd {
    let error = LinkError::Violation(error.to_string());
    guard.report_violation(&error);
    error.into()
}
