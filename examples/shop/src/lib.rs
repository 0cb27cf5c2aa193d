//! The backend of a shop, with ten typical bugs that can be enabled one at a time.
//!
//! The test of this crate runs the service in the simulator, and measures how many seeds detect
//! each [`Bug`].

mod billing;
mod inventory;
mod payments;
mod shipping;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use smalti::Network;
use smalti::collections::CollectionConfig;
use smalti::groups::Storage;

pub use self::billing::InvoiceDatabase;
pub use self::inventory::INITIAL_STOCK;
pub use self::shipping::Warehouse;

/// The delay before a failed operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A bug that the service can be started with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// A payment is retried although the failed attempt may have been applied.
    RetryAfterUnknown,
    /// `Busy` is assumed to mean that the payment is queued.
    BusyAsSuccess,
    /// The snapshot of the ledger omits the last receipt number.
    IncompleteSnapshot,
    /// The stock and the reservations are in two collections, which are not updated atomically.
    TwoCollections,
    /// A reservation is looked up in the local replica.
    StaleRead,
    /// The inventory is stored only in memory.
    InMemoryStorage,
    /// An order is shipped without an idempotency key.
    NonIdempotentConsumer,
    /// An order is acknowledged before it is shipped.
    EarlyAck,
    /// A task assumes that a task that was spawned before it has already run.
    TaskOrder,
    /// The leader writes invoices without its fencing token.
    MissingFencing,
}

/// Starts the background tasks of one replica, and returns its routes.
///
/// # Errors
/// Fails if the node stops before its groups are online.
pub async fn start(
    network: &Network,
    warehouse: Arc<Warehouse>,
    invoices: Arc<InvoiceDatabase>,
    bug: Option<Bug>,
) -> Result<Router, smalti::Error> {
    let (payments, inventory, shipping, ()) = tokio::try_join!(
        payments::start(network, bug),
        inventory::start(network, bug),
        shipping::start(network, warehouse, bug),
        billing::start(network, invoices, bug),
    )?;
    Ok(payments.merge(inventory).merge(shipping))
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

/// Converts an error into the status of a request that may or may not have taken effect.
fn unavailable<E>(_: E) -> StatusCode {
    StatusCode::SERVICE_UNAVAILABLE
}
