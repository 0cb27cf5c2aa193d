//! Tracks the readings that the producers of `streams-chaos` send, and the readings and loss
//! reports that the consumers receive.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Incarnation, PeerId};
use smalti_core::watch;
use smalti_messaging::streams::segment::SEGMENT_LEN;

use super::super::Findings;
use super::super::gaps::{Arrival, GapChecker, unreceived};
use super::{Mode, StreamsSetup};

pub(super) const MISSED: &str = "a consumer was notified of missed messages";
pub(super) const NEXT_INSTANCE: &str = "a consumer continued with a restarted producer";
pub(super) const WAITED: &str = "a consumer waited for a slot";
pub(super) const ADMITTED: &str = "a waiting consumer was admitted";
pub(super) const TOO_SLOW: &str = "a consumer was disconnected for being too slow";
pub(super) const SWITCHED: &str = "a consumer switched to a preferred producer";
pub(super) const FILTERED_MISSED: &str = "a consumer with criteria was notified of missed messages";
pub(super) const EDGES: &str = "a condition became true and false again";

pub(super) const COVERAGE_POINTS: &[&str] = &[
    MISSED,
    NEXT_INSTANCE,
    WAITED,
    ADMITTED,
    TOO_SLOW,
    SWITCHED,
    FILTERED_MISSED,
    EDGES,
];

/// The number of kinds of readings. A consumer with a filter selects one kind.
pub(super) const KINDS: u64 = 4;
/// The id of a producer instance. It consists of the node's incarnation and the number of producers
/// that this incarnation created earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Life {
    pub(super) node: Incarnation,
    pub(super) turn: u32,
}

/// The message that producers send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reading {
    pub(super) life: Life,
    /// The sequence number within the producer instance.
    pub(super) number: u64,
    /// The sequence number modulo [`KINDS`], on which consumers can filter.
    pub(super) kind: u64,
    pub(super) rest: Bytes,
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChaosPhase {
    /// Producers and consumers are repeatedly dropped and recreated.
    Churning,
    /// Producers and consumers are no longer dropped.
    Stable,
    /// Producers send this many more readings and then stop.
    Last(u64),
}

/// The delivery checker. Clones share their state.
#[derive(Clone)]
pub(super) struct ChaosTracker {
    pub(super) setup: StreamsSetup,
    pub(super) findings: Findings,
    state: Rc<RefCell<ChaosState>>,
    phase: watch::Sender<ChaosPhase>,
}

#[derive(Default)]
struct ChaosState {
    /// The send progress of each producer, by node.
    sent: BTreeMap<PeerId, ProducerProgress>,
    /// The receive progress of each consumer, by node.
    received: BTreeMap<PeerId, ConsumerProgress>,
    readings: u64,
    missing: u64,
    most_queued: u64,
}

#[derive(Default)]
struct ProducerProgress {
    /// All instances of the producer in order, each with its next number.
    instances: Vec<(Life, u64)>,
    /// The number of the first final reading.
    last_from: Option<u64>,
    done: bool,
}

#[derive(Default)]
struct ConsumerProgress {
    /// The kind of readings that the consumer selects, or `None` for all readings.
    kind: Option<u64>,
    producers: BTreeSet<PeerId>,
    gaps: BTreeMap<PeerId, GapChecker<Life>>,
    filtered: BTreeMap<PeerId, FilteredProgress>,
}

/// The receive progress of a filtering consumer for one producer.
///
/// A loss report counts every reading that was sent while the consumer was not subscribed, whether
/// or not it matches the filter. The reported count is therefore an upper bound of the actual loss.
#[derive(Clone, Copy, Default)]
struct FilteredProgress {
    at: Option<(Life, u64)>,
    reported: u64,
    missed: u64,
    /// The number from which all matching readings have been received.
    contiguous_from: u64,
}

impl FilteredProgress {
    /// Returns whether the consumer has every reading of this `kind` among the first `next`
    /// readings of `life`. If `may_miss` is set, a reading that was reported as lost also counts.
    fn has_all_of(&self, life: Life, next: u64, kind: u64, may_miss: bool) -> bool {
        let Some((_, due)) = self.at.filter(|(at, _)| *at == life) else {
            return false;
        };
        let left = (due..next).filter(|number| number % KINDS == kind).count() as u64;
        left == 0 || may_miss && self.missed + left <= self.reported
    }

    fn receive(&mut self, reading: &Reading, kind: u64) -> Result<u64, String> {
        let Reading { life, number, .. } = *reading;
        if number % KINDS != kind {
            return Err(format!("the criteria only select kind {kind}"));
        }
        let missing = match self.at {
            Some((at, next)) if at == life => {
                if number < next {
                    return Err(format!("expected number {next}"));
                }
                (next..number)
                    .filter(|number| number % KINDS == kind)
                    .count() as u64
            }
            _ => {
                self.contiguous_from = number;
                0
            }
        };
        if missing > 0 {
            self.contiguous_from = number;
        }
        self.at = Some((life, number + 1));
        self.missed += missing;
        if self.missed > self.reported {
            let reported = self.reported;
            return Err(format!(
                "{} readings are missing, but only {reported} were reported as lost",
                self.missed
            ));
        }
        Ok(missing)
    }
}

