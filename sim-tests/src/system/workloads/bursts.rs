//! After the faults, one server sends a burst to a slow consumer and to another one. The slow one
//! must miss messages if, and only if, it holds back the other one or stops reading for long.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use bytes::Bytes;
use smalti_core::Network;
use smalti_core::streams::{Consumer, Criteria, Raw, Retention};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, reached, sleep, wait_for_phase};

use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, serve};
use crate::system::{SECOND, SERVERS};

/// The size of the burst in bytes, which is about twice the size of all buffers.
const BURST_LEN: u64 = 10_000_000;

const WAITED: &str = "a producer waited for a slow consumer";
const DROPPED: &str = "a slow consumer that held back another one missed messages";
pub(in crate::system) const COVERAGE: &[&str] = &[WAITED, DROPPED];

/// The second consumer of a burst, in addition to the slow one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Neighbour {
    /// A consumer that is faster by at most this percentage, with the same kind of bottleneck.
    Similar(u64),
    /// Its application is this many times as fast.
    Faster(u64),
    /// A subscriber of a silent topic. The slow consumer pauses once for this time.
    Silent(Duration),
}

pub(super) struct BurstWorkload {
    run: SystemRun,
    message_len: u64,
    /// The speed of the slow consumer in bytes per second.
    rate: u64,
    /// Whether the link limits the slow consumer instead of its application.
    has_slow_link: bool,
    has_history: bool,
    neighbour: Neighbour,
    /// The hosts of the producer, the slow consumer and its neighbour.
    hosts: OnceCell<[String; 3]>,
    finished: Cell<u32>,
}

impl BurstWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        let pauses = [0, 8, 30].map(Duration::from_secs);
        let neighbour = match run.roll(3) {
            0 => Neighbour::Similar(run.roll(26)),
            1 => Neighbour::Faster(5 + run.roll(20)),
            _ => Neighbour::Silent(pauses[run.roll(3) as usize]),
        };
        let is_silent = matches!(neighbour, Neighbour::Silent(_));
        Self {
            message_len: 1_000 + run.roll(1_000),
            rate: 40_000 + run.roll(100_000),
            has_slow_link: run.roll(2) == 0 && !is_silent,
            has_history: run.roll(4) == 0,
            neighbour,
            hosts: OnceCell::new(),
            finished: Cell::new(0),
            run,
        }
    }

    const fn count(&self) -> u64 {
        BURST_LEN / self.message_len
    }

    /// Returns the speed of the neighbour in bytes per second.
    const fn neighbour_rate(&self) -> u64 {
        match self.neighbour {
            Neighbour::Similar(percent) => self.rate * (100 + percent) / 100,
            Neighbour::Faster(factor) => self.rate * factor,
            Neighbour::Silent(_) => self.rate,
        }
    }

    const fn has_two_slow_links(&self) -> bool {
        self.has_slow_link && matches!(self.neighbour, Neighbour::Similar(_))
    }

    async fn produce(&self, network: &Network) -> AppResult {
        let mut builder = network.streams().producer::<Raw>();
        if self.has_history {
            builder = builder.with_history(Retention::default().max_messages(self.count()));
        }
        let producer = builder.build()?;
        producer.when().subscribed().minimum_of(2).await?;
        let message = Bytes::from(vec![0; self.message_len as usize]);
        for _ in 0..self.count() {
            producer.send(message.clone().into()).await?;
        }
        std::future::pending().await
    }

    /// Reads the burst at `rate` bytes per second, and returns the number of missed messages and
    /// the time since the first message.
    async fn read(
        &self,
        mut consumer: Consumer<Raw>,
        rate: Option<u64>,
        pause: Duration,
    ) -> (u64, Duration) {
        let missed = |it: &Consumer<Raw>| it.stats().iter().map(|it| it.lagged).sum::<u64>();
        let mut received = 0;
        let mut started_at = None;
        while received + missed(&consumer) < self.count() {
            if smalti_sim::timeout(SECOND, consumer.recv()).await.is_some() {
                started_at.get_or_insert(self.run.elapsed());
                received += 1;
                if received == 100 {
                    sleep(pause).await;
                }
                if let Some(rate) = rate {
                    sleep(SECOND * self.message_len as u32 / rate as u32).await;
                }
            }
        }
        self.finished.set(self.finished.get() + 1);
        let time = self.run.elapsed() - started_at.unwrap_or_default();
        (self.count() - received, time)
    }

    async fn consume_slowly(&self, network: &Network) -> AppResult {
        let (pause, is_dropped) = match self.neighbour {
            Neighbour::Similar(_) => (Duration::ZERO, false),
            Neighbour::Faster(_) => (Duration::ZERO, true),
            Neighbour::Silent(pause) => (pause, pause > 10 * SECOND),
        };
        let rate = (!self.has_slow_link).then_some(self.rate);
        let (missed, _) = self.read(network.streams().consume(), rate, pause).await;
        assert_eq!(
            missed > 0,
            is_dropped && !self.has_history,
            "a consumer beside {:?} has missed {missed} messages",
            self.neighbour
        );
        reached(if missed > 0 { DROPPED } else { WAITED });
        Ok(())
    }

    async fn consume_beside(&self, network: &Network) -> AppResult {
        if let Neighbour::Silent(_) = self.neighbour {
            let builder = network.streams().consumer::<Raw>();
            let criteria = Criteria::field("").starts_with("silent");
            let mut consumer = builder.with_criteria(criteria).build()?;
            self.finished.set(self.finished.get() + 1);
            return Err(format!("received {:?}", consumer.recv().await).into());
        }
        let rate = (!self.has_two_slow_links()).then(|| self.neighbour_rate());
        let consumer = network.streams().consume();
        let (missed, time) = self.read(consumer, rate, Duration::ZERO).await;
        assert_eq!(missed, 0, "the faster consumer has missed messages");
        if let Neighbour::Faster(_) = self.neighbour {
            // If the producer had waited, the slow consumer would have read all but the buffers.
            let limit = SECOND * (BURST_LEN * 2 / 5) as u32 / self.rate as u32;
            assert!(
                time < limit,
                "a slow consumer has delayed another one to {time:?}"
            );
        }
        Ok(())
    }

    async fn play(&self, network: &Network, host: &str) -> Failure {
        wait_for_phase(Phase::Check).await;
        while self.hosts.get().is_none() {
            sleep(POLL_INTERVAL).await;
        }
        match self
            .hosts
            .get()
            .into_iter()
            .flatten()
            .position(|it| it == host)
        {
            Some(0) => self.produce(network).await?,
            Some(1) => self.consume_slowly(network).await?,
            Some(_) => self.consume_beside(network).await?,
            None => {}
        }
        std::future::pending().await
    }
}

impl Workload for BurstWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        serve(&replica, self.play(&network, replica.name())).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let servers = control.deployment(SERVERS).replicas();
        let hosts = self
            .hosts
            .get_or_init(|| [0, 1, 2].map(|it| servers[it].clone()));
        // Loss and jitter would limit both consumers to unknown speeds.
        let links = LinkFaults::constant(self.run.duration(SECOND / 1_000, SECOND / 25));
        self.run.set_all_links(control, links);
        let limit = |host: &str, rate| {
            let mut links = links;
            links.bandwidth = Some(rate);
            control.path(&*hosts[0], host, links);
        };
        if self.has_slow_link {
            limit(&hosts[1], self.rate);
        }
        if self.has_two_slow_links() {
            limit(&hosts[2], self.neighbour_rate());
        }
        control.wait_until(|| self.finished.get() == 2).await;
        Ok(())
    }
}
