//! The producer and consumer applications of `streams-deliver`, and their checks.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti_base::id::{Incarnation, PeerId};
use smalti_core::streams::ConsumerEvent;
use smalti_core::{Consumer, Network, Producer, watch};
use smalti_sim::{AppResult, sleep};

use super::Findings;
use super::gaps::{Arrival, GapChecker, unreceived};

pub(super) const MISSED: &str = "a consumer was notified of missed messages";
pub(super) const RESUBSCRIBED: &str = "a consumer subscribed to a producer again";
pub(super) const NEXT_BOOT: &str = "a consumer continued with a restarted producer";

/// The interval at which a consumer records its subscriptions.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The message that producers send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Reading")]
struct NumberedReading {
    /// The incarnation of the producer's node.
    life: Incarnation,
    /// The sequence number within that incarnation.
    number: u64,
}

/// The phase of a run, which controls the producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendPhase {
    /// Producers send continuously.
    Sending,
    /// Producers send this many more readings and then stop.
    Last(u64),
}

/// Tracks the readings that producers have sent and that consumers have received since their last
/// boot. Clones share their state.
#[derive(Clone)]
pub(super) struct DeliveryTracker {
    state: Rc<RefCell<DeliveryState>>,
    phase: watch::Sender<SendPhase>,
    /// The mean time between two readings.
    pub(super) pace: Duration,
}

#[derive(Default)]
struct DeliveryState {
    /// The send progress of each producer, by node.
    sent: BTreeMap<PeerId, SendProgress>,
    /// The receive progress of each consumer, by node.
    received: BTreeMap<PeerId, ReceiveProgress>,
    /// The total number of received readings.
    readings: u64,
    /// The total number of readings that consumers have missed within a boot of a producer.
    missing: u64,
}

/// The send progress of one producer.
#[derive(Default)]
struct SendProgress {
    /// All boots of the producer in order, each with its next number.
    boots: Vec<(Incarnation, u64)>,
    /// The number of the first final reading of the current boot.
    last_from: Option<u64>,
    /// Whether the current boot has sent all of its readings.
    done: bool,
}

/// The receive progress of one consumer.
#[derive(Default)]
struct ReceiveProgress {
    producers: Vec<PeerId>,
    /// The readings and loss reports from each producer.
    gaps: BTreeMap<PeerId, GapChecker<Incarnation>>,
}

impl DeliveryTracker {
    pub(super) fn new(pace: Duration) -> Self {
        Self {
            state: Rc::default(),
            phase: watch::Sender::new(SendPhase::Sending),
            pace,
        }
    }

    /// Instructs all producers to send `readings` more readings and then stop.
    pub(super) fn finish(&self, readings: u64) {
        self.phase.send_replace(SendPhase::Last(readings));
    }

    /// Runs the application of a producer.
    pub(super) async fn produce(self, network: Network) -> AppResult {
        let producer_id = network.local().id();
        let life = *network.discovery().me().incarnation();
        let mut producer: Producer<NumberedReading> = network.streams().produce();
        let mut phase = self.phase.subscribe();
        let mut last = None;
        self.change_sent(producer_id, |sent| {
            sent.boots.push((life, 0));
            (sent.last_from, sent.done) = (None, false);
        });
        for number in 0.. {
            if let (None, SendPhase::Last(more)) = (last, *phase.borrow_and_update()) {
                last = Some(number + more);
                self.change_sent(producer_id, |sent| sent.last_from = Some(number));
            }
            if last == Some(number) {
                break;
            }
            // Record the reading first, because it can arrive even if the host crashes during
            // `send`.
            self.change_sent(producer_id, |sent| {
                if let Some((_, next)) = sent.boots.last_mut() {
                    *next = number + 1;
                }
            });
            producer.send(NumberedReading { life, number }).await?;
            if number % 8 == 7 {
                sleep(self.pace * 8).await;
            }
        }
        self.change_sent(producer_id, |sent| sent.done = true);
        // Readings may still be in flight, so the producer must stay alive.
        std::future::pending().await
    }

    fn change_sent(&self, producer: PeerId, change: impl FnOnce(&mut SendProgress)) {
        change(self.state.borrow_mut().sent.entry(producer).or_default());
    }

