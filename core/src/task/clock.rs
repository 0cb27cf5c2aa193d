//! Time, for applications.

use std::fmt;
use std::future::Future;

use smalti_base::time::{Duration, Instant, WallTime};

use super::Tasks;

/// The clock of a node: the machine's, or that of a simulation. A clone is the same clock.
///
/// ```
/// use std::time::Duration;
///
/// use smalti_core::Network;
///
/// async fn waits_for_a_peer(network: &Network) -> bool {
///     let mut catalog = network.discovery().catalog_watch();
///     let met = catalog.wait_for(|catalog| catalog.peers_count() > 0);
///     let met = network.clock().timeout(Duration::from_secs(5), met).await;
///     met.is_some_and(|met| met.is_ok())
/// }
/// ```
#[derive(Clone)]
pub struct Clock(Tasks);

impl Clock {
    pub(crate) const fn new(tasks: Tasks) -> Self {
        Self(tasks)
    }

    /// The time since about the start of the node. It never goes back.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.runtime().now()
    }

    /// The time of day, which may jump when the machine's clock is set.
    #[must_use]
    pub fn wall(&self) -> WallTime {
        self.0.runtime().wall()
    }

    /// Completes after `duration`. Cancellation safe.
    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now() + duration).await;
    }

    /// Completes at `deadline`, or at once where that has passed. Cancellation safe.
    pub async fn sleep_until(&self, deadline: Instant) {
        self.0.runtime().sleep_until(deadline, "application").await;
    }

    /// Returns a timer that ticks immediately and then once per `period`.
    ///
    /// # Panics
    /// If `period` is zero.
    ///
    /// # Examples
    /// ```
    /// # use smalti_core as smalti;
    /// async fn report(network: smalti::Network) {
    ///     let mut interval = network.clock().interval(std::time::Duration::from_secs(5));
    ///     loop {
    ///         interval.tick().await;
    ///         println!("{} peers", network.discovery().catalog().peers_count());
    ///     }
    /// }
    /// ```
    #[must_use]
    pub fn interval(&self, period: Duration) -> Interval {
        assert!(
            !period.is_zero(),
            "the period of an interval must not be zero"
        );
        Interval {
            clock: self.clone(),
            period,
            next: self.now(),
        }
    }

    /// The output of `future`, or `None` after `limit`: the future is dropped then.
    pub async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        self.0.timeout(limit, "application", future).await
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Clock({})", self.now())
    }
}

/// A periodic timer, created by [`Clock::interval`].
///
/// Ticks do not drift. If the caller is late by more than one period, the missed ticks are skipped.
#[derive(Debug)]
pub struct Interval {
    clock: Clock,
    period: Duration,
    next: Instant,
}

impl Interval {
    /// Waits for the next tick, and returns the instant at which it was due.
    ///
    /// # Cancel safety
    /// This method is cancel safe. If the future is dropped, no tick is consumed.
    pub async fn tick(&mut self) -> Instant {
        self.clock.sleep_until(self.next).await;
        let (due, now) = (self.next, self.clock.now());
        // The remainder is at most `now`, so it fits in 64 bits.
        let late = ((now - due).as_nanos() % self.period.as_nanos()) as u64;
        self.next = now - Duration::from_nanos(late) + self.period;
        due
    }
}
