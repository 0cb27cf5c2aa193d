//! The progress of one consumer group.
//!
//! ```text
//!  new --claim--> in flight --ack--> done
//!                  ^     | timeout or retry
//!            claim |     v
//!                   ready  (after the last delivery: a dead letter, with the same cycle)
//! ```

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use smalti_base::time::Duration;
use smalti_consensus::ApplyContext;

/// The number of dead letters at which a consumer group receives no new messages.
const DEAD_LETTERS_MAX: usize = 65_536;

/// The settings of a consumer group. A field that is `None` keeps its current or default value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerSettings {
    /// The time within which a delivery must be acknowledged.
    pub ack_timeout: Option<Duration>,
    /// The number of deliveries after which a message becomes a dead letter.
    pub max_deliveries: Option<u32>,
    /// The maximum number of messages that were delivered but not acknowledged.
    pub max_pending: Option<u32>,
}

/// One of the two queues of a consumer group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Queue {
    /// The messages of the log.
    Messages,
    /// The messages that were not acknowledged after their last delivery.
    DeadLetters,
}

/// A delivery of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claimed {
    /// The offset of the message.
    pub offset: u64,
    /// The number of deliveries of the message, including this one.
    pub attempt: u32,
}

/// The progress of a consumer group.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_collections::log as logs; }
/// /// Returns the number of unprocessed messages of a log whose next offset is `end`.
/// fn backlog(status: smalti::logs::ConsumerStatus, end: u64) -> u64 {
///     end - status.next + status.pending
/// }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConsumerStatus {
    /// The offset of the first message that has never been delivered.
    pub next: u64,
    /// The number of messages that were delivered but not acknowledged, without the dead letters.
    pub pending: u64,
    /// The number of dead letters that have not been acknowledged.
    pub dead_letters: u64,
}

/// The unacknowledged messages of one queue, each with its number of deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Unacknowledged {
    ready: BTreeMap<u64, u32>,
    /// The messages that a member is processing, each also with its deadline.
    in_flight: BTreeMap<u64, (u32, Duration)>,
}

impl Unacknowledged {
    fn len(&self) -> usize {
        self.ready.len() + self.in_flight.len()
    }

