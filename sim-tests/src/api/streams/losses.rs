//! The oracles for the content of a stream: its order, and the cause and the report of each loss.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::records::{ConsumerRecord, ProducerRecord, SentMessage, volume};
use super::steps::{ConsumerKind, LagPolicy, SendMethod};
use crate::api::actions::NodeAction;
use crate::api::context::FAILOVER;
use crate::api::excuses::{Finding, STREAM_FAULT, SUBSCRIPTIONS, UNDISCOVERED_CONSUMER};
use crate::api::journal::{CallResult, Journal, Period, Stamp};
use crate::api::reach::{CLOCK_STEP, DISCOVERY};

/// The default of the limit on the queues of a producer.
const QUEUE_LIMIT: usize = 64 << 20;
/// The size of the messages that fill the buffer of a consumer.
const BUFFER_LIMIT: usize = 16 << 20;
/// The time for which a new producer waits for a consumer.
const CONSUMER_WAIT: Duration = Duration::from_secs(10);
/// The time without a read after which a consumer counts as stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(10);
/// The time by which a stall can begin before its record, while a slow consumer pauses.
const TIMER_SLACK: Duration = Duration::from_millis(100);
/// A number of bytes that a healthy link carries within a few round trips.
pub(super) const LIGHT_TRAFFIC: usize = 32 << 10;

const FIRST_MESSAGE: &str = "an older consumer received the first message of a new node";
const DISCONNECTED: &str = "a consumer that was too far behind missed messages";
const WAITED: &str = "a consumer received more than the producer's limit after a stall";
const LOSS_REPORTED: &str = "`close` named the node of a consumer";
const EQUALLY_SLOW: &str = "equally slow consumers received more than the default limit";
pub(in crate::api) const COVERAGE: [&str; 5] = [
    FIRST_MESSAGE,
    DISCONNECTED,
    WAITED,
    LOSS_REPORTED,
    EQUALLY_SLOW,
];

/// A producer, a consumer, and the messages that have passed between them.
pub(super) struct ObservedPair<'a> {
    pub(super) journal: &'a Journal,
    pub(super) producer: &'a ProducerRecord,
    pub(super) consumer: &'a ConsumerRecord,
    /// The time at which the message of each rank has arrived.
    pub(super) arrivals: BTreeMap<usize, Stamp>,
}

impl Journal {
    /// Checks each pair of a producer and a consumer, and the result of each `close`.
    pub(in crate::api) fn check_stream(&mut self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut points = Vec::new();
        for (index, producer) in self.streams.producers.iter().enumerate() {
            let ranks = producer.sent.iter().enumerate();
            let ranks: BTreeMap<usize, usize> = ranks.map(|(rank, it)| (it.id, rank)).collect();
            let mut pairs = Vec::new();
            for consumer in &self.streams.consumers {
                let mut pair = ObservedPair {
                    journal: self,
                    producer,
                    consumer,
                    arrivals: BTreeMap::new(),
                };
                let order = pair.add_arrivals(index, &ranks);
                findings.push(order.and_then(|()| match consumer.kind {
                    ConsumerKind::View => pair.check_view(index),
                    _ => pair.check_losses(&mut points),
                }));
                pairs.push(pair);
            }
            findings.push(self.check_close(producer, &pairs, &mut points));
            let delays = pairs.iter().try_for_each(ObservedPair::check_delays);
            findings.push(delays.map(|()| None));
        }
        let pairs = self.streams.producers.len() * self.streams.consumers.len();
        self.coverage.reach_times(SUBSCRIPTIONS, pairs as u64);
        for point in points {
            self.coverage.reach(point);
        }
        findings
    }

