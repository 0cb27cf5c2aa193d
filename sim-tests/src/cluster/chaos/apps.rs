//! The applications of `streams-chaos`.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{FutureExt, SinkExt};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::wire::CloseCode;
use smalti_core::streams::{Consumer, ConsumerEvent, Criteria, Meta, Producer, SubscriptionState};
use smalti_core::{Network, watch};
use smalti_sim::rng::{Streams, between, chance};
use smalti_sim::{AppResult, sleep, timeout};
use tokio::time::Instant;

use super::Mode;
use super::board::{
    ADMITTED, ChaosPhase, ChaosTracker, EDGES, KINDS, Life, Reading, SWITCHED, TOO_SLOW, WAITED,
    cost,
};
use super::edges::EdgeChecker;

/// The minimum mean interval between two final readings.
const LAST_PACE: Duration = Duration::from_millis(20);
/// The interval at which a consumer records its subscriptions.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The range of lifetimes of a producer or consumer. `DOWNTIME` is the range of delays until its
/// replacement is created.
const LIFETIME: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(20));
const DOWNTIME: (Duration, Duration) = (Duration::ZERO, Duration::from_secs(3));
/// The maximum duration of a pause in which a consumer does not read.
const STALL_MAX: Duration = Duration::from_secs(4);

/// The application of one host, across restarts.
#[derive(Clone)]
pub(super) struct Application {
    tracker: ChaosTracker,
    rng: Rc<RefCell<ChaCha8Rng>>,
    /// The kind of readings that the consumer selects, or `None` for all readings.
    kind: Option<u64>,
}

impl Application {
    pub(super) fn new(tracker: &ChaosTracker, streams: &Streams, host: usize) -> Self {
        let chooses = tracker.setup.criteria && host % 2 == 1;
        Self {
            tracker: tracker.clone(),
            rng: Rc::new(RefCell::new(streams.stream(&format!("application {host}")))),
            kind: chooses.then_some(host as u64 / 2 % KINDS),
        }
    }

    /// Runs the producer or the consumer of `host`.
    pub(super) async fn run(self, host: usize, network: Network) -> AppResult {
        if host < self.tracker.setup.producers {
            self.produce(network).await
        } else {
            self.consume(network).await
        }
    }

    fn random_duration(&self, (least, most): (Duration, Duration)) -> Duration {
        between(&mut *self.rng.borrow_mut(), least, most)
    }

    /// Repeatedly creates a producer and drops it after a random time.
    async fn produce(self, network: Network) -> AppResult {
        let node = *network.discovery().me().incarnation();
        let mut phase = self.tracker.phase();
        for turn in 0.. {
            let ends = Instant::now() + self.random_duration(LIFETIME);
            let life = Life { node, turn };
            tokio::select! {
                biased;
                result = self.produce_once(&network, life) => return result,
                () = until(&mut phase, ends) => {}
            }
            sleep(self.random_duration(DOWNTIME)).await;
        }
        Ok(())
    }

    /// Runs one producer. Returns only on failure.
    async fn produce_once(&self, network: &Network, life: Life) -> AppResult {
        let setup = &self.tracker.setup;
        let local = network.local().id();
        let mut builder = network
            .streams()
            .producer::<Reading>()
            .with_buffer_size(setup.buffer)
            .disconnect_lagging(setup.disconnect_lagging);
        if let Mode::FewSlots(max) = setup.mode {
            builder = builder.with_max_consumers(max);
        }
        if let Some(max) = setup.max_egress {
            builder = builder.with_max_egress(max);
        }
        let mut producer: Producer<Reading> = builder.build().map_err(|error| error.to_string())?;
        let mut edges = EdgeChecker::new(&producer.when());
        let mut phase = self.tracker.phase();
        self.tracker.begin_producer(local, life);
        let send_all = async {
            let mut last = None;
            for number in 0u64.. {
                if let (None, ChaosPhase::Last(more)) = (last, *phase.borrow_and_update()) {
                    last = Some(number + more);
                    self.tracker.last_from(local, number);
                }
                if last == Some(number) {
                    break;
                }
                self.tracker.sending(local, number);
                let reading = Reading {
                    life,
                    number,
                    kind: number % KINDS,
                    rest: vec![number as u8; setup.len].into(),
                };
                producer
                    .send(reading)
                    .await
                    .map_err(|error| error.to_string())?;
                if number % 8 == 7 {
                    // Send the final readings slowly, so that consumers can keep up on almost every
                    // simulated network.
                    let pace = last.map_or(setup.pace, |_| setup.pace.max(LAST_PACE));
                    sleep(pace * 8).await;
                }
            }
            self.tracker.done(local);
            // Readings may still be in flight, so the producer must stay alive.
            std::future::pending::<Result<(), String>>().await
        };
        tokio::select! {
            biased;
            wrong = poll_fn(|cx| edges.poll_violation(cx)) => Err(wrong.into()),
            result = send_all => Ok(result?),
        }
    }

