//! After the faults, every host builds default producers for streams that several hosts have
//! consumed for at least 5 s. Each consumer must receive all messages, including the first ones of
//! a producer that is closed or dropped immediately.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::SinkExt;
use futures_util::future::try_join_all;
use smalti_core::{Network, select};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, sleep, wait_for_phase};

use crate::system::SECOND;
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, serve};

const STREAMS: [&str; 2] = ["first messages 1", "first messages 2"];
/// The time in which the nodes stop suspecting each other once the links are faultless.
const SETTLING: Duration = Duration::from_secs(10);
/// The time by which each consumer is older than each producer, at least.
const HEAD_START: Duration = Duration::from_secs(5);
/// The time limit for sending and receiving all messages.
const TIME_MAX: Duration = Duration::from_secs(60);

/// The id of a producer, and the number of its earlier messages.
type NumberedMessage = (u64, u64);

struct ModelConsumer {
    host: String,
    stream: &'static str,
    /// The number of messages that it has received from each producer.
    received: RefCell<BTreeMap<u64, u64>>,
}

struct ModelProducer {
    host: String,
    stream: &'static str,
    sent: u64,
}

pub(super) struct FirstMessageWorkload {
    run: SystemRun,
    consumers: OnceCell<Vec<ModelConsumer>>,
    /// The number of consumers that have been built.
    built: Cell<usize>,
    /// The producers by id.
    producers: RefCell<BTreeMap<u64, ModelProducer>>,
    /// The number of pairs of a host and a stream whose last producer has sent its messages.
    finished: Cell<usize>,
}

impl FirstMessageWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            consumers: OnceCell::new(),
            built: Cell::new(0),
            producers: RefCell::default(),
            finished: Cell::new(0),
        }
    }

    async fn consume(&self, network: &Network, model: &ModelConsumer) -> Failure {
        let builder = network.streams().consumer::<NumberedMessage>();
        let mut consumer = builder.with_stream_id(model.stream).build()?;
        self.built.update(|it| it + 1);
        loop {
            let (producer, number) = consumer.recv().await.ok_or("the consumer has stopped")?;
            let mut received = model.received.borrow_mut();
            let next = received.entry(producer).or_default();
            assert!(
                number == *next,
                "a consumer on {} received message {number} instead of {next} from a producer on {}",
                model.host,
                self.producers.borrow()[&producer].host
            );
            *next += 1;
        }
    }

    /// Builds one producer after another. The last one is dropped or stays open.
    async fn produce(&self, network: &Network, host: &str, stream: &'static str) -> Failure {
        let run = &self.run;
        while self.consumers.get().map(Vec::len) != Some(self.built.get()) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(HEAD_START).await;
        let mut closings = run.roll(3);
        let last = loop {
            run.pause().await;
            let builder = network.streams().producer::<NumberedMessage>();
            let mut producer = builder.with_stream_id(stream).build()?;
            let id = run.unique();
            let model = ModelProducer {
                host: host.to_owned(),
                stream,
                sent: 1 + run.roll(4),
            };
            let messages = (0..model.sent).map(|number| (id, number));
            self.producers.borrow_mut().insert(id, model);
            for message in messages {
                producer.send(message).await?;
                if run.roll(3) == 0 {
                    run.pause().await;
                }
            }
            if closings == 0 {
                break producer;
            }
            closings -= 1;
            producer.close().await?;
        };
        let _open = (run.roll(2) == 0).then_some(last);
        self.finished.update(|it| it + 1);
        std::future::pending().await
    }

    async fn node(&self, network: &Network, host: &str) -> Failure {
        wait_for_phase(Phase::Check).await;
        let consumers = loop {
            match self.consumers.get() {
                Some(consumers) => break consumers,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let local = consumers.iter().filter(|it| it.host == host);
        let consume = async {
            try_join_all(local.map(|it| self.consume(network, it))).await?;
            std::future::pending().await
        };
        let produce = try_join_all(STREAMS.map(|it| self.produce(network, host, it)));
        select! {
            failure = consume => failure,
            failure = produce => Err(failure.expect_err("there are streams")),
        }
    }

    /// Places up to two consumers of each stream on each host, and at least one on two hosts.
    fn place_consumers(&self, hosts: &[String]) -> Vec<ModelConsumer> {
        let mut consumers = Vec::new();
        for stream in STREAMS {
            let first = self.run.roll(hosts.len() as u64) as usize;
            for (rank, host) in hosts
                .iter()
                .cycle()
                .skip(first)
                .take(hosts.len())
                .enumerate()
            {
                let count = self.run.roll(3).max(u64::from(rank < 2));
                consumers.extend((0..count).map(|_| ModelConsumer {
                    host: host.clone(),
                    stream,
                    received: RefCell::default(),
                }));
            }
        }
        consumers
    }

    /// Describes a consumer that lacks messages, if there is one.
    fn find_loss(&self) -> Option<String> {
        let producers = self.producers.borrow();
        self.consumers.get()?.iter().find_map(|consumer| {
            let received = |id| consumer.received.borrow().get(id).copied().unwrap_or(0);
            let mut producers = producers.iter().filter(|it| it.1.stream == consumer.stream);
            let (id, producer) = producers.find(|(id, it)| received(*id) < it.sent)?;
            Some(format!(
                "a consumer on {} received {} of {} messages from a producer on {}",
                consumer.host,
                received(id),
                producer.sent,
                producer.host
            ))
        })
    }
}

impl Workload for FirstMessageWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        serve(&replica, self.node(&network, replica.name())).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        // A producer waits only briefly for a consumer, which loss and jitter could exceed.
        let latency = self.run.duration(SECOND / 1_000, SECOND / 25);
        self.run
            .set_all_links(control, LinkFaults::constant(latency));
        control.sleep(SETTLING).await;
        let hosts = self.run.replicas(control);
        self.consumers.get_or_init(|| self.place_consumers(&hosts));

        let deadline = control.elapsed() + TIME_MAX;
        let is_sent = || self.finished.get() >= hosts.len() * STREAMS.len();
        while !is_sent() || self.find_loss().is_some() {
            if control.elapsed() >= deadline {
                let problem = self.find_loss();
                return Err(problem.as_deref().unwrap_or("a producer is stuck").into());
            }
            control.sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
