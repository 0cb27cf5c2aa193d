//! Waiting by the time of the run, for the code of tests.

use std::future::{Future, poll_fn};
use std::time::Duration;

use tokio::task::coop::cooperative;

use super::alarm::Alarm;
use super::current::now;

/// Completes once `duration` has passed since this call, at the next whole millisecond. Cancellation safe.
///
/// It is for tests that run on a host, also [without tokio's timers](super::Simulation::without_tokio_timers). It counts the time of the run, which no
/// fault of a clock changes. An application that runs in production too waits by [`Network::clock`](smalti_core::Network::clock), and a script by
/// [`Control::sleep`](super::Control::sleep).
///
/// # Panics
/// Where it is awaited on no host.
pub fn sleep(duration: Duration) -> impl Future<Output = ()> + Send + Unpin + use<> {
    let (until, mut alarm) = (now() + duration, Alarm::default());
    // A loop of sleeps that take no time yields now and then, and so is found to spin.
    cooperative(poll_fn(move |cx| alarm.poll_at(cx, now(), until)))
}

/// The output of `future`, or `None` once `limit` has passed, as [`sleep`] counts it: the future is dropped then.
///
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
