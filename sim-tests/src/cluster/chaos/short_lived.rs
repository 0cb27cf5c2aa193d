//! Short-lived producers and consumers: the last phase of `streams-chaos`.
//!
//! The phase consists of rounds, each with its own stream. In a round, every producer host creates
//! several producers in sequence. Each producer waits for subscribers, sends a few messages and
//! ends immediately. Every consumer host creates a consumer for the round, and some hosts replace
//! that consumer several times.
//!
//! The checker requires that a consumer receives every message that was sent while the producer
//! listed it as a subscriber. Partitions and crashes may legitimately lose such messages, so the
//! phase runs after they have stopped. Packets are still delayed, reordered and lost.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use futures_util::SinkExt;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use smalti_base::id::{PeerId, StreamId};
use smalti_base::wire::CloseCode;
use smalti_core::streams::{Events, ProducerEvent};
use smalti_core::{Network, watch};
use smalti_sim::rng::{Streams, below, between, chance};
use smalti_sim::{AppResult, Control, sleep, timeout};

use super::super::Findings;
use super::{POLL_INTERVAL, StreamsSetup};

const ROUNDS: u32 = 3;
/// The number of producers that each producer host creates in a round.
const PRODUCERS_PER_ROUND: u32 = 3;
/// The number of times that a host replaces its consumer in a round, unless the host is stable.
const REPLACEMENTS: u32 = 3;
/// The maximum lifetime of a replaced consumer, and the maximum pause between two producers.
const PAUSE_MAX: Duration = Duration::from_millis(300);
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum duration of the phase.
pub(super) const DURATION_MAX: Duration = ROUND_TIMEOUT.saturating_mul(ROUNDS);

/// Identifies a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ProducerId {
    round: u32,
    host: u64,
    number: u32,
}

#[derive(Debug, Serialize, Deserialize)]
struct Message {
    producer: ProducerId,
    sequence: u64,
}

/// A producer that has ended and may still be draining.
struct Ended {
    id: ProducerId,
    messages: u64,
    /// The nodes that were subscribed before the first message was sent.
    subscribers: BTreeSet<PeerId>,
    events: Events<ProducerEvent>,
}

/// The workload and its checker. Clones share their state.
#[derive(Clone)]
pub(super) struct ShortLived {
    producers: usize,
    consumers: usize,
    findings: Findings,
    /// The current round, or `None` before the phase has started.
    round: watch::Sender<Option<u32>>,
    state: Rc<RefCell<RoundState>>,
}

struct RoundState {
    rng: ChaCha8Rng,
    /// The number of producer hosts that have finished the current round.
    finished: usize,
    /// The stable nodes, which use a single consumer for the whole current round. Delivery is
    /// checked only for these nodes. A producer sees only the nodes of its subscribers, so it
    /// cannot distinguish a consumer from its replacement.
    stable: BTreeSet<PeerId>,
    /// The number of messages that each stable consumer must receive from each producer.
    expected: BTreeMap<(PeerId, ProducerId), u64>,
    /// The number of messages that each stable consumer has received from each producer.
    received: BTreeMap<(PeerId, ProducerId), u64>,
}

impl ShortLived {
    pub(super) fn new(setup: &StreamsSetup, streams: &Streams, findings: Findings) -> Self {
        Self {
            producers: setup.producers,
            consumers: setup.consumers,
            findings,
            round: watch::Sender::new(None),
            state: Rc::new(RefCell::new(RoundState {
                rng: streams.stream("short-lived"),
                finished: 0,
                stable: BTreeSet::new(),
                expected: BTreeMap::new(),
                received: BTreeMap::new(),
            })),
        }
    }

    /// Starts each round and waits until all its expected messages have arrived.
    pub(super) async fn script(&self, control: &Control) -> Result<(), String> {
        for round in 0..ROUNDS {
            self.state.borrow_mut().finished = 0;
            self.state.borrow_mut().stable.clear();
            self.round.send_replace(Some(round));
            let deadline = control.elapsed() + ROUND_TIMEOUT;
            while let Err(cause) = self.check_round() {
                if control.elapsed() > deadline {
                    return Err(format!("short-lived round {round}: {cause}"));
                }
                control.sleep(POLL_INTERVAL).await;
            }
        }
        let delivered: u64 = self.state.borrow().expected.values().sum();
        let summary = format!("{delivered} messages of short-lived producers verified");
        self.findings.measure(summary);
        Ok(())
    }

    fn check_round(&self) -> Result<(), String> {
        let state = self.state.borrow();
        if state.finished < self.producers {
            return Err(format!("only {} producer hosts finished", state.finished));
        }
        for (key @ (consumer, producer), &expected) in &state.expected {
            let received = state.received.get(key).copied().unwrap_or(0);
            if received != expected {
                return Err(format!(
                    "{consumer} was subscribed to {producer:?} but received {received} of its \
                     {expected} messages"
                ));
            }
        }
        Ok(())
    }

    /// Waits until the first round has started.
    pub(super) async fn started(&self) {
        self.round_started(0).await;
    }

