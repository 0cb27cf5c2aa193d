//! The progress of one consumer group.
//!
//! ```text
//!  new --admit--> waiting --its key is free--> ready --claim--> in flight --ack--> done
//!                                                ^                  |
//!                                                +---- delayed <----+ retry, timeout or crash
//! ```
//!
//! Three rules govern the retries:
//! 1. A failed message waits for its backoff, and then precedes new messages.
//! 2. A message avoids the nodes at which it has failed, while another node is active.
//! 3. A message whose deliveries were lost is suspect, and a node holds one such message at a time.
//!
//! Rules 2 and 3 consider a failure only once the message has used half of its attempts.
//!
//! After its last delivery, a message frees its key and runs the same cycle as a dead letter.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::text::DisplayText;
use smalti_base::time::{Duration, WallTime};
use smalti_consensus::{ApplyContext, Config, TIME_MAX};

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

/// The delay before a failed message is delivered again. With the default of ten deliveries, the
/// last one starts four minutes after the first.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60));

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
}

/// The properties of a message that determine when and where it is delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Placement {
    is_suspect: bool,
    is_retry: bool,
    failed_at: BTreeSet<PeerId>,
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
    placement: Placement,
    /// Whether an earlier delivery was acknowledged while the current one was in flight.
    is_complete: bool,
    owner: Option<DeliveryOwner>,
    /// The end of the delivery or of the backoff.
    deadline: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    /// The id of the timer that ends deliveries and backoffs.
    pub(super) timer: u64,
    /// The deadline for which that timer is set.
    armed: Option<Duration>,
    pub(super) ack_timeout: Duration,
    max_deliveries: u32,
    max_pending: u32,
    pub(super) next: u64,
    pub(super) unreadable: u64,
    messages: BTreeMap<u64, PendingMessage>,
    pub(super) keys: KeyQueues,
    /// The nodes that held a delivery or waited for one, as of the last update of their session.
    active: [BTreeMap<SessionId, PeerId>; 2],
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
            max_deliveries: 10,
            max_pending: 4_096,
            next,
            ..Self::default()
        }
    }

    pub(super) fn configure(&mut self, settings: ConsumerSettings) {
        let ack_timeout = settings.ack_timeout.unwrap_or(self.ack_timeout);
        self.ack_timeout = ack_timeout.clamp(ACK_TIMEOUT_MIN, TIME_MAX);
        self.max_deliveries = settings.max_deliveries.unwrap_or(self.max_deliveries);
        self.max_pending = settings.max_pending.unwrap_or(self.max_pending);
    }

    // ---- Reading ----

    fn pending(&self) -> u64 {
        self.messages.len().saturating_sub(self.dead_letters.len()) as u64
    }

    /// Returns the progress, if the log's next offset is `end`.
    pub(super) fn status(&self, end: u64) -> ConsumerStatus {
        ConsumerStatus {
            next: self.next,
            pending: self.pending(),
            waiting: self.keys.waiting(),
            lag: end.saturating_sub(self.next) + self.pending() + self.keys.waiting(),
            dead_letters: self.dead_letters.len() as u64,
            unreadable: self.unreadable,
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
    pub(super) fn first_needed(&self, config: &Config) -> u64 {
        let mut held = self.held.iter();
        // Safety: the payload of a dead letter would be lost if it were removed before its copy.
        let first = if mutant!(config, DeadLetterNotHeld) {
            held.find(|offset| !self.uncopied.contains(offset))
        } else {
            held.next()
        };
        first.map_or(self.next, |offset| self.next.min(*offset))
    }

    /// Returns the number of further messages that may become pending.
    pub(super) fn room(&self) -> u64 {
        if self.dead_letters.len() < DEAD_LETTERS_MAX {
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

    fn has_messages(&self, queue: Queue) -> bool {
        match queue {
            Queue::Messages => self.pending() > 0,
            Queue::DeadLetters => !self.dead_letters.is_empty(),
        }
    }

    pub(super) fn has_workers(&self) -> bool {
        !self.active[Queue::Messages as usize].is_empty()
    }

    /// Returns the ready messages that `node` may receive.
    fn claimable(
        &self,
        queue: Queue,
        recipient: Recipient,
    ) -> impl Iterator<Item = (&Placement, &BTreeSet<u64>)> {
        let active = &self.active[queue as usize];
        self.ready[queue as usize].iter().filter(move |(it, _)| {
            // Liveness: a worker that fails fast is always idle, and would otherwise take most
            // retries and use up their attempts.
            let avoids = it.failed_at.contains(&recipient.node)
                && active.values().any(|other| !it.failed_at.contains(other));
            !avoids && (recipient.accepts_suspect || !it.is_suspect)
        })
    }

    /// Returns the number of messages that a node should claim. `unkeyed` is the number of new
    /// messages that need no admission.
    pub(super) fn available(
        &self,
        queue: Queue,
        recipient: Recipient,
        session: Option<SessionId>,
        unkeyed: u64,
    ) -> u64 {
        let len = |(it, offsets): (&Placement, &BTreeSet<u64>)| {
            if it.is_suspect {
                1
            } else {
                offsets.len() as u64
            }
        };
        let new = unkeyed.min(self.room()) * u64::from(queue == Queue::Messages);
        // A waiting node becomes active by claiming. That matters only while a message can fail,
        // so the workers of an empty queue cause no writes.
        let is_active = session.is_some_and(|it| self.active[queue as usize].contains_key(&it));
        let must_claim = !is_active && self.has_messages(queue);
        (self.claimable(queue, recipient).map(len).sum::<u64>() + new).max(must_claim.into())
    }

    /// Returns the owner of a delivery that is in flight.
    pub(super) fn owner(&self, offset: u64) -> Option<DeliveryOwner> {
        self.messages.get(&offset)?.owner
    }

    /// Returns the messages of `queue` that are in flight in `session`.
    pub(super) fn owned_by(&self, session: SessionId, queue: Queue) -> impl Iterator<Item = u64> {
        let owned = (session, false, 0)..=(session, true, u64::MAX);
        let owned = self.in_flight[queue as usize].range(owned);
        owned.map(|(.., offset)| *offset)
    }

    /// Records whether the node of `session` waits in `queue`, and returns whether it is active.
    pub(super) fn set_waiting(
        &mut self,
        session: SessionId,
        node: PeerId,
        queue: Queue,
        is_waiting: bool,
    ) -> bool {
        let is_active = (is_waiting && self.has_messages(queue))
            || self.owned_by(session, queue).next().is_some();
        if is_active {
            self.active[queue as usize].insert(session, node)
        } else {
            self.active[queue as usize].remove(&session)
        };
        is_active
    }

    // ---- Moving messages ----

    /// Adds a message to the indexes that its fields determine.
    fn insert(&mut self, offset: u64, message: PendingMessage) {
        let queue = message.queue as usize;
        let placement = &message.placement;
        if let Some(owner) = message.owner {
            self.in_flight[queue].insert((owner.update.session, placement.is_suspect, offset));
        }
        match message.deadline {
            Some(deadline) => self.deadlines.insert((deadline, offset)),
            None => self.ready[queue]
                .entry(placement.clone())
                .or_default()
                .insert(offset),
        };
        self.messages.insert(offset, message);
    }

    /// Undoes [`insert`](Self::insert), and ends the message's delivery or backoff.
    fn take(&mut self, offset: u64) -> Option<PendingMessage> {
        let mut message = self.messages.remove(&offset)?;
        let queue = message.queue as usize;
        let placement = &message.placement;
        if let Some(owner) = message.owner.take() {
            self.in_flight[queue].remove(&(owner.update.session, placement.is_suspect, offset));
        }
        if let Some(deadline) = message.deadline.take() {
            self.deadlines.remove(&(deadline, offset));
        } else if let Some(ready) = self.ready[queue].get_mut(placement)
            && ready.remove(&offset)
            && ready.is_empty()
        {
            self.ready[queue].remove(placement);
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
            placement: Placement::default(),
            is_complete: false,
            owner: None,
            deadline: None,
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
    pub(super) fn admit(&mut self, config: &Config, key: Option<MessageKey>) {
        if !(key.as_ref()).is_some_and(|key| self.keys.is_discarded(key, self.next)) {
            // Safety: only one message of a key may be in flight, or a redelivery could overwrite
            // the effect of a later message.
            self.enqueue(self.next, key.filter(|_| !mutant!(config, KeyOrderIgnored)));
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
        config: &Config,
        owner: DeliveryOwner,
        request: &ClaimRequest,
        recipient: Recipient,
        unkeyed: Range<u64>,
        context: ApplyContext,
    ) -> Vec<(u64, u32)> {
        let queue = request.queue;
        let limit = request.limit as usize;
        let mut candidates = Vec::new();
        for (placement, offsets) in self.claimable(queue, recipient) {
            // Liveness: a retry would otherwise wait for a backlog of keys with earlier messages.
            let is_new = !placement.is_retry || mutant!(config, RetryFollowsBacklog);
            let rank = |offset: &u64| (!placement.is_suspect, is_new, *offset);
            candidates.extend(offsets.iter().take(limit).map(rank));
        }
        candidates.sort_unstable();
        // A suspect message has a batch to itself.
        let limit = match candidates.first() {
            Some((false, ..)) => 1,
            _ => limit,
        };
        let mut offsets = Vec::from_iter(candidates.into_iter().take(limit).map(|it| it.2));
        while offsets.len() < limit
            && queue == Queue::Messages
            && unkeyed.contains(&self.next)
            && self.room() > 0
            && self.is_readable(self.next, context)
        {
            offsets.push(self.next);
            self.admit(config, None);
        }
        offsets.retain(|offset| self.is_readable(*offset, context));
        offsets.sort_unstable();
        let deadline = context.elapsed.saturating_add(self.ack_timeout);
        let deliver = |offset| {
            let mut message = self.take(offset)?;
            // The message has failed at all active nodes, so it visits each of them again.
            if message.placement.failed_at.contains(&recipient.node) {
                message.placement.failed_at.clear();
            }
            message.attempts = message.attempts.saturating_add(1);
            message.owner = Some(owner);
            message.deadline = Some(deadline);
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
    pub(super) fn acknowledge(&mut self, config: &Config, claimed: Claimed) {
        let Some(message) = self.messages.get_mut(&claimed.offset) else {
            return;
        };
        // Safety: another worker is still processing the message, so the next message of its key
        // must wait.
        let is_redelivered = message.owner.is_some_and(|it| it.update != claimed.update);
        if is_redelivered && message.key.is_some() && !mutant!(config, LateAckReleasesKey) {
            message.is_complete = true;
        } else {
            self.complete(claimed.offset);
        }
    }

    /// Restarts the timeout of a message that is in flight.
    pub(super) fn extend(&mut self, offset: u64, now: Duration) {
        let owner = self.owner(offset);
        let extended = Some(now.saturating_add(self.ack_timeout));
        // Safety: the worker relies on the old deadline, even if the timeout has been lowered.
        let deadline = self
            .messages
            .get(&offset)
            .and_then(|it| it.deadline)
            .max(extended);
        if let Some(mut message) = self.take(offset) {
            message.owner = owner;
            message.deadline = deadline;
            self.insert(offset, message);
        }
    }

    /// Ends the delivery of a message that is in flight, without an acknowledgement.
    pub(super) fn release(
        &mut self,
        config: &Config,
        offset: u64,
        end: DeliveryEnd<'_>,
        context: ApplyContext,
    ) {
        let session = self.owner(offset).map(|owner| owner.update.session);
        let Some(mut message) = self.take(offset) else {
            return;
        };
        if message.is_complete {
            return self.forget(offset, message.key);
        }
        let earlier = self.dead_letters.get(&offset).map_or(0, |it| it.attempts);
        let backoff = RETRY_BACKOFF.nth(message.attempts.saturating_sub(earlier).saturating_sub(1));
        let (reason, mut delay) = match end {
            DeliveryEnd::Returned => {
                message.attempts = message.attempts.saturating_sub(1);
                return self.insert(offset, message);
            }
            DeliveryEnd::Failed(reason, delay) => (reason, delay.unwrap_or(backoff)),
            DeliveryEnd::Rejected(reason) => (reason, backoff),
            DeliveryEnd::Lost(reason) => {
                message.lost = message.lost.saturating_add(1);
                (reason, Duration::ZERO)
            }
        };
        let node = session.and_then(|it| self.active[message.queue as usize].get(&it));
        let placement = &mut message.placement;
        placement.is_retry = true;
        // Liveness: a brief outage fails the whole backlog, which would then wait for the nodes
        // with the fewest workers. The last attempt always follows a late one, so it is protected.
        let is_late = message.attempts.saturating_mul(2) >= self.max_deliveries
            || mutant!(config, EarlyAttemptRestricts);
        // Liveness: a message that crashes its node would otherwise use up the attempts of other
        // messages. Most crashes have other causes, and must not make the redelivery serial.
        let has_one_left = message.attempts.saturating_add(1) >= self.max_deliveries;
        let tolerated = u32::from(!has_one_left && !mutant!(config, FirstLossIsSuspect));
        placement.is_suspect =
            is_late && message.lost > tolerated && !mutant!(config, SuspectsDeliveredTogether);
        // A node that has crashed once and returns must be able to continue with its messages.
        let has_failed = !matches!(end, DeliveryEnd::Lost(_)) || placement.is_suspect;
        let is_avoided = is_late && has_failed && !mutant!(config, FailedNodeNotAvoided);
        placement.failed_at.extend(node.filter(|_| is_avoided));
        let is_last =
            message.attempts >= self.max_deliveries || matches!(end, DeliveryEnd::Rejected(_));
        if message.queue == Queue::Messages && is_last {
            message.queue = Queue::DeadLetters;
            delay = Duration::ZERO;
            placement.failed_at.clear();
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
        }
        // Liveness: without a delay, a brief outage of a dependency would use up all attempts.
        if !delay.is_zero() && !mutant!(config, RetryWithoutBackoff) {
            message.deadline = Some(context.elapsed.saturating_add(delay.min(TIME_MAX)));
        }
        self.insert(offset, message);
    }

    /// Stores the payload of a dead letter, which then no longer limits the retention. Returns
    /// whether the copy was needed.
    pub(super) fn store(&mut self, config: &Config, offset: u64, copy: StoredMessage) -> bool {
        let is_needed = self.uncopied.remove(&offset);
        if is_needed {
            self.copies.insert(offset, copy);
            if !mutant!(config, DeadLetterHoldsLog) {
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

    /// Returns a dead letter to the workers, with all of its attempts.
    pub(super) fn requeue(&mut self, offset: u64) {
        if self.dead_letters.remove(&offset).is_some()
            && let Some(message) = self.take(offset)
        {
            self.uncopied.remove(&offset);
            self.enqueue(offset, message.key);
        }
    }

    // ---- The timer ----

    /// Ends the deliveries and the backoffs whose deadline has passed.
    pub(super) fn expire(&mut self, config: &Config, context: ApplyContext) {
        self.armed = None;
        while let Some(&(deadline, offset)) = self.deadlines.first()
            && deadline <= context.elapsed
        {
            self.deadlines.pop_first();
            if self.owner(offset).is_some() {
                let end = DeliveryEnd::Lost("the delivery timed out");
                self.release(config, offset, end, context);
            } else if let Some(message) = self.take(offset) {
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
