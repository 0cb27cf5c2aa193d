//! The event queue of a group's worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_base::wire::WireVersion;
use smalti_consensus::bonds::BondRefusal;
use smalti_consensus::clients::{ClientId, ClientMessage, GatewayMessage};
use smalti_consensus::creation::GroupOutput;
use smalti_consensus::driver::{Input, LeaveRefusal, WriteId};
use smalti_consensus::entries::ReleaseBlocker;
use smalti_consensus::storage::StorageError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tracing::Instrument;

use super::commands::{CommandQueue, Submission};
use super::query::{Consistency, ErasedQuery, Query};
use super::transfers::TransferReply;
use crate::groups::bonds::multiplexer::BondInbox;
use crate::groups::error::QueryError;
use crate::groups::supervisor::Usage;
use crate::observer::{Activity, Outcome, Span};
use crate::runtime::oneshot;
use crate::task::Tasks;

/// The maximum size of the queued messages, in bytes. Further messages are dropped, which consensus
/// tolerates.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The bytes that each queued message is charged in addition to its payload.
const MESSAGE_OVERHEAD: usize = 256;

/// An input of a group's worker.
pub(in crate::groups) enum Event {
    /// An input that the worker passes to the state machine unchanged.
    Input(Input),
    Refused(PeerId, BondRefusal),
    Message {
        peer: PeerId,
        payload: Bytes,
    },
    /// The space on the disk or the groups' share of the memory has changed.
    LimitsChanged,
    Creation(GroupOutput),
    Execute(Submission),
    Query {
        query: Query,
        consistency: Consistency,
        /// The time limit of a strong query that has been confirmed. See [`Input::Read`].
        timeout: Duration,
    },
    Client(ClientId, ClientEvent),
    TransferLeadership(Option<PeerId>, TransferReply),
    /// The node leaves the group permanently.
    Leave(LeaveRequest),
    /// Ends a member that has no data. The value makes a new join wait for the outcome.
    Abandon(Box<dyn Send>),
    /// Deletes the group, if a quorum commits the deletion within this time.
    Delete(Duration),
    /// The handles or the hosts of the member have changed.
    Usage(Usage),
    /// Replaces the stored descriptor.
    Descriptor(Bytes),
    /// Stops the member gracefully.
    ShutDown,
    /// Stops the member like a crash, because its copy will be erased.
    Discard,
}

/// An event of the stream of a client whose gateway is this member.
pub(in crate::groups) enum ClientEvent {
    Connected {
        peer: PeerId,
        may_write: bool,
        messages: mpsc::UnboundedSender<GatewayMessage>,
    },
    /// A message, with its share of the stream's budget for queued messages.
    Message(ClientMessage, OwnedSemaphorePermit),
    Disconnected,
}

/// A request to leave the group. The worker holds the request until it is refused or the worker
/// ends.
pub(in crate::groups) struct LeaveRequest {
    pub(in crate::groups) refusal: oneshot::Sender<LeaveRefusal>,
    /// Makes a new join wait for the outcome, even if the caller of `leave` no longer waits.
    pub(in crate::groups) _pending: Box<dyn Send>,
}

/// The sending side of the queue of a member's worker.
#[derive(Clone)]
pub(crate) struct MemberInbox {
    pub(crate) queue: Arc<CommandQueue>,
    pub(in crate::groups) events: mpsc::UnboundedSender<Event>,
}

impl MemberInbox {
    pub(in crate::groups) fn new(
        name: Name,
        tasks: &Tasks,
        local: PeerId,
        events: mpsc::UnboundedSender<Event>,
    ) -> Self {
        let worker = events.clone();
        let sink = move |submission| worker.send(Event::Execute(submission)).is_ok();
        let queue = CommandQueue::new(name, tasks, local, sink);
        Self { queue, events }
    }

    /// Sends an event to the worker. Returns `false` if the group has stopped.
    pub(in crate::groups) fn send(&self, event: Event) -> bool {
        self.events.send(event).is_ok()
    }

    /// Runs a query on the state of a member, and waits for its answer. `timeout` applies only
    /// to a strong query.
    pub(in crate::groups) async fn query<R>(
        &self,
        consistency: Consistency,
        timeout: Duration,
        ErasedQuery { query, answer }: ErasedQuery<R>,
    ) -> Result<R, QueryError> {
        let mut observed = Span::start(Activity::Query(&self.queue.name));
        // If the group has stopped, the query is dropped and `answer` fails.
        self.send(Event::Query {
            query,
            consistency,
            timeout,
        });
        let span = tracing::debug_span!("query", group = %self.queue.name, ?consistency);
        let answer = answer.instrument(span).await;
        let result = answer.unwrap_or_else(|_| Err(QueryError::Stopped(self.queue.stop_reason())));
        observed.end(match &result {
            Ok(_) => Outcome::Ok,
            Err(error) => Outcome::Failed(error),
        });
        result
    }

