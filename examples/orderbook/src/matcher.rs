//! A member of the Raft group that matches orders.

use smalti::groups::{Group, GroupKey, JoinError, Pending};
use smalti::{Consistency::Weak, Network, Producer};
use tokio::sync::mpsc;

use crate::book::Order;
use crate::exchange::{Exchange, Report, ReportsFrom};
use crate::tape::Replay;

/// The maximum number of submitted orders whose results are pending.
const IN_FLIGHT: usize = 1_024;

/// Joins the group that runs the exchange.
///
/// # Errors
/// Returns [`JoinError`] if the node cannot join the group.
pub async fn join(network: &Network) -> Result<Group<Exchange>, JoinError> {
    let groups = network.groups();
    // Every node of the network can join. To restrict the group, use `GroupKey::from_secret`.
    let builder = groups.with_key(GroupKey::named("matchers"));
    builder.with_state_machine(Exchange::default()).join().await
}

/// Runs the matcher until the node shuts down.
///
/// Every matcher receives all orders, but only the leader submits them to the group.
pub async fn run(network: &Network, group: &Group<Exchange>) {
    let reports = network.streams().produce::<Report>();
    let (submitted, in_flight) = mpsc::channel(IN_FLIGHT);
    smalti::select! {
        () = submit_orders(network, group, submitted) => (),
        () = publish_reports(in_flight, &reports) => (),
        () = replay(network, group, &reports) => (),
    }
}

async fn submit_orders(
    network: &Network,
    group: &Group<Exchange>,
    submitted: mpsc::Sender<Pending<Exchange>>,
) {
    let mut orders = network.streams().consume::<Order>();
    while let Some(order) = orders.recv().await {
        // If an order is lost, it does not appear on the tape, and the trader resends it.
        if group.is_leader()
            && let Ok(pending) = group.feed(order).await
            && submitted.send(pending).await.is_err()
        {
            return;
        }
    }
}

/// Publishes the report for each submitted order, in submission order.
async fn publish_reports(
    mut in_flight: mpsc::Receiver<Pending<Exchange>>,
    reports: &Producer<Report>,
) {
    while let Some(pending) = in_flight.recv().await {
        if let Ok(executed) = pending.await
            && let Some(report) = executed.output
        {
            // A tape reader that misses this report requests a replay.
            let _ = reports.try_send(report);
        }
    }
}

/// Serves replay requests by publishing the requested reports again.
async fn replay(network: &Network, group: &Group<Exchange>, reports: &Producer<Report>) {
    let mut requests = network.streams().consume::<Replay>();
    while let Some(Replay { from }) = requests.recv().await {
        if group.is_leader()
            && let Ok(missed) = group.query(ReportsFrom(from), Weak).await
        {
            for report in missed.result {
                if reports.try_send(report).is_err() {
                    break;
                }
            }
        }
    }
}
