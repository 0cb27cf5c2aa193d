//! The task that writes a shared subscription, and the channels of its consumers.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

use bytes::Bytes;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::CloseCode;
use smalti_messaging::streams::segment::marker;
use smalti_messaging::streams::sharing::{ChannelId, ChannelState, Multiplexer, Request};
use smalti_messaging::streams::{Marker, Reply, SubscriptionRefusal};

use super::handle::{Streams, Subscriptions};
use super::request::IncomingRequest;
use crate::connections::framed::write_chunks;
use crate::connections::link::{Link, LinkReceiver};
use crate::connections::{ConnectionGuard, LinkError, Permit};
use crate::runtime::{ConnectionError, SendStream, StreamError};

/// The time for which a subscription without channels stays open. The consumers' node normally
/// closes it earlier, or opens another channel.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that consumers have to receive the data in the transport's buffers after their channels
/// have ended. It allows for 1 MiB at 10 kB/s.
const LINGER_TIMEOUT: Duration = Duration::from_secs(120);

struct SharedSender {
    /// Keeps the connection open.
    guard: Arc<ConnectionGuard>,
    state: Mutex<SharedSenderState>,
}

#[derive(Default)]
struct SharedSenderState {
    channels: Multiplexer,
    /// Charges the subscription to the budget of its peer until one of its consumers is admitted.
    permit: Option<Permit>,
    /// Whether the stream ends after the queued frames.
    is_finishing: bool,
    /// Whether the consumers' node has ended the subscription on purpose.
    is_unsubscribed: bool,
    /// The channels that were open when the subscription ended in any other way.
    lost: BTreeSet<ChannelId>,
    writers: BTreeMap<ChannelId, Waker>,
    task: Option<Waker>,
}

/// A consumer's channel in a shared subscription. Dropping it cancels the channel.
pub(super) struct SendChannel {
    shared: Arc<SharedSender>,
    id: ChannelId,
}

/// Ends all channels when the task ends or is cancelled.
struct SharedSenderGuard(Arc<SharedSender>);

impl Drop for SharedSenderGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        let ended = std::mem::take(&mut *state);
        if !ended.is_unsubscribed {
            state.lost = ended.channels.ids().collect();
        }
        drop(state);
        ended.writers.into_values().for_each(Waker::wake);
    }
}

/// Returns whether `error` shows that the last consumer of a node has ended. The node then drops
/// the subscription without closing the channel.
fn is_unsubscription(error: &LinkError) -> bool {
    match error {
        LinkError::Stream(StreamError::Reset(_) | StreamError::Stopped(_)) => true,
        LinkError::Stream(StreamError::Connection(error)) | LinkError::Connection(error) => {
            matches!(error, ConnectionError::ClosedByPeer { code, .. } if *code == CloseCode::GRACEFUL_SHUTDOWN)
        }
        _ => false,
    }
}

/// Serves the subscription that a node has opened with the request `first`.
pub(super) async fn serve(
    streams: Streams,
    link: Link<Subscriptions>,
    first: Request,
    permit: Permit,
) {
    let (sender, mut requests) = link.split();
    let (guard, mut send) = sender.into_stream();
    let state = Mutex::new(SharedSenderState {
        permit: Some(permit),
        ..SharedSenderState::default()
    });
    let owner = SharedSenderGuard(Arc::new(SharedSender { guard, state }));
    let shared = &owner.0;
    let code = {
        let mut writing = pin!(shared.write(&mut send));
        let ended = crate::select! {
            result = shared.read(&streams, first, &mut requests) => Some(result),
            result = writing.as_mut() => Some(result.map_err(LinkError::from)),
            () = shared.idle(&streams) => None,
        };
        if let Some(result) = ended {
            shared.lock().is_unsubscribed = result.as_ref().err().is_none_or(is_unsubscription);
            return;
        }
        drop(requests);
        let Some(code) = shared.lock().channels.reset_code() else {
            // Hold the connection open until the data is acknowledged. Otherwise the connection
            // would be closed as unused, and the buffered data would be lost.
            shared.lock().is_finishing = true;
            let tasks = streams.tasks();
            let _ = tasks
                .timeout(LINGER_TIMEOUT, "stream linger", writing)
                .await;
            return;
        };
        code
    };
    send.reset(code);
}