    /// Waits until the replica of a member has every write that was acknowledged before the call.
    pub(in crate::groups) async fn catch_up(&self, timeout: Duration) -> Result<(), QueryError> {
        let (reply, answer) = oneshot::channel();
        // The caller may have dropped its future.
        let query: Query = Box::new(move |state| drop(reply.send(state.map(drop))));
        self.query(Consistency::Strong, timeout, ErasedQuery { query, answer })
            .await
    }

    /// Returns a member that prevents the group from using this release of the rules.
    pub(crate) async fn release_blocker(
        &self,
        release: u16,
    ) -> Result<Option<ReleaseBlocker>, QueryError> {
        let (reply, answer) = oneshot::channel();
        let query: Query = Box::new(move |state| {
            // The caller may have dropped its future.
            drop(reply.send(state.map(|it| it.machine.release_blocker(release))));
        });
        self.query(
            Consistency::Weak,
            Duration::ZERO,
            ErasedQuery { query, answer },
        )
        .await
    }
}

/// Forwards events from bonds and the store to a worker's queue.
pub(in crate::groups) struct Mailbox {
    events: mpsc::UnboundedSender<Event>,
    queued: Arc<MessageBytes>,
}

/// The size of the queued messages, in bytes.
#[derive(Debug, Default)]
pub(in crate::groups) struct MessageBytes(AtomicUsize);

impl MessageBytes {
    const fn of(payload: &Bytes) -> usize {
        payload.len() + MESSAGE_OVERHEAD
    }

    /// Reserves space for a message, and returns whether it fits.
    fn reserve(&self, payload: &Bytes) -> bool {
        let len = Self::of(payload);
        let has_room = self.0.fetch_add(len, Ordering::Relaxed) + len <= MESSAGE_BYTES_MAX;
        if !has_room {
            self.0.fetch_sub(len, Ordering::Relaxed);
        }
        has_room
    }

    /// Releases the space of a message that the worker has dequeued.
    pub(in crate::groups) fn release(&self, payload: &Bytes) {
        self.0.fetch_sub(Self::of(payload), Ordering::Relaxed);
    }
}

impl Mailbox {
    pub(in crate::groups) fn new(
        events: mpsc::UnboundedSender<Event>,
        queued: Arc<MessageBytes>,
    ) -> Self {
        Self { events, queued }
    }

    /// Enqueues an event, or drops it if the worker has ended.
    fn push(&self, event: Event) {
        let _ = self.events.send(event);
    }

    fn input(&self, input: Input) {
        self.push(Event::Input(input));
    }

    pub(in crate::groups) fn stored(&self, result: Result<WriteId, StorageError>) {
        self.input(result.map_or_else(Input::PersistFailed, Input::Persisted));
    }
}

impl BondInbox for Mailbox {
    fn bonded(&self, peer: PeerId, version: WireVersion) {
        self.input(Input::Bonded(peer, version));
    }

    fn unbonded(&self, peer: PeerId) {
        self.input(Input::Unbonded(peer));
    }

    fn reachable(&self, peer: PeerId, is_reachable: bool) {
        self.input(if is_reachable {
            Input::Reachable(peer)
        } else {
            Input::Unreachable(peer)
        });
    }

    fn receiving(&self, peer: PeerId) {
        self.input(Input::Receiving(peer));
    }

    fn refused(&self, peer: PeerId, reason: BondRefusal) {
        self.push(Event::Refused(peer, reason));
    }

    fn message(&self, peer: PeerId, payload: Bytes) {
        if self.queued.reserve(&payload) {
            self.push(Event::Message { peer, payload });
        } else {
            tracing::debug!(
                peer = %peer.short(),
                "dropped a message: the group's queue is full"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_beyond_the_limit_are_dropped() {
        let (events, mut queue) = mpsc::unbounded_channel();
        let queued = Arc::new(MessageBytes::default());
        let mailbox = Mailbox::new(events, queued.clone());
        let peer = PeerId::from_bytes([1; 32]);
        let payload = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..100 {
            mailbox.message(peer, payload.clone());
        }
        let mut count = 0;
        while let Ok(Event::Message { payload, .. }) = queue.try_recv() {
            queued.release(&payload);
            count += 1;
        }
        assert_eq!(count, 63);
        // Dequeuing messages frees their space.
        mailbox.message(peer, payload);
        assert!(queue.try_recv().is_ok());
    }
}
