//! The log workload, with the producer and the consumer that all systems share.

pub(crate) mod jetstream;
pub(crate) mod node;
pub(crate) mod phases;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use bytes::{Buf, BufMut, Bytes};
use futures_util::future::select;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::protocol::{Command, Commands, Report};
use crate::workload::{Outcome, Reply};

/// The time that a producer or a consumer has to finish, which allows for several NATS elections.
const FINISH_TIMEOUT: Duration = Duration::from_secs(40);
/// The interval at which a consumer checks whether it has received the expected messages.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the wall-clock time, which all processes share.
pub(crate) fn unix_nanos() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed();
    elapsed.unwrap_or_default().as_nanos() as u64
}

/// A pipelining producer of one system.
trait Appender: Send {
    /// Queues a message, whose reply has the id `number`.
    fn send(&mut self, number: u64, message: Bytes);

    /// Queues a message that is deduplicated, and retried until it is acknowledged. No other
    /// message may be in flight.
    fn send_once(&mut self, number: u64, message: Bytes);

    /// Sends the queued messages and waits for the next reply.
    fn receive(&mut self) -> impl Future<Output = Result<Reply>> + Send;

    /// Creates a replicated consumer group that starts with the oldest message, and joins it.
    fn join(&self, name: &str) -> impl Future<Output = Result<impl Worker + use<Self>>> + Send;
}

/// A member of a consumer group.
trait Worker: Send {
    /// Receives up to `limit` messages and acknowledges them. Returns their number once the system
    /// has confirmed the acknowledgements.
    fn process(&mut self, limit: usize) -> impl Future<Output = Result<usize>> + Send;
}

/// A closed loop of one worker.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Work {
    /// The number of messages in the log.
    count: u64,
    batch_len: usize,
    limit: Duration,
}

impl Work {
    async fn run(self, mut worker: impl Worker) -> Result<Outcome> {
        let (start, mut outcome, mut latencies) = (Instant::now(), Outcome::default(), Vec::new());
        while outcome.puts < self.count && start.elapsed() < self.limit {
            let (began, left) = (Instant::now(), (self.count - outcome.puts) as usize);
            outcome.puts += worker.process(self.batch_len.min(left)).await? as u64;
            latencies.push(began.elapsed());
        }
        outcome.elapsed = start.elapsed();
        outcome.set_latencies(&mut latencies);
        Ok(outcome)
    }
}

/// A closed loop of appends. Each message starts with its number and the time of its creation.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Appends {
    /// The number of the first message.
    first: u64,
    /// The maximum number of messages.
    count: u64,
    /// The size of a message in bytes.
    len: usize,
    in_flight: usize,
    /// The time after which no message is sent.
    limit: Duration,
    is_deduplicated: bool,
}

impl Appends {
    async fn run(self, appender: &mut impl Appender) -> Result<Outcome> {
        let (start, mut outcome) = (Instant::now(), Outcome::default());
        let (mut pending, mut latencies) = (BTreeMap::new(), Vec::new());
        let mut numbers = self.first..self.first.saturating_add(self.count);
        let sending = async {
            loop {
                while pending.len() < self.in_flight && start.elapsed() < self.limit {
                    let Some(number) = numbers.next() else {
                        outcome.is_complete = true;
                        break;
                    };
                    pending.insert(number, Instant::now());
                    if self.is_deduplicated {
                        appender.send_once(number, self.message(number));
                    } else {
                        appender.send(number, self.message(number));
                    }
                }
                if pending.is_empty() {
                    return Result::Ok(());
                }
                let reply = appender.receive().await?;
                if let Some(sent) = pending.remove(&reply.id) {
                    latencies.push(sent.elapsed());
                    outcome.puts += u64::from(reply.is_ok);
                    outcome.failed += u64::from(!reply.is_ok);
                }
            }
        };
        if let Ok(result) = tokio::time::timeout(self.limit + FINISH_TIMEOUT, sending).await {
            result?;
        }
        outcome.elapsed = start.elapsed();
        outcome.failed += pending.len() as u64;
        latencies.extend(pending.values().map(Instant::elapsed));
        outcome
            .set_latencies(&mut latencies)
            .ok_or("no message was sent")?;
        Ok(outcome)
    }