    async fn round_started(&self, round: u32) {
        let mut current = self.round.subscribe();
        // `self` holds the sender, so waiting cannot fail.
        let _ = current.wait_for(|current| *current >= Some(round)).await;
    }

    /// Runs the producers or the consumers of `host` in every round.
    pub(super) async fn run(&self, host: usize, network: Network) -> AppResult {
        for round in 0..ROUNDS {
            if host < self.producers {
                self.round_started(round).await;
                let mut producers = Vec::new();
                for number in 0..PRODUCERS_PER_ROUND {
                    let host = host as u64;
                    let id = ProducerId {
                        round,
                        host,
                        number,
                    };
                    producers.push(self.produce(&network, id).await?);
                }
                if round + 1 == ROUNDS && self.coin() {
                    network.shutdown().await;
                }
                for producer in producers {
                    self.expect_messages(producer).await?;
                }
                self.state.borrow_mut().finished += 1;
            } else {
                tokio::select! {
                    biased;
                    () = self.round_started(round + 1) => {}
                    result = self.consume_round(&network, round) => return result,
                }
            }
        }
        Ok(())
    }

    /// Creates a producer, sends a few messages as soon as it has subscribers, and ends it.
    async fn produce(
        &self,
        network: &Network,
        id: ProducerId,
    ) -> Result<Ended, Box<dyn Error + Send + Sync>> {
        if self.coin() {
            sleep(self.pause()).await;
        }
        let builder = network
            .streams()
            .producer()
            .with_stream_id(stream(id.round));
        // Stay online without subscribers. Otherwise, `send` would wait if the only subscriber were
        // replaced between two messages.
        let builder = builder.online_when(|subscribers| subscribers.minimum_of(0));
        let mut producer = builder.build().map_err(|error| error.to_string())?;
        let events = producer.events();
        let minimum = self.one_to(self.consumers as u64) as usize;
        producer.when().subscribed().minimum_of(minimum).await?;
        let subscribers = producer.consumers().into_iter().collect();
        let messages = self.one_to(3);
        for sequence in 0..messages {
            let message = Message {
                producer: id,
                sequence,
            };
            producer.send(message).await?;
        }
        if self.coin() {
            producer.close().await?;
        }
        Ok(Ended {
            id,
            messages,
            subscribers,
            events,
        })
    }

    /// Waits until `producer` has drained, and records which consumers must receive its messages.
    async fn expect_messages(&self, mut producer: Ended) -> AppResult {
        while let Some(event) = producer.events.recv().await.transpose()? {
            // On a very slow link, the drain can time out. The producer then reports the subscriber
            // as too slow, and that subscriber may miss messages.
            if let ProducerEvent::Unsubscribed { peer, code, .. } = event
                && code == Some(CloseCode::STREAM_TOO_SLOW)
            {
                producer.subscribers.remove(&peer);
            }
        }
        let state = &mut *self.state.borrow_mut();
        for consumer in producer.subscribers.intersection(&state.stable) {
            let key = (*consumer, producer.id);
            state.expected.insert(key, producer.messages);
        }
        Ok(())
    }

    /// Consumes the stream of `round`. Returns only on an error.
    async fn consume_round(&self, network: &Network, round: u32) -> AppResult {
        let is_stable = chance(&mut self.state.borrow_mut().rng, 700_000);
        if is_stable {
            self.state.borrow_mut().stable.insert(network.local().id());
        } else {
            for _ in 0..REPLACEMENTS {
                let consuming = self.consume(network, round, false);
                timeout(self.pause(), consuming).await.transpose()?;
            }
        }
        self.consume(network, round, is_stable).await
    }

    /// Runs one consumer and checks that each producer's messages arrive in order and only once.
    async fn consume(&self, network: &Network, round: u32, is_stable: bool) -> AppResult {
        let local = network.local().id();
        let builder = network.streams().consumer().with_stream_id(stream(round));
        let mut consumer = builder.build()?;
        let mut last = BTreeMap::new();
        while let Some(Message { producer, sequence }) = consumer.recv().await {
            let previous = last.insert(producer, sequence);
            if previous.is_some_and(|previous| sequence != previous + 1) {
                let cause = format!("message {sequence} of {producer:?} follows {previous:?}");
                return Err(format!("{local}: {cause}").into());
            }
            if is_stable {
                let mut state = self.state.borrow_mut();
                *state.received.entry((local, producer)).or_default() += 1;
            }
        }
        Err(format!("the consumer of {local} ended").into())
    }

    fn coin(&self) -> bool {
        chance(&mut self.state.borrow_mut().rng, 500_000)
    }

    fn one_to(&self, max: u64) -> u64 {
        1 + below(&mut self.state.borrow_mut().rng, max)
    }

    fn pause(&self) -> Duration {
        between(&mut self.state.borrow_mut().rng, Duration::ZERO, PAUSE_MAX)
    }
}

fn stream(round: u32) -> StreamId {
    StreamId::from(format!("short-lived {round}").as_str())
}
