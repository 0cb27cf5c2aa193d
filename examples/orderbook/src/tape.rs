//! A reader for the tape of execution reports.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti::{Consumer, Network, Producer};
use tokio::time::{Interval, MissedTickBehavior, interval};

use crate::exchange::Report;

/// A request to publish the reports again, starting at a sequence number.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Replay {
    /// The sequence number of the first missing report.
    pub from: u64,
}

/// The time without a report after which a replay is requested, in case a report was lost.
const REPLAY_INTERVAL: Duration = Duration::from_millis(200);

/// A reader that returns every report of the exchange exactly once, in order.
pub struct Tape {
    reports: Consumer<Report>,
    requests: Producer<Replay>,
    next: u64,
    /// The value of `next` at the last tick.
    next_at_last_tick: u64,
    ticks: Interval,
}

impl Tape {
    /// Creates a reader that starts at the first report.
    #[must_use]
    pub fn new(network: &Network) -> Self {
        let mut ticks = interval(REPLAY_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            reports: network.streams().consume(),
            requests: network.streams().produce(),
            next: 0,
            next_at_last_tick: 0,
            ticks,
        }
    }

    /// Waits for the next report. Returns `None` once the node has shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Option<Report> {
        loop {
            smalti::select! {
                _ = self.ticks.tick() => self.request_replay_if_stuck(),
                report = self.reports.recv() => {
                    let report = report?;
                    // Skip duplicates, and reports that follow a gap.
                    if report.number == self.next {
                        self.next += 1;
                        return Some(report);
                    }
                },
            }
        }
    }

    fn request_replay_if_stuck(&mut self) {
        if self.next == self.next_at_last_tick {
            // If no matcher receives the request, the next tick retries.
            let _ = self.requests.try_send(Replay { from: self.next });
        }
        self.next_at_last_tick = self.next;
    }
}
