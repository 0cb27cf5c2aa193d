//! What comes to a group's worker, in one queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_consensus::bonds::BondRefusal;
use smalti_consensus::creation::GroupOutput;
use smalti_consensus::{
    Commands, Generation, LeadershipPreference, LeaveRefusal, StorageError, Term, WriteId,
};
use tokio::sync::{mpsc, oneshot};

use super::calls::Outcomes;
use super::query::{Consistency, Query};
use super::switchboard::Inbox;
use super::transfers::TransferReply;
use crate::task::tasks::Running;

/// Bytes of messages that wait for a worker. Beyond it messages are dropped, which consensus bears.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// The same for messages of members that may only read, beside those: they do not crowd out what
/// writers say, nor keep it waiting for long.
const OF_READERS_MAX: usize = 8 << 20;

/// What a message in the queue counts for beside its bytes.
const MESSAGE_OVERHEAD: usize = 256;

/// What can happen to a group on this node.
pub(super) enum Event {
    Bonded {
        peer: PeerId,
        may_write: bool,
    },
    Unbonded(PeerId),
    Heard(PeerId, bool),
    Refused(PeerId, BondRefusal),
    Message {
        peer: PeerId,
        may_write: bool,
        payload: Bytes,
    },
    Stored(Result<WriteId, StorageError>),
    Creation(GroupOutput),
    Execute {
        commands: Commands,
        /// The only term in which the commands may be applied.
        term: Option<Term>,
        /// What they count for in the budget.
        cost: usize,
        reply: oneshot::Sender<Outcomes>,
        sent: Instant,
    },
    Query {
        query: Query,
        consistency: Consistency,
    },
    TransferLeadership(Option<PeerId>, TransferReply),
    SetPreference(LeadershipPreference),
    /// A voter that is gone for good is to be removed.
    Remove(PeerId),
    /// A group that has lost its quorum is to go on from what is left.
    Recover,
    /// An operator keeps this generation of a conflict.
    Resolve(Generation),
    /// The node leaves the group permanently.
    Leave(LeaveRequest),
    /// Somebody waits until the node may be stopped.
    AskToStop,
}

/// A request to leave the group. The worker holds it until it refuses the request or ends.
pub(super) struct LeaveRequest {
    pub(super) refusal: oneshot::Sender<LeaveRefusal>,
    /// Makes a new join wait for the outcome, even if the caller of `leave` no longer waits.
    pub(super) _pending: Running,
}

/// Puts what comes from bonds and the disk into a worker's queue.
pub(super) struct Mailbox {
    events: mpsc::UnboundedSender<Event>,
    queued: Arc<MessageBytes>,
}

/// Bytes of messages in a queue.
#[derive(Debug, Default)]
pub(super) struct MessageBytes {
    of_writers: AtomicUsize,
    of_readers: AtomicUsize,
}

impl MessageBytes {
    const fn of(payload: &Bytes) -> usize {
        payload.len() + MESSAGE_OVERHEAD
    }

    /// How many there are of those that may write, or of the others, and how many there may be.
    const fn share(&self, may_write: bool) -> (&AtomicUsize, usize) {
        if may_write {
            (&self.of_writers, MESSAGE_BYTES_MAX)
        } else {
            (&self.of_readers, OF_READERS_MAX)
        }
    }

    /// Whether there is room for a message, which is put into the queue then.
    fn put(&self, may_write: bool, payload: &Bytes) -> bool {
        let len = Self::of(payload);
        let (queued, max) = self.share(may_write);
        let has_room = queued.fetch_add(len, Ordering::Relaxed) + len <= max;
        if !has_room {
            queued.fetch_sub(len, Ordering::Relaxed);
        }
        has_room
    }

    /// The worker has taken a message from the queue.
    pub(super) fn taken(&self, may_write: bool, payload: &Bytes) {
        let (queued, _) = self.share(may_write);
        queued.fetch_sub(Self::of(payload), Ordering::Relaxed);
    }
}

impl Mailbox {
    pub(super) fn new(events: mpsc::UnboundedSender<Event>, queued: Arc<MessageBytes>) -> Self {
        Self { events, queued }
    }

    /// Fails only where the worker has ended, whom nothing concerns any more.
    fn push(&self, event: Event) {
        let _ = self.events.send(event);
    }

    pub(super) fn stored(&self, result: Result<WriteId, StorageError>) {
        self.push(Event::Stored(result));
    }
}

impl Inbox for Mailbox {
    fn bonded(&self, peer: PeerId, may_write: bool) {
        self.push(Event::Bonded { peer, may_write });
    }

    fn unbonded(&self, peer: PeerId) {
        self.push(Event::Unbonded(peer));
    }

    fn heard(&self, peer: PeerId, is_heard: bool) {
        self.push(Event::Heard(peer, is_heard));
    }

    fn refused(&self, peer: PeerId, why: BondRefusal) {
        self.push(Event::Refused(peer, why));
    }

    fn message(&self, peer: PeerId, may_write: bool, payload: Bytes) {
        if self.queued.put(may_write, &payload) {
            self.push(Event::Message {
                peer,
                may_write,
                payload,
            });
        } else {
            tracing::debug!(
                peer = %peer.short(),
                "a message is dropped: the group does not keep up"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_do_not_crowd_out_what_writers_say() {
        let (events, mut queue) = mpsc::unbounded_channel();
        let queued = Arc::new(MessageBytes::default());
        let mailbox = Mailbox::new(events, queued.clone());
        let [reader, writer] = [1, 2].map(|byte| PeerId::from_bytes([byte; 32]));
        let payload = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..100 {
            mailbox.message(reader, false, payload.clone());
        }
        mailbox.message(writer, true, payload.clone());
        let mut senders = Vec::new();
        while let Ok(Event::Message {
            peer,
            may_write,
            payload,
        }) = queue.try_recv()
        {
            queued.taken(may_write, &payload);
            senders.push(peer);
        }
        assert_eq!(senders.pop(), Some(writer));
        assert_eq!(senders, [reader; 7]);
        // What was taken makes room.
        mailbox.message(reader, false, payload);
        assert!(queue.try_recv().is_ok());
    }
}
