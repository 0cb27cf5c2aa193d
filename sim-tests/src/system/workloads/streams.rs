//! Every server produces a stream, and every host consumes the streams of all servers. Each host
//! also has short-lived consumers with criteria, which share its subscriptions.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_core::streams::{ConsumerEvent, Criteria, Retention, Start};
use smalti_core::{Network, select};
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, phase, reached, sleep};
use tokio::task::coop::unconstrained;

use crate::system::contract::Dependency;
use crate::system::run::{Failure, SystemRun, is_server, serve};
use crate::system::{SECOND, SERVERS};
use crate::values::Payload;

const STREAM: &str = "stream";
const TOPICS: u64 = 4;

#[derive(Debug, Serialize, Deserialize)]
struct Sample {
    /// The id of the process that has sent the message.
    process: u64,
    number: Payload,
    /// The number modulo [`TOPICS`].
    topic: u64,
}

/// The time at which a consumer has received its latest message from each process.
#[derive(Default)]
struct Arrivals(BTreeMap<u64, Duration>);

impl Arrivals {
    /// Checks that a fault since the previous message explains the `gap` before `sample`. The
    /// consumers are never so slow that a producer would drop them.
    fn record(&mut self, run: &SystemRun, replica: &Replica, sample: &Sample, gap: u64) {
        let previous = self.0.insert(sample.process, run.elapsed());
        if gap > 0 {
            let since = previous.expect("a gap follows a message");
            let outcome = format_args!("a consumer has missed {gap} messages before {sample:?}");
            run.actor(replica)
                .excuse(Dependency::Connection, since, outcome);
        }
    }
}

pub(super) struct StreamWorkload {
    run: SystemRun,
    /// Whether producers retain all messages, so that consumers may miss none.
    has_history: bool,
    /// The id of the latest process of each server, and the number of messages that it has sent.
    sent: RefCell<BTreeMap<String, (u64, u64)>>,
    /// The next message that the consumer of each host expects from each process.
    received: RefCell<BTreeMap<String, BTreeMap<u64, u64>>>,
}

