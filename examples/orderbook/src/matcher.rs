//! A node of the exchange.

use smalti::groups::{Group, GroupKey, JoinError, Pending};
use smalti::{Consistency::Weak, Network, Producer};
use tokio::sync::mpsc;

use crate::book::Order;
use crate::exchange::{Exchange, Report, ReportsFrom};
use crate::tape::Replay;

/// The most orders that a node has handed over and not heard of.
const IN_FLIGHT: usize = 1_024;

/// Joins the group that runs the exchange.
///
/// # Errors
/// [`JoinError`].
pub async fn join(network: &Network) -> Result<Group<Exchange>, JoinError> {
    let groups = network.groups();
    // Every node of the network can join. To restrict the group, use `GroupKey::from_secret`.
    let builder = groups.with_key(GroupKey::named("matchers"));
    builder.with_state_machine(Exchange::default()).join().await
}

/// Runs the node until it shuts down. All matchers hear all orders; the leader of the group takes them.
pub async fn run(network: &Network, group: &Group<Exchange>) {
    let reports = network.streams().produce::<Report>();
    let (handed_over, in_flight) = mpsc::channel(IN_FLIGHT);
    smalti::select! {
        () = take_orders(network, group, handed_over) => (),
        () = announce(in_flight, &reports) => (),
        () = replay(network, group, &reports) => (),
    }
}

async fn take_orders(
    network: &Network,
    group: &Group<Exchange>,
    handed_over: mpsc::Sender<Pending<Exchange>>,
) {
    let mut orders = network.streams().consume::<Order>();
    while let Some(order) = orders.recv().await {
        // An order that is lost on the way is not on the tape, and its trader sends it again.
        if group.is_leader()
            && let Ok(pending) = group.feed(order).await
            && handed_over.send(pending).await.is_err()
        {
            return;
        }
    }
}

/// Sends the reports on the orders, in their order.
async fn announce(mut in_flight: mpsc::Receiver<Pending<Exchange>>, reports: &Producer<Report>) {
    while let Some(pending) = in_flight.recv().await {
        if let Ok(executed) = pending.await
            && let Some(report) = executed.output
        {
            // A reader of the tape that misses it asks for it.
            let _ = reports.try_send(report);
        }
    }
}

/// Sends reports again to those who ask.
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