impl ChaosTracker {
    pub(super) fn new(setup: StreamsSetup, findings: Findings) -> Self {
        Self {
            setup,
            findings,
            state: Rc::default(),
            phase: watch::Sender::new(ChaosPhase::Churning),
        }
    }

    pub(super) fn phase(&self) -> watch::Receiver<ChaosPhase> {
        self.phase.subscribe()
    }

    /// Ends the churn of producers and consumers.
    pub(super) fn end_churn(&self) {
        self.phase.send_replace(ChaosPhase::Stable);
    }

    /// Instructs all producers to send `readings` more readings and then stop.
    pub(super) fn finish(&self, readings: u64) {
        self.phase.send_replace(ChaosPhase::Last(readings));
    }

    pub(super) fn begin_producer(&self, producer: PeerId, life: Life) {
        let mut state = self.state.borrow_mut();
        let sent = state.sent.entry(producer).or_default();
        sent.instances.push((life, 0));
        (sent.last_from, sent.done) = (None, false);
    }

    /// Records a reading before it is sent, because it can arrive even if the producer ends during
    /// the send.
    pub(super) fn sending(&self, producer: PeerId, number: u64) {
        let mut state = self.state.borrow_mut();
        if let Some((_, next)) = state
            .sent
            .get_mut(&producer)
            .and_then(|sent| sent.instances.last_mut())
        {
            *next = number + 1;
        }
    }

    pub(super) fn last_from(&self, producer: PeerId, number: u64) {
        let mut state = self.state.borrow_mut();
        state.sent.entry(producer).or_default().last_from = Some(number);
    }

    pub(super) fn done(&self, producer: PeerId) {
        let mut state = self.state.borrow_mut();
        state.sent.entry(producer).or_default().done = true;
    }

    /// Registers a new consumer, replacing any previous consumer on the same node.
    pub(super) fn begin_consumer(&self, consumer: PeerId, kind: Option<u64>) {
        let mut state = self.state.borrow_mut();
        let received = ConsumerProgress {
            kind,
            ..ConsumerProgress::default()
        };
        state.received.insert(consumer, received);
    }

    /// Records that a consumer has drained its queue and is subscribed to `producers`.
    pub(super) fn record_drained(&self, consumer: PeerId, producers: Vec<PeerId>) {
        let mut state = self.state.borrow_mut();
        if let Some(received) = state.received.get_mut(&consumer) {
            received.producers = producers.into_iter().collect();
            received.gaps.values_mut().for_each(GapChecker::drained);
        }
    }

    pub(super) fn reported(&self, consumer: PeerId, producer: PeerId, messages: u64) {
        let mut state = self.state.borrow_mut();
        if let Some(received) = state.received.get_mut(&consumer) {
            if received.kind.is_some() {
                received.filtered.entry(producer).or_default().reported += messages;
            } else {
                received
                    .gaps
                    .entry(producer)
                    .or_default()
                    .reported(messages);
            }
        }
    }

    /// Records a reading, and checks that it is not a duplicate and that any gap was reported.
    pub(super) fn receive(
        &self,
        consumer: PeerId,
        producer: PeerId,
        reading: &Reading,
    ) -> Result<(), String> {
        let mut state = self.state.borrow_mut();
        let state = &mut *state;
        state.readings += 1;
        let sent = state.sent.get(&producer);
        let Some(received) = state.received.get_mut(&consumer) else {
            return Err(format!("{consumer} has not started"));
        };
        if let Some(kind) = received.kind {
            let filtered = received.filtered.entry(producer).or_default();
            let missing = filtered.receive(reading, kind)?;
            state.missing += missing;
            if missing > 0 {
                self.findings.reach(FILTERED_MISSED);
            }
            return Ok(());
        }
        let gaps = received.gaps.entry(producer).or_default();
        let of_earlier_instances = sent.map_or(0, |sent| {
            unreceived(&sent.instances, gaps.next(), reading.life)
        });
        match gaps.receive(reading.life, reading.number, of_earlier_instances)? {
            Arrival::Next | Arrival::First => {}
            Arrival::NextBoot => self.findings.reach(NEXT_INSTANCE),
            Arrival::Missing(messages) => {
                self.findings.reach(MISSED);
                state.missing += messages;
            }
        }
        Ok(())
    }

    /// Checks the number of readings that a consumer found in its queue after a pause. The limit is
    /// the buffer size, plus the segment that filled the buffer, plus the segment being processed.
    pub(super) fn queued(&self, readings: u64) -> Result<(), String> {
        let mut state = self.state.borrow_mut();
        state.most_queued = state.most_queued.max(readings);
        let segment = SEGMENT_LEN / self.setup.len + 1;
        let most = (self.setup.buffer + 2 * segment) as u64;
        if readings > most {
            return Err(format!(
                "{readings} queued readings exceed the maximum of {most}"
            ));
        }
        Ok(())
    }

