//! The applications. Each member runs two producers, a consumer, a worker and a dead-letter
//! handler. The reader runs only a consumer.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::future::join;
use serde::{Deserialize, Serialize};
use smalti_base::time::WallTime;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::logs::{
    Appended, GroupConsumer, Log, LogDelivery, LogError, OutputConsumerBuilder,
};
use smalti_core::streams::{ConsumerEvent, Start};
use smalti_core::{Network, select};
use smalti_sim::rng::{below, between};
use smalti_sim::{AppResult, Replica, reached, sleep};
use tokio::task::coop::unconstrained;

use super::ledger::{LogMessageId, LogPhase};
use super::{
    COPIED, DEAD_LETTER, DUPLICATE, LogRun, READER, REDELIVERED, RESUMED, SECOND, SWITCHED, TRIMMED,
};

const LOG: &str = "orders";
const CONSUMER_GROUP: &str = "workers";
const ACK_TIMEOUT: Duration = SECOND;
const DELIVERIES_MAX: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum pause between two appends of one producer.
const APPEND_PAUSE_MAX: Duration = Duration::from_millis(1_500);

#[derive(PartialEq, Serialize, Deserialize)]
struct LogMessage {
    id: LogMessageId,
    padding: String,
}

impl LogMessage {
    /// Returns the message with this id. Some messages are large, so that files roll over.
    fn new(id: LogMessageId) -> Self {
        let padding = "x".repeat(if id.1 % 16 == 5 { 20_000 } else { 8 });
        Self { id, padding }
    }

    /// Returns whether all workers fail to process the message.
    const fn is_poison(&self) -> bool {
        self.id.1 % 32 == 7
    }
}

/// Returns the name of the consumer that reads the whole log on `host` at the end of the run.
pub(super) fn auditor(host: &str) -> String {
    format!("the auditor on {host}")
}

/// Repeats `call` until it succeeds. A fault explains only the failure of a command or a query.
async fn retrying<T>(mut call: impl AsyncFnMut() -> Result<T, LogError>) -> T {
    loop {
        match call().await {
            Ok(value) => return value,
            Err(LogError::Command(_) | LogError::Query(_)) => sleep(POLL_INTERVAL).await,
            Err(error) => panic!("unexpected error: {error}"),
        }
    }
}

impl LogRun {
    fn roll(&self, bound: u64) -> u64 {
        below(&mut *self.rng.borrow_mut(), bound)
    }

    async fn pause(&self, longest: Duration) {
        let duration = between(&mut *self.rng.borrow_mut(), Duration::ZERO, longest);
        sleep(duration).await;
    }

    fn phase(&self) -> LogPhase {
        self.ledger().phase
    }

    pub(super) async fn member(self, network: Network, replica: Replica) -> AppResult {
        replica.set_ready(false);
        let host = replica.name();
        let log = self.open(&network, host).await?;
        // Every producer starts after this point, so the consumer group must receive all messages.
        let group = || {
            log.consumer_group(CONSUMER_GROUP)
                .with_ack_timeout(ACK_TIMEOUT)
                .with_max_deliveries(DELIVERIES_MAX)
        };
        let worker = retrying(async || group().join().await).await;
        let handler = retrying(async || group().dead_letters().await).await;
        replica.set_ready(true);

        // A new member takes over the producer of the member that it replaces. Both members append
        // the same messages until the old one stops.
        let ordinal: u32 = host
            .trim_start_matches(|it: char| !it.is_numeric())
            .parse()?;
        let producer = ordinal % self.setup.members as u32;
        select! {
            () = replica.terminated() => {},
            () = self.produce_and_audit(&log, producer, host) => {},
            () = self.consume(log.consumer(), host) => {},
            () = self.work(worker, host) => {},
            () = self.handle_dead_letters(handler) => {},
        }
        let calls_leave = self.ledger().calls_leave;
        if calls_leave {
            log.leave().await?;
        }
        network.shutdown().await;
        Ok(())
    }

    pub(super) async fn reader(self, network: Network) -> AppResult {
        loop {
            self.consume(Log::builder(&network, LOG).consumer(), READER)
                .await;
            self.pause(SECOND).await;
        }
    }

