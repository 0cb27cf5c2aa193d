//! The send window of one link, which keeps a backlog out of the transport.
//!
//! A control message can overtake only the data that is still in the link's own queues. The buffers
//! of the transport and of the network may hold many seconds of data on a slow path. The receiver
//! therefore acknowledges the bytes that it has read, and the sender limits the unacknowledged
//! bytes to the amount that the path has recently delivered within one *horizon*.
//!
//! The horizon is at least two round-trip times, so the window grows exponentially until the path
//! is full, as in TCP's slow start. After that, a frame is acknowledged about one horizon after it
//! was sent, regardless of the bandwidth.

use std::collections::VecDeque;

use smalti_base::time::{Duration, Instant};

/// The window of an idle link in bytes, which is also added to the measured window.
pub(super) const WINDOW_MIN: u64 = 64 << 10;

/// The number of received bytes at which an acknowledgement is sent immediately.
const ACK_BYTES: u64 = WINDOW_MIN / 4;

/// The number of received bytes at which an acknowledgement is added to an outgoing frame.
const PIGGYBACK_BYTES: u64 = ACK_BYTES / 4;

/// The maximum number of samples per horizon.
const SAMPLES_MAX: u32 = 32;

/// The sender's side of the window. All counts are bytes of frames since the link was opened.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    sent: u64,
    acknowledged: u64,
    /// The times of recent acknowledgements, each with the acknowledged count before it.
    samples: VecDeque<(Instant, u64)>,
    /// The time since which at least [`WINDOW_MIN`] bytes have waited for any acknowledgement.
    waiting_since: Option<Instant>,
}

impl SendWindow {
    /// Returns the number of bytes that may be sent.
    pub(super) fn room(&self) -> usize {
        let oldest = self.samples.front();
        let delivered = oldest.map_or(0, |(_, before)| self.acknowledged - before);
        let room = (WINDOW_MIN + delivered).saturating_sub(self.sent - self.acknowledged);
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    /// Forgets the acknowledgements that are older than `horizon`.
    pub(super) fn expire(&mut self, now: Instant, horizon: Duration) {
        let is_old = |(at, _): &(Instant, u64)| now.since(*at) > horizon;
        while self.samples.front().is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    pub(super) fn sent(&mut self, now: Instant, len: usize) {
        self.sent += len as u64;
        if self.sent - self.acknowledged >= WINDOW_MIN {
            self.waiting_since.get_or_insert(now);
        }
    }

    /// Handles the peer's report that it has received `total` bytes.
    pub(super) fn on_ack(&mut self, now: Instant, total: u64, horizon: Duration) {
        let total = total.min(self.sent);
        if total <= self.acknowledged {
            return;
        }
        self.expire(now, horizon);
        let is_due = |(at, _): &(Instant, u64)| now.since(*at) >= horizon / SAMPLES_MAX;
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back((now, self.acknowledged));
        }
        self.acknowledged = total;
        self.waiting_since = (self.sent - total >= WINDOW_MIN).then_some(now);
    }

    /// Returns the time since which the peer has owed an acknowledgement.
    pub(super) const fn waiting_since(&self) -> Option<Instant> {
        self.waiting_since
    }

    /// Restarts the wait for an acknowledgement.
    pub(super) fn restart_wait(&mut self, now: Instant) {
        self.waiting_since = self.waiting_since.and(Some(now));
    }
}

/// The receiver's side of the window.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    received: u64,
    acknowledged: u64,
}

impl Receipts {
    pub(super) const fn received(&mut self, len: usize) {
        self.received += len as u64;
    }

    /// Returns whether an acknowledgement must be sent immediately.
    pub(super) const fn is_due(&self) -> bool {
        self.received - self.acknowledged >= ACK_BYTES
    }

    /// Returns the acknowledgement for the next frame, if one is worth sending.
    pub(super) fn take(&mut self) -> Option<u64> {
        (self.received - self.acknowledged >= PIGGYBACK_BYTES).then(|| {
            self.acknowledged = self.received;
            self.received
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME: usize = 16 << 10;

    /// Saturates a path of `rate` bytes per second for 10 s. Returns the share of the rate that is
    /// used in the last 5 s, and the longest time until a frame is acknowledged.
    fn saturate(rate: u64, rtt: Duration) -> (f64, Duration) {
        let horizon = (2 * rtt).max(Duration::from_millis(250));
        let transmission = Duration::from_secs(FRAME as u64) / rate as u32;
        let (half, mut window) = (Duration::from_secs(5), SendWindow::default());
        let (mut now, mut busy_until) = (Instant::ZERO, Instant::ZERO);
        let (mut acks, mut delivered, mut longest) = (VecDeque::new(), 0, Duration::ZERO);
        while now < Instant::ZERO + 2 * half {
            while window.room() > 0 {
                window.sent(now, FRAME);
                busy_until = busy_until.max(now) + transmission;
                acks.push_back((busy_until + rtt, window.sent));
                longest = longest.max((busy_until + rtt).since(now));
            }
            let (at, total) = acks.pop_front().unwrap();
            now = at;
            window.on_ack(now, total, horizon);
            assert!(window.samples.len() <= SAMPLES_MAX as usize + 1);
            if now > Instant::ZERO + half {
                delivered += FRAME;
            }
        }
        (delivered as f64 / (rate * half.as_secs()) as f64, longest)
    }

    #[test]
    fn window_fills_the_path_without_building_a_long_queue() {
        for rate in [1_250_000, 12_500_000, 125_000_000] {
            for rtt in [1, 40, 150].map(Duration::from_millis) {
                let (share, longest) = saturate(rate, rtt);
                assert!(share > 0.95, "{rate} B/s, {rtt:?}: {share}");
                let limit = Duration::from_millis(400);
                assert!(longest < limit, "{rate} B/s, {rtt:?}: {longest:?}");
            }
        }
    }

    #[test]
    fn acknowledgement_of_unsent_bytes_does_not_enlarge_the_window() {
        let mut window = SendWindow::default();
        window.sent(Instant::ZERO, 100);
        for total in [u64::MAX, 0] {
            window.on_ack(Instant::ZERO, total, Duration::from_secs(1));
            assert_eq!(window.room() as u64, WINDOW_MIN + 100);
        }
    }
}