    /// Checks that an error of `close` names a node whose consumer can have missed messages.
    fn check_close(
        &self,
        producer: &ProducerRecord,
        pairs: &[ObservedPair<'_>],
        points: &mut Vec<&'static str>,
    ) -> Finding {
        let result = producer.close.as_ref().map(|close| &close.result);
        let Some(CallResult::Failed(failure)) = result else {
            return Ok(None);
        };
        let lifetime = producer.lifetime();
        let process = self.process(producer.process);
        if process.stopped < lifetime.until {
            return Ok(None);
        }
        let is_named = |pair: &&ObservedPair<'_>| {
            let peer = self.process(pair.consumer.process).peer;
            pair.consumer.is_ordinary()
                && pair.consumer.period.from < lifetime.until
                && failure.message.contains(&peer.short().to_string())
        };
        let mut named = pairs.iter().filter(is_named);
        points.push(LOSS_REPORTED);
        if named.clone().any(|pair| {
            let stopped = self.process(pair.consumer.process).stopped;
            pair.has_stopped(lifetime)
                || pair.may_be_disconnected(&(0..producer.sent.len()))
                || stopped.until(stopped.plus(FAILOVER)).overlaps(lifetime)
        }) {
            return Ok(None);
        }
        // A subscription can need over 10 s behind the data of an earlier producer.
        let is_unanswered = failure.message.contains("did not subscribe in time");
        let waiting = lifetime.from.until(lifetime.from.plus(CONSUMER_WAIT));
        let is_stalled = |pair: &ObservedPair<'_>| pair.is_stalled_behind_predecessors(waiting);
        if is_unanswered && (self.is_saturated(lifetime.from) || named.clone().any(is_stalled)) {
            return Ok(Some(UNDISCOVERED_CONSUMER));
        }
        if named.any(|pair| pair.is_faulty(lifetime)) {
            return Ok(Some(STREAM_FAULT));
        }
        Err(format!(
            "`close` fails, but names no consumer that can have missed messages: {} (on n{} {})",
            failure.message, process.node, lifetime
        ))
    }
}

