//! The progress of one consumer group.
//!
//! ```text
//!  new --admit--> blocked --its key is free--> ready --claim--> in flight --ack--> done
//!                                                ^                  |
//!                                                +---- delayed <----+ retry, timeout or crash
//! ```
//!
//! After its last delivery, a message frees its key and runs the same cycle as a dead letter.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use smalti_base::backoff::Backoff;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_consensus::{ApplyContext, Config};

use super::commands::{
    ClaimRequest, Claimed, ConsumerId, ConsumerSettings, Queue, StoredMessage, UpdateId,
};
use super::keys::MessageKey;
use crate::sessions::SessionId;

/// The number of dead letters at which a consumer group receives no new messages.
const DEAD_LETTERS_MAX: usize = 65_536;

/// The delay before a failed message is delivered again. With the default of ten deliveries, the
/// last one starts four minutes after the first.
const RETRY_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_secs(1), Duration::from_secs(60));

/// The progress of a consumer group.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// fn is_drained(status: smalti::logs::ConsumerStatus) -> bool {
///     status.lag == 0 && status.dead_letters == 0
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The offset of the first message that is neither pending nor complete.
    pub next: u64,
    /// The number of messages that are in flight, or that wait for a retry, for their key or for a
    /// worker. Dead letters do not count.
    pub pending: u64,
    /// The number of messages that are not complete: the pending ones, and those from `next` on.
    pub lag: u64,
    /// The number of dead letters that have not been acknowledged.
    pub dead_letters: u64,
}

/// A message that no worker could process.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// fn describe(letter: smalti::logs::DeadLetter) -> String {
///     format!("offset {} has failed {} times", letter.offset, letter.attempts)
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The offset of the message.
    pub offset: u64,
    /// The number of deliveries, including those to dead-letter handlers.
    pub attempts: u32,
}

/// The reason why a delivery ends without an acknowledgement.
#[derive(Clone, Copy, Debug)]
pub(super) enum DeliveryEnd {
    /// The message is not at fault, so the delivery does not count.
    Returned,
    /// The worker has requested a retry, possibly after a specific delay.
    Retried(Option<Duration>),
    /// The application has dropped the consumer.
    Abandoned,
    /// The delivery has timed out, or the session of its node has expired.
    Lost,
}

/// The holder of a message that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeliveryOwner {
    pub(super) update: UpdateId,
    pub(super) consumer: ConsumerId,
}

