//! The contents of the state, and the load generator that all systems share.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::Result;

/// The size of a value in a single put, in bytes.
pub(crate) const SMALL_LEN: usize = 100;
/// The size of a value in the loaded state, in bytes.
const LARGE_LEN: usize = 1_000;
/// The number of values per batch. A batch must fit into the initial window of an HTTP/2 stream.
const BATCH_LEN: u64 = 50;
/// The total size of the values in a batch, in bytes.
pub(crate) const BATCH_BYTES: u64 = BATCH_LEN * LARGE_LEN as u64;
/// The number of large values per key that receives single puts.
const LARGE_PER_SMALL: u64 = 10;
/// The time that requests have to complete after the time limit of a workload.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

/// The key space. Large values have even keys, and small values have odd keys between them, so that
/// single puts touch all parts of an index.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct State {
    /// The number of batches that fill the state.
    pub(crate) batches: u64,
}

impl State {
    pub(crate) fn of_megabytes(megabytes: u64) -> Self {
        let batches = megabytes * 1_000_000 / BATCH_BYTES;
        Self { batches }
    }

    pub(crate) fn megabytes(self) -> f64 {
        (self.batches * BATCH_BYTES) as f64 / 1e6
    }

    fn small_keys(self) -> u64 {
        self.batches * BATCH_LEN / LARGE_PER_SMALL
    }

    fn put(self, number: u64) -> Request {
        // Multiplying by a large prime visits every key in a scattered order.
        let slot = number % self.small_keys() * 1_000_000_007 % self.small_keys();
        Request::Put(slot * LARGE_PER_SMALL * 2 + 1)
    }

    fn batch(self, number: u64) -> Request {
        Request::Batch(number % self.batches * BATCH_LEN * 2)
    }

    /// Returns the contents after every key has been written.
    pub(crate) fn to_map(self) -> BTreeMap<u64, String> {
        let batches = (0..self.batches).map(|number| self.batch(number));
        let puts = (0..self.small_keys()).map(|number| self.put(number));
        let mut map = BTreeMap::new();
        map.extend(batches.chain(puts).flat_map(Request::entries));
        map
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Request {
    /// Writes a small value to this key.
    Put(u64),
    /// Writes large values, starting at this key.
    Batch(u64),
}

impl Request {
    pub(crate) fn entries(self) -> impl Iterator<Item = (u64, String)> {
        let (first, count, len) = match self {
            Self::Put(key) => (key, 1, SMALL_LEN),
            Self::Batch(first) => (first, BATCH_LEN, LARGE_LEN),
        };
        (0..count).map(move |index| (first + index * 2, "x".repeat(len)))
    }
}

/// The result of the request with the given id.
pub(crate) struct Reply {
    pub(crate) id: u64,
    pub(crate) is_ok: bool,
}

/// A pipelining client of one system.
pub(crate) trait Client: Send {
    /// Queues a request. Ids are consecutive and start at zero.
    fn send(&mut self, id: u64, request: Request);

    /// Sends the queued requests and waits for the next reply.
    fn receive(&mut self) -> impl Future<Output = Result<Reply>> + Send;
}

/// The kinds of requests in a workload.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mix {
    /// Single puts until the time limit.
    Puts,
    /// Batches until the whole state has been written.
    Batches,
    /// Like `Batches`, with this number of single puts after each batch.
    Both(u64),
}

/// A closed loop of requests: each reply is followed by the next request.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) state: State,
    pub(crate) mix: Mix,
    pub(crate) in_flight: usize,
    /// The time after which no request is sent.
    pub(crate) limit: Duration,
    /// Whether batches continue to overwrite the state until the parent process sends `Finish`.
    pub(crate) awaits_finish: bool,
}

/// The measurements of a workload.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) elapsed: Duration,
    /// The number of successful single puts or appends.
    pub(crate) puts: u64,
    /// The number of successful batches.
    pub(crate) batches: u64,
    /// The number of requests that failed or had no reply.
    pub(crate) failed: u64,
    /// Whether the workload ended before its time limit.
    pub(crate) is_complete: bool,
    pub(crate) median: Duration,
    pub(crate) p99: Duration,
    pub(crate) p999: Duration,
    pub(crate) longest: Duration,
}

impl Outcome {
    /// Sets the percentiles and the maximum. Returns `None` if `latencies` is empty.
    pub(crate) fn set_latencies(&mut self, latencies: &mut [Duration]) -> Option<()> {
        latencies.sort_unstable();
        let last = latencies.len().checked_sub(1)?;
        [self.median, self.p99, self.p999, self.longest] =
            [500, 990, 999, 1_000].map(|permille| latencies[last * permille / 1_000]);
        Some(())
    }
}

impl Workload {
    pub(crate) async fn run(
        self,
        client: &mut impl Client,
        next_id: &mut u64,
        may_finish: &AtomicBool,
    ) -> Result<Outcome> {
        let (start, mut outcome) = (Instant::now(), Outcome::default());
        let (mut pending, mut latencies) = (BTreeMap::new(), Vec::new());
        let (mut puts, mut batches) = (0, 0);
        let sending = async {
            loop {
                while pending.len() < self.in_flight && start.elapsed() < self.limit {
                    let may_end = !self.awaits_finish || may_finish.load(Ordering::Relaxed);
                    if may_end && batches >= self.state.batches {
                        outcome.is_complete = true;
                        break;
                    }
                    let request = self.request(puts, batches);
                    match request {
                        Request::Put(_) => puts += 1,
                        Request::Batch(_) => batches += 1,
                    }
                    pending.insert(*next_id, (Instant::now(), request));
                    client.send(*next_id, request);
                    *next_id += 1;
                }
                if pending.is_empty() {
                    return Result::Ok(());
                }
                let reply = client.receive().await?;
                // An unknown id belongs to an earlier workload that timed out.
                if let Some((sent, request)) = pending.remove(&reply.id) {
                    latencies.push(sent.elapsed());
                    match request {
                        _ if !reply.is_ok => outcome.failed += 1,
                        Request::Put(_) => outcome.puts += 1,
                        Request::Batch(_) => outcome.batches += 1,
                    }
                }
            }
        };
        match tokio::time::timeout(self.limit + GRACE, sending).await {
            Ok(result) => result?,
            Err(_) => outcome.is_complete = false,
        }
        outcome.elapsed = start.elapsed();
        // Omitting the requests without a reply would hide the longest waits.
        outcome.failed += pending.len() as u64;
        latencies.extend(pending.values().map(|(sent, _)| sent.elapsed()));
        outcome
            .set_latencies(&mut latencies)
            .ok_or("no request was sent")?;
        Ok(outcome)
    }

    /// Returns the request that follows the given numbers of puts and batches.
    fn request(self, puts: u64, batches: u64) -> Request {
        match self.mix {
            Mix::Puts => self.state.put(puts),
            Mix::Both(ratio) if puts < batches * ratio => self.state.put(puts),
            Mix::Both(_) | Mix::Batches => self.state.batch(batches),
        }
    }
}
