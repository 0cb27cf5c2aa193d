//! Decides whether a producer accepts a message, waits, or disconnects a slow consumer.
//!
//! Each subscription has a *backlog* of queued messages, and its *buffer* is full at a fixed size.
//! As in Aeron, a producer waits only while every ordinary consumer has a full buffer. As in NATS,
//! the queues have a size limit. At that limit, the consumer that is furthest behind is evicted if
//! it holds back another one, and otherwise the producer waits.
//!
//! The rule uses sizes, except for one timer. The buffers between a producer and an application
//! hold megabytes, so only the consumer's [`StopDetector`] can tell that it has stopped reading.

#[cfg(test)]
mod tests;

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::producer::SubscriptionId;

/// The default limit of a producer's queues in bytes.
pub const QUEUE_LIMIT: usize = 64 << 20;
/// The number of bytes that each queued segment counts in addition to its size.
pub const SEGMENT_COST: usize = 128;
/// The time without a read after which a consumer with a full buffer has stopped.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval at which a consumer with a full buffer checks for reads.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the application of a consumer reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReadState {
    /// The consumer's buffer has room, or the application has read within [`STOP_TIMEOUT`].
    #[default]
    Reading,
    /// The consumer's buffer is full, and the application has read nothing for [`STOP_TIMEOUT`].
    Stopped,
}

/// Watches the reads of an application while its consumer's buffer is full.
#[derive(Clone, Copy, Debug)]
pub struct StopDetector {
    /// The number of messages that the application had read at the last check.
    read: u64,
    read_at: Instant,
    checked_at: Instant,
}

impl StopDetector {
    /// Starts to watch an application that has `read` this many messages.
    #[must_use]
    pub const fn new(now: Instant, read: u64) -> Self {
        Self {
            read,
            read_at: now,
            checked_at: now,
        }
    }

    /// Returns the time of the next [`check`](Self::check).
    #[must_use]
    pub fn check_at(&self) -> Instant {
        self.checked_at + CHECK_INTERVAL
    }

    /// Returns the state of an application that has `read` this many messages.
    pub fn check(&mut self, now: Instant, read: u64) -> ReadState {
        self.checked_at = now;
        if std::mem::replace(&mut self.read, read) != read {
            self.read_at = now;
        }
        if now.since(self.read_at) >= STOP_TIMEOUT {
            ReadState::Stopped
        } else {
            ReadState::Reading
        }
    }
}

/// The ways in which a subscription can affect its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionKind {
    /// The producer may wait for the consumer.
    Ordinary,
    /// The consumer was ordinary, and receives only the messages that are already queued.
    Leaving,
    /// The producer never waits for the consumer.
    BestEffort,
}

/// The queued messages of one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backlog {
    /// The subscription.
    pub id: SubscriptionId,
    /// The kind of the subscription.
    pub kind: SubscriptionKind,
    /// The size of the messages in bytes.
    pub len_bytes: usize,
    /// Whether the messages fill the subscription's buffer.
    pub is_full: bool,
    /// The sequence number of the oldest message, if there is one.
    pub oldest: Option<u64>,
    /// The sequence number of the last message that was ever queued for the subscription.
    pub last_sent: Option<u64>,
    /// Whether the writer has transmitted all earlier messages, and waits for the next one.
    pub is_writer_idle: bool,
}

impl Backlog {
    /// Returns whether the consumer could receive another message now.
    ///
    /// Safety: an empty backlog does not suffice. The writer may have just taken a large message,
    /// for which its consumer has no room either.
    fn wants_more(&self) -> bool {
        self.oldest.is_none() && (self.is_writer_idle || mutant!(BufferedCountsAsRead))
    }
}

/// The queues of a producer. Subscriptions that read from the history have no backlog.
pub trait Backlogs {
    /// Returns the size of all queues in bytes. Subscriptions with equal criteria share a queue.
    fn len_bytes(&self) -> usize;

    /// Returns the backlog of a subscription.
    fn get(&self, id: SubscriptionId) -> Option<Backlog>;

    /// Returns the backlogs of all subscriptions.
    fn iter(&self) -> impl Iterator<Item = Backlog>;
}

/// The answer to a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Queue the message.
    Accept,
    /// Wait for this subscription, or for another one.
    Wait(SubscriptionId),
    /// Disconnect this subscription or move it to the history, and decide again.
    Evict(SubscriptionId),
}

