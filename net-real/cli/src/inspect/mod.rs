//! `smalti inspect`, which joins a network, waits for discovery to settle, and prints the status of
//! all peers.

mod leases;
pub(crate) mod table;

use std::time::Duration;

use crate::args::InspectArguments;
use crate::group::Credentials;
use crate::observer::observe;
use crate::{Failure, print};

/// The period over which rates are measured.
const RATE_WINDOW: Duration = Duration::from_millis(500);

/// Prints the report, and returns whether it contains no problems.
pub(crate) async fn run(arguments: InspectArguments) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let inspection = observe(arguments.observer, credentials.key(), async |observer| {
        credentials.tickets.present(observer)?;
        observer.sleep(RATE_WINDOW).await;
        let mut report = observer.observe().await;
        leases::add(observer, &credentials, &mut report.groups).await;
        Ok(report)
    });
    let report = inspection.await?;
    if !report.settled {
        tracing::warn!(
            "membership was still changing at the timeout; the report may be incomplete"
        );
    }
    let text = if arguments.json {
        report.to_json()
    } else {
        report.to_table()
    };
    print(&text)?;
    Ok(report.problems.is_empty())
}
