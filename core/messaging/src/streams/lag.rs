//! Decides when a producer stops waiting for a slow consumer.
//!
//! A producer waits for its slowest consumer, with two exceptions:
//!
//! 1. It has waited for the consumer for [`HELD_BACK_MAX`] within [`WINDOW`], while another
//!    consumer was *starved*. A starved consumer has received messages in that window, and has had
//!    nothing to read for [`HELD_BACK_MAX`].
//! 2. The consumer's application has read nothing for [`STALL_TIMEOUT`].
//!
//! The buffers between a producer and an application hold megabytes, so only the consumer can tell
//! whether it reads or starves. Its [`Reporter`] sends a [`Report`] while it has a backlog, and in
//! response to the probes of a waiting producer. A stream that keeps up needs no probes. The
//! producer's [`LagDetector`] applies the two rules to the reports.
//!
//! Flow control frees the queue in large batches. A slightly faster consumer would read each batch
//! and then starve until the next one. The detector therefore extends the queue by the messages
//! that the slow consumers read, spread over time, so that messages flow evenly.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::producer::SubscriptionId;

/// The interval between two inspections of a full queue, and between two reports.
pub const INTERVAL: Duration = Duration::from_millis(100);
/// The period over which waiting and starvation are added up.
pub const WINDOW: Duration = Duration::from_secs(2);
/// The time per [`WINDOW`] for which a consumer may hold back another one.
pub const HELD_BACK_MAX: Duration = Duration::from_secs(1);
/// The time for which a consumer may block the queue without reading.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time by which a slow connection extends [`STALL_TIMEOUT`].
const GRACE_MAX: Duration = Duration::from_secs(30);
/// The number of received bytes after which a consumer reports its reads, even without a backlog.
/// Its backlog is then in the transport, if the link is slow.
const REPORT_LEN: usize = 16 << 10;

/// The counters that a consumer sends to a producer. A report replaces all earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The number of messages of this subscription that the application has read.
    pub read: u64,
    /// The number of messages of all producers that the application has read.
    pub total_read: u64,
    /// The number of probes at which the consumer was starved.
    pub starved: u64,
}

/// The consumer's side of the lag detection, for one subscription.
#[derive(Debug, Default)]
pub struct Reporter {
    report: Report,
    /// The earliest time of the next report that no probe has requested.
    report_at: Instant,
    unreported_len: usize,
    /// The latest time at which a report has found new reads.
    read_at: Instant,
    received: u64,
    /// The latest time at which messages arrived or were unread.
    active_at: Option<Instant>,
    /// The time of the previous probe, and the totals at that time.
    previous: (Instant, Activity),
    /// The time of each probe in the window, and the time without messages that preceded it.
    idle: VecDeque<(Instant, Duration)>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

/// The totals of a consumer's activity.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// The number of messages of this subscription that the application has read.
    pub read: u64,
    /// The number of messages of all producers that the application has read.
    pub total_read: u64,
    /// The time for which the application has waited for messages.
    pub waiting: Duration,
    /// The time for which a frame from the producer was incomplete.
    pub receiving: Duration,
}

impl Reporter {
    /// Records a segment of `len` bytes, and returns whether a [report](Self::report) is due.
    pub fn receive(&mut self, now: Instant, messages: u64, len: usize) -> bool {
        self.received += messages;
        self.active_at = Some(now);
        self.unreported_len += len;
        self.unreported_len >= REPORT_LEN && now >= self.report_at
    }

    /// Returns the time at which a consumer with a full buffer sends its next report.
    #[must_use]
    pub const fn report_at(&self) -> Instant {
        self.report_at
    }

    /// Returns a report if the application has read since the last one.
    pub fn report(&mut self, now: Instant, activity: Activity) -> Option<Report> {
        let has_read = activity.total_read != self.report.total_read;
        // Poll less often once the application has stopped, because it may never read again.
        if has_read {
            self.read_at = now;
        }
        let since = self.read_at.max(self.active_at.unwrap_or(now));
        let has_stopped = now.since(since) > STALL_TIMEOUT;
        self.report_at = now + if has_stopped { WINDOW } else { INTERVAL };
        has_read.then(|| self.update(activity))
    }

    /// Returns the response to a probe.
    pub fn probe(&mut self, now: Instant, activity: Activity) -> Report {
        let (probed_at, before) = std::mem::replace(&mut self.previous, (now, activity));
        let mut idle = activity.waiting.saturating_sub(before.waiting);
        // Safety: an application also waits while its own link is the bottleneck. Dropping another
        // consumer would not help it.
        if !mutant!(self, BusyLinkCountsAsStarved) {
            let receiving = activity.receiving.saturating_sub(before.receiving);
            idle = idle.min(now.since(probed_at).saturating_sub(receiving));
        }
        // A probe stands for one interval in which the producer has waited.
        self.idle.retain(|(at, _)| now.since(*at) < WINDOW);
        if !idle.is_zero() {
            self.idle.push_back((now, idle.min(INTERVAL)));
        }
        if activity.read < self.received {
            self.active_at = Some(now);
        }
        // Safety: a subscriber of a silent topic always has nothing to read.
        let is_active = self.active_at.is_some_and(|at| now.since(at) <= WINDOW)
            || mutant!(self, SilentTopicCountsAsStarved);
        let idle: Duration = self.idle.iter().map(|(_, idle)| *idle).sum();
        self.report.starved += u64::from(is_active && idle >= HELD_BACK_MAX);
        self.update(activity)
    }