/// The settings of a [`SlowConsumerRule`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleConfig {
    /// The size in bytes at which the queues accept no further message.
    pub limit: usize,
    /// Whether an ordinary consumer may be evicted. If not, senders wait for the slowest one.
    pub disconnect_lagging: bool,
    /// Whether the producer is offline without an ordinary consumer.
    pub needs_consumer: bool,
}

impl Default for RuleConfig {
    fn default() -> Self {
        Self {
            limit: QUEUE_LIMIT,
            disconnect_lagging: true,
            needs_consumer: true,
        }
    }
}

/// The rule for the slow consumers of one producer. See the [module](self).
#[derive(Clone, Debug)]
pub struct SlowConsumerRule {
    config: RuleConfig,
    stopped: BTreeSet<SubscriptionId>,
    /// The subscription that had room at the last search. Trying it first makes the cost of a
    /// decision independent of the number of consumers.
    fastest: SubscriptionId,
    /// The next victims while the queues remain at the limit. Searching for each one separately
    /// would take quadratic time.
    victims: VecDeque<SubscriptionId>,
}

impl SlowConsumerRule {
    /// Creates the rule of a producer without subscriptions.
    #[must_use]
    pub const fn new(config: RuleConfig) -> Self {
        Self {
            config,
            stopped: BTreeSet::new(),
            fastest: SubscriptionId(0),
            victims: VecDeque::new(),
        }
    }

    /// Returns the size in bytes at which every buffer is full. One consumer can then be several
    /// buffers behind another one before it reaches the limit.
    #[must_use]
    pub fn buffer_len_max(&self) -> usize {
        self.config.limit.div_ceil(4).max(1)
    }

    /// Records a consumer's report. A subscription that has ended must be reported as reading.
    pub fn record(&mut self, id: SubscriptionId, state: ReadState) {
        match state {
            ReadState::Reading => self.stopped.remove(&id),
            ReadState::Stopped => self.stopped.insert(id),
        };
    }

    /// Returns a subscription whose consumer has stopped.
    #[must_use]
    pub fn first_stopped(&self) -> Option<SubscriptionId> {
        self.stopped.first().copied()
    }

    /// Returns whether senders wait while an ordinary consumer reads from the history.
    ///
    /// Safety: new messages could otherwise displace those that the consumer has not read yet.
    #[must_use]
    pub const fn waits_for_replay(&self) -> bool {
        !self.config.disconnect_lagging
    }

    /// Returns whether one of several handles, which was closed before the message `end`, still
    /// waits for `backlog`.
    #[must_use]
    pub fn delays_close(&self, backlog: &Backlog, end: u64) -> bool {
        backlog.oldest.is_some_and(|oldest| oldest < end)
            && backlog.kind != SubscriptionKind::BestEffort
            && !(self.config.disconnect_lagging && self.stopped.contains(&backlog.id))
    }

    /// Decides about the next message. After an eviction, the caller must decide again before the
    /// queues change in any other way.
    pub fn decide(&mut self, backlogs: &impl Backlogs) -> Decision {
        let is_at_limit = backlogs.len_bytes() >= self.config.limit.max(1);
        if is_at_limit && let Some(id) = self.victims.pop_front() {
            return Decision::Evict(id);
        }
        self.victims.clear();
        if let Some(id) = self.stopped_victim(backlogs) {
            return Decision::Evict(id);
        }
        if let Some(id) = self.full_buffer(backlogs) {
            return Decision::Wait(id);
        }
        if is_at_limit {
            self.decide_at_limit(backlogs)
        } else {
            Decision::Accept
        }
    }

