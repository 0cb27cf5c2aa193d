//! `smalti inspect`: joins, waits until the network is known, asks all peers how they stand, prints it, and leaves.

mod leases;
pub(crate) mod table;

use std::time::Duration;

use crate::args::InspectArguments;
use crate::group::Credentials;
use crate::observer::observe;
use crate::{Failure, print};

/// Rates are taken over so long.
const RATES_OVER: Duration = Duration::from_millis(500);

/// Gives whether all is well.
pub(crate) async fn run(arguments: InspectArguments) -> Result<bool, Failure> {
    let credentials = Credentials::new(arguments.credentials, None)?;
    let looked = observe(arguments.observer, credentials.key(), async |observer| {
        credentials.tickets.present(observer)?;
        observer.sleep(RATES_OVER).await;
        let mut report = observer.observe().await;
        leases::add(observer, &credentials, &mut report.groups).await;
        Ok(report)
    });
    let report = looked.await?;
    if !report.settled {
        tracing::warn!("the network still changes: this is how it looked when time was up");
    }
    let text = if arguments.json {
        report.to_json()
    } else {
        report.to_table()
    };
    print(&text)?;
    Ok(report.problems.is_empty())
}