    async fn open(&self, network: &Network, host: &str) -> Result<Log<LogMessage>, LogError> {
        let mut consensus = ConsensusConfig::default().with_mutant(self.mutant);
        if let Some((interval, window)) = self.setup.compaction {
            consensus = consensus
                .with_snapshot_interval(interval)
                .with_log_window(window);
        }
        let config = CollectionConfig::default()
            .with_consensus_config(consensus)
            .with_storage(self.setup.storage);
        let is_new =
            self.setup.storage != Storage::Durable || self.ledger().disks.insert(host.to_owned());
        let lacks_messages = is_new && self.ledger().has_messages();
        let log = Log::<LogMessage>::builder(network, LOG)
            .with_config(config)
            .with_retention(self.setup.retention)
            .open()
            .await?;
        // If the Raft log of a new member is already compacted, the member has received a snapshot.
        if lacks_messages && log.status().first_retained.0 > 2 {
            reached(COPIED);
        }
        Ok(log)
    }

    async fn produce_and_audit(&self, log: &Log<LogMessage>, producer: u32, host: &str) {
        join(self.append(log), self.append_once(log, producer)).await;
        self.ledger().stopped_producers += 1;
        while self.phase() != LogPhase::Auditing {
            sleep(POLL_INTERVAL).await;
        }
        let end = retrying(async || log.offsets().await).await.end;
        loop {
            let status = retrying(async || log.consumer_group_status(CONSUMER_GROUP).await).await;
            self.ledger().status = Some(status);
            if (status.next, status.pending, status.dead_letters) == (end, 0, 0) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.ledger().record_end(end);
        self.consume(log.consumer(), &auditor(host)).await;
    }

    /// Appends small batches. A failed append is not retried, because it may be in the log.
    async fn append(&self, log: &Log<LogMessage>) {
        while self.phase() == LogPhase::Producing {
            let first = self.ledger().unnumbered;
            let numbers = first..first + 1 + self.roll(3);
            self.ledger().unnumbered = numbers.end;
            let message = |number| LogMessage::new((None, number));
            let results = match numbers.end - first {
                1 => vec![log.append(message(first)).await],
                _ => log.append_many(numbers.clone().map(message)).await,
            };
            for (number, result) in numbers.zip(results) {
                if let Ok(offset) = result {
                    self.ledger().record_offset((None, number), offset);
                }
            }
            self.pause(APPEND_PAUSE_MAX).await;
        }
    }

    /// Appends numbered messages, and retries each one until it is acknowledged.
    async fn append_once(&self, log: &Log<LogMessage>, producer: u32) {
        let name = format!("producer {producer}");
        let mut sequence = retrying(async || log.next_sequence(&name).await).await;
        while self.phase() == LogPhase::Producing {
            let id = (Some(producer), sequence);
            let append = async || log.append_once(&name, sequence, LogMessage::new(id)).await;
            let appended = retrying(append).await;
            if matches!(appended, Appended::Duplicate(_)) {
                reached(DUPLICATE);
            }
            if let Some(offset) = appended.offset() {
                self.ledger().record_offset(id, offset);
            }
            // Sometimes repeat the message, like a producer that has lost the acknowledgement.
            sequence += u64::from(self.roll(10) > 0);
            self.pause(APPEND_PAUSE_MAX).await;
        }
    }

    fn record_message(&self, message: &LogMessage, offset: u64, timestamp: WallTime) {
        let is_intact = *message == LogMessage::new(message.id);
        assert!(is_intact, "the message at offset {offset} is corrupt");
        self.ledger().record_offset(message.id, offset);
        self.ledger().record_timestamp(offset, timestamp);
    }

    /// Consumes the log, and checks that each gap equals the reported number of missed messages.
    /// Only the reader stores its position, and it sometimes returns in order to restart.
    async fn consume(&self, builder: OutputConsumerBuilder<LogMessage>, name: &str) {
        let checkpoint = self.ledger().checkpoint.clone().filter(|_| name == READER);
        let (builder, mut next) = match checkpoint {
            Some((position, next)) => {
                reached(RESUMED);
                (builder.start(Start::After(position)), next)
            }
            // `Start::Oldest` would not report the messages that were removed before the start.
            None if self.setup.trims() => (builder.start_at(0), 0),
            None => (builder.start(Start::Oldest), 0),
        };
        let mut consumer = builder.build().expect("the start should be valid");
        let (mut events, mut source) = (consumer.events(), None);
        // The reported gaps that the consumer has not reached yet.
        let mut gaps = VecDeque::<u64>::new();
        loop {
            let progress = next + gaps.iter().sum::<u64>();
            self.ledger().progress.insert(name.to_owned(), progress);
            // The report of a gap must be handled before the following message, even if the task
            // has exhausted its cooperative budget.
            let received = select! {
                event = unconstrained(events.recv()) => match event {
                    Some(Ok(ConsumerEvent::Lagged { messages, .. })) => {
                        assert!(self.setup.trims(), "{name} missed {messages} messages");
                        reached(TRIMMED);
                        gaps.push_back(messages);
                        continue;
                    }
                    Some(Ok(_)) => continue,
                    Some(Err(error)) => panic!("{name}: {error}"),
                    None => None,
                },
                received = consumer.recv_with_meta() => received,
            };
            let Some((message, meta)) = received else {
                panic!("{name} has stopped: {:?}", consumer.stopped());
            };
            let offset = meta.sequence;
            while next < offset
                && let Some(gap) = gaps.pop_front()
            {
                next += gap;
            }
            assert_eq!(offset, next, "{name} received an unexpected offset");
            next += 1;
            self.record_message(&message, offset, meta.timestamp);
            if source
                .replace(meta.producer)
                .is_some_and(|it| it != meta.producer)
            {
                reached(SWITCHED);
            }
            if name == READER {
                self.ledger().checkpoint = Some((consumer.position(), next));
                if self.roll(60) == 0 {
                    return;
                }
            }
        }
    }

    /// Receives a delivery. No other member of the consumer group may receive the same attempt.
    async fn receive(&self, member: &mut GroupConsumer<LogMessage>) -> LogDelivery<LogMessage> {
        let delivery = retrying(async || member.recv().await).await;
        let (offset, attempt) = (delivery.offset, delivery.attempt);
        self.record_message(&delivery.message, offset, delivery.timestamp);
        let is_new = self.ledger().deliveries.insert((offset, attempt));
        assert!(is_new, "attempt {attempt} of offset {offset} was repeated");
        delivery
    }

    async fn acknowledge(&self, delivery: &LogDelivery<LogMessage>) {
        // The host may crash after the acknowledgement has committed, so record it first.
        self.ledger().processed.insert(delivery.offset);
        // After a failure, the message is delivered again.
        let _ = delivery.ack().await;
    }

    async fn work(&self, mut worker: GroupConsumer<LogMessage>, host: &str) {
        loop {
            let delivery = self.receive(&mut worker).await;
            assert!(
                delivery.attempt <= DELIVERIES_MAX,
                "{delivery:?} exceeds the limit"
            );
            if delivery.attempt > 1 {
                reached(REDELIVERED);
            }
            self.ledger().served.insert(host.to_owned());
            let is_slow = self.roll(100) == 0;
            self.pause(if is_slow {
                2 * ACK_TIMEOUT
            } else {
                SECOND / 12
            })
            .await;
            match self.roll(if delivery.message.is_poison() { 2 } else { 25 }) {
                0 => drop(delivery),
                // This call fails if the delivery has already timed out.
                1 => drop(delivery.retry().await),
                _ => self.acknowledge(&delivery).await,
            }
        }
    }

    async fn handle_dead_letters(&self, mut handler: GroupConsumer<LogMessage>) {
        loop {
            let delivery = self.receive(&mut handler).await;
            assert!(
                delivery.attempt > DELIVERIES_MAX,
                "{delivery:?} is a dead letter too early"
            );
            reached(DEAD_LETTER);
            if self.roll(10) > 0 {
                self.acknowledge(&delivery).await;
            }
        }
    }
}
