//! Reports the activity of a node to the simulator.
//!
//! The simulator installs an [`Observer`] on the thread of a run. It uses the events to compare
//! replicas, to time crashes, to measure coverage and to draw timelines. In production there is no
//! observer, and an event costs one read of a thread-local variable. Events borrow their data, so
//! reporting one never allocates.

use std::cell::Cell;
use std::fmt;
use std::num::NonZeroU64;

use smalti_base::id::{Digest, FunctionId, GroupId, PeerId, StoreId, StreamId};
use smalti_base::time::Duration;
use smalti_collections::log::IdHash;
use smalti_consensus::ids::{Index, Term, Version};

/// An event on the node that is running on this thread.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// An activity has started.
    Started(SpanId, Activity<'a>),
    /// An activity has ended.
    Ended(SpanId, Outcome<'a>),
    /// A member of a group has reached this state. It is reported every few log entries.
    State(ReplicaState),
    /// A state machine has been restored from a snapshot.
    SnapshotRestored,
    /// The group with this name has lost its quorum.
    QuorumLost(&'a str),
    /// This node is about to free a lease of this set, because the holder has not renewed it.
    LeaseExpired(StoreId),
    /// A producer has accepted a message or a batch of messages.
    Sent(StreamId),
    /// A consumer has subscribed to this producer.
    Subscribed(StreamId, PeerId),
    /// A consumer has missed messages.
    MessagesMissed(StreamId),
    /// A member of a log has applied an append whose id is not a duplicate.
    IdAppended(IdAppend),
}

/// The id of a message, together with its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId {
    pub(crate) log: GroupId,
    pub(crate) hash: IdHash,
}

/// An append of a message with an id. Every member of the log reports the same values.
#[derive(Clone, Copy, Debug)]
pub struct IdAppend {
    /// The id of the message.
    pub id: MessageId,
    /// The offset of the message.
    pub offset: u64,
    /// The group's time at the append.
    pub elapsed: Duration,
    /// The duplicate window of the log at the append.
    pub window: Duration,
}

/// An operation or role of a node that has a start and an end.
#[derive(Clone, Copy, Debug)]
pub enum Activity<'a> {
    /// The node leads a group.
    Leadership {
        /// The id of the group.
        group: GroupId,
        /// The name of the group.
        name: &'a str,
        /// The term in which the node was elected.
        term: Term,
    },
    /// The node holds a lease of this set, with this TTL.
    Lease(StoreId, Duration),
    /// A caller waits for a command, or a batch of commands.
    Command {
        /// The name of the group.
        group: &'a str,
        /// The operation that has submitted the commands, such as `append_with_id`.
        operation: &'static str,
    },
    /// A caller waits for a query of the group with this name.
    Query(&'a str),
    /// A caller waits for the first reply of a function.
    Call(FunctionId),
    /// A handler runs a function.
    Serve(FunctionId),
}

/// The result of an [`Activity`].
#[derive(Clone, Copy)]
pub enum Outcome<'a> {
    /// The activity succeeded.
    Ok,
    /// The command was committed at this log index.
    Committed(Index),
    /// The activity failed for this reason.
    Failed(&'a dyn fmt::Display),
    /// The activity failed for this reason, but may have taken effect.
    Unknown(&'a dyn fmt::Display),
    /// The activity was dropped before it had a result.
    Cancelled,
}

/// The state of one member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The group.
    pub group: GroupId,
    /// The last entry that was applied.
    pub version: Version,
    /// The version of the state machine. Two versions may encode the same state differently, so
    /// only members with equal versions are comparable.
    pub encoding_version: u32,
    /// A digest of the state.
    pub state: Digest,
}

/// Identifies an activity among those that were started on one thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpanId(NonZeroU64);

/// A function that receives the events of all nodes on a thread.
pub type Observer = fn(Event<'_>);

thread_local! {
    static OBSERVER: Cell<Option<Observer>> = const { Cell::new(None) };
    static NEXT_SPAN: Cell<NonZeroU64> = const { Cell::new(NonZeroU64::MIN) };
}

/// Sets or removes the observer of this thread, and returns the previous observer.
pub fn set_observer(observer: Option<Observer>) -> Option<Observer> {
    OBSERVER.replace(observer)
}

/// Returns whether this thread has an observer. Check this before computing an expensive event.
pub(crate) fn is_observed() -> bool {
    OBSERVER.get().is_some()
}

/// Reports `event` to the observer of this thread, if there is one.
#[inline]
pub(crate) fn report(event: Event<'_>) {
    if let Some(observer) = OBSERVER.get() {
        observer(event);
    }
}

/// A running activity. It is reported as cancelled if it is dropped before [`end`](Self::end).
///
/// The default value represents no activity.
#[derive(Debug, Default)]
pub(crate) struct Span(Option<SpanId>);

impl Span {
    /// Reports the start of `activity`.
    #[inline]
    pub(crate) fn start(activity: Activity<'_>) -> Self {
        Self(OBSERVER.get().map(|observer| {
            let id = SpanId(NEXT_SPAN.get());
            NEXT_SPAN.set(id.0.saturating_add(1));
            observer(Event::Started(id, activity));
            id
        }))
    }

    /// Reports the end of the activity. Further calls have no effect.
    #[inline]
    pub(crate) fn end(&mut self, outcome: Outcome<'_>) {
        if let Some(id) = self.0.take() {
            report(Event::Ended(id, outcome));
        }
    }

    /// Returns whether an observer waits for the end of the activity.
    pub(crate) const fn is_open(&self) -> bool {
        self.0.is_some()
    }
}

impl Drop for Span {
    #[inline]
    fn drop(&mut self) {
        self.end(Outcome::Cancelled);
    }
}