    /// Runs the application of a consumer, which checks everything that it receives.
    pub(super) async fn consume(self, network: Network, findings: Findings) -> AppResult {
        let local = network.local().id();
        let mut consumer: Consumer<NumberedReading> = network.streams().consume();
        let start = ReceiveProgress::default();
        self.state.borrow_mut().received.insert(local, start);
        let mut report = sleep(Duration::ZERO);
        let mut events = consumer.events();
        loop {
            tokio::select! {
                biased;
                // Poll events before readings, so that a loss is reported before its gap is seen.
                event = events.recv() => match event {
                    Some(Ok(event)) => self.on_event(local, &event, &findings),
                    None => return Ok(()),
                    Some(Err(lagged)) => return Err(format!("{local} lost events: {lagged:?}").into()),
                },
                reading = consumer.recv_with_meta() => {
                    let Some((reading, meta)) = reading else { return Ok(()) };
                    if reading.number != meta.sequence {
                        let sequence = meta.sequence;
                        return Err(format!("{reading:?} arrived with sequence number {sequence}").into());
                    }
                    self.on_reading(local, meta.producer, reading, &findings)?;
                }
                // No event or reading is pending.
                () = &mut report => {
                    report = sleep(REPORT_INTERVAL);
                    if let Some(received) = self.state.borrow_mut().received.get_mut(&local) {
                        received.producers = consumer.producers();
                        received.gaps.values_mut().for_each(GapChecker::drained);
                    }
                }
            }
        }
    }

    /// Records a consumer event.
    fn on_event(&self, consumer: PeerId, event: &ConsumerEvent, findings: &Findings) {
        let mut state = self.state.borrow_mut();
        let received = state.received.entry(consumer).or_default();
        match event {
            ConsumerEvent::Lagged { peer, messages } => {
                received.gaps.entry(*peer).or_default().reported(*messages);
            }
            ConsumerEvent::Subscribed { peer } => {
                let gaps = received.gaps.get(peer);
                if gaps.is_some_and(|gaps| gaps.next().is_some()) {
                    findings.reach(RESUBSCRIBED);
                }
            }
            _ => {}
        }
    }

    /// Records a reading, and checks that it is not a duplicate and that the reported losses match
    /// the gap.
    fn on_reading(
        &self,
        consumer: PeerId,
        producer: PeerId,
        reading: NumberedReading,
        findings: &Findings,
    ) -> Result<(), String> {
        let mut state = self.state.borrow_mut();
        let DeliveryState {
            sent,
            received,
            readings,
            missing,
        } = &mut *state;
        *readings += 1;
        let received = received.entry(consumer).or_default();
        let gaps = received.gaps.entry(producer).or_default();
        let of_earlier_boots = sent
            .get(&producer)
            .map_or(0, |sent| unreceived(&sent.boots, gaps.next(), reading.life));
        match gaps.receive(reading.life, reading.number, of_earlier_boots) {
            Ok(Arrival::Next | Arrival::First) => {}
            Ok(Arrival::NextBoot) => findings.reach(NEXT_BOOT),
            Ok(Arrival::Missing(messages)) => {
                findings.reach(MISSED);
                *missing += messages;
            }
            Err(cause) => {
                return Err(format!(
                    "{consumer} received {reading:?} from {producer}: {cause}"
                ));
            }
        }
        Ok(())
    }

    /// Checks that all `consumers` consumers are subscribed to all `producers` producers.
    pub(super) fn all_subscribed(&self, producers: usize, consumers: usize) -> Result<(), String> {
        let state = self.state.borrow();
        let consuming = state.received.len();
        if consuming < consumers {
            return Err(format!("{consuming} of {consumers} consumers have started"));
        }
        for (consumer, received) in &state.received {
            let count = received.producers.len();
            if count != producers {
                return Err(format!(
                    "{consumer} is subscribed to {count} of {producers} producers"
                ));
            }
        }
        Ok(())
    }

    /// Checks that every consumer has received all final readings from the current boot of every
    /// producer, and that each of its loss reports matches a gap.
    pub(super) fn all_received(&self) -> Result<(), String> {
        let state = self.state.borrow();
        for (producer, sent) in &state.sent {
            let (Some((life, next)), true) = (sent.boots.last(), sent.done) else {
                return Err(format!("{producer} is not done"));
            };
            for (consumer, received) in &state.received {
                let gaps = received.gaps.get(producer).copied().unwrap_or_default();
                if gaps.next() != Some((*life, *next)) {
                    let due = gaps.next().map(|(_, next)| next);
                    return Err(format!(
                        "{consumer} is waiting for number {due:?} from {producer}, which has \
                         sent {next}"
                    ));
                }
                if gaps.contiguous_from(*life) > sent.last_from {
                    return Err(format!(
                        "{consumer} missed a final reading from {producer}: the final readings \
                         start at {:?}, but are only contiguous from {:?}",
                        sent.last_from,
                        gaps.contiguous_from(*life)
                    ));
                }
                let unaccounted = gaps.unaccounted();
                if unaccounted > 0 {
                    return Err(format!(
                        "{consumer} received {unaccounted} excess loss reports for {producer}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the number of readings that were received, and the number that are known to be
    /// missing.
    pub(super) fn totals(&self) -> (u64, u64) {
        let state = self.state.borrow();
        (state.readings, state.missing)
    }
}
