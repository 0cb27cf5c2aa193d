//! The load generator that all systems and all phases share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::accounts::Transfer;
use crate::histogram::Histogram;
use crate::operation::Operation;
use crate::values::{State, unix_nanos};

/// The number of requests per batch in [`Mix::Overwrite`]. The other requests are single puts.
pub(crate) const OVERWRITE_CYCLE: u64 = 16;
/// The number of messages in a [`Request::Publish`].
pub(crate) const PUBLISH_LEN: u64 = 1_000;
/// The time that requests have to complete after the time limit of a workload. It allows for
/// several NATS elections.
pub(crate) const GRACE: Duration = Duration::from_secs(40);
/// The interval between two requests of [`Mix::PeriodicPuts`].
const PUT_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// Writes the small value with this number.
    Put { key: u64, number: u64 },
    /// Writes the batch of large values with this index.
    Batch(u64),
    /// Writes the batch with this index to a second map, if the system can have one.
    Import(u64),
    /// Reads this key with the strongest consistency of the system. The key must exist.
    Get(u64),
    /// Creates the account with this number.
    OpenAccount(u64),
    /// Reads both accounts, and writes them if neither has changed. A conflict repeats both steps.
    Transfer(Transfer),
    /// Reads all accounts at one version, and fails if their sum is wrong.
    Audit,
    /// Executes an operation. The number selects its keys.
    Operation(Operation, u64),
    /// Acquires and releases a lock.
    Lock,
    /// Appends a message of `len` bytes to the log.
    Append { number: u64, len: usize },
    /// Appends a small message that is deduplicated, and retried until it is acknowledged. No
    /// other request may be in flight.
    AppendOnce(u64),
    /// Receives this number of messages in a consumer group, acknowledges them, and waits for the
    /// confirmation. The first request creates the group. No other request may be in flight.
    Process(usize),
    /// Sends the small message with this number to a process that returns it.
    Call(u64),
    /// Publishes [`PUBLISH_LEN`] small messages, starting with this number.
    Publish(u64),
}

impl Request {
    /// Returns the error of a client that has received a request for another service.
    pub(crate) fn unsupported<T>(self) -> Result<T> {
        Err(format!("the client does not support {self:?}").into())
    }
}

/// The result of the request with the given id.
pub(crate) struct Reply {
    pub(crate) id: u64,
    pub(crate) result: Result<()>,
}

/// A pipelining client of one system. An error of either method ends the turn.
pub(crate) trait Client: Send {
    /// Queues a request. Each request of a client has a different id.
    fn send(&mut self, id: u64, request: Request) -> Result<()>;

    /// Sends the queued requests and waits for the next reply. This method is cancel safe for puts.
    fn receive(&mut self) -> impl Future<Output = Result<Reply>> + Send;
}

/// The kinds of requests in a workload.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Mix {
    Puts(State),
    /// Puts at a fixed rate, regardless of the replies. The outcome's latencies are the pauses
    /// between successful replies.
    PeriodicPuts(State),
    Batches,
    Imports,
    /// Batches that overwrite the state, with single puts between them.
    Overwrite(State),
    Gets(State),
    NewAccounts,
    Transfers,
    Audits,
    Operations(Operation),
    Locks,
    /// Appends of this number of bytes.
    Appends(usize),
    DeduplicatedAppends,
    /// Acknowledged consumption in batches of this number of messages.
    Processing(usize),
    Calls,
    Publications,
}

impl Mix {
    fn request(self, number: u64) -> Request {
        match self {
            Self::Overwrite(state) if number.is_multiple_of(OVERWRITE_CYCLE) => {
                Request::Batch(number / OVERWRITE_CYCLE % state.batches)
            }
            Self::Puts(state) | Self::PeriodicPuts(state) | Self::Overwrite(state) => {
                let key = state.small_key(number);
                Request::Put { key, number }
            }
            Self::Batches => Request::Batch(number),
            Self::Imports => Request::Import(number),
            Self::Gets(state) => Request::Get(state.small_key(number)),
            Self::NewAccounts => Request::OpenAccount(number),
            Self::Transfers => Request::Transfer(Transfer::of(number)),
            Self::Audits => Request::Audit,
            Self::Operations(operation) => Request::Operation(operation, number),
            Self::Locks => Request::Lock,
            Self::Appends(len) => Request::Append { number, len },
            Self::DeduplicatedAppends => Request::AppendOnce(number),
            Self::Processing(len) => Request::Process(len),
            Self::Calls => Request::Call(number),
            Self::Publications => Request::Publish(number * PUBLISH_LEN),
        }
    }
}

