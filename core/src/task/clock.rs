//! Clocks and timers for applications.

use std::fmt;
use std::future::Future;

use smalti_base::time::{Duration, Instant, WallTime};

use super::Tasks;

/// The clock of a node, which is the system clock in production and a virtual clock in a
/// simulation.
///
/// Use this clock for sleeps and timeouts, so that the same code runs deterministically in a
/// simulation. Clones refer to the same clock.
///
/// # Examples
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example(network: smalti::Network) {
/// let clock = network.clock();
/// let start = clock.now();
/// clock.sleep(Duration::from_secs(1)).await;
/// println!("slept for {:?}", clock.now() - start);
/// # }
/// ```
#[derive(Clone)]
pub struct Clock(Tasks);

impl Clock {
    pub(crate) const fn new(tasks: Tasks) -> Self {
        Self(tasks)
    }

    pub(crate) fn runtime(&self) -> &dyn crate::runtime::Runtime {
        &**self.0.runtime()
    }

    /// Returns the monotonic time, which starts at approximately zero when the node starts and
    /// never decreases.
    #[must_use]
    pub fn now(&self) -> Instant {
        self.0.runtime().now()
    }

    /// Returns the wall-clock time, which may jump if the system clock is adjusted.
    #[must_use]
    pub fn wall(&self) -> WallTime {
        self.0.runtime().wall()
    }

    /// Waits until `duration` has elapsed.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// network.clock().sleep(std::time::Duration::from_millis(100)).await;
    /// # }
    /// ```
    pub async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.now() + duration).await;
    }

    /// Waits until `deadline`. Returns immediately if the deadline has passed.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(network: smalti::Network) {
    /// let clock = network.clock();
    /// let deadline = clock.now() + Duration::from_secs(1);
    /// // Work that is done here does not postpone the deadline.
    /// clock.sleep_until(deadline).await;
    /// # }
    /// ```
    pub async fn sleep_until(&self, deadline: Instant) {
        self.0.runtime().sleep_until(deadline, "application").await;
    }

    /// Returns a timer that ticks immediately and then once per `period`.
    ///
    /// # Panics
    /// Panics if `period` is zero.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) {
    /// let mut interval = network.clock().interval(std::time::Duration::from_secs(5));
    /// loop {
    ///     interval.tick().await;
    ///     println!("{} peers", network.discovery().catalog().peers_count());
    /// }
    /// # }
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

    /// Runs `future` with a timeout. If `limit` elapses first, drops the future and returns `None`.
    ///
    /// # Cancel safety
    /// This method is cancel safe if `future` is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # async fn example(network: smalti::Network) {
    /// let mut catalog = network.discovery().catalog_watch();
    /// let first_peer = catalog.wait_for(|catalog| catalog.peers_count() > 0);
    /// if network.clock().timeout(Duration::from_secs(5), first_peer).await.is_none() {
    ///     println!("no peer discovered within 5 s");
    /// }
    /// # }
    /// ```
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
///
/// # Examples
/// ```no_run
/// # use std::time::Duration;
/// # async fn example(network: smalti::Network) {
/// let mut interval = network.clock().interval(Duration::from_secs(10));
/// for _ in 0..6 {
///     interval.tick().await;
///     println!("{} peers", network.metrics().read().peers);
/// }
/// # }
/// ```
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
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(network: smalti::Network) {
    /// let mut interval = network.clock().interval(Duration::from_secs(1));
    /// let due = interval.tick().await;
    /// println!("the tick was {:?} late", network.clock().now().since(due));
    /// # }
    /// ```
    pub async fn tick(&mut self) -> Instant {
        self.clock.sleep_until(self.next).await;
        let due = self.next;
        let now = self.clock.now();
        // The remainder is at most `now`, so it fits in 64 bits.
        let late = ((now - due).as_nanos() % self.period.as_nanos()) as u64;
        self.next = now - Duration::from_nanos(late) + self.period;
        due
    }
}
