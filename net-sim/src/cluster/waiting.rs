//! Sleeps and timeouts in simulated time, for test code.

use std::future::{Future, poll_fn};
use std::time::Duration;

use tokio::task::coop::cooperative;

use super::alarm::Alarm;
use super::current::now;

/// Waits until `duration` has passed since this call, rounded up to a whole millisecond.
///
/// This function is for test code that runs on a host, and also works [without tokio's
/// timers](super::Simulation::without_tokio_timers). It measures the global simulated time, which
/// clock faults do not affect. Code that also runs in production should use
/// [`Network::clock`](smalti_core::Network::clock), and a script should use
/// [`Control::sleep`](super::Control::sleep).
///
/// # Panics
/// Panics if the future is awaited outside a host.
///
/// # Cancel safety
/// The future is cancel safe.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::{Simulation, sleep};
///
/// let simulation = Simulation::new(7).host("a", |_network| async {
///     sleep(Duration::from_secs(10)).await;
///     Ok(())
/// });
/// simulation.run().unwrap();
/// ```
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + Unpin + use<> {
    let until = now() + duration;
    let mut alarm = Alarm::default();
    // Use cooperative scheduling, so that a loop of zero-length sleeps yields to the executor and
    // can be detected as a busy loop.
    cooperative(poll_fn(move |cx| alarm.poll_at(cx, now(), until)))
}

/// Returns the output of `future`, or `None` if `limit` expires first.
///
/// The limit is measured as in [`sleep`].
///
/// # Cancel safety
/// `future` is dropped when the limit expires, so this function is only as cancel safe as `future`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use smalti_sim::{Simulation, timeout};
///
/// let alone = Simulation::new(7).without_tokio_timers().host("a", |network| async move {
///     let mut catalog = network.discovery().catalog_watch();
///     let meets = catalog.wait_for(|catalog| catalog.peers_count() > 0);
///     assert!(timeout(Duration::from_secs(60), meets).await.is_none());
///     Ok(())
/// });
/// alone.run().unwrap();
/// ```
pub fn timeout<F: Future>(limit: Duration, future: F) -> impl Future<Output = Option<F::Output>> {
    let over = sleep(limit);
    async move {
        smalti_core::select! {
            output = future => Some(output),
            () = over => None,
        }
    }
}