impl SharedSender {
    fn lock(&self) -> MutexGuard<'_, SharedSenderState> {
        self.state.lock().ignore_poison()
    }

    /// Changes the channels, and wakes the subscription's task and the writer of `id`.
    fn update<T>(&self, id: Option<ChannelId>, change: impl FnOnce(&mut Multiplexer) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state.channels);
        let writer = id.and_then(|id| state.writers.remove(&id));
        let task = state.task.take();
        drop(state);
        task.into_iter().chain(writer).for_each(Waker::wake);
        result
    }

    /// Waits in the subscription's task until `is_met` holds.
    async fn until(&self, is_met: fn(&SharedSenderState) -> bool) {
        poll_fn(|cx| {
            let mut state = self.lock();
            if is_met(&state) {
                return Poll::Ready(());
            }
            state.task = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Waits until there are no channels, and either the timeout expires or the node shuts down.
    async fn idle(&self, streams: &Streams) {
        loop {
            self.until(|state| state.channels.is_empty()).await;
            let used = self.until(|state| !state.channels.is_empty());
            let used = crate::select! {
                used = streams.tasks().timeout(IDLE_TIMEOUT, "idle subscription", used) => used,
                () = streams.0.shutdown.cancelled() => None,
            };
            if used.is_none() {
                return;
            }
        }
    }

    /// Handles requests one at a time, so that a node cannot accumulate pending requests.
    async fn read(
        self: &Arc<Self>,
        streams: &Streams,
        first: Request,
        requests: &mut LinkReceiver<Subscriptions>,
    ) -> Result<(), LinkError> {
        let mut next = Some(first);
        let mut timed_out = None;
        while let Some(request) = next {
            self.update(request.channel(), |it| it.handle(&request))
                .map_err(|error| requests.violation(LinkError::Violation(error.to_string())))?;
            let message_type = match &request {
                Request::OpenTyped(.., message_type) => Some(message_type.clone()),
                _ => None,
            };
            if let Request::Open(id, from) | Request::OpenTyped(id, from, _) = request {
                let shared = self.clone();
                let request = IncomingRequest {
                    peer: requests.peer(),
                    subscribe: from.subscribe,
                    message_type,
                    start_at: from.start_at,
                    channel: Arc::new(SendChannel { shared, id }),
                };
                streams.answer(request, from.tickets, &mut timed_out).await;
            }
            self.until(|state| state.channels.has_room()).await;
            next = requests.recv().await?;
        }
        Ok(())
    }

    /// Writes the frames of all channels until the stream has been finished and acknowledged.
    async fn write(&self, send: &mut Box<dyn SendStream>) -> Result<(), StreamError> {
        loop {
            self.until(|state| state.channels.has_frames() || state.is_finishing)
                .await;
            let mut round = self.update(None, Multiplexer::next_round);
            if round.is_empty() {
                send.finish();
                return poll_fn(|cx| send.poll_stopped(cx)).await.map(drop);
            }
            for transmission in &mut round {
                write_chunks(send, &mut transmission.chunks).await?;
            }
            // Wake all writers together, so that those with equal criteria take equal batches.
            let mut state = self.lock();
            let written = round.iter().flat_map(|it| &it.recipients).filter_map(|id| {
                state.channels.written(*id);
                state.writers.remove(id)
            });
            let writers: Vec<Waker> = written.collect();
            drop(state);
            writers.into_iter().for_each(Waker::wake);
        }
    }
}

impl SendChannel {
    /// Records that the consumer now counts towards the producer's limits instead of the request
    /// budget.
    pub(super) fn admit(&self) {
        let _permit = self.shared.lock().permit.take();
    }

    /// Returns whether the connection is still open.
    pub(super) fn is_connected(&self) -> bool {
        self.shared.guard.check_open().is_ok()
    }

    /// Queues a reply to the consumer's request.
    pub(super) fn reply(&self, reply: Reply) {
        let frame = marker(0, &Marker::Reply(reply));
        self.shared.update(None, |it| it.push(self.id, [frame]));
    }

    /// Sends `refusal` and ends the channel.
    pub(super) fn refuse(&self, refusal: SubscriptionRefusal) {
        self.reply(Reply::Refused(refusal));
        self.end(CloseCode::STREAM_ENDED);
    }

    /// See [`Multiplexer::finish`].
    pub(super) fn finish(&self) {
        self.shared.update(None, |it| it.finish(self.id));
    }

    /// Ends the channel, unless it has already ended. See [`Multiplexer::end`].
    pub(super) fn end(&self, code: CloseCode) {
        self.shared
            .update(Some(self.id), |it| it.end(self.id, code));
    }

    /// Drains `chunks`, and waits until they are written and the consumer has room for more. Never
    /// returns if the channel has ended.
    pub(super) async fn write(&self, chunks: &mut Vec<Bytes>) {
        self.shared
            .update(None, |it| it.push(self.id, chunks.drain(..)));
        self.until(|state| state.is_some_and(|it| it.is_ready()))
            .await;
    }

    /// Waits until the consumer unsubscribes gracefully or the channel has ended.
    pub(super) async fn leaving(&self) {
        self.until(|state| state.is_none_or(|it| it.is_leaving))
            .await;
    }

    /// Waits until `is_met` holds. All waits of a channel must be in the same task.
    async fn until(&self, is_met: impl Fn(Option<ChannelState>) -> bool) -> Option<ChannelState> {
        poll_fn(|cx| {
            let mut state = self.shared.lock();
            let channel = state.channels.state(self.id);
            if is_met(channel) {
                return Poll::Ready(channel);
            }
            state.writers.insert(self.id, cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Waits until the consumer's report differs from `known`, the consumer begins to leave unless
    /// that is known, or the channel has ended. Returns the state of a channel that is open.
    pub(super) async fn changed(&self, known: ChannelState) -> Option<ChannelState> {
        let differs =
            |it: ChannelState| it.report != known.report || it.is_leaving != known.is_leaving;
        self.until(|state| state.is_none_or(differs)).await
    }

    /// Returns whether the channel has ended with its connection instead of being closed.
    pub(super) fn is_lost(&self) -> bool {
        self.shared.lock().lost.contains(&self.id)
    }
}

impl Drop for SendChannel {
    fn drop(&mut self) {
        self.end(CloseCode::CANCELLED);
    }
}