    /// Evicts best-effort consumers first, then stopped ones, and then those that are furthest
    /// behind.
    fn decide_at_limit(&mut self, backlogs: &impl Backlogs) -> Decision {
        let is_best_effort = |it: &Backlog| it.kind == SubscriptionKind::BestEffort;
        let mut behind = Vec::from_iter(backlogs.iter().filter(|it| it.oldest.is_some()));
        let mut taps = Vec::from_iter(behind.iter().copied().filter(is_best_effort));
        taps.sort_by_key(|it| Reverse(it.len_bytes));
        // Safety: best-effort consumers share the size of one buffer. With more, they could cause
        // the eviction of an ordinary consumer.
        let mut taps_len: usize = taps.iter().map(|it| it.len_bytes).sum();
        for tap in &taps {
            if tap.is_full || taps_len >= self.buffer_len_max() {
                taps_len -= tap.len_bytes;
                self.victims.push_back(tap.id);
            }
        }
        // Liveness: several stopped consumers can reach the limit before any buffer is full.
        if self.victims.is_empty() && self.may_evict_stopped(backlogs) {
            let stopped = behind.iter().filter(|it| self.stopped.contains(&it.id));
            self.victims.extend(stopped.map(|it| it.id));
        }
        let mut blocker = None;
        if self.victims.is_empty() {
            let starved_since = self.starved_since(backlogs);
            let is_protected = |it: &&Backlog| !is_best_effort(it) && starved_since <= it.oldest;
            let protected = behind.iter().filter(is_protected);
            blocker = protected.max_by_key(|it| it.len_bytes).copied();
            behind.retain(|it| blocker.is_none_or(|blocker| it.len_bytes > blocker.len_bytes));
            behind.sort_by_key(|it| Reverse(it.len_bytes));
            self.victims.extend(behind.iter().map(|it| it.id));
        }
        match self.victims.pop_front() {
            Some(id) => Decision::Evict(id),
            None => blocker.map_or(Decision::Accept, |it| Decision::Wait(it.id)),
        }
    }

    /// Returns a stopped consumer whose buffer is full, unless the producer must wait for it.
    fn stopped_victim(&self, backlogs: &impl Backlogs) -> Option<SubscriptionId> {
        let may_evict = LazyCell::new(|| self.may_evict_stopped(backlogs));
        let mut stopped = self.stopped.iter().filter_map(|id| backlogs.get(*id));
        let is_victim =
            |it: &Backlog| it.is_full && (it.kind == SubscriptionKind::BestEffort || *may_evict);
        stopped.find(is_victim).map(|it| it.id)
    }

    /// Safety: if no ordinary consumer reads, the producer would go offline and wait anyway, so an
    /// eviction would only lose messages. A consumer with a backlog may have stopped as well, and
    /// its report can still be in transit.
    fn may_evict_stopped(&self, backlogs: &impl Backlogs) -> bool {
        let wants_more = |it: Backlog| it.wants_more() && !self.stopped.contains(&it.id);
        self.config.disconnect_lagging
            && (!self.config.needs_consumer
                || ordinary(backlogs).any(wants_more)
                || mutant!(StoppedSoleConsumerDropped))
    }

    /// Returns a consumer for whose buffer the sender must wait.
    fn full_buffer(&mut self, backlogs: &impl Backlogs) -> Option<SubscriptionId> {
        if !self.config.disconnect_lagging {
            return ordinary(backlogs).find(|it| it.is_full).map(|it| it.id);
        }
        let has_room = |it: &Backlog| it.kind == SubscriptionKind::Ordinary && !it.is_full;
        let known = backlogs.get(self.fastest).filter(has_room);
        match known.or_else(|| backlogs.iter().find(has_room)) {
            Some(fastest) => {
                self.fastest = fastest.id;
                None
            }
            None => ordinary(backlogs).next().map(|it| it.id),
        }
    }

    /// Returns the latest message of any ordinary consumer that now waits for another one. A
    /// backlog with an older message holds back that consumer.
    ///
    /// Safety: an eviction loses messages, so another consumer must gain from it. A consumer of an
    /// idle topic has nothing to receive either, but is not waiting for these messages.
    fn starved_since(&self, backlogs: &impl Backlogs) -> Option<u64> {
        let mut starved = ordinary(backlogs).filter(Backlog::wants_more);
        if !self.config.disconnect_lagging {
            None
        } else if mutant!(SoleSlowConsumerDropped)
            || mutant!(IdleTopicHeldBack) && starved.next().is_some()
        {
            Some(u64::MAX)
        } else {
            starved.filter_map(|it| it.last_sent).max()
        }
    }
}

fn ordinary(backlogs: &impl Backlogs) -> impl Iterator<Item = Backlog> {
    backlogs
        .iter()
        .filter(|it| it.kind == SubscriptionKind::Ordinary)
}
