//! The egress rate limit of a subscription.
//!
//! The limiter is a token bucket that stores only the time at which the bucket is full again (the
//! generic cell rate algorithm, ITU-T I.371).

use smalti_base::time::{Duration, Instant};

/// The burst size, expressed as a duration at the full rate.
pub const BURST: Duration = Duration::from_millis(50);

/// The rate limiter of one consumer.
///
/// Bytes are charged after they are sent, so the last write of a burst may exceed the limit and
/// delays the next write accordingly. In any interval `t`, at most `rate * (t + BURST)` bytes plus
/// one write are sent.
#[derive(Clone, Copy, Debug)]
pub struct Egress {
    /// Bytes per second, at least one.
    rate: u64,
    /// The time at which all charged bytes would have been sent at the full rate.
    full_at: Instant,
}

impl Egress {
    /// Creates a limiter for `rate` bytes per second. Zero is treated as one.
    #[must_use]
    pub const fn new(rate: u64) -> Self {
        Self {
            rate: if rate == 0 { 1 } else { rate },
            full_at: Instant::ZERO,
        }
    }

    /// Returns the earliest time of the next write, which may be in the past.
    #[must_use]
    pub fn ready_at(&self) -> Instant {
        let burst = u64::try_from(BURST.as_nanos()).unwrap_or(u64::MAX);
        Instant::from_nanos(self.full_at.as_nanos().saturating_sub(burst))
    }

    /// Returns the burst size in bytes, which is at least one.
    #[must_use]
    pub fn burst_len(&self) -> usize {
        let len = u128::from(self.rate) * BURST.as_nanos() / 1_000_000_000;
        usize::try_from(len).unwrap_or(usize::MAX).max(1)
    }

    /// Charges a write of `bytes` bytes.
    pub fn spend(&mut self, now: Instant, bytes: usize) {
        // Rounded up, so that the rate is never exceeded in the long run.
        let nanos = (bytes as u128 * 1_000_000_000).div_ceil(u128::from(self.rate));
        let nanos = u64::try_from(nanos).unwrap_or(u64::MAX);
        let full_at = self.full_at.max(now).as_nanos().saturating_add(nanos);
        self.full_at = Instant::from_nanos(full_at);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// No interval exceeds the rate by more than one burst and one write, and the full rate can
        /// be reached.
        #[test]
        fn the_rate_is_reached_but_not_exceeded(
            rate in 1..10_000_000u64,
            chunks in prop::collection::vec((1..200_000usize, 0..100u64), 1..60),
        ) {
            let mut egress = Egress::new(rate);
            let mut now = Instant::ZERO + Duration::from_secs(1);
            let mut sent: Vec<(Instant, usize)> = Vec::new();
            let start = now;
            let mut total = 0usize;
            let mut paused = Duration::ZERO;
            for (len, pause_ms) in chunks {
                let pause = Duration::from_millis(pause_ms);
                now += pause;
                paused += pause;
                now = now.max(egress.ready_at());
                egress.spend(now, len);
                sent.push((now, len));
                total += len;
            }
            for (n, (from, _)) in sent.iter().enumerate() {
                let mut len = 0;
                for (at, chunk) in &sent[n..] {
                    let allowed = (at.since(*from) + BURST).as_secs_f64() * rate as f64 + 1.0;
                    prop_assert!(len as f64 <= allowed, "{len} of {allowed}");
                    len += chunk;
                }
            }
            let needed = Duration::from_secs_f64(total as f64 / rate as f64);
            let slack = Duration::from_micros(1);
            prop_assert!(now.since(start) <= paused + needed + slack);
        }
    }

    #[test]
    fn the_burst_size_is_derived_from_the_rate() {
        assert_eq!(Egress::new(0).burst_len(), 1);
        assert_eq!(Egress::new(1_000_000).burst_len(), 50_000);
        assert_eq!(Egress::new(u64::MAX).burst_len(), (u64::MAX / 20) as usize);
    }
}