impl StreamWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            has_history: run.roll(2) == 0,
            sent: RefCell::default(),
            received: RefCell::default(),
            run,
        }
    }

    async fn produce(&self, network: &Network, host: &str) -> Failure {
        let run = &self.run;
        let mut builder = network.streams().producer::<Sample>();
        if self.has_history {
            builder = builder.with_history(Retention::default().max_messages(100_000));
        }
        if let Some(validator) = run.setup.access.validator() {
            builder = builder.require_ticket(validator);
        }
        let producer = builder.build()?;
        let process = run.unique();
        let mut number = 0;
        // The first `send` can wait, and the checks must not await the previous process meanwhile.
        self.sent
            .borrow_mut()
            .insert(host.to_owned(), (process, number));
        while phase() < Phase::Check {
            for _ in 0..=run.roll(4) {
                producer
                    .send(Sample {
                        process,
                        number: Payload(number),
                        topic: number % TOPICS,
                    })
                    .await?;
                number += 1;
                self.sent
                    .borrow_mut()
                    .insert(host.to_owned(), (process, number));
            }
            run.pause().await;
        }
        // Messages may still be in flight, so the producer must stay alive.
        std::future::pending().await
    }

    async fn consume(&self, network: &Network, replica: &Replica) -> Failure {
        let run = &self.run;
        let host = replica.name();
        self.received
            .borrow_mut()
            .insert(host.to_owned(), BTreeMap::new());
        let mut start = if self.has_history {
            Start::Oldest
        } else {
            Start::Now
        };
        loop {
            let mut consumer = network
                .streams()
                .consumer::<Sample>()
                .start(start)
                .build()?;
            let mut events = consumer.events();
            // The reported losses of each producer that no gap has used up yet.
            let mut reported = BTreeMap::<PeerId, u64>::new();
            let mut arrivals = Arrivals::default();
            // Only a consumer of a history can be replaced without a gap.
            while !self.has_history || run.roll(200) > 0 || self.must_reuse_consumer() {
                // The report of a gap must be handled before the following message, even if the
                // task has exhausted its cooperative budget.
                let (sample, meta) = select! {
                    event = unconstrained(events.recv()) => {
                        let event = event.ok_or("the consumer has stopped")??;
                        if let ConsumerEvent::Lagged { peer, messages } = event {
                            reached("a consumer of a stream missed messages");
                            *reported.entry(peer).or_default() += messages;
                        }
                        continue;
                    },
                    received = consumer.recv_with_meta() => received.ok_or("the consumer has stopped")?,
                };
                let gap = self.record(host, &sample, reported.entry(meta.producer).or_default());
                arrivals.record(run, replica, &sample, gap);
                if meta.producer != network.local().id() {
                    run.record_progress(STREAM, replica);
                }
                if phase() == Phase::Faults && run.roll(200) == 0 {
                    // A slow consumer fills its buffer and the queue of the producer.
                    sleep(run.duration(Duration::ZERO, 5 * SECOND)).await;
                }
            }
            start = Start::After(consumer.position());
        }
    }

    /// Returns whether a consumer of the whole history must stay, so that it can catch up. Each
    /// successor would request the backlog again, behind the copies that are in flight for its
    /// predecessors. On a slow network, it would be replaced before its first message arrives.
    fn must_reuse_consumer(&self) -> bool {
        phase() > Phase::Faults && self.run.contract().is_degraded()
    }

    /// Consumes random topics with one consumer after another. Each consumer must receive only its
    /// topics, and must report every message of them that it misses.
    async fn consume_topics(&self, network: &Network, replica: &Replica) -> Failure {
        let host = replica.name();
        let run = &self.run;
        let is = |topic: u64| Criteria::field("topic").is(topic);
        loop {
            let one = run.roll(TOPICS);
            let other = run.roll(TOPICS);
            let (criteria, topics) = match run.roll(3) {
                0 => (is(one), vec![one]),
                1 => (is(one) | is(other), vec![one, other]),
                _ => (!is(one), (0..TOPICS).filter(|it| *it != one).collect()),
            };
            let builder = network.streams().consumer::<Sample>();
            let builder = builder
                .with_criteria(criteria)
                .start(Start::Last(run.roll(20)));
            let mut consumer = builder.build()?;
            let mut events = consumer.events();
            let mut reported = BTreeMap::<PeerId, u64>::new();
            let mut last = BTreeMap::<u64, u64>::new();
            let mut arrivals = Arrivals::default();
            while run.roll(30) > 0 {
                let (sample, meta) = select! {
                    event = unconstrained(events.recv()) => {
                        let event = event.ok_or("the consumer has stopped")??;
                        if let ConsumerEvent::Lagged { peer, messages } = event {
                            *reported.entry(peer).or_default() += messages;
                        }
                        continue;
                    },
                    received = consumer.recv_with_meta() => {
                        received.ok_or("the consumer has stopped")?
                    },
                };
                let Payload(number) = sample.number;
                assert!(
                    topics.contains(&sample.topic),
                    "{host} received {sample:?} for {topics:?}"
                );
                let next = last
                    .insert(sample.process, number)
                    .map_or(number, |it| it + 1);
                assert!(number >= next, "{host} received {sample:?} twice or late");
                let gap = (next..number).filter(|it| topics.contains(&(it % TOPICS)));
                let gap = gap.count() as u64;
                let reported = reported.entry(meta.producer).or_default();
                let permitted = if self.has_history { 0 } else { *reported };
                assert!(
                    gap <= permitted,
                    "{host} lost {gap} messages of {topics:?} before {sample:?}"
                );
                *reported -= gap;
                arrivals.record(run, replica, &sample, gap);
            }
            drop(consumer);
            run.pause().await;
        }
    }

    /// Checks that a message is in order, and that any gap before it was reported. Returns the gap.
    fn record(&self, host: &str, sample: &Sample, reported: &mut u64) -> u64 {
        let Payload(number) = sample.number;
        let mut received = self.received.borrow_mut();
        let processes = received.entry(host.to_owned()).or_default();
        let first = if self.has_history { 0 } else { number };
        let next = processes.entry(sample.process).or_insert(first);
        assert!(
            number >= *next,
            "{host} received {sample:?} after message {}",
            *next - 1
        );
        let gap = number - *next;
        let permitted = if self.has_history { 0 } else { *reported };
        assert!(
            gap <= permitted,
            "{host} lost {gap} messages before {sample:?}"
        );
        *reported -= gap;
        *next = number + 1;
        gap
    }

    /// Returns the hosts that lack messages from `sent`, each with the server that has sent them.
    fn lagging(&self, control: &Control, sent: &BTreeMap<String, (u64, u64)>) -> Vec<[String; 2]> {
        let received = self.received.borrow();
        let mut lagging = Vec::new();
        for server in control.deployment(SERVERS).replicas() {
            for host in self.run.replicas(control) {
                let has_all = sent.get(&server).is_some_and(|(process, count)| {
                    let next = received.get(&host).and_then(|next| next.get(process));
                    next >= Some(count)
                });
                if !has_all {
                    lagging.push([host, server.clone()]);
                }
            }
        }
        lagging
    }
}

impl Workload for StreamWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        let host = replica.name();
        let produce = async {
            if is_server(&replica) {
                self.produce(&network, host).await
            } else {
                std::future::pending().await
            }
        };
        serve(&replica, async {
            select! {
                failure = self.consume(&network, &replica) => failure,
                failure = self.consume_topics(&network, &replica) => failure,
                failure = self.consume_topics(&network, &replica) => failure,
                failure = produce => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_exchange(STREAM);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.settled(control).await;
        // Require one further message, which shows that each subscription works after the faults.
        let mut sent = self.sent.borrow().clone();
        sent.values_mut().for_each(|(_, count)| *count += 1);
        let lagging = || self.lagging(control, &sent);
        let goal = "these consumers receive new messages from these producers";
        self.run
            .eventually(control, goal, || lagging().is_empty(), lagging)
            .await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let lagging = || self.lagging(control, &self.sent.borrow());
        let goal = "these consumers receive all messages from these producers";
        self.run
            .eventually(control, goal, || lagging().is_empty(), lagging)
            .await
    }
}
