//! The send window of one link, which keeps a backlog out of the transport.
//!
//! A control message can overtake only the data that is still in the link's own queues. The buffers
//! of the transport and of the network may hold many seconds of data on a slow path. The receiver
//! therefore acknowledges the bytes that it has read, and reports how many of them have arrived
//! within a recent period, called the *horizon*. The sender limits its unacknowledged bytes to
//! about that amount.
//!
//! The horizon is at least two round-trip times, so the window grows exponentially until the path
//! is full, as in TCP's slow start. After that, a frame is queued for at most about one horizon,
//! regardless of the bandwidth. The receiver measures the rate because the sender would
//! overestimate it: acknowledgements arrive in bursts if the reverse path is busy too.

use std::collections::VecDeque;

use smalti_base::time::{Duration, Instant};

use super::messages::{Ack, FRAGMENT_LEN};

/// The window of an idle link, in bytes. The window of a busy link covers the bytes that arrived
/// within the last horizon, plus those that the receiver may not have acknowledged yet.
pub(super) const WINDOW_MIN: u64 = 64 << 10;

/// The number of received bytes at which an acknowledgement is sent immediately.
const ACK_BYTES: u64 = WINDOW_MIN / 4;

/// The number of received bytes at which an acknowledgement is added to an outgoing frame.
const PIGGYBACK_BYTES: u64 = ACK_BYTES / 4;

/// The number of bytes by which the short messages of idle groups may exceed the window.
const OVERDRAFT: u64 = WINDOW_MIN / 2;

/// The maximum number of samples per horizon.
const SAMPLES_MAX: u32 = 32;

/// The number of horizons for which the sender relies on a measurement.
const VALID_HORIZONS: u32 = 4;

/// The sender's side of the window. All counts are bytes of frames since the link was opened.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    sent: u64,
    /// The latest acknowledgement, and the time of its arrival.
    ack: (Ack, Instant),
    /// The time since which at least [`WINDOW_MIN`] bytes have waited for any acknowledgement.
    waiting_since: Option<Instant>,
}

impl SendWindow {
    /// Returns the value that the total of sent bytes may reach before the window is full.
    fn limit(&self) -> u64 {
        let (ack, _) = self.ack;
        ack.received + (ack.recent + ACK_BYTES).max(WINDOW_MIN)
    }

    /// Returns the number of bytes that may be sent.
    pub(super) fn room(&self) -> usize {
        usize::try_from(self.limit().saturating_sub(self.sent)).unwrap_or(usize::MAX)
    }

    /// Returns the size at which the next frame is full. A frame is processed only once it is
    /// complete, so long frames on a slow link would delay heartbeats and inflate the rate.
    pub(super) fn frame_room(&self) -> usize {
        let share = usize::try_from(self.ack.0.recent / 4).unwrap_or(usize::MAX);
        self.room().min(share.max(FRAGMENT_LEN))
    }

    /// Returns whether a short message may be sent even if there is no room.
    pub(super) fn allows_overdraft(&self) -> bool {
        self.sent < self.limit() + OVERDRAFT
    }

    /// Forgets an old measurement, because the path may have become slower since.
    pub(super) fn expire(&mut self, now: Instant, horizon: Duration) {
        let (ack, at) = &mut self.ack;
        if now.since(*at) > horizon.saturating_mul(VALID_HORIZONS) {
            ack.recent = 0;
        }
    }

    pub(super) fn sent(&mut self, now: Instant, len: usize) {
        self.sent += len as u64;
        if self.sent - self.ack.0.received >= WINDOW_MIN {
            self.waiting_since.get_or_insert(now);
        }
    }

    pub(super) fn on_ack(&mut self, now: Instant, ack: Ack) {
        let received = ack.received.min(self.sent);
        if received > self.ack.0.received {
            let recent = ack.recent.min(received);
            self.ack = (Ack { received, recent }, now);
            self.waiting_since = (self.sent - received >= WINDOW_MIN).then_some(now);
        }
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
    /// The arrival times of recent frames, each with the number of bytes that had arrived before.
    samples: VecDeque<(Instant, u64)>,
}

impl Receipts {
    pub(super) fn received(&mut self, now: Instant, len: usize, horizon: Duration) {
        let is_old = |(at, _): &(Instant, u64)| now.since(*at) > horizon;
        while self.samples.front().is_some_and(is_old) {
            self.samples.pop_front();
        }
        let is_due = |(at, _): &(Instant, u64)| now.since(*at) > horizon / SAMPLES_MAX;
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back((now, self.received));
        }
        self.received += len as u64;
    }

    /// Returns whether an acknowledgement must be sent immediately.
    pub(super) const fn is_due(&self) -> bool {
        self.received - self.acknowledged >= ACK_BYTES
    }

    /// Returns the acknowledgement for the next frame, if one is worth sending.
    pub(super) fn take(&mut self) -> Option<Ack> {
        let (received, (_, before)) = (self.received, *self.samples.front()?);
        (received - self.acknowledged >= PIGGYBACK_BYTES).then(|| {
            self.acknowledged = received;
            let recent = received - before;
            Ack { received, recent }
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
        let mut receipts = Receipts::default();
        while now < Instant::ZERO + 2 * half {
            while window.room() > 0 {
                window.sent(now, FRAME);
                busy_until = busy_until.max(now) + transmission;
                receipts.received(busy_until + rtt / 2, FRAME, horizon);
                acks.push_back((busy_until + rtt, receipts.take().unwrap()));
                longest = longest.max((busy_until + rtt).since(now));
            }
            let (at, ack) = acks.pop_front().unwrap();
            now = at;
            window.on_ack(now, ack);
            assert!(receipts.samples.len() <= SAMPLES_MAX as usize + 1);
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
        window.sent(Instant::ZERO, 100_000);
        for (received, recent) in [(u64::MAX, u64::MAX), (0, 0)] {
            window.on_ack(Instant::ZERO, Ack { received, recent });
            assert_eq!(window.room() as u64, ACK_BYTES + 100_000);
        }
        let second = Duration::from_secs(1);
        window.expire(Instant::ZERO + 5 * second, second);
        assert_eq!(window.room() as u64, WINDOW_MIN, "the link was idle");
    }
}