    fn message(self, number: u64) -> Bytes {
        let mut message = Vec::with_capacity(self.len);
        message.put_u64(number);
        message.put_u64(unix_nanos());
        message.resize(self.len, b'x');
        message.into()
    }
}

/// Runs the requested appends and workers, and reports their outcomes.
async fn serve_producer(mut appender: impl Appender, mut commands: Commands) -> Result<()> {
    loop {
        let outcome = match commands.recv().await {
            Some(Command::Append(appends)) => appends.run(&mut appender).await?,
            Some(Command::Work(work)) => {
                let worker = appender.join(&format!("workers{}", work.batch_len)).await?;
                work.run(worker).await?
            }
            _ => return Ok(()),
        };
        Report::Done(outcome).send();
    }
}

/// A consumer of one system, which starts with the oldest message and fails over automatically.
trait Subscriber: Send {
    /// Waits for at least one message, and adds the messages to `batch`.
    fn receive(&mut self, batch: &mut Vec<Bytes>) -> impl Future<Output = Result<()>> + Send;
}

/// The measurements of a consumer since its previous report.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Received {
    /// The time until the last message, and the latencies from the producer to the consumer.
    outcome: Outcome,
    /// The longest wait for a message.
    pause: Duration,
    lost: u64,
    duplicated: u64,
    /// The number of messages that arrived after a message with a higher number.
    reordered: u64,
}

struct Tally {
    /// Whether the message with each number has arrived.
    seen: Vec<bool>,
    distinct: u64,
    /// The time of the subscription or of the previous report.
    start: Instant,
    latencies: Vec<Duration>,
    received: Received,
}

impl Tally {
    fn add(&mut self, batch: &mut Vec<Bytes>) {
        let (now, elapsed) = (unix_nanos(), self.start.elapsed());
        let received = &mut self.received;
        received.pause = received.pause.max(elapsed - received.outcome.elapsed);
        received.outcome.elapsed = elapsed;
        for mut message in batch.drain(..) {
            let (number, sent) = (message.get_u64() as usize, message.get_u64());
            self.latencies
                .push(Duration::from_nanos(now.saturating_sub(sent)));
            self.seen.resize(self.seen.len().max(number + 1), false);
            if std::mem::replace(&mut self.seen[number], true) {
                received.duplicated += 1;
            } else {
                self.distinct += 1;
                received.reordered += u64::from(number + 1 < self.seen.len());
            }
        }
    }

    fn report(&mut self, expected: u64) {
        let mut received = std::mem::take(&mut self.received);
        received.lost = expected.saturating_sub(self.distinct);
        received.outcome.set_latencies(&mut self.latencies);
        self.latencies.clear();
        self.start = Instant::now();
        Report::Received(received).send();
    }
}

/// Receives messages continuously, and reports the measurements on request.
async fn serve_consumer(mut subscriber: impl Subscriber, mut commands: Commands) -> Result<()> {
    let tally = Mutex::new(Tally {
        seen: Vec::new(),
        distinct: 0,
        start: Instant::now(),
        latencies: Vec::new(),
        received: Received::default(),
    });
    let lock = || tally.lock().expect("no thread panics with the lock");
    let receiving = async {
        let mut batch = Vec::new();
        loop {
            match subscriber.receive(&mut batch).await {
                Ok(()) => lock().add(&mut batch),
                Err(error) => return Result::<()>::Err(error),
            }
        }
    };
    let reporting = async {
        while let Some(Command::Expect(count)) = commands.recv().await {
            let start = Instant::now();
            let is_waiting = || lock().distinct < count && start.elapsed() < FINISH_TIMEOUT;
            while is_waiting() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            lock().report(count);
        }
        Result::Ok(())
    };
    let receiving = pin!(receiving);
    let reporting = pin!(reporting);
    select(receiving, reporting).await.factor_first().0
}
