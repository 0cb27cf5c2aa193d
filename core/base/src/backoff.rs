//! Exponential backoff for retries.

use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::error::{Error, invalid_input};
use crate::time::Duration;

/// An exponential backoff with jitter.
///
/// The delay doubles after each failed attempt, up to a maximum. Each delay is shortened by a
/// random amount, so that nodes that failed simultaneously do not retry simultaneously. The default
/// starts at 100 ms, has a maximum of 5 s and a jitter of 0.5.
///
/// In a configuration file, a backoff has the fields `first`, `max` and `jitter`.
///
/// # Examples
/// ```
/// # mod smalti { pub mod streams { pub use smalti_base::backoff::*; } }
/// use std::time::Duration;
///
/// use smalti::streams::Backoff;
///
/// let backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2), 0.5).unwrap();
/// assert_eq!(backoff.max(), Duration::from_secs(2));
/// ```
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    jitter: f64,
}

impl Backoff {
    /// Creates a backoff whose delay starts at `first` and doubles after each failure, up to `max`.
    ///
    /// Each delay is reduced by a random fraction of at most `jitter`.
    ///
    /// # Errors
    /// Fails if `first` is zero or greater than `max`, or if `jitter` is not between 0 and 1.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::backoff::*; } }
    /// use std::time::Duration;
    /// use smalti::streams::Backoff;
    ///
    /// let first = Duration::from_millis(50);
    /// let max = Duration::from_secs(2);
    /// assert!(Backoff::new(first, max, 0.5).is_ok());
    /// assert!(Backoff::new(max, first, 0.5).is_err());
    /// ```
    pub fn new(first: Duration, max: Duration, jitter: f64) -> Result<Self, Error> {
        if first.is_zero() || first > max {
            return Err(invalid_input(format!(
                "the first delay ({first:?}) must be greater than zero and at most the maximum \
                 ({max:?})"
            )));
        }
        if !(0.0..=1.0).contains(&jitter) {
            return Err(invalid_input(format!(
                "the jitter ({jitter}) must be between 0 and 1"
            )));
        }
        Ok(Self { first, max, jitter })
    }

    /// Returns the maximum delay.
    #[must_use]
    pub const fn max(&self) -> Duration {
        self.max
    }

    /// Creates a backoff without jitter. `first` should be above zero and at most `max`.
    #[doc(hidden)]
    #[must_use]
    pub const fn exponential(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            jitter: 0.0,
        }
    }

    /// Returns a backoff that shortens each [`delay`](Self::delay) by up to a half.
    #[doc(hidden)]
    #[must_use]
    pub const fn jittered(self) -> Self {
        Self {
            jitter: 0.5,
            ..self
        }
    }

    /// Returns the delay after `doublings` doublings, without jitter.
    #[doc(hidden)]
    #[must_use]
    pub fn nth(&self, doublings: u32) -> Duration {
        self.first
            .saturating_mul(1 << doublings.min(31))
            .min(self.max)
    }

    /// Returns the delay that follows `previous`, without jitter.
    #[doc(hidden)]
    #[must_use]
    pub fn after(&self, previous: Duration) -> Duration {
        previous.saturating_mul(2).clamp(self.first, self.max)
    }

    /// Returns the delay, with jitter, after `failures` consecutive failures (at least one).
    #[doc(hidden)]
    pub fn delay(&self, failures: u32, rng: &mut ChaCha8Rng) -> Duration {
        let full = self.nth(failures.saturating_sub(1));
        full.mul_f64(1.0 - self.jitter * rng.random::<f64>())
    }
}

impl Default for Backoff {
    /// Returns a backoff from 100 ms to 5 s with a jitter of 0.5, so that a consumer reconnects to
    /// a restarted producer within seconds.
    fn default() -> Self {
        Self::exponential(Duration::from_millis(100), Duration::from_secs(5)).jittered()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn delays_double_up_to_the_cap_within_the_jitter() {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let backoff =
            Backoff::new(Duration::from_millis(100), Duration::from_secs(1), 0.5).unwrap();
        for (failures, full_ms) in [(1, 100), (2, 200), (4, 800), (5, 1_000), (u32::MAX, 1_000)] {
            let full = Duration::from_millis(full_ms);
            for _ in 0..100 {
                let delay = backoff.delay(failures, &mut rng);
                assert!(delay <= full && delay >= full / 2, "{failures}: {delay:?}");
            }
        }
    }

    #[test]
    fn delays_without_jitter_double_up_to_the_cap() {
        let backoff = Backoff::exponential(Duration::from_secs(1), Duration::from_secs(5));
        let mut previous = Duration::ZERO;
        for (doublings, seconds) in [(0, 1), (1, 2), (2, 4), (3, 5), (u32::MAX, 5)] {
            previous = backoff.after(previous);
            assert_eq!(previous, Duration::from_secs(seconds));
            assert_eq!(backoff.nth(doublings), previous);
        }
    }

    #[test]
    fn invalid_backoff_parameters_are_rejected() {
        let second = Duration::from_secs(1);
        assert!(Backoff::new(Duration::ZERO, second, 0.0).is_err());
        assert!(Backoff::new(second * 2, second, 0.0).is_err());
        assert!(Backoff::new(second, second, 1.5).is_err());
        assert!(Backoff::new(second, second, f64::NAN).is_err());
    }
}
