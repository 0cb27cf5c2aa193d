//! The Raft group that matches orders.

use smalti::groups::{Group, GroupKey};
use smalti::logs::LogError;
use smalti::streams::Start;
use smalti::{Consumer, Network};

use crate::book::Order;
use crate::exchange::{Exchange, Report};

/// Every node of the network can use this key. To restrict access, use `GroupKey::from_secret`.
fn key() -> GroupKey {
    GroupKey::named("matchers")
}

/// Joins the group that runs the exchange.
///
/// The group retains all reports in memory, because an auditor checks them from the first one. A
/// long-running exchange would use `with_storage` and `with_retention`, and audit from a
/// checkpoint.
///
/// # Errors
/// Fails if the node cannot join the group.
pub async fn join(network: &Network) -> Result<Group<Exchange>, smalti::Error> {
    let builder = network.groups().with_key(key());
    builder.with_state_machine(Exchange::default()).join().await
}

/// Returns a consumer of all reports of the exchange. The node does not join the group.
///
/// # Errors
/// Fails if the node is shutting down.
pub fn reports(network: &Network) -> Result<Consumer<Report>, LogError> {
    let outputs = network.groups().with_key(key()).outputs::<Report>();
    outputs.start(Start::Oldest).build()
}

/// Runs the matcher until the node shuts down.
///
/// Every matcher receives all orders, but only the leader submits them to the group.
pub async fn run(network: &Network, group: &Group<Exchange>) {
    let mut orders = network.streams().consume::<Order>();
    while let Some(order) = orders.recv().await {
        if group.is_leader() {
            // The result is not needed. If the order is lost, its trader resends it.
            drop(group.feed(order).await);
        }
    }
}
