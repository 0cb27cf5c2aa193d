//! Limits the bytes of results that a gateway has in flight to one client.
//!
//! The outcomes of commands, such as the renewal of a lease, wait behind these bytes. The window of
//! the transport would delay them for seconds on a slow path. This window covers the bytes that the
//! client has reported within the last two round trips plus [`QUEUE_DELAY`]. It therefore grows
//! exponentially until the path is full, like the send window of a bond's link.

use std::collections::VecDeque;

use smalti_base::time::{Duration, Instant};

use crate::common::throughput::Throughput;

/// The window of an idle stream, in bytes.
pub(super) const READ_WINDOW_MIN: usize = 256 << 10;

/// The number of received bytes at which a client sends a report.
pub(super) const REPORT_LEN: usize = READ_WINDOW_MIN / 4;

/// The maximum window in bytes, which bounds the memory that the transport uses for one client.
const READ_WINDOW_MAX: u64 = 16 << 20;

/// The additional time that the window covers, so that it also grows on a path with jitter.
const QUEUE_DELAY: Duration = Duration::from_millis(250);

/// The number of bytes that share one record of their send time.
const RECORD_LEN: u64 = 16 << 10;

/// Determines whether the window of a client's results may grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WindowGrowth {
    /// The window grows until the path is full.
    #[default]
    Adaptive,
    /// The window returns to its minimum with the client's first command, because the client may
    /// then renew a session on the same stream. If the path became slower, a large window would
    /// take longer to drain than the session's TTL.
    UntilCommand,
}

#[derive(Debug)]
struct SendRecord {
    /// The offset of the first byte.
    offset: u64,
    at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct ReadWindow {
    growth: WindowGrowth,
    has_commands: bool,
    sent: u64,
    reported: u64,
    records: VecDeque<SendRecord>,
    rtt_min: Option<Duration>,
    throughput: Throughput,
}

impl ReadWindow {
    pub(super) fn new(growth: WindowGrowth) -> Self {
        Self {
            growth,
            ..Self::default()
        }
    }

    pub(super) fn is_full(&self) -> bool {
        let recent = match self.growth {
            WindowGrowth::UntilCommand if self.has_commands => 0,
            WindowGrowth::UntilCommand | WindowGrowth::Adaptive => self.throughput.recent(),
        };
        self.sent - self.reported >= recent.clamp(READ_WINDOW_MIN as u64, READ_WINDOW_MAX)
    }

    /// Records that the client submits commands.
    pub(super) const fn record_command(&mut self) {
        self.has_commands = true;
    }

    fn horizon(&self) -> Duration {
        2 * self.rtt_min.unwrap_or_default() + QUEUE_DELAY
    }

    pub(super) fn record_sent(&mut self, now: Instant, len: usize) {
        // This forgets old reports, because the path may have become slower since.
        self.throughput.record(now, 0, self.horizon());
        // Each transfer measures the round trip again, because the path may have become longer.
        if self.throughput.recent() == 0 && self.sent - self.reported < REPORT_LEN as u64 {
            self.rtt_min = None;
        }
        let offset = self.sent;
        match self.records.back_mut() {
            // With the time of an earlier byte, a pause between reads would count as a round trip.
            Some(last) if offset - last.offset < RECORD_LEN => last.at = now,
            _ => self.records.push_back(SendRecord { offset, at: now }),
        }
        self.sent += len as u64;
    }

    /// Records that the client has received `len` further bytes, and returns whether that is
    /// progress.
    pub(super) fn record_report(&mut self, now: Instant, len: usize) -> bool {
        let len = (len as u64).min(self.sent - self.reported);
        self.reported += len;
        while let Some(record) = self.records.front()
            && self.records.get(1).map_or(self.sent, |next| next.offset) <= self.reported
        {
            let rtt = now.since(record.at);
            self.rtt_min = Some(self.rtt_min.map_or(rtt, |min| min.min(rtt)));
            self.records.pop_front();
        }
        self.throughput.record(now, len, self.horizon());
        len > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PART_LEN: usize = 32 << 10;
    const SECOND: Duration = Duration::from_secs(1);

    /// Saturates a path of `rate` bytes per second for 10 s, and returns the longest delay of a
    /// report.
    fn saturate(window: &mut ReadWindow, start: Instant, rate: u32, rtt: Duration) -> Duration {
        let mut busy_until = start;
        let mut longest = Duration::ZERO;
        let mut reports = VecDeque::from([start]);
        while let Some(now) = reports.pop_front() {
            window.record_report(now, PART_LEN);
            while now < start + 10 * SECOND && !window.is_full() {
                window.record_sent(now, PART_LEN);
                busy_until = busy_until.max(now) + SECOND * PART_LEN as u32 / rate;
                reports.push_back(busy_until + rtt);
                longest = longest.max((busy_until + rtt).since(now));
            }
            assert!(window.sent - window.reported <= READ_WINDOW_MAX);
        }
        longest
    }

    #[test]
    fn the_window_fills_the_path_without_building_a_long_queue() {
        for rate in [1_000_000, 10_000_000, 50_000_000] {
            for rtt in [1, 100, 300].map(Duration::from_millis) {
                let mut window = ReadWindow::default();
                let limit = 2 * (rtt + QUEUE_DELAY);
                assert!(saturate(&mut window, Instant::ZERO, rate, rtt) < limit);
                assert!(window.sent > 7 * u64::from(rate), "{rate} B/s, {rtt:?}");
                // The path is slower during the next read.
                let later = Instant::ZERO + 20 * SECOND;
                assert!(saturate(&mut window, later, 1_000_000, rtt) < limit);
            }
        }
    }

    #[test]
    fn the_window_fills_a_path_that_has_become_longer() {
        let mut window = ReadWindow::default();
        saturate(&mut window, Instant::ZERO, 10_000_000, SECOND / 1_000);
        let before = window.sent;
        let later = Instant::ZERO + 20 * SECOND;
        saturate(&mut window, later, 10_000_000, SECOND / 3);
        assert!(window.sent - before > 70_000_000);
    }

    #[test]
    fn a_command_ends_the_growth_if_sessions_have_a_ttl() {
        let mut window = ReadWindow::new(WindowGrowth::UntilCommand);
        saturate(&mut window, Instant::ZERO, 10_000_000, SECOND / 10);
        let before = window.sent;
        assert!(before > 70_000_000);
        window.record_command();
        let later = Instant::ZERO + 20 * SECOND;
        saturate(&mut window, later, 10_000_000, SECOND / 10);
        assert!(window.sent - before <= 100 * READ_WINDOW_MIN as u64);
    }
}