impl ObservedPair<'_> {
    pub(super) fn violation(&self, text: &str, ranks: &Range<usize>) -> String {
        let node = |process| self.journal.process(process).node;
        let queued = self
            .producer
            .sent
            .get(ranks.start)
            .map(|it| it.queued().time);
        format!(
            "{text}: ranks {ranks:?} of {}, sent at {queued:?}, \
             from n{} ({:?} {}) to n{} ({:?} {})",
            self.producer.sent.len(),
            node(self.producer.process),
            self.producer.settings,
            self.producer.lifetime(),
            node(self.consumer.process),
            self.consumer.kind,
            self.consumer.period,
        )
    }

    /// Checks that each received message was sent, matches, and follows the previous one.
    fn add_arrivals(&mut self, index: usize, ranks: &BTreeMap<usize, usize>) -> Result<(), String> {
        for arrival in self.consumer.received.get(&index).into_iter().flatten() {
            let Some(&rank) = ranks.get(&arrival.id) else {
                return Err(self.violation("a cancelled or failed message arrives", &(0..0)));
            };
            let ranks = rank..rank + 1;
            if self.arrivals.range(rank..).next().is_some() {
                return Err(self.violation("a message is repeated or reordered", &ranks));
            }
            if !self.consumer.matches(&self.producer.sent[rank]) {
                return Err(self.violation("a message of another topic arrives", &ranks));
            }
            self.arrivals.insert(rank, arrival.at);
        }
        Ok(())
    }

    fn check_view(&self, index: usize) -> Finding {
        let Some(&count) = self.consumer.folded.get(&index) else {
            return Ok(None);
        };
        let sent = &self.producer.sent;
        // The state of a node's next producer can replace this one before the application looks.
        let node = |it: &ProducerRecord| self.journal.process(it.process).node;
        let mut later = self.journal.streams.producers[index + 1..].iter();
        let is_final = self.producer.has_closed_successfully()
            && self.journal.survives(self.consumer)
            && !later.any(|it| node(it) == node(self.producer));
        let certain = sent.iter().filter(|it| it.is_certain).count();
        if count > sent.len() || (is_final && count < certain) {
            return Err(self.violation("a view has a wrong state", &(0..count)));
        }
        Ok(None)
    }

    /// Returns the first rank for which the application has seen that the consumer is subscribed.
    fn first_proven(&self) -> Option<usize> {
        let peer_of = |it: &ProducerRecord| self.journal.process(it.process).peer;
        let peer = peer_of(self.producer);
        let built = self.producer.period.from;
        // An event does not distinguish between the producers of one node.
        let is_ambiguous = self.journal.streams.producers.iter().any(|it| {
            let end = self
                .journal
                .process(it.process)
                .stopped
                .min(it.period.until);
            peer_of(it) == peer
                && it.period.from < built
                && end.plus(CLOCK_STEP) > self.consumer.period.from
        });
        let mut events = self.consumer.subscribed.get(&peer).into_iter().flatten();
        let event = events.find(|at| built < **at).filter(|_| !is_ambiguous);
        let after = |at: &Stamp| self.producer.sent.iter().position(|it| it.queued() > *at);
        let received = self.arrivals.keys().next().copied();
        let first = event.and_then(after).into_iter().chain(received).min()?;
        let replays =
            self.consumer.kind == ConsumerKind::Replaying && self.producer.settings.has_history();
        Some(if replays { 0 } else { first })
    }

    /// Returns the first rank for which the consumer is old enough to be subscribed.
    fn first_expected(&self) -> Option<usize> {
        let built = self.producer.period.from;
        let is_awaited = self.consumer.is_ordinary()
            && !self.producer.settings.has_history()
            && self.consumer.period.from.plus(DISCOVERY) <= built;
        let subscribed = built.max(self.consumer.period.from).plus(DISCOVERY);
        self.producer.sent.iter().position(|message| {
            let has_waited = message.is_certain
                && message.method != SendMethod::TrySend
                && !self.may_know_no_peer(message);
            let processes = [self.producer.process, self.consumer.process];
            let is_isolated = |it| self.journal.is_isolated(it, message.queued());
            let has_had_time =
                subscribed <= message.queued() && !processes.into_iter().any(is_isolated);
            (is_awaited && has_waited) || has_had_time
        })
    }

    /// Returns whether a node without a bootstrap list can send `message` before it has a peer.
    fn may_know_no_peer(&self, message: &SentMessage) -> bool {
        let process = self.journal.process(self.producer.process);
        let mut consumers = self.journal.streams.consumers.iter();
        let has_local_consumer = consumers
            .any(|it| it.process == self.producer.process && it.period.from < message.period.until);
        let is_searching =
            self.journal.setup.uses_mdns() && message.period.from < process.started.plus(DISCOVERY);
        (is_searching
            || self
                .journal
                .is_isolated(self.producer.process, message.period.from))
            && (has_local_consumer || !self.producer.settings.needs_consumer)
    }

    /// Returns the ranges of ranks from `start` on in which matching messages are missing.
    fn gaps(&self, start: usize) -> Vec<Range<usize>> {
        let end = self.producer.sent.len();
        let mut gaps: Vec<Range<usize>> = Vec::new();
        for rank in (start..end).filter(|rank| self.is_missing(*rank)) {
            if gaps.last().is_none_or(|gap| gap.end < rank) {
                let next = self.arrivals.range(rank..).next();
                gaps.push(rank..next.map_or(end, |(rank, _)| *rank));
            }
        }
        // The last messages can remain unread in a dropped consumer, or can be skipped at `close`.
        let is_complete = self.journal.survives(self.consumer) && self.consumer.is_ordinary();
        gaps.retain(|gap| gap.end < end || is_complete);
        gaps
    }

    fn is_missing(&self, rank: usize) -> bool {
        let message = &self.producer.sent[rank];
        message.is_certain && self.consumer.matches(message) && !self.arrivals.contains_key(&rank)
    }

    fn check_losses(&self, points: &mut Vec<&'static str>) -> Finding {
        let mut excuse = None;
        let proven = self.first_proven();
        let expected = self.first_expected();
        let first_gap = expected.and_then(|start| self.gaps(start).into_iter().next());
        let is_unproven = |gap: &Range<usize>| proven.is_none_or(|rank| gap.start < rank);
        if let Some(gap) = first_gap.filter(is_unproven) {
            excuse = self.check_first_messages(&gap)?;
        }
        let gaps = proven.map(|start| self.gaps(start)).unwrap_or_default();
        for gap in &gaps {
            self.check_report(gap)?;
            excuse = self.check_cause(gap)?.or(excuse);
        }
        let process = self.journal.process(self.producer.process);
        let exceeds_limit = volume(&self.producer.sent) > self.queue_limit();
        let is_remote = self.consumer.process != self.producer.process;
        if is_remote && expected == Some(0) && self.arrivals.contains_key(&0) {
            points.extend((self.consumer.period.from < process.started).then_some(FIRST_MESSAGE));
        }
        if is_remote && exceeds_limit && excuse.is_none() && self.consumer.is_ordinary() {
            let has_all = self.arrivals.len() == self.producer.sent.len();
            points.extend((has_all && !self.consumer.stalls.is_empty()).then_some(WAITED));
            points.extend((!gaps.is_empty()).then_some(DISCONNECTED));
            let mut consumers = self.journal.streams.consumers.iter();
            let has_equal = consumers.any(|it| self.is_equally_slow(it));
            points.extend((has_all && has_equal).then_some(EQUALLY_SLOW));
        }
        Ok(excuse)
    }

    /// Checks the cause of a gap that precedes the first sign of a subscription.
    fn check_first_messages(&self, gap: &Range<usize>) -> Finding {
        let queued = self.producer.sent[gap.start].period.until;
        let waiting = self.producer.period.from.until(queued);
        let journal = self.journal;
        let process = self.producer.process;
        let consumer = [self.consumer.process];
        if journal.is_saturated(queued)
            || journal.hides_peers(process, consumer, waiting)
            || self.is_stalled_behind_predecessors(waiting)
        {
            return Ok(Some(UNDISCOVERED_CONSUMER));
        }
        // The consumer may also have subscribed and then have lost the messages.
        let text = "a consumer misses the first messages although it is 5 s older";
        let loss = self.check_cause(gap).ok();
        loss.filter(|_| !self.producer.has_closed_successfully() || !self.consumer.is_ordinary())
            .ok_or_else(|| self.violation(text, gap))
    }

    /// Returns whether the consumer has stopped reading while earlier producers of the same process
    /// had filled its buffer, and the wait of the new producer has timed out.
    fn is_stalled_behind_predecessors(&self, waiting: Period) -> bool {
        let producers = self.journal.streams.producers.iter();
        let earlier = producers
            .filter(|it| it.process == self.producer.process && it.period.from < waiting.from);
        waiting.length() + TIMER_SLACK >= CONSUMER_WAIT
            && volume(earlier.flat_map(|it| &it.sent)) > BUFFER_LIMIT
            && self.consumer.stalls.iter().any(|it| it.overlaps(waiting))
    }

    /// Checks that `close` and the consumer's events do not hide a gap.
    fn check_report(&self, gap: &Range<usize>) -> Result<(), String> {
        if self.consumer.is_ordinary() && self.producer.has_closed_successfully() {
            return Err(self.violation("`close` succeeds although messages are lost", gap));
        }
        if gap.end == self.producer.sent.len() {
            return Ok(());
        }
        if self.consumer.is_ordinary() && self.producer.settings.has_history() {
            return Err(self.violation("a consumer skips retained messages", gap));
        }
        let peer = self.journal.process(self.producer.process).peer;
        let reported = self.consumer.lagged.get(&peer).copied().unwrap_or(0);
        let missing = gap.clone().filter(|rank| self.is_missing(*rank)).count();
        if reported < missing as u64 && self.journal.survives(self.consumer) {
            return Err(self.violation("a consumer does not report a gap", gap));
        }
        Ok(())
    }

    fn check_cause(&self, gap: &Range<usize>) -> Finding {
        let producer = self.producer;
        let next = self.arrivals.get(&gap.end).copied();
        let end = next.unwrap_or(producer.lifetime().until.plus(FAILOVER));
        let period = producer.sent[gap.start].queued().until(end);
        // After a drop or a shutdown, the consumers have only 5 s.
        let stopped = self.journal.process(producer.process).stopped;
        let is_abandoned = producer.closing().is_none_or(|it| stopped < it.until);
        let needs_time = !self.consumer.is_prompt() || !self.journal.is_light(end);
        let ends_early = match producer.closing() {
            _ if is_abandoned => needs_time,
            closing => closing.is_some_and(|closing| self.has_stopped(closing)),
        };
        // A subscription can be disconnected before any of its messages has arrived.
        let mut lost = gap.clone();
        if self.arrivals.range(..gap.start).next().is_none() {
            let is_earlier = |it: &SentMessage| it.period.until < self.consumer.period.from;
            lost.start = producer.sent[..gap.start].partition_point(is_earlier);
        }
        if (next.is_none() && ends_early) || self.may_be_disconnected(&lost) {
            return Ok(None);
        }
        if self.is_faulty(period) {
            return Ok(Some(STREAM_FAULT));
        }
        Err(self.violation("a consumer loses messages without a cause", gap))
    }

    /// Returns whether a fault of either node can have affected the subscription in `period`.
    pub(super) fn is_faulty(&self, period: Period) -> bool {
        let processes = [self.producer.process, self.consumer.process];
        let nodes = processes.map(|process| self.journal.process(process).node);
        self.journal.faults.iter().any(|fault| {
            fault.action != NodeAction::Shutdown
                && nodes.contains(&fault.node)
                && fault.period.extended(FAILOVER).overlaps(period)
        })
    }

    /// Returns whether the producer may have stopped waiting for a stalled consumer in `period`.
    fn has_stopped(&self, period: Period) -> bool {
        // The producer learns of the first read only after a delay.
        let delay = self.journal.setup.longest_round_trip() + CLOCK_STEP;
        self.producer.settings.policy != LagPolicy::Wait
            && self.consumer.stalls.iter().any(|stall| {
                let since = stall.from.plus(STOPPED_AFTER - TIMER_SLACK);
                since <= stall.until && since.until(stall.until.plus(delay)).overlaps(period)
            })
    }

    fn queue_limit(&self) -> usize {
        self.journal.setup.queue_limit.unwrap_or(QUEUE_LIMIT)
    }

    /// Returns whether `other` reads the same messages at the same rate, with the default sizes.
    fn is_equally_slow(&self, other: &ConsumerRecord) -> bool {
        let setup = &self.journal.setup;
        let is_steady = |it: &ConsumerRecord| {
            it.kind == ConsumerKind::Steady
                && it.stalls.is_empty()
                && it.period.from.plus(DISCOVERY) <= self.producer.period.from
        };
        setup.queue_limit.is_none()
            && setup.bandwidth.is_none()
            && !std::ptr::eq(other, self.consumer)
            && is_steady(self.consumer)
            && is_steady(other)
    }

    /// Returns whether the book's rules for slow consumers permit the loss of `ranks`.
    fn may_be_disconnected(&self, ranks: &Range<usize>) -> bool {
        let lifetime = self.producer.lifetime();
        let journal = self.journal;
        let consumers = journal.streams.consumers.iter();
        // The producer notices the end of a consumer only after a delay.
        let consumers = consumers.filter(|it| {
            journal
                .lifetime_of(it)
                .extended(FAILOVER)
                .overlaps(lifetime)
        });
        // A message is queued once for its topic, and once for the consumers without a filter.
        let is_filtered = |it: &ConsumerRecord| matches!(it.kind, ConsumerKind::Filtered(_));
        let copies = BTreeSet::from_iter(consumers.clone().map(is_filtered)).len();
        if !self.consumer.is_ordinary() {
            let reaches_limit = copies * volume(&self.producer.sent) >= self.queue_limit();
            let mut stalls = self.consumer.stalls.iter();
            return reaches_limit || stalls.any(|it| it.length() + TIMER_SLACK >= STOPPED_AFTER);
        }
        let mut others =
            consumers.filter(|it| it.is_ordinary() && !std::ptr::eq(*it, self.consumer));
        let stalled_until = self.consumer.stalls.last().map(|it| it.until);
        let has_other = others.clone().any(|it| {
            Some(it.period.from.minus(journal.setup.longest_round_trip())) < stalled_until
        });
        // The message that does not fit into the queue may still arrive.
        let behind = self
            .producer
            .sent
            .iter()
            .take(ranks.end + 1)
            .skip(ranks.start);
        let holds_back = others.any(|other| {
            let is_sent_to =
                |it: &SentMessage| other.matches(it) && other.period.from < it.period.until;
            // The other consumer must have had one of the lost messages before the disconnection.
            !self.is_equally_slow(other) && behind.clone().take(ranks.len()).any(is_sent_to)
        });
        let is_at_limit = holds_back && copies * volume(behind) >= self.queue_limit();
        let settings = self.producer.settings;
        let is_dispensable = has_other || !settings.needs_consumer;
        settings.policy == LagPolicy::Disconnect
            && (is_at_limit || (is_dispensable && self.has_stopped(lifetime)))
    }
}

impl Journal {
    /// Returns whether a slow link may be busy with the messages that were sent until `until`.
    fn is_saturated(&self, until: Stamp) -> bool {
        self.setup.bandwidth.is_some() && !self.is_light(until)
    }

    /// Returns whether all producers together have sent little data until `until`.
    pub(super) fn is_light(&self, until: Stamp) -> bool {
        let messages = self.streams.producers.iter().flat_map(|it| &it.sent);
        volume(messages.filter(|it| it.period.from <= until)) <= LIGHT_TRAFFIC
    }
}
