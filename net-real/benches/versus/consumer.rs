//! The receiving process of logs, watches and streams, which all systems share.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::select;
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::histogram::Histogram;
use crate::protocol::{Command, Commands, Report};
use crate::values::{Stamp, unix_nanos};

/// The interval at which a consumer checks whether it has received the expected messages.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// A consumer that receives nothing for this long counts the missing messages as lost.
const PATIENCE: Duration = Duration::from_secs(15);

/// A subscription to a log, a map or a stream of one system.
pub(crate) trait Subscriber: Send {
    /// Waits for input, and adds the stamps of the received messages to `batch`.
    fn receive(&mut self, batch: &mut Vec<Stamp>) -> impl Future<Output = Result<()>> + Send;
}

/// The measurements of a consumer since its subscription or its previous report.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Received {
    /// The wall-clock times of the start of the measurement and of the last message.
    pub(crate) started: u64,
    pub(crate) ended: u64,
    /// The number of messages without duplicates.
    pub(crate) count: u64,
    /// The latencies from the producer to the consumer.
    pub(crate) latencies: Histogram,
    /// The longest wait for a message.
    pub(crate) pause: Duration,
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    /// The number of messages that arrived after a message with a higher number.
    pub(crate) reordered: u64,
}

impl Received {
    fn start() -> Self {
        let now = unix_nanos();
        Self {
            started: now,
            ended: now,
            ..Self::default()
        }
    }
}

/// Returns the time between two wall-clock times.
pub(crate) fn between(earlier: u64, later: u64) -> Duration {
    Duration::from_nanos(later.saturating_sub(earlier))
}

struct Tally {
    /// Whether the message with each number has arrived.
    seen: Vec<bool>,
    /// The number of messages that earlier reports have counted as received or lost.
    reported: u64,
    received: Received,
}

impl Tally {
    fn add(&mut self, batch: &mut Vec<Stamp>) {
        let now = unix_nanos();
        let received = &mut self.received;
        for stamp in batch.drain(..) {
            received.pause = received.pause.max(between(received.ended, now));
            received.ended = now;
            received.latencies.add(between(stamp.sent, now));
            let number = stamp.number as usize;
            self.seen.resize(self.seen.len().max(number + 1), false);
            if std::mem::replace(&mut self.seen[number], true) {
                received.duplicated += 1;
            } else {
                received.count += 1;
                received.reordered += u64::from(number + 1 < self.seen.len());
            }
        }
    }

    fn missing(&self, expected: u64) -> u64 {
        expected.saturating_sub(self.reported + self.received.count)
    }

    /// Returns whether a message is missing that may still arrive.
    fn is_waiting(&self, expected: u64, requested: u64) -> bool {
        let idle = between(self.received.ended.max(requested), unix_nanos());
        self.missing(expected) > 0 && idle < PATIENCE
    }

    fn report(&mut self, expected: u64) {
        self.received.lost = self.missing(expected);
        self.reported = expected;
        Report::Received(std::mem::replace(&mut self.received, Received::start())).send();
    }
}

/// Receives messages continuously, and reports the measurements on request.
pub(crate) async fn serve(mut subscriber: impl Subscriber, mut commands: Commands) -> Result<()> {
    let tally = Mutex::new(Tally {
        seen: Vec::new(),
        reported: 0,
        received: Received::start(),
    });
    let lock = || tally.lock().expect("no thread panics with the lock");
    let receiving = pin!(async {
        let mut batch = Vec::new();
        loop {
            subscriber.receive(&mut batch).await?;
            lock().add(&mut batch);
        }
    });
    let reporting = pin!(async {
        while let Some(Command::Expect(count)) = commands.recv().await {
            let requested = unix_nanos();
            while lock().is_waiting(count, requested) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            lock().report(count);
        }
        Result::Ok(())
    });
    select(receiving, reporting).await.factor_first().0
}