/// A message that the consumer group tracks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PendingMessage {
    queue: Queue,
    key: Option<MessageKey>,
    attempts: u32,
    /// Whether the last delivery has ended without a decision, so that the message may have caused
    /// a crash.
    is_suspect: bool,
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
    messages: BTreeMap<u64, PendingMessage>,
    /// The copies of the messages that are or were dead letters.
    pub(super) copies: BTreeMap<u64, StoredMessage>,
    // The remaining fields are indexes of `messages`.
    dead_letters: BTreeSet<u64>,
    /// The messages that retention must not remove, because they have no copy.
    held: BTreeSet<u64>,
    /// The deliverable messages, by queue and by whether they are suspect.
    ready: [[BTreeSet<u64>; 2]; 2],
    deadlines: BTreeSet<(Duration, u64)>,
    /// The messages in flight, by session and by whether they are suspect.
    in_flight: BTreeSet<(SessionId, bool, u64)>,
    /// The pending messages of each key. All except the first are blocked.
    keys: BTreeMap<MessageKey, VecDeque<u64>>,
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
        self.ack_timeout = settings.ack_timeout.unwrap_or(self.ack_timeout);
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
            lag: end.saturating_sub(self.next) + self.pending(),
            dead_letters: self.dead_letters.len() as u64,
        }
    }

    pub(super) fn dead_letters(&self, offsets: Range<u64>) -> impl Iterator<Item = DeadLetter> {
        let found = self.dead_letters.range(offsets.start..);
        let found = found.take_while(move |offset| **offset < offsets.end);
        found.filter_map(|&offset| {
            let attempts = self.messages.get(&offset)?.attempts;
            Some(DeadLetter { offset, attempts })
        })
    }

    /// Returns the dead letters whose payload has not been copied yet.
    pub(super) fn uncopied(&self) -> impl Iterator<Item = u64> {
        self.dead_letters.intersection(&self.held).copied()
    }

    /// Returns the first offset that retention must not remove.
    pub(super) fn first_needed(&self, config: &Config) -> u64 {
        let mut held = self.held.iter();
        // Safety: the payload of a dead letter would be lost if it were removed before its copy.
        let first = match mutant!(config, DeadLetterNotHeld) {
            true => held.find(|offset| !self.dead_letters.contains(offset)),
            false => held.next(),
        };
        first.map_or(self.next, |offset| self.next.min(*offset))
    }

    /// Returns the number of further messages that may become pending.
    pub(super) fn room(&self) -> u64 {
        match self.dead_letters.len() < DEAD_LETTERS_MAX {
            true => u64::from(self.max_pending).saturating_sub(self.pending()),
            false => 0,
        }
    }

    /// Returns whether a suspect message is in flight in `session`.
    pub(super) fn has_suspect_in(&self, session: SessionId) -> bool {
        let mut suspects = self
            .in_flight
            .range((session, true, 0)..=(session, true, u64::MAX));
        suspects.next().is_some()
    }

    /// Returns the number of messages that a node can claim from `queue`. `unkeyed` is the number
    /// of new messages that need no admission.
    pub(super) fn available(&self, queue: Queue, accepts_suspect: bool, unkeyed: u64) -> u64 {
        let [ready, suspects] = &self.ready[queue as usize];
        let new = unkeyed.min(self.room()) * u64::from(queue == Queue::Messages);
        ready.len() as u64 + u64::from(accepts_suspect && !suspects.is_empty()) + new
    }

    /// Returns the owner of a delivery that is in flight.
    pub(super) fn owner(&self, offset: u64) -> Option<DeliveryOwner> {
        self.messages.get(&offset)?.owner
    }

    /// Returns the messages that are in flight in `session`.
    pub(super) fn owned_by(&self, session: SessionId) -> impl Iterator<Item = u64> {
        let owned = self
            .in_flight
            .range((session, false, 0)..=(session, true, u64::MAX));
        owned.map(|(.., offset)| *offset)
    }

    // ---- Moving messages ----

    /// Adds a message to the indexes that its fields determine.
    fn insert(&mut self, offset: u64, message: PendingMessage) {
        let is_suspect = message.is_suspect;
        self.deadlines
            .extend(message.deadline.map(|at| (at, offset)));
        self.in_flight.extend(
            message
                .owner
                .map(|it| (it.update.session, is_suspect, offset)),
        );
        let first_of_key = message.key.filter(|_| message.queue == Queue::Messages);
        let first_of_key = first_of_key.and_then(|key| self.keys.get(&key)?.front());
        if message.deadline.is_none() && first_of_key.is_none_or(|first| *first == offset) {
            self.ready[message.queue as usize][usize::from(is_suspect)].insert(offset);
        }
        self.messages.insert(offset, message);
    }

    /// Undoes [`insert`](Self::insert), and ends the message's delivery or backoff.
    fn take(&mut self, offset: u64) -> Option<PendingMessage> {
        let mut message = self.messages.remove(&offset)?;
        if let Some(deadline) = message.deadline.take() {
            self.deadlines.remove(&(deadline, offset));
        }
        if let Some(owner) = message.owner.take() {
            (self.in_flight).remove(&(owner.update.session, message.is_suspect, offset));
        }
        self.ready[message.queue as usize][usize::from(message.is_suspect)].remove(&offset);
        Some(message)
    }

    /// Makes a message pending, behind the other messages of its key.
    fn enqueue(&mut self, offset: u64, key: Option<MessageKey>) {
        if let Some(key) = key {
            self.keys.entry(key).or_default().push_back(offset);
        }
        let message = PendingMessage {
            queue: Queue::Messages,
            key,
            attempts: 0,
            is_suspect: false,
            is_complete: false,
            owner: None,
            deadline: None,
        };
        self.insert(offset, message);
    }

    /// Lets the next message of `key` follow the one at `offset`.
    fn free_key(&mut self, offset: u64, key: Option<MessageKey>) -> Option<()> {
        let (key, offsets) = key.and_then(|key| Some((key, self.keys.get_mut(&key)?)))?;
        let position = offsets.iter().position(|it| *it == offset)?;
        offsets.remove(position);
        match offsets.front().copied() {
            None => drop(self.keys.remove(&key)),
            Some(next) if position == 0 => {
                let message = self.take(next)?;
                self.insert(next, message);
            }
            Some(_) => {}
        }
        Some(())
    }

    /// Makes the next message pending. The group must have [room](Self::room).
    pub(super) fn admit(&mut self, config: &Config, key: Option<MessageKey>) {
        self.held.insert(self.next);
        // Safety: only one message of a key may be in flight, or a redelivery could overwrite the
        // effect of a later message.
        self.enqueue(self.next, key.filter(|_| !mutant!(config, KeyOrderIgnored)));
        self.next += 1;
    }

    /// Delivers up to `limit` messages in ascending order, and returns their offsets and attempts.
    /// The new messages at the offsets `unkeyed` are admitted as they are needed.
    pub(super) fn claim(
        &mut self,
        config: &Config,
        (owner, request, accepts_suspect): (DeliveryOwner, &ClaimRequest, bool),
        unkeyed: Range<u64>,
        context: ApplyContext,
    ) -> Vec<(u64, u32)> {
        let (queue, deadline) = (
            request.queue,
            context.elapsed.saturating_add(self.ack_timeout),
        );
        let oldest = |group: &Self| {
            let [ready, suspects] = &group.ready[queue as usize];
            suspects
                .first()
                .filter(|_| accepts_suspect)
                .or(ready.first())
                .copied()
        };
        // Liveness: a failing worker claims few messages. If retries took all of them, a few bad
        // messages would starve the others, and the worker could never show that it is healthy.
        let preferred = |group: &Self| match request.prefers_new {
            true => group.ready[queue as usize][0]
                .iter()
                .copied()
                .find(|it| group.messages[it].attempts == 0),
            false => oldest(group),
        };
        let mut claimed = Vec::new();
        while claimed.len() < request.limit as usize {
            let can_admit =
                queue == Queue::Messages && unkeyed.contains(&self.next) && self.room() > 0;
            if can_admit && preferred(self).is_none() {
                self.admit(config, None);
            }
            let next = preferred(self).or_else(|| oldest(self));
            let next = next.filter(|offset| self.is_readable(*offset, context));
            let Some((offset, mut message)) = next.and_then(|it| Some((it, self.take(it)?))) else {
                break;
            };
            message.attempts = message.attempts.saturating_add(1);
            (message.owner, message.deadline) = (Some(owner), Some(deadline));
            claimed.push((offset, message.attempts));
            let is_suspect = message.is_suspect;
            self.insert(offset, message);
            // A suspect message has a batch to itself.
            if is_suspect {
                break;
            }
        }
        claimed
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
        for (queue, kind) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            while let Some(first) = self.ready[queue][kind].first().copied()
                && !self.is_readable(first, context)
            {
                self.ready[queue][kind].remove(&first);
                self.complete(first);
                skipped += 1;
            }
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
        if !self.dead_letters.remove(&offset) {
            self.free_key(offset, key);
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
        let (owner, extended) = (
            self.owner(offset),
            Some(now.saturating_add(self.ack_timeout)),
        );
        // Safety: the worker relies on the old deadline, even if the timeout has been lowered.
        let deadline = self
            .messages
            .get(&offset)
            .and_then(|it| it.deadline)
            .max(extended);
        if let Some(mut message) = self.take(offset) {
            (message.owner, message.deadline) = (owner, deadline);
            self.insert(offset, message);
        }
    }

    /// Ends the delivery of a message that is in flight, without an acknowledgement.
    pub(super) fn release(
        &mut self,
        config: &Config,
        offset: u64,
        end: DeliveryEnd,
        now: Duration,
    ) {
        let Some(mut message) = self.take(offset) else {
            return;
        };
        if message.is_complete {
            return self.forget(offset, message.key);
        }
        let failures = match message.queue {
            Queue::Messages => message.attempts,
            Queue::DeadLetters => message.attempts.saturating_sub(self.max_deliveries),
        };
        // Liveness: without a delay, a brief outage of a dependency would use up all attempts.
        let backoff = |skipped| {
            failures
                .checked_sub(skipped)
                .map(|it| RETRY_BACKOFF.nth(it))
        };
        let (mut delay, is_suspect) = match end {
            DeliveryEnd::Returned => {
                message.attempts = message.attempts.saturating_sub(1);
                return self.insert(offset, message);
            }
            DeliveryEnd::Retried(delay) => (delay.or_else(|| backoff(1)), false),
            DeliveryEnd::Abandoned => (backoff(2), true),
            DeliveryEnd::Lost => (None, true),
        };
        // A node holds only one suspect message at a time. Otherwise, a message that crashes its
        // node would use up the attempts of other messages.
        message.is_suspect = is_suspect && !mutant!(config, SuspectsDeliveredTogether);
        if message.queue == Queue::Messages && message.attempts >= self.max_deliveries {
            (message.queue, delay) = (Queue::DeadLetters, None);
            self.dead_letters.insert(offset);
            self.free_key(offset, message.key);
        }
        // Without a backoff, a brief outage would use up all attempts.
        let delay = delay.filter(|it| !it.is_zero() && !mutant!(config, RetryWithoutBackoff));
        message.deadline = delay.map(|delay| now.saturating_add(delay));
        self.insert(offset, message);
    }

    /// Stores the payload of a dead letter, which then no longer limits the retention. Returns
    /// whether the copy was needed.
    pub(super) fn store(&mut self, config: &Config, offset: u64, copy: StoredMessage) -> bool {
        let is_needed = self.dead_letters.contains(&offset) && !self.copies.contains_key(&offset);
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
        }
    }

    /// Returns a dead letter to the workers, with all of its attempts.
    pub(super) fn requeue(&mut self, offset: u64) {
        if self.dead_letters.remove(&offset)
            && let Some(message) = self.take(offset)
        {
            self.enqueue(offset, message.key);
        }
    }

    // ---- The timer ----

    /// Ends the deliveries and the backoffs whose deadline has passed.
    pub(super) fn expire(&mut self, config: &Config, now: Duration) {
        self.armed = None;
        while let Some(&(deadline, offset)) = self.deadlines.first()
            && deadline <= now
        {
            self.deadlines.pop_first();
            if self.owner(offset).is_some() {
                self.release(config, offset, DeliveryEnd::Lost, now);
            } else if let Some(message) = self.take(offset) {
                self.insert(offset, message);
            }
        }
    }

    /// Makes the timer fire at the earliest deadline at the latest.
    pub(super) fn arm(&mut self, context: ApplyContext) {
        // If the armed time is in the past, an operator has skipped the entry that fired the timer.
        if let Some(&(deadline, _)) = self.deadlines.first()
            && (self.armed).is_none_or(|armed| deadline < armed || armed <= context.elapsed)
        {
            self.armed = Some(deadline);
            let set = context.set_timer(self.timer, deadline.saturating_sub(context.elapsed));
            set.expect("a log has only one timer for each consumer group");
        }
    }
}
