//! A node that sends orders.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti::Network;
use smalti::groups::Stopped;
use tokio::time::{Instant, timeout_at};

use crate::book::{Order, OrderId, Side};
use crate::matcher;

/// The maximum number of orders that have been sent but not reported.
const WINDOW: usize = 500;

/// Outstanding orders are resent if none of them is reported within this time.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The side, the quantity and the limit price of an order.
pub type Terms = (Side, u64, u64);

/// Generates the terms of `count` random orders.
#[must_use]
pub fn random_orders(seed: u64, count: usize) -> Vec<Terms> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let orders = (0..count).map(|_| {
        let side = if rng.random() { Side::Buy } else { Side::Sell };
        let quantity = rng.random_range(1..=100);
        (side, quantity, rng.random_range(2_990..=3_010))
    });
    orders.collect()
}

/// Sends `orders` at intervals of `pace`, and returns once all of them are reported.
///
/// # Errors
/// Fails if the node shuts down, or if the exchange has lost reports in a recovery.
pub async fn run(network: &Network, orders: &[Terms], pace: Duration) -> Result<(), smalti::Error> {
    let trader = network.local().id();
    let order = |index: usize| {
        let (side, quantity, price) = orders[index];
        let number = index as u64;
        Order {
            id: OrderId { trader, number },
            side,
            price,
            quantity,
        }
    };
    let producer = network.streams().produce::<Order>();
    let mut reports = matcher::reports(network)?;
    let mut sent = 0;
    let mut reported = 0;
    let mut retry_at = Instant::now() + RETRY_TIMEOUT;
    let mut due = 0;
    let mut next_at = Instant::now();
    while reported < orders.len() {
        while due < orders.len() && next_at <= Instant::now() {
            due += 1;
            next_at += pace;
        }
        while sent < due.min(reported + WINDOW) && producer.try_send(order(sent)).is_ok() {
            sent += 1;
        }
        let wake_at = if due < orders.len() {
            retry_at.min(next_at)
        } else {
            retry_at
        };
        match timeout_at(wake_at, reports.recv()).await {
            Ok(Some(report)) if report.order.id.trader == trader => {
                reported = report.order.id.number as usize + 1;
                sent = sent.max(reported);
                retry_at = Instant::now() + RETRY_TIMEOUT;
            }
            Ok(None) => return Err(reports.stopped().unwrap_or(Stopped::ShutDown).into()),
            // Reports of other traders must not postpone a retry.
            _ if retry_at <= Instant::now() => {
                sent = reported;
                retry_at = Instant::now() + RETRY_TIMEOUT;
            }
            _ => {}
        }
    }
    Ok(())
}
