//! Fetches new tickets before the old ones expire.

use std::fmt;

use smalti_base::backoff::Backoff;
use smalti_base::error::{Error, ErrorKind};
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_discovery::tickets::{Expiration, Ticket};

use crate::discovery::Discovery;
use crate::task::Tasks;

/// The initial backoff after a failed renewal, which doubles after each failure.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// The maximum backoff after a failed renewal.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// The timeout for fetching one ticket.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a scheduled renewal checks whether the wall clock has jumped.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Fetches the first ticket and starts the renewal task. See [`Discovery::renew_ticket`].
pub(crate) async fn begin<F, T, E>(
    discovery: Discovery,
    tasks: Tasks,
    mut fetch: F,
) -> Result<(), Error>
where
    F: FnMut() -> T + Send + 'static,
    T: Future<Output = Result<Ticket, E>> + Send + 'static,
    E: fmt::Display + Send + 'static,
{
    let mut ticket = with_timeout(&tasks, fetch()).await?;
    discovery.add_ticket(ticket.clone())?;
    let owner = tasks.clone();
    owner.spawn("renew a ticket", async move {
        let runtime = tasks.runtime().clone();
        let start = runtime.now();
        let start_wall = runtime.wall();
        while let Expiration::At(expires) = ticket.expires {
            renewal_due(&tasks, start, start_wall, expires).await;
            let mut pause = RETRY_FIRST;
            loop {
                if !discovery.ticket_store().holds(&ticket) {
                    // The application has removed the ticket.
                    return;
                }
                match renew(&discovery, &tasks, &mut ticket, fetch()).await {
                    Ok(()) if !ticket.expires.is_expired(runtime.wall()) => break,
                    Ok(()) => tracing::warn!(
                        retry_in = ?pause,
                        "renewed ticket has already expired; check the issuer and the local clock"
                    ),
                    Err(error) => {
                        tracing::warn!(%error, retry_in = ?pause, "ticket renewal failed");
                    }
                }
                runtime
                    .sleep_until(runtime.now() + pause, "renewal of a ticket")
                    .await;
                pause = Backoff::exponential(RETRY_FIRST, RETRY_MAX).after(pause);
            }
        }
    });
    Ok(())
}

async fn with_timeout<E: fmt::Display>(
    tasks: &Tasks,
    fetch: impl Future<Output = Result<Ticket, E>>,
) -> Result<Ticket, Error> {
    let fetched = tasks.timeout(FETCH_TIMEOUT, "ticket fetch", fetch).await;
    let fetched = fetched.ok_or_else(|| {
        let message = format!("fetching a ticket timed out after {FETCH_TIMEOUT:?}");
        Error::new(ErrorKind::TimedOut, message)
    })?;
    fetched.map_err(|error| {
        Error::new(
            ErrorKind::Unavailable,
            format!("failed to fetch a ticket: {error}"),
        )
    })
}

/// Fetches the successor of `ticket`, adds it, and stores it in `ticket`.
///
/// A ticket that appears to have expired is added too, because this node's clock may be ahead.
async fn renew<E: fmt::Display>(
    discovery: &Discovery,
    tasks: &Tasks,
    ticket: &mut Ticket,
    fetch: impl Future<Output = Result<Ticket, E>>,
) -> Result<(), Error> {
    let renewed = with_timeout(tasks, fetch).await?;
    if renewed != *ticket {
        discovery.add_renewed_ticket(ticket, &renewed)?;
        *ticket = renewed;
    }
    Ok(())
}

/// Waits for two thirds of the time until `expires`, on whichever clock reaches that point first.
///
/// Neither clock is sufficient alone. The monotonic clock stops while the machine is suspended, and
/// the wall clock can be set back. `start` is an earlier reading of both clocks.
async fn renewal_due(tasks: &Tasks, start: Instant, start_wall: WallTime, expires: WallTime) {
    let runtime = tasks.runtime();
    let now = runtime.now();
    let wall = runtime.wall();
    // If the wall clock was set back, it overstates the remaining lifetime. So compute a second
    // wall time, by adding the elapsed monotonic time to `start_wall`, and use the later one.
    // Ignore this extrapolated time if it is past the expiry. If the clock was ahead at `start` and
    // has since been corrected, every new ticket would otherwise appear to have expired.
    let extrapolated = Some(start_wall + now.since(start)).filter(|it| *it < expires);
    let lifetime = expires.since(extrapolated.map_or(wall, |it| it.max(wall)));
    // The lower bound prevents a busy loop.
    let delay = lifetime.max(RETRY_FIRST) * 2 / 3;
    while runtime.now() < now + delay && runtime.wall() < wall + delay {
        let wake_at = (now + delay).min(runtime.now() + CLOCK_CHECK_INTERVAL);
        runtime.sleep_until(wake_at, "renewal of a ticket").await;
    }
}
