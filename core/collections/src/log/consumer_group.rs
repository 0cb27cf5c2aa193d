//! The progress of one consumer group.
//!
//! ```text
//!  new --admit--> waiting --its key is free--> ready --claim--> in flight --ack--> done
//!                                                ^                  |
//!                                                +---- delayed <----+ retry, timeout or crash
//! ```
//!
//! Four rules govern the retries:
//! 1. A failed message waits for its backoff, and then precedes new messages.
//! 2. The nodes at which a message has failed wait longer, so other nodes have a head start.
//! 3. After its tenth attempt, a message gets only the room in a batch that no other one needs.
//! 4. A message that has lost many deliveries is suspect, and a node holds one such message at a
//!    time.
//!
//! A dead letter frees its key, and runs the same cycle in a second queue.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::text::DisplayText;
use smalti_base::time::{Duration, WallTime};
use smalti_consensus::application::ApplyContext;
use smalti_consensus::config::TIME_MAX;

use super::commands::{
    ClaimRequest, Claimed, ConsumerId, ConsumerSettings, Queue, StoredMessage, UpdateId, to_reason,
};
use super::keys::{KeyQueues, MessageKey};
use super::status::{ConsumerStatus, DeadLetter};
use crate::sessions::SessionId;

/// A shorter delivery could time out before its worker has received it.
const ACK_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// The number of dead letters at which a consumer group receives no new messages.
const DEAD_LETTERS_MAX: usize = 65_536;

/// The delay before a failed message is delivered again.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_millis(500), Duration::from_secs(30));

/// The number of lost deliveries after which a message becomes a dead letter by default.
const LOST_MAX: u32 = 10;

/// The number of attempts after which a message no longer precedes new messages.
const PREFERRED_ATTEMPTS: u32 = 10;

/// The maximum number of nodes at which a message remembers to have failed. Nodes can restart with
/// new ids, so the set would otherwise be unbounded.
const FAILED_NODES_MAX: usize = 8;

const OPERATOR_REASON: &str = "an operator rejected the message";

/// Returns the backoff after the failure of `attempt`. The jitter of up to a quarter spreads the
/// retries after an outage, and is the same on all members.
fn backoff(offset: u64, attempt: u32) -> Duration {
    let full = RETRY_BACKOFF.nth(attempt.saturating_sub(1));
    let hash = (offset ^ u64::from(attempt) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    full - full * (hash >> 56) as u32 / 1_024
}

/// The reason why a delivery ends without an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) enum DeliveryEnd<'a> {
    /// The message is not at fault, so the delivery does not count.
    Returned,
    /// The attempt has failed for this reason. The delay replaces the backoff.
    Failed(&'a str, Option<Duration>),
    /// The message must not have another attempt, for this reason.
    Rejected(&'a str),
    /// The outcome is unknown for this reason, so the message may have stopped its worker.
    Lost(&'a str),
}

/// A node that may receive messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recipient {
    pub(super) node: PeerId,
    /// Whether the node holds no suspect message yet.
    pub(super) accepts_suspect: bool,
}

/// The holder of a message that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeliveryOwner {
    pub(super) update: UpdateId,
    pub(super) consumer: ConsumerId,
    pub(super) node: PeerId,
    /// The number of moves of the consumer group before the delivery.
    pub(super) moves: u64,
}

/// The order in which ready messages are delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Priority {
    Retry,
    New,
    /// The message has had this many attempts, and at least [`PREFERRED_ATTEMPTS`]. Such messages
    /// take turns, so that those which always fail do not starve one that has met a long outage.
    Deferred(u32),
}

/// The properties of a ready message that determine when and where it is delivered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Placement {
    priority: Priority,
    is_suspect: bool,
    /// The nodes that must not receive the message yet.
    avoided: BTreeSet<PeerId>,
}

impl Placement {
    const fn is_deferred(&self) -> bool {
        matches!(self.priority, Priority::Deferred(_))
    }
}