    const fn update(&mut self, activity: Activity) -> Report {
        self.unreported_len = 0;
        self.report.read = activity.read;
        self.report.total_read = activity.total_read;
        self.report
    }
}

/// The state of a live subscription while its producer waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    /// The subscription.
    pub id: SubscriptionId,
    /// Whether the producer is waiting for this subscription.
    pub is_blocking: bool,
    /// The number of messages that the subscription has taken from the queue.
    pub taken: u64,
    /// The consumer's latest report.
    pub report: Report,
    /// A counter that changes whenever bytes are written to the consumer's node. An application
    /// cannot read while a large message or the messages of other consumers are in transit.
    pub written: u64,
    /// The time for which a slow connection can block writes.
    pub grace: Duration,
}

/// The result of an inspection for one subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Request a report.
    Probe,
    /// Accept this many messages beyond the capacity of the subscription's queue.
    Extend(u64),
    /// Stop waiting for the subscription.
    Drop,
}

#[derive(Debug)]
struct Watched {
    observed: Observation,
    observed_at: Instant,
    /// The latest time at which the subscription had taken or read further messages.
    active_at: Option<Instant>,
    /// The latest time at which the subscription made progress or did not block the queue.
    progress_at: Instant,
    /// The inspections in the window at which the subscription blocked the queue.
    waits: VecDeque<Instant>,
    /// The messages that were read and have not extended the queue yet.
    credit: u64,
    /// The latest time at which messages were read.
    read_at: Instant,
    /// The time by which the credit is spent.
    spent_at: Instant,
}

/// The producer's side of the lag detection. See the [module](self).
#[derive(Debug, Default)]
pub struct LagDetector {
    watched: BTreeMap<SubscriptionId, Watched>,
    /// The deliberate bug to enable.
    #[cfg(feature = "testing")]
    pub mutant: Option<smalti_base::Mutant>,
}

impl LagDetector {
    /// Evaluates all live subscriptions. Call this once per [`INTERVAL`] while the producer waits.
    pub fn examine(
        &mut self,
        now: Instant,
        observations: Vec<Observation>,
    ) -> Vec<(SubscriptionId, Action)> {
        let mut previous = std::mem::take(&mut self.watched);
        let mut is_any_starved = false;
        for observed in observations {
            let known = previous.remove(&observed.id);
            let mut watched = known.unwrap_or_else(|| Watched::new(now, observed));
            is_any_starved |= watched.observe(now, observed);
            self.watched.insert(observed.id, watched);
        }
        // Safety: dropping a consumer loses messages, so it must help another consumer.
        is_any_starved |= mutant!(self, SoleSlowConsumerDropped);
        let blocking = self.watched.values().filter(|it| it.observed.is_blocking);
        let extension = blocking.map(|it| it.installment(now)).min().unwrap_or(0);
        let actions = self.watched.iter_mut().filter_map(|(id, watched)| {
            Some((*id, watched.decide(now, is_any_starved, extension)?))
        });
        actions.collect()
    }
}

impl Watched {
    fn new(now: Instant, observed: Observation) -> Self {
        Self {
            observed,
            observed_at: now,
            active_at: (observed.taken > 0).then_some(now),
            progress_at: now,
            waits: VecDeque::new(),
            credit: 0,
            read_at: now,
            spent_at: now,
        }
    }

    /// Records an observation, and returns whether the consumer has just reported starvation.
    fn observe(&mut self, now: Instant, observed: Observation) -> bool {
        let before = std::mem::replace(&mut self.observed, observed);
        let is_recent = now.since(std::mem::replace(&mut self.observed_at, now)) < WINDOW;
        let has_taken = observed.taken != before.taken;
        let read = observed.report.read.saturating_sub(before.report.read);
        if has_taken || read > 0 {
            self.active_at = Some(now);
        }
        let was_blocking = is_recent && before.is_blocking && observed.is_blocking;
        if !was_blocking
            || observed.report.total_read != before.report.total_read
            || observed.written != before.written
        {
            self.progress_at = now;
        }
        if read > 0 {
            // Reads can come in batches too, so the credit must last until a late next batch.
            let period = now.since(std::mem::replace(&mut self.read_at, now));
            self.spent_at = now + 2 * period.clamp(WINDOW, STALL_TIMEOUT);
        }
        self.credit = if was_blocking {
            self.credit.saturating_add(read)
        } else {
            0
        };
        self.waits.retain(|at| now.since(*at) < WINDOW);
        if observed.is_blocking {
            self.waits.push_back(now);
        }
        is_recent && !observed.is_blocking && observed.report.starved != before.report.starved
    }

    /// Returns the share of the credit that belongs to the current interval.
    fn installment(&self, now: Instant) -> u64 {
        let intervals = self.spent_at.since(now).as_millis() / INTERVAL.as_millis();
        self.credit.div_ceil(intervals.max(1) as u64)
    }

    fn decide(&mut self, now: Instant, is_any_starved: bool, extension: u64) -> Option<Action> {
        if !self.observed.is_blocking {
            let is_active = self.active_at.is_some_and(|at| now.since(at) < WINDOW);
            return is_active.then_some(Action::Probe);
        }
        let holds_back = is_any_starved && INTERVAL * self.waits.len() as u32 >= HELD_BACK_MAX;
        let timeout = STALL_TIMEOUT + self.observed.grace.min(GRACE_MAX);
        if holds_back || now.since(self.progress_at) >= timeout {
            return Some(Action::Drop);
        }
        self.credit -= extension;
        (extension > 0).then_some(Action::Extend(extension))
    }
}