    /// Returns whether a consumer has received a reading from the current instance of each of its
    /// producers. Being subscribed is not enough. The subscription may belong to a previous
    /// instance, if the consumer has not yet learned that this instance has ended.
    fn is_up_to_date(
        received: &ConsumerProgress,
        sent: &BTreeMap<PeerId, ProducerProgress>,
    ) -> bool {
        received.producers.iter().all(|producer| {
            let present = sent.get(producer).and_then(|sent| sent.instances.last());
            let of = match received.kind {
                Some(_) => received.filtered.get(producer).and_then(|it| it.at),
                None => received.gaps.get(producer).and_then(GapChecker::next),
            };
            of.map(|(life, _)| life) == present.map(|(life, _)| *life)
        })
    }

    /// Checks that every consumer has the subscriptions that the mode requires.
    pub(super) fn check_subscriptions(&self) -> Result<(), String> {
        let state = self.state.borrow();
        let StreamsSetup {
            producers,
            consumers,
            mode,
            ..
        } = self.setup;
        let mut late = state.received.iter();
        if let Some((consumer, _)) = late.find(|(_, it)| !Self::is_up_to_date(it, &state.sent)) {
            return Err(format!(
                "{consumer} has received nothing from the current instance of a producer"
            ));
        }
        let (producing, consuming) = (state.sent.len(), state.received.len());
        if producing < producers || consuming < consumers {
            return Err(format!(
                "only {producing} producers and {consuming} consumers have started"
            ));
        }
        let mut by_cost: Vec<PeerId> = state.sent.keys().copied().collect();
        by_cost.sort_by_key(cost);
        let expected: BTreeSet<PeerId> = match mode {
            Mode::FewProducers(max) => by_cost.into_iter().take(max).collect(),
            Mode::All | Mode::FewSlots(_) => by_cost.into_iter().collect(),
        };
        if let Mode::FewSlots(max) = mode {
            for producer in &expected {
                let having = |received: &&ConsumerProgress| received.producers.contains(producer);
                let count = state.received.values().filter(having).count();
                if count != max.min(consumers) {
                    return Err(format!(
                        "{count} of the {max} slots of {producer} are occupied"
                    ));
                }
            }
            return Ok(());
        }
        for (consumer, received) in &state.received {
            if received.producers != expected {
                let producers = &received.producers;
                return Err(format!(
                    "{consumer} is subscribed to {producers:?}, not {expected:?}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that every consumer has received the final readings of the producers to which it is
    /// subscribed.
    pub(super) fn all_received(&self) -> Result<(), String> {
        let state = self.state.borrow();
        for (consumer, received) in &state.received {
            for producer in &received.producers {
                let Some(sent) = state.sent.get(producer) else {
                    return Err(format!("{producer} has sent nothing"));
                };
                let (Some(&(life, next)), Some(from), true) =
                    (sent.instances.last(), sent.last_from, sent.done)
                else {
                    return Err(format!("{producer} is not done"));
                };
                // On a slow network, a consumer can be disconnected for lagging even after the
                // faults have ended. It may then miss readings, but every loss must have been
                // reported.
                let may_miss = self.setup.disconnect_lagging;
                let has_all = match received.kind {
                    Some(kind) => {
                        let filtered = received.filtered.get(producer).copied().unwrap_or_default();
                        filtered.has_all_of(life, next, kind, may_miss)
                            && (may_miss || filtered.contiguous_from < from + KINDS)
                    }
                    None => {
                        let gaps = received.gaps.get(producer).copied().unwrap_or_default();
                        let reported = gaps.unaccounted();
                        let is_complete = gaps.contiguous_from(life) <= Some(from) && reported == 0;
                        gaps.next().map(|(of, due)| (of, due + reported)) == Some((life, next))
                            && (may_miss || is_complete)
                    }
                };
                if !has_all {
                    return Err(format!(
                        "{consumer} has not received exactly the readings from {from} to {next} \
                         of {producer}"
                    ));
                }
            }
        }
        Ok(())
    }

    pub(super) fn totals(&self) -> String {
        let state = self.state.borrow();
        let instances: usize = state.sent.values().map(|sent| sent.instances.len()).sum();
        format!(
            "{} readings received from {instances} producer instances, {} reported as missing, at \
             most {} queued",
            state.readings, state.missing, state.most_queued
        )
    }
}

/// Returns the cost by which a consumer with a producer limit ranks `producer`. Lower is preferred.
pub(super) fn cost(producer: &PeerId) -> u64 {
    let bytes = producer.as_bytes();
    bytes[..8]
        .iter()
        .fold(0, |cost, byte| cost << 8 | u64::from(*byte))
}