/// The position of a message in its cycle. Each stage but the first lasts `until` a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Stage {
    Ready,
    InFlight {
        owner: DeliveryOwner,
        until: Duration,
    },
    Backoff {
        until: Duration,
        /// The length of the next stage.
        head_start: Duration,
    },
    /// The message is ready only for the nodes at which it has not failed.
    HeadStart {
        until: Duration,
    },
}

/// The event that has turned a message into a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LastFailure {
    attempts: u32,
    time: WallTime,
    reason: DisplayText,
}

/// A pending message or a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PendingMessage {
    queue: Queue,
    key: Option<MessageKey>,
    attempts: u32,
    /// The number of lost deliveries.
    lost: u32,
    failed_at: BTreeSet<PeerId>,
    priority: Priority,
    is_suspect: bool,
    /// Whether the message is forgotten when its delivery ends, because an earlier delivery was
    /// acknowledged or the consumer group was moved.
    is_complete: bool,
    /// Whether an operator has rejected the message during its delivery.
    is_rejected: bool,
    stage: Stage,
}

impl PendingMessage {
    const fn owner(&self) -> Option<DeliveryOwner> {
        match self.stage {
            Stage::InFlight { owner, .. } => Some(owner),
            _ => None,
        }
    }

    const fn deadline(&self) -> Option<Duration> {
        match self.stage {
            Stage::Ready => None,
            Stage::InFlight { until, .. }
            | Stage::Backoff { until, .. }
            | Stage::HeadStart { until } => Some(until),
        }
    }

