//! The send window of one link, which keeps a backlog out of the transport.
//!
//! The two streams of a link share QUIC's congestion control and the buffers of the network, which
//! may hold many seconds of data on a slow path. The receiver therefore acknowledges the bytes that
//! it has processed, and reports how many of them have arrived within a recent period, called the
//! *horizon*. The sender limits its unacknowledged bytes to about that amount.
//!
//! The horizon is at least two round-trip times, so the window grows exponentially until the path
//! is full, as in TCP's slow start. After that, a frame is queued for at most about one horizon,
//! regardless of the bandwidth. The receiver measures the rate because the sender would
//! overestimate it: acknowledgements arrive in bursts if the reverse path is busy too.

use smalti_base::time::{Duration, Instant};

use super::messages::{Ack, FRAGMENT_LEN, LinkStream, Offsets};
use super::throughput::Throughput;

/// The window of an idle link, in bytes. The window of a busy link covers the bytes that arrived
/// within the last horizon, plus those that the receiver may not have acknowledged yet.
pub(super) const WINDOW_MIN: u64 = 64 << 10;

/// The number of received bytes at which an acknowledgement is sent immediately.
pub(super) const ACK_BYTES: u64 = WINDOW_MIN / 4;

/// The number of received bytes at which an acknowledgement is added to an outgoing frame.
const PIGGYBACK_BYTES: u64 = ACK_BYTES / 4;

/// The number of horizons for which the sender relies on a measurement.
const VALID_HORIZONS: u32 = 4;

/// The sender's side of the window. All counts are bytes of frames since the link was opened.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    sent: Offsets,
    /// The latest acknowledgement.
    ack: Ack,
    acknowledged_at: Instant,
    /// The time since which at least [`WINDOW_MIN`] bytes have waited for any acknowledgement.
    waiting_since: Option<Instant>,
}

impl SendWindow {
    fn len(&self) -> u64 {
        (self.ack.recent + ACK_BYTES).max(WINDOW_MIN)
    }

    pub(super) const fn in_flight(&self) -> u64 {
        self.sent.total() - self.ack.received.total()
    }

    pub(super) const fn sent(&self) -> Offsets {
        self.sent
    }

    pub(super) const fn acknowledged(&self) -> Offsets {
        self.ack.received
    }

    /// Returns the number of bytes that may be sent on the bulk stream.
    pub(super) fn room(&self) -> usize {
        usize::try_from(self.len().saturating_sub(self.in_flight())).unwrap_or(usize::MAX)
    }

    /// Returns the size at which the next frame is full. A frame is processed only once it is
    /// complete, so long frames on a slow link would delay other groups and inflate the rate.
    pub(super) fn frame_room(&self) -> usize {
        let share = usize::try_from(self.ack.recent / 4).unwrap_or(usize::MAX);
        self.room().min(share.max(FRAGMENT_LEN))
    }

    /// Returns whether the control stream accepts an ordered item after `queued` further bytes.
    /// Bulk data does not count, so it cannot displace short messages.
    pub(super) fn accepts_ordered(&self, queued: usize) -> bool {
        let in_flight = self.sent.control - self.ack.received.control;
        in_flight + (queued as u64) < (self.len() / 2).max(WINDOW_MIN)
    }

    /// Forgets an old measurement, because the path may have become slower since.
    pub(super) fn expire(&mut self, now: Instant, horizon: Duration) {
        if now.since(self.acknowledged_at) > horizon.saturating_mul(VALID_HORIZONS) {
            self.ack.recent = 0;
        }
    }

    pub(super) fn record_sent(&mut self, now: Instant, stream: LinkStream, len: usize) {
        match stream {
            LinkStream::Control => self.sent.control += len as u64,
            LinkStream::Bulk => self.sent.bulk += len as u64,
        }
        if self.in_flight() >= WINDOW_MIN {
            self.waiting_since.get_or_insert(now);
        }
    }

    pub(super) fn on_ack(&mut self, now: Instant, ack: Ack) {
        let before = self.ack.received;
        let received = Offsets {
            control: ack
                .received
                .control
                .clamp(before.control, self.sent.control),
            bulk: ack.received.bulk.clamp(before.bulk, self.sent.bulk),
        };
        if received != before {
            let recent = ack.recent.min(received.total());
            self.ack = Ack { received, recent };
            self.acknowledged_at = now;
            self.waiting_since = (self.in_flight() >= WINDOW_MIN).then_some(now);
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
    received: Offsets,
    acknowledged: u64,
    throughput: Throughput,
}

impl Receipts {
    /// Records that the frames up to `offsets` have been processed.
    pub(super) fn received(&mut self, now: Instant, offsets: Offsets, horizon: Duration) {
        let len = offsets.total() - self.received.total();
        self.throughput.record(now, len, horizon);
        self.received = offsets;
    }

    /// Returns the number of bytes that have been processed.
    pub(super) const fn total(&self) -> u64 {
        self.received.total()
    }

    /// Returns whether an acknowledgement must be sent immediately.
    pub(super) const fn is_due(&self) -> bool {
        self.received.total() - self.acknowledged >= ACK_BYTES
    }

    /// Returns the acknowledgement for the next frame, if one is worth sending.
    pub(super) fn take(&mut self) -> Option<Ack> {
        let received = self.received;
        (received.total() - self.acknowledged >= PIGGYBACK_BYTES).then(|| {
            self.acknowledged = received.total();
            let recent = self.throughput.recent();
            Ack { received, recent }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const FRAME: usize = 16 << 10;

    /// Saturates a path of `rate` bytes per second for 10 s. Returns the share of the rate that is
    /// used in the last 5 s, and the longest time until a frame is acknowledged.
    fn saturate(rate: u64, rtt: Duration) -> (f64, Duration) {
        let horizon = (2 * rtt).max(Duration::from_millis(250));
        let transmission = Duration::from_secs(FRAME as u64) / rate as u32;
        let half = Duration::from_secs(5);
        let mut window = SendWindow::default();
        let mut now = Instant::ZERO;
        let mut busy_until = Instant::ZERO;
        let mut acks = VecDeque::new();
        let mut delivered = 0;
        let mut longest = Duration::ZERO;
        let mut receipts = Receipts::default();
        while now < Instant::ZERO + 2 * half {
            while window.room() > 0 {
                window.record_sent(now, LinkStream::Bulk, FRAME);
                busy_until = busy_until.max(now) + transmission;
                receipts.received(busy_until + rtt / 2, window.sent(), horizon);
                acks.push_back((busy_until + rtt, receipts.take().unwrap()));
                longest = longest.max((busy_until + rtt).since(now));
            }
            let (at, ack) = acks.pop_front().unwrap();
            now = at;
            window.on_ack(now, ack);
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
        window.record_sent(Instant::ZERO, LinkStream::Bulk, 100_000);
        for recent in [u64::MAX, 0] {
            let received = Offsets {
                control: recent,
                bulk: recent,
            };
            window.on_ack(Instant::ZERO, Ack { received, recent });
            assert_eq!(window.room() as u64, ACK_BYTES + 100_000);
        }
        let second = Duration::from_secs(1);
        window.expire(Instant::ZERO + 5 * second, second);
        assert_eq!(window.room() as u64, WINDOW_MIN, "the link was idle");
    }
}