    fn first(&self) -> Option<u64> {
        let firsts = [self.ready.keys().next(), self.in_flight.keys().next()];
        firsts.into_iter().flatten().min().copied()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ConsumerGroup {
    /// The id of the timer that redelivers messages.
    pub(super) timer: u64,
    /// The deadline for which that timer is set.
    pub(super) armed: Option<Duration>,
    ack_timeout: Duration,
    max_deliveries: u32,
    max_pending: u32,
    next: u64,
    /// The unacknowledged messages, indexed by [`Queue`].
    queues: [Unacknowledged; 2],
}

impl ConsumerGroup {
    pub(super) fn new(timer: u64, next: u64) -> Self {
        Self {
            timer,
            armed: None,
            ack_timeout: Duration::from_secs(30),
            max_deliveries: 5,
            max_pending: 4_096,
            next,
            queues: Default::default(),
        }
    }

    pub(super) fn configure(&mut self, settings: ConsumerSettings) {
        self.ack_timeout = settings.ack_timeout.unwrap_or(self.ack_timeout);
        self.max_deliveries = settings.max_deliveries.unwrap_or(self.max_deliveries);
        self.max_pending = settings.max_pending.unwrap_or(self.max_pending);
    }

    pub(super) fn status(&self) -> ConsumerStatus {
        let [pending, dead_letters] = self.queues.each_ref().map(|queue| queue.len() as u64);
        ConsumerStatus {
            next: self.next,
            pending,
            dead_letters,
        }
    }

    /// Returns the first offset that the consumer group still needs.
    pub(super) fn first_needed(&self) -> u64 {
        let firsts = self.queues.iter().filter_map(Unacknowledged::first);
        firsts.fold(self.next, u64::min)
    }

    /// Returns the number of messages that `queue` can deliver, if the log's next offset is `end`.
    pub(super) fn available(&self, queue: Queue, end: u64) -> u64 {
        let [messages, dead_letters] = &self.queues;
        let accepts_new = queue == Queue::Messages && dead_letters.len() < DEAD_LETTERS_MAX;
        let room = u64::from(self.max_pending).saturating_sub(messages.len() as u64);
        let new = end.saturating_sub(self.next).min(room);
        self.queues[queue as usize].ready.len() as u64 + if accepts_new { new } else { 0 }
    }

    /// Returns the message that `queue` delivers next.
    fn peek(&self, queue: Queue, end: u64) -> Option<Claimed> {
        let has_new = self.available(queue, end) > 0;
        let ready = self.queues[queue as usize].ready.first_key_value();
        let (offset, deliveries) = ready.or(has_new.then_some((&self.next, &0)))?;
        Some(Claimed {
            offset: *offset,
            attempt: deliveries.saturating_add(1),
        })
    }

    /// Delivers up to `limit` messages in ascending order, and returns them with their deadline.
    pub(super) fn claim(
        &mut self,
        queue: Queue,
        limit: u32,
        context: ApplyContext,
    ) -> (Vec<Claimed>, Duration) {
        let (end, now) = (context.next_offset(), context.elapsed);
        let (mut claimed, deadline) = (Vec::new(), now.saturating_add(self.ack_timeout));
        while claimed.len() < limit as usize
            && let Some(next) = self.peek(queue, end)
            && context.first_retained(next.offset) == next.offset
        {
            // The last redelivery of a message has a batch to itself. Otherwise, a message that
            // crashes its consumer would turn the rest of its batch into dead letters.
            let is_last = queue == Queue::Messages && next.attempt >= self.max_deliveries.max(2);
            if is_last && !claimed.is_empty() {
                break;
            }
            let messages = &mut self.queues[queue as usize];
            messages.ready.remove(&next.offset);
            (messages.in_flight).insert(next.offset, (next.attempt, deadline));
            self.next = self.next.max(next.offset + 1);
            claimed.push(next);
            if is_last {
                break;
            }
        }
        (claimed, deadline)
    }

    /// Completes the message at `offset`. A late acknowledgement counts too, because the message
    /// has been processed.
    pub(super) fn acknowledge(&mut self, offset: u64) {
        for queue in &mut self.queues {
            queue.ready.remove(&offset);
            queue.in_flight.remove(&offset);
        }
    }

    /// Skips the next messages of each queue if they are not retained, and returns their number.
    /// Such messages exist only after a restore, or if the group has started too early.
    pub(super) fn skip_missing(&mut self, context: ApplyContext) -> u64 {
        let next = context.first_retained(self.next).max(self.next);
        let mut skipped = next - std::mem::replace(&mut self.next, next);
        for queue in &mut self.queues {
            while let Some(first) = queue.ready.first_entry()
                && context.first_retained(*first.key()) != *first.key()
            {
                first.remove();
                skipped += 1;
            }
        }
        skipped
    }

    /// Returns the delivery of the message at `offset` that is in flight, and its queue.
    pub(super) fn in_flight(&self, offset: u64) -> Option<(Queue, u32)> {
        let queues = [Queue::Messages, Queue::DeadLetters].into_iter();
        let mut queues = queues.zip(&self.queues);
        queues.find_map(|(queue, it)| Some((queue, it.in_flight.get(&offset)?.0)))
    }

    /// Restarts the timeout of a message that is in flight, and returns its new deadline.
    pub(super) fn extend(&mut self, queue: Queue, offset: u64, now: Duration) -> Duration {
        let deadline = now.saturating_add(self.ack_timeout);
        let entry = self.queues[queue as usize].in_flight.entry(offset);
        entry.and_modify(|it| it.1 = deadline);
        deadline
    }

    /// Ends the delivery of a message that is in flight, without an acknowledgement.
    pub(super) fn release(&mut self, queue: Queue, offset: u64) {
        if let Some((deliveries, _)) = self.queues[queue as usize].in_flight.remove(&offset) {
            let is_exhausted = deliveries >= self.max_deliveries;
            let to = if is_exhausted {
                Queue::DeadLetters
            } else {
                queue
            };
            self.queues[to as usize].ready.insert(offset, deliveries);
        }
    }

    /// Releases the messages whose deadline has passed, and returns the next deadline.
    pub(super) fn expire(&mut self, now: Duration) -> Option<Duration> {
        for queue in [Queue::Messages, Queue::DeadLetters] {
            let in_flight = self.queues[queue as usize].in_flight.iter();
            let expired = in_flight.filter(|(_, (_, deadline))| *deadline <= now);
            for offset in expired.map(|(offset, _)| *offset).collect::<Vec<_>>() {
                self.release(queue, offset);
            }
        }
        let in_flight = self.queues.iter().flat_map(|it| it.in_flight.values());
        in_flight.map(|(_, deadline)| *deadline).min()
    }
}