    /// Repeatedly creates a consumer and drops it after a random time.
    async fn consume(self, network: Network) -> AppResult {
        let mut phase = self.tracker.phase();
        loop {
            let ends = Instant::now() + self.random_duration(LIFETIME);
            tokio::select! {
                biased;
                result = self.consume_once(&network) => return result,
                () = until(&mut phase, ends) => {}
            }
            sleep(self.random_duration(DOWNTIME)).await;
        }
    }

    fn consumer(&self, network: &Network) -> Result<Consumer<Reading>, String> {
        let setup = &self.tracker.setup;
        let mut builder = network
            .streams()
            .consumer::<Reading>()
            .with_buffer_size(setup.buffer);
        if let Mode::FewProducers(max) = setup.mode {
            builder = builder
                .with_max_producers(max)
                .prefer_by(|entry| cost(entry.id()));
        }
        if let Some(kind) = self.kind {
            builder = builder.with_criteria(Criteria::field("kind").is(kind));
        }
        builder.build().map_err(|error| error.to_string())
    }

    /// Runs one consumer. Returns only on failure or when the node shuts down.
    async fn consume_once(&self, network: &Network) -> AppResult {
        let local = network.local().id();
        let mut consumer = self.consumer(network)?;
        self.tracker.begin_consumer(local, self.kind);
        let phase = self.tracker.phase();
        let mut edges = EdgeChecker::new(&consumer.when());
        let mut events = consumer.events();
        let mut report = sleep(Duration::ZERO);
        let mut waited = false;
        loop {
            tokio::select! {
                biased;
                wrong = poll_fn(|cx| edges.poll_violation(cx)) => return Err(wrong.into()),
                // Poll events before readings, so that a loss is reported before its gap is seen.
                event = events.recv() => match event {
                    Some(Ok(event)) => self.on_event(&local, &event, &mut waited),
                    None => return Ok(()),
                    Some(Err(lagged)) => return Err(format!("{local} lost events: {lagged:?}").into()),
                },
                reading = consumer.recv_with_meta() => {
                    let Some((reading, meta)) = reading else { return Ok(()) };
                    self.on_reading(local, &reading, &meta)?;
                    let stalls = self.tracker.setup.stalls && *phase.borrow() == ChaosPhase::Churning;
                    if stalls && chance(&mut *self.rng.borrow_mut(), 2_000) {
                        sleep(self.random_duration((Duration::ZERO, STALL_MAX))).await;
                        while let Some(Some(Ok(event))) = events.recv().now_or_never() {
                            self.on_event(&local, &event, &mut waited);
                        }
                        // This loop never yields, so no new reading can arrive while it drains the
                        // queue.
                        let mut queued = 0;
                        while let Some(Some((reading, meta))) =
                            consumer.recv_with_meta().now_or_never()
                        {
                            queued += 1;
                            self.on_reading(local, &reading, &meta)?;
                        }
                        self.tracker.queued(queued)?;
                    }
                }
                // No event or reading is pending.
                () = &mut report => {
                    report = sleep(REPORT_INTERVAL);
                    if edges.seen() > 2 {
                        self.tracker.findings.reach(EDGES);
                    }
                    let leaving = SubscriptionState::Leaving;
                    if consumer.stats().iter().any(|stats| stats.state == leaving) {
                        self.tracker.findings.reach(SWITCHED);
                    }
                    self.tracker.record_drained(local, consumer.producers());
                }
            }
        }
    }

    fn on_reading(&self, local: PeerId, reading: &Reading, meta: &Meta) -> Result<(), String> {
        let Reading { number, .. } = *reading;
        if number != meta.sequence {
            return Err(format!(
                "number {number} arrived with sequence number {}",
                meta.sequence
            ));
        }
        let taken = self.tracker.receive(local, meta.producer, reading);
        taken.map_err(|cause| {
            format!(
                "{local} received number {number} from {}: {cause}",
                meta.producer
            )
        })
    }

    fn on_event(&self, local: &PeerId, event: &ConsumerEvent, waited: &mut bool) {
        match event {
            ConsumerEvent::Lagged { peer, messages } => {
                self.tracker.reported(*local, *peer, *messages);
            }
            ConsumerEvent::Waiting { .. } => {
                *waited = true;
                self.tracker.findings.reach(WAITED);
            }
            ConsumerEvent::Subscribed { .. } if *waited => {
                self.tracker.findings.reach(ADMITTED);
            }
            ConsumerEvent::Unsubscribed { code, .. }
                if *code == Some(CloseCode::STREAM_TOO_SLOW) =>
            {
                self.tracker.findings.reach(TOO_SLOW);
            }
            _ => {}
        }
    }
}

/// Waits until `ends`, or forever once the churn phase is over.
async fn until(phase: &mut watch::Receiver<ChaosPhase>, ends: Instant) {
    let staying = phase.wait_for(|phase| *phase != ChaosPhase::Churning);
    if timeout(ends - Instant::now(), staying).await.is_some() {
        std::future::pending::<()>().await;
    }
}
