//! Fetches new tickets before the old ones expire.

use std::fmt;

use smalti_base::backoff::Backoff;
use smalti_base::time::Duration;
use smalti_discovery::tickets::{Expiration, Ticket};

use crate::discovery::{Discovery, Error};
use crate::task::Tasks;

/// A new ticket that could not be fetched is tried for again after this at first, and then after twice as long each time.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// The same at most.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// There is no ticket to begin with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RenewalError {
    /// The application's function has failed.
    #[error("no ticket can be fetched: {0}")]
    Fetch(String),
    /// The ticket is not added.
    #[error(transparent)]
    Discovery(#[from] Error),
}

/// See [`Discovery::renew_ticket`].
pub(crate) async fn begin<F, T, E>(
    discovery: Discovery,
    tasks: Tasks,
    mut fetch: F,
) -> Result<(), RenewalError>
where
    F: FnMut() -> T + Send + 'static,
    T: Future<Output = Result<Ticket, E>> + Send + 'static,
    E: fmt::Display + Send + 'static,
{
    let fetched = fetch().await;
    let ticket = fetched.map_err(|error| RenewalError::Fetch(error.to_string()))?;
    discovery.add_ticket(ticket.clone()).await?;
    let owner = tasks.clone();
    owner.spawn("renew a ticket", async move {
        let mut ticket = ticket;
        while let Some(life) = life(&tasks, &ticket) {
            let runtime = tasks.runtime().clone();
            runtime
                .sleep_until(runtime.now() + life * 2 / 3, "renewal of a ticket")
                .await;
            let mut pause = RETRY_FIRST;
            loop {
                if !discovery.wallet().holds(&ticket) {
                    // The application has taken it away.
                    return;
                }
                let renewed = match fetch().await {
                    Ok(renewed) if renewed.expires.is_over(tasks.runtime().wall()) => {
                        Err("the new one has expired already".to_owned())
                    }
                    Ok(renewed) => {
                        let replaced = discovery.replace_ticket(&ticket, renewed.clone()).await;
                        replaced.map(|()| renewed).map_err(|it| it.to_string())
                    }
                    Err(error) => Err(error.to_string()),
                };
                match renewed {
                    Ok(renewed) => {
                        ticket = renewed;
                        break;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "a ticket cannot be renewed, and is tried for again");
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

/// How long the ticket still counts; `None` where it does for ever. Never so short that it is renewed without a pause.
fn life(tasks: &Tasks, ticket: &Ticket) -> Option<Duration> {
    match ticket.expires {
        Expiration::At(at) => Some(at.since(tasks.runtime().wall()).max(RETRY_FIRST)),
        Expiration::Never => None,
    }
}