    /// Returns `None` unless the message is ready for some node.
    fn placement(&self) -> Option<Placement> {
        let avoided = match self.stage {
            Stage::Ready => BTreeSet::new(),
            Stage::HeadStart { .. } => self.failed_at.clone(),
            Stage::InFlight { .. } | Stage::Backoff { .. } => return None,
        };
        Some(Placement {
            priority: self.priority,
            is_suspect: self.is_suspect,
            avoided,
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    /// The id of the timer that ends deliveries and backoffs.
    pub(super) timer: u64,
    /// The deadline for which that timer is set.
    armed: Option<Duration>,
    pub(super) ack_timeout: Duration,
    pub(super) max_deliveries: Option<u32>,
    max_pending: u32,
    /// The number of times that the consumer group has been moved.
    pub(super) moves: u64,
    pub(super) next: u64,
    pub(super) unreadable: u64,
    messages: BTreeMap<u64, PendingMessage>,
    pub(super) keys: KeyQueues,
    dead_letters: BTreeMap<u64, LastFailure>,
    /// The copies of the messages that are or were dead letters.
    pub(super) copies: BTreeMap<u64, StoredMessage>,
    // The remaining fields are indexes.
    /// The messages that retention must not remove. A waiting message needs no entry, because an
    /// earlier message of its key has one.
    held: BTreeSet<u64>,
    /// The dead letters that are held.
    uncopied: BTreeSet<u64>,
    /// The deliverable messages of each queue. No set is empty.
    ready: [BTreeMap<Placement, BTreeSet<u64>>; 2],
    deadlines: BTreeSet<(Duration, u64)>,
    /// The messages in flight in each queue, by session and by whether they are suspect.
    in_flight: [BTreeSet<(SessionId, bool, u64)>; 2],
}

impl ConsumerGroup {
    pub(super) fn new(timer: u64, next: u64) -> Self {
        Self {
            timer,
            ack_timeout: Duration::from_secs(30),
            max_pending: 4_096,
            next,
            ..Self::default()
        }
    }

    pub(super) fn configure(&mut self, settings: ConsumerSettings) {
        let ack_timeout = settings.ack_timeout.unwrap_or(self.ack_timeout);
        self.ack_timeout = ack_timeout.clamp(ACK_TIMEOUT_MIN, TIME_MAX);
        self.max_deliveries = settings.max_deliveries.or(self.max_deliveries);
        self.max_pending = settings.max_pending.unwrap_or(self.max_pending);
    }

    // ---- Reading ----

    fn pending(&self) -> u64 {
        self.messages.len().saturating_sub(self.dead_letters.len()) as u64
    }

    fn pending_message(&self, offset: u64) -> Option<&PendingMessage> {
        let message = self.messages.get(&offset);
        message.filter(|it| it.queue == Queue::Messages && !it.is_complete)
    }

    pub(super) fn is_pending(&self, offset: u64) -> bool {
        self.pending_message(offset).is_some()
    }

    /// Returns whether deliveries from before a move are in flight. No others are in that case.
    fn is_draining(&self) -> bool {
        let first = self.in_flight[Queue::Messages as usize].first();
        let owner = first.and_then(|(.., offset)| self.owner(*offset));
        owner.is_some_and(|it| it.moves != self.moves)
    }

    /// Returns the progress, if the log's next offset is `end`.
    pub(super) fn status(&self, end: u64) -> ConsumerStatus {
        let pending = self.held.iter().filter_map(|offset| {
            let attempts = self.pending_message(*offset)?.attempts;
            (attempts > 0).then_some((attempts, Reverse(*offset)))
        });
        let highest = pending.max();
        ConsumerStatus {
            next: self.next,
            pending: self.pending(),
            waiting: self.keys.waiting(),
            lag: end.saturating_sub(self.next) + self.pending() + self.keys.waiting(),
            dead_letters: self.dead_letters.len() as u64,
            unreadable: self.unreadable,
            highest_attempt: highest.map_or(0, |(attempts, _)| attempts),
            highest_attempt_offset: highest.map(|(_, offset)| offset.0),
        }
    }

    pub(super) fn dead_letters(&self, offsets: Range<u64>) -> impl Iterator<Item = DeadLetter> {
        let found = self.dead_letters.range(offsets.start..);
        let found = found.take_while(move |(offset, _)| **offset < offsets.end);
        found.filter_map(|(&offset, failure)| {
            let message = self.messages.get(&offset)?;
            Some(DeadLetter {
                offset,
                attempts: message.attempts,
                key: message.key.clone(),
                time: failure.time,
                reason: failure.reason.clone(),
            })
        })
    }

    /// Returns the dead letters whose payload has not been copied yet.
    pub(super) fn uncopied(&self) -> impl Iterator<Item = u64> {
        self.uncopied.iter().copied()
    }

    /// Returns the first offset that retention must not remove.
    pub(super) fn first_needed(&self) -> u64 {
        let mut held = self.held.iter();
        // Safety: the payload of a dead letter would be lost if it were removed before its copy.
        let first = if mutant!(DeadLetterNotHeld) {
            held.find(|offset| !self.uncopied.contains(offset))
        } else {
            held.next()
        };
        first.map_or(self.next, |offset| self.next.min(*offset))
    }

    /// Returns the number of further messages that may become pending.
    pub(super) fn room(&self) -> u64 {
        if self.dead_letters.len() < DEAD_LETTERS_MAX && !self.is_draining() {
            u64::from(self.max_pending).saturating_sub(self.pending())
        } else {
            0
        }
    }

    /// Returns whether a suspect message is in flight in `session`.
    pub(super) fn has_suspect_in(&self, session: SessionId) -> bool {
        let suspects = (session, true, 0)..=(session, true, u64::MAX);
        self.in_flight
            .iter()
            .any(|it| it.range(suspects.clone()).next().is_some())
    }

    /// Returns whether a worker holds a message.
    pub(super) fn is_in_use(&self) -> bool {
        !self.in_flight[Queue::Messages as usize].is_empty()
    }

    /// Returns the ready messages that `recipient` may receive.
    fn claimable(
        &self,
        queue: Queue,
        recipient: Recipient,
    ) -> impl Iterator<Item = (&Placement, &BTreeSet<u64>)> {
        let is_paused = queue == Queue::Messages && self.is_draining();
        self.ready[queue as usize].iter().filter(move |(it, _)| {
            !is_paused
                && !it.avoided.contains(&recipient.node)
                && (recipient.accepts_suspect || !it.is_suspect)
        })
    }

    /// Returns whether a ready message follows the new ones.
    pub(super) fn has_deferred(&self) -> bool {
        let mut ready = self.ready[Queue::Messages as usize].keys();
        ready.next_back().is_some_and(Placement::is_deferred)
    }

    /// Returns the number of messages that a node should claim. The new messages at the offsets
    /// `unkeyed` need no admission.
    pub(super) fn available(&self, queue: Queue, recipient: Recipient, unkeyed: Range<u64>) -> u64 {
        let room = self.room() * u64::from(queue == Queue::Messages);
        // Liveness: with a steady producer, some keys are always unread.
        let hides_deferred =
            mutant!(UnreadKeysHideDeferred) && room > 0 && self.next < unkeyed.start;
        let len = |(it, offsets): (&Placement, &BTreeSet<u64>)| {
            if hides_deferred && it.is_deferred() {
                0
            } else if it.is_suspect {
                1
            } else {
                offsets.len() as u64
            }
        };
        let ready: u64 = self.claimable(queue, recipient).map(len).sum();
        if unkeyed.contains(&self.next) {
            ready + room.min(unkeyed.end - self.next)
        } else {
            ready
        }
    }

    /// Returns the owner of a delivery that is in flight.
    pub(super) fn owner(&self, offset: u64) -> Option<DeliveryOwner> {
        self.messages.get(&offset)?.owner()
    }

    /// Returns the messages of `queue` that are in flight in `session`.
    pub(super) fn owned_by(&self, session: SessionId, queue: Queue) -> impl Iterator<Item = u64> {
        let owned = (session, false, 0)..=(session, true, u64::MAX);
        let owned = self.in_flight[queue as usize].range(owned);
        owned.map(|(.., offset)| *offset)
    }

    // ---- Moving messages ----

    /// Adds a message to the indexes that its fields determine.
    fn insert(&mut self, offset: u64, message: PendingMessage) {
        let queue = message.queue as usize;
        if let Some(owner) = message.owner() {
            self.in_flight[queue].insert((owner.update.session, message.is_suspect, offset));
        }
        if let Some(deadline) = message.deadline() {
            self.deadlines.insert((deadline, offset));
        }
        if let Some(placement) = message.placement() {
            let ready = self.ready[queue].entry(placement).or_default();
            ready.insert(offset);
        }
        self.messages.insert(offset, message);
    }

    /// Undoes [`insert`](Self::insert).
    fn take(&mut self, offset: u64) -> Option<PendingMessage> {
        let message = self.messages.remove(&offset)?;
        let queue = message.queue as usize;
        if let Some(owner) = message.owner() {
            self.in_flight[queue].remove(&(owner.update.session, message.is_suspect, offset));
        }
        if let Some(deadline) = message.deadline() {
            self.deadlines.remove(&(deadline, offset));
        }
        if let Some(placement) = message.placement()
            && let Some(ready) = self.ready[queue].get_mut(&placement)
            && ready.remove(&offset)
            && ready.is_empty()
        {
            self.ready[queue].remove(&placement);
        }
        Some(message)
    }

    /// Makes a message pending, unless it must wait for its key.
    fn enqueue(&mut self, offset: u64, key: Option<MessageKey>) {
        if !key.as_ref().is_some_and(|key| self.keys.push(key, offset)) {
            self.start(offset, key);
        }
    }

    fn start(&mut self, offset: u64, key: Option<MessageKey>) {
        let message = PendingMessage {
            queue: Queue::Messages,
            key,
            attempts: 0,
            lost: 0,
            failed_at: BTreeSet::new(),
            priority: Priority::New,
            is_suspect: false,
            is_complete: false,
            is_rejected: false,
            stage: Stage::Ready,
        };
        self.held.insert(offset);
        self.insert(offset, message);
    }

    /// Makes the next message of `key` pending.
    fn free_key(&mut self, key: Option<MessageKey>) {
        if let Some(next) = key.as_ref().and_then(|key| self.keys.pop(key)) {
            self.start(next, key);
        }
    }

    /// Adds the next message. The group must have [room](Self::room).
    pub(super) fn admit(&mut self, key: Option<MessageKey>) {
        let is_discarded = (key.as_ref()).is_some_and(|key| self.keys.is_discarded(key, self.next));
        // A consumer group that was moved back can reach its own dead letters.
        if !is_discarded && !self.dead_letters.contains_key(&self.next) {
            // Safety: only one message of a key may be in flight, or a redelivery could overwrite
            // the effect of a later message.
            self.enqueue(self.next, key.filter(|_| !mutant!(KeyOrderIgnored)));
        }
        self.next += 1;
    }

    /// Completes the messages before `end` that wait for `key`. Returns the number of those that
    /// were already admitted.
    pub(super) fn discard_waiting(&mut self, key: MessageKey, end: u64) -> u64 {
        let offsets = self.keys.discard(key, end);
        self.keys.advance(self.next);
        // A requeued dead letter has a copy.
        offsets.iter().for_each(|it| self.forget(*it, None));
        offsets.len() as u64
    }

    /// Delivers up to `limit` messages in ascending order, and returns their offsets and attempts.
    /// The new messages at the offsets `unkeyed` are admitted as they are needed.
    pub(super) fn claim(
        &mut self,
        owner: DeliveryOwner,
        request: &ClaimRequest,
        recipient: Recipient,
        unkeyed: Range<u64>,
        context: ApplyContext,
    ) -> Vec<(u64, u32)> {
        let queue = request.queue;
        let limit = request.limit as usize;
        let (deferred, preferred): (Vec<_>, Vec<_>) = self
            .claimable(queue, recipient)
            .partition(|(it, _)| it.is_deferred());
        let deferred = DeliveryBatch::select(deferred, limit);
        let DeliveryBatch { mut offsets, limit } = DeliveryBatch::select(preferred, limit);
        while offsets.len() < limit
            && queue == Queue::Messages
            && unkeyed.contains(&self.next)
            && self.room() > 0
            && self.is_readable(self.next, context)
        {
            let offset = self.next;
            self.admit(None);
            offsets.extend(self.is_pending(offset).then_some(offset));
        }
        // Liveness: with a steady producer, every claim finds a new message. A suspect message has
        // a lower limit, and needs a batch to itself.
        let may_share = deferred.limit == limit && !mutant!(DeferredNeedsEmptyBatch);
        if offsets.is_empty() || may_share {
            let room = limit.saturating_sub(offsets.len());
            offsets.extend(deferred.offsets.into_iter().take(room));
        }
        offsets.retain(|offset| self.is_readable(*offset, context));
        offsets.sort_unstable();
        let until = context.elapsed.saturating_add(self.ack_timeout);
        let deliver = |offset| {
            let mut message = self.take(offset)?;
            // Liveness: if the message remembered all nodes, none would have a head start.
            if message.failed_at.contains(&owner.node) {
                message.failed_at.clear();
            }
            message.attempts = message.attempts.saturating_add(1);
            message.stage = Stage::InFlight { owner, until };
            let attempt = message.attempts;
            self.insert(offset, message);
            Some((offset, attempt))
        };
        offsets.into_iter().filter_map(deliver).collect()
    }

    fn is_readable(&self, offset: u64, context: ApplyContext) -> bool {
        self.copies.contains_key(&offset) || context.first_retained(offset) == offset
    }

    /// Skips the next messages of each queue if they are not retained, and returns their number.
    /// Such messages exist only after a restore or a declared loss, or if the group has started too
    /// early.
    pub(super) fn skip_missing(&mut self, context: ApplyContext) -> u64 {
        let next = context.first_retained(self.next).max(self.next);
        let mut skipped = next - std::mem::replace(&mut self.next, next);
        let first_missing = |group: &Self| {
            let ready = group.ready.iter().flat_map(BTreeMap::values);
            let mut firsts = ready.filter_map(|offsets| offsets.first().copied());
            firsts.find(|first| !group.is_readable(*first, context))
        };
        while let Some(first) = first_missing(self) {
            self.complete(first);
            skipped += 1;
        }
        skipped
    }

    /// Forgets the message at `offset`.
    pub(super) fn complete(&mut self, offset: u64) {
        let key = self.take(offset).and_then(|message| message.key);
        self.forget(offset, key);
    }

    fn forget(&mut self, offset: u64, key: Option<MessageKey>) {
        self.held.remove(&offset);
        self.copies.remove(&offset);
        self.uncopied.remove(&offset);
        if self.dead_letters.remove(&offset).is_none() {
            self.free_key(key);
        }
    }

    /// Completes the message of a delivery. A late acknowledgement counts too, because the message
    /// has been processed.
    pub(super) fn acknowledge(&mut self, claimed: Claimed) {
        let Some(message) = self.messages.get_mut(&claimed.offset) else {
            return;
        };
        let owner = message.owner().map(|it| it.update);
        // Safety: the message must be processed again after a move.
        if claimed.moves != self.moves && owner != Some(claimed.update) && !mutant!(AckSurvivesMove)
        {
            return;
        }
        // Safety: another worker is still processing the message, so the next message of its key
        // must wait.
        let is_redelivered = owner.is_some_and(|it| it != claimed.update);
        if is_redelivered && message.key.is_some() && !mutant!(LateAckReleasesKey) {
            message.is_complete = true;
        } else {
            self.complete(claimed.offset);
        }
    }

    /// Restarts the timeout of a message that is in flight.
    pub(super) fn extend(&mut self, offset: u64, now: Duration) {
        let Some(mut message) = self.take(offset) else {
            return;
        };
        if let Stage::InFlight { until, .. } = &mut message.stage {
            // Safety: the worker relies on the old deadline, even if the timeout has been lowered.
            *until = now.saturating_add(self.ack_timeout).max(*until);
        }
        self.insert(offset, message);
    }

    /// Ends the delivery of a message that is in flight, without an acknowledgement.
    pub(super) fn release(&mut self, offset: u64, end: DeliveryEnd<'_>, context: ApplyContext) {
        let Some(owner) = self.owner(offset) else {
            return;
        };
        let mut message = self.take(offset).expect("a message with an owner exists");
        if message.is_complete {
            return self.forget(offset, message.key);
        }
        let limit = self.max_deliveries.unwrap_or(LOST_MAX);
        match end {
            DeliveryEnd::Returned => message.attempts = message.attempts.saturating_sub(1),
            DeliveryEnd::Lost(_) => {
                message.lost = message.lost.saturating_add(1);
                // Liveness: a message that crashes its node would otherwise turn the messages that
                // are in flight with it into dead letters. Most crashes have other causes, and must
                // not make the redelivery serial.
                let has_lost_many =
                    message.lost >= limit.min(LOST_MAX).div_ceil(2) || mutant!(FirstLossIsSuspect);
                message.is_suspect = has_lost_many && !mutant!(SuspectsDeliveredTogether);
            }
            DeliveryEnd::Failed(..) | DeliveryEnd::Rejected(_) => {}
        }
        // Liveness: a worker that fails fast is always idle, so it would use up any limit on the
        // attempts of valid messages.
        let counts_failures = self.max_deliveries.is_some() || mutant!(FailureCountsAsLoss);
        let counted = if counts_failures {
            message.attempts
        } else {
            message.lost
        };
        let reason = match end {
            _ if message.queue == Queue::DeadLetters => None,
            DeliveryEnd::Rejected(reason) => Some(reason),
            _ if message.is_rejected => Some(OPERATOR_REASON),
            DeliveryEnd::Failed(reason, _) | DeliveryEnd::Lost(reason) => {
                (counted >= limit).then_some(reason)
            }
            DeliveryEnd::Returned => None,
        };
        if let Some(reason) = reason {
            return self.add_dead_letter(offset, message, reason, context);
        }
        let earlier = self.dead_letters.get(&offset).map_or(0, |it| it.attempts);
        let attempt = message.attempts.saturating_sub(earlier);
        let backoff = backoff(offset, attempt);
        let (delay, head_start) = match end {
            DeliveryEnd::Returned => {
                message.stage = Stage::Ready;
                return self.insert(offset, message);
            }
            DeliveryEnd::Lost(_) => (Duration::ZERO, backoff),
            DeliveryEnd::Failed(_, Some(delay)) => (
                delay.min(TIME_MAX),
                delay.clamp(RETRY_BACKOFF.nth(0), RETRY_BACKOFF.max()),
            ),
            DeliveryEnd::Failed(_, None) | DeliveryEnd::Rejected(_) => (backoff, backoff),
        };
        // Liveness: a few messages that always fail would otherwise occupy a worker forever.
        let is_deferred = attempt >= PREFERRED_ATTEMPTS && !mutant!(PoisonPrecedesBacklog);
        message.priority = if is_deferred {
            Priority::Deferred(attempt)
        } else if mutant!(RetryFollowsBacklog) {
            Priority::New
        } else {
            // Liveness: a retry would otherwise wait for a backlog of keys with earlier messages.
            Priority::Retry
        };
        if message.failed_at.len() >= FAILED_NODES_MAX {
            message.failed_at.clear();
        }
        // Liveness: the leader's workers win every claim, so a sick one would starve the message.
        if !mutant!(FailedNodeNotAvoided) {
            message.failed_at.insert(owner.node);
        }
        // Without a delay, the workers would repeat their attempts throughout an outage.
        message.stage = if delay.is_zero() || mutant!(RetryWithoutBackoff) {
            let until = context.elapsed.saturating_add(head_start);
            Stage::HeadStart { until }
        } else {
            let until = context.elapsed.saturating_add(delay);
            Stage::Backoff { until, head_start }
        };
        self.insert(offset, message);
    }

    /// Inserts a message that was [taken](Self::take) as a dead letter, and frees its key.
    fn add_dead_letter(
        &mut self,
        offset: u64,
        mut message: PendingMessage,
        reason: &str,
        context: ApplyContext,
    ) {
        message.queue = Queue::DeadLetters;
        message.failed_at.clear();
        message.priority = Priority::New;
        message.stage = Stage::Ready;
        let failure = LastFailure {
            attempts: message.attempts,
            time: context.timestamp,
            reason: to_reason(reason),
        };
        self.dead_letters.insert(offset, failure);
        if self.copies.contains_key(&offset) {
            self.held.remove(&offset)
        } else {
            self.uncopied.insert(offset)
        };
        self.free_key(message.key.clone());
        self.insert(offset, message);
    }

    /// Turns a [pending](Self::is_pending) message into a dead letter.
    pub(super) fn reject(&mut self, offset: u64, context: ApplyContext) {
        let Some(mut message) = self.take(offset) else {
            return;
        };
        // Safety: the next message of the key must wait while a worker processes this one.
        if message.owner().is_some() && !mutant!(RejectionReleasesKey) {
            message.is_rejected = true;
            self.insert(offset, message);
        } else {
            self.add_dead_letter(offset, message, OPERATOR_REASON, context);
        }
    }

    /// Forgets all messages but the dead letters, and continues at `offset`.
    pub(super) fn move_to(&mut self, offset: u64) {
        self.moves += 1;
        self.next = offset;
        self.keys = KeyQueues::default();
        // A requeued dead letter that waits for its key has a copy, or is still held.
        self.copies.retain(|it, _| self.messages.contains_key(it));
        if !mutant!(MoveRetainsRequeued) {
            self.held.retain(|it| self.messages.contains_key(it));
        }
        let pending = self.messages.iter();
        let pending = pending.filter(|(_, it)| it.queue == Queue::Messages);
        for offset in Vec::from_iter(pending.map(|(offset, _)| *offset)) {
            match self.messages.get_mut(&offset) {
                // Safety: the consumer group drains its deliveries first, or two workers could
                // process the same key.
                Some(message) if message.owner().is_some() && !mutant!(MoveSkipsDrain) => {
                    message.is_complete = true;
                    message.key = None;
                }
                _ => self.complete(offset),
            }
        }
    }

    /// Stores the payload of a dead letter, which then no longer limits the retention. Returns
    /// whether the copy was needed.
    pub(super) fn store(&mut self, offset: u64, copy: StoredMessage) -> bool {
        let is_needed = self.uncopied.remove(&offset);
        if is_needed {
            self.copies.insert(offset, copy);
            if !mutant!(DeadLetterHoldsLog) {
                self.held.remove(&offset);
            }
        }
        is_needed
    }

    /// Stops waiting for a copy of those of the first `limit` uncopied dead letters whose message
    /// is lost. They remain dead letters, so that a later claim reports them as missed.
    pub(super) fn release_lost(&mut self, limit: usize, context: ApplyContext) {
        let uncopied = self.uncopied().take(limit);
        for offset in Vec::from_iter(uncopied.filter(|it| !self.is_readable(*it, context))) {
            self.held.remove(&offset);
            self.uncopied.remove(&offset);
        }
    }

    /// Returns a dead letter to the workers, which start again with its first attempt.
    pub(super) fn requeue(&mut self, offset: u64) {
        if offset >= self.next {
            // The consumer group was moved back, and delivers the message when it gets there.
            self.complete(offset);
        } else if self.dead_letters.remove(&offset).is_some()
            && let Some(message) = self.take(offset)
        {
            self.uncopied.remove(&offset);
            self.enqueue(offset, message.key);
        }
    }

    // ---- The timer ----

    /// Ends the deliveries, the backoffs and the head starts whose deadline has passed.
    pub(super) fn expire(&mut self, context: ApplyContext) {
        self.armed = None;
        while let Some(&(deadline, offset)) = self.deadlines.first()
            && deadline <= context.elapsed
        {
            self.deadlines.pop_first();
            if self.owner(offset).is_some() {
                let end = DeliveryEnd::Lost("the delivery timed out");
                self.release(offset, end, context);
            } else if let Some(mut message) = self.take(offset) {
                message.stage = match message.stage {
                    // Liveness: a timer that fires late must not use up the head start.
                    Stage::Backoff { head_start, .. } => Stage::HeadStart {
                        until: context.elapsed.saturating_add(head_start),
                    },
                    _ => Stage::Ready,
                };
                self.insert(offset, message);
            }
        }
    }

    /// Makes the timer fire at the earliest deadline at the latest.
    pub(super) fn arm(&mut self, context: ApplyContext) {
        // If the armed time is in the past, an operator has skipped the entry that fired the timer.
        if let Some(&(deadline, _)) = self.deadlines.first()
            && self
                .armed
                .is_none_or(|armed| deadline < armed || armed <= context.elapsed)
        {
            self.armed = Some(deadline);
            let set = context.set_timer(self.timer, deadline.saturating_sub(context.elapsed));
            set.expect("a log has only one timer for each consumer group");
        }
    }
}

/// The ready messages of one claim.
struct DeliveryBatch {
    offsets: Vec<u64>,
    /// The number of messages up to which new ones may be added.
    limit: usize,
}

impl DeliveryBatch {
    /// Selects the first messages of `ready`. A suspect message has a batch to itself.
    fn select(ready: Vec<(&Placement, &BTreeSet<u64>)>, limit: usize) -> Self {
        let mut candidates = Vec::new();
        for (placement, offsets) in ready {
            let rank = |offset: &u64| (placement.priority, !placement.is_suspect, *offset);
            candidates.extend(offsets.iter().take(limit).map(rank));
        }
        candidates.sort_unstable();
        if let Some(&(_, false, suspect)) = candidates.first() {
            let offsets = vec![suspect];
            return Self { offsets, limit: 1 };
        }
        candidates.retain(|(_, is_ordinary, _)| *is_ordinary);
        let offsets = Vec::from_iter(candidates.iter().take(limit).map(|(.., offset)| *offset));
        Self { offsets, limit }
    }
}