/// A closed loop of requests, in which each reply is followed by the next request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) mix: Mix,
    /// The number of the first request.
    pub(crate) first: u64,
    /// The maximum number of requests.
    pub(crate) count: u64,
    pub(crate) in_flight: usize,
    /// The time after which no request is sent.
    pub(crate) limit: Duration,
    /// Whether requests continue beyond `count` until the parent process sends `Finish`.
    pub(crate) awaits_finish: bool,
}

/// The measurements of a workload.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// The wall-clock time of the first request.
    pub(crate) started: u64,
    pub(crate) elapsed: Duration,
    pub(crate) succeeded: u64,
    /// The number of requests that failed or had no reply.
    pub(crate) failed: u64,
    /// The reason for the first failure.
    pub(crate) error: Option<String>,
    pub(crate) latencies: Histogram,
}

impl Outcome {
    pub(crate) fn sent(&self) -> u64 {
        self.succeeded + self.failed
    }

    /// Combines the outcomes of two clients that have run simultaneously.
    pub(crate) fn merge(mut self, other: Self) -> Self {
        self.elapsed = self.elapsed.max(other.elapsed);
        self.succeeded += other.succeeded;
        self.failed += other.failed;
        self.error = self.error.or(other.error);
        self.latencies.merge(&other.latencies);
        self
    }

    fn add(&mut self, sent: Instant, result: Result<()>) {
        self.latencies.add(sent.elapsed());
        match result {
            Ok(()) => self.succeeded += 1,
            Err(error) => {
                self.failed += 1;
                self.error.get_or_insert_with(|| error.to_string());
            }
        }
    }
}

impl Workload {
    async fn run_periodic(self, client: &mut impl Client, next_id: &mut u64) -> Result<Outcome> {
        let mut outcome = Outcome::default();
        let start = Instant::now();
        let mut succeeded_at = start;
        let mut pending = 0;
        while start.elapsed() < self.limit {
            client.send(*next_id, self.mix.request(*next_id))?;
            *next_id += 1;
            pending += 1;
            let next = tokio::time::Instant::now() + PUT_INTERVAL;
            while pending > 0
                && let Ok(reply) = tokio::time::timeout_at(next, client.receive()).await
            {
                pending -= 1;
                if reply?.result.is_ok() {
                    outcome.add(succeeded_at, Ok(()));
                    succeeded_at = Instant::now();
                }
            }
            tokio::time::sleep_until(next).await;
        }
        // The last pause may not have ended.
        outcome.latencies.add(succeeded_at.elapsed());
        Ok(outcome)
    }

    pub(crate) async fn run(
        self,
        client: &mut impl Client,
        next_id: &mut u64,
        may_finish: &AtomicBool,
    ) -> Result<Outcome> {
        if let Mix::PeriodicPuts(_) = self.mix {
            return self.run_periodic(client, next_id).await;
        }
        let mut outcome = Outcome {
            started: unix_nanos(),
            ..Outcome::default()
        };
        let start = Instant::now();
        let mut pending = BTreeMap::new();
        let mut count = 0;
        let may_end = || !self.awaits_finish || may_finish.load(Ordering::Relaxed);
        let sending = async {
            loop {
                while pending.len() < self.in_flight && (count < self.count || !may_end()) {
                    let now = Instant::now();
                    if now - start >= self.limit {
                        break;
                    }
                    pending.insert(*next_id, now);
                    client.send(*next_id, self.mix.request(self.first + count))?;
                    *next_id += 1;
                    count += 1;
                }
                if pending.is_empty() {
                    return Result::Ok(());
                }
                let reply = client.receive().await?;
                // An unknown id belongs to an earlier workload that timed out.
                if let Some(sent) = pending.remove(&reply.id) {
                    outcome.add(sent, reply.result);
                }
            }
        };
        if let Ok(result) = tokio::time::timeout(self.limit + GRACE, sending).await {
            result?;
        }
        outcome.elapsed = start.elapsed();
        // Omitting the requests without a reply would hide the longest waits.
        for sent in pending.into_values() {
            outcome.add(sent, Err("no reply".into()));
        }
        Ok(outcome)
    }
}
