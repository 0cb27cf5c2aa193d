//! A node that sends random orders.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use smalti::{Network, PeerId};
use tokio::time::{Instant, timeout_at};

use crate::book::{Order, OrderId, Side};
use crate::tape::Tape;

/// The maximum number of orders that have been sent but are not yet on the tape.
const WINDOW: usize = 500;

/// Outstanding orders are resent if none of them appears on the tape within this time.
const RETRY_TIMEOUT: Duration = Duration::from_millis(500);

/// The workload of a trader.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The seed for generating random orders.
    pub seed: u64,
    /// The number of orders to send.
    pub orders: usize,
    /// The interval between orders.
    pub pace: Duration,
}

impl Workload {
    fn generate(&self, trader: PeerId) -> Vec<Order> {
        let mut rng = ChaCha8Rng::seed_from_u64(self.seed);
        let orders = (0..self.orders as u64).map(|number| Order {
            id: OrderId { trader, number },
            side: if rng.random() { Side::Buy } else { Side::Sell },
            price: rng.random_range(990..=1_010),
            quantity: rng.random_range(1..=100),
        });
        orders.collect()
    }
}

/// Sends orders, and returns once all are on the tape or the node has shut down.
pub async fn run(network: &Network, trading: Workload) {
    let trader = network.local().id();
    let orders = trading.generate(trader);
    let producer = network.streams().produce::<Order>();
    let mut tape = Tape::new(network);
    let (mut sent, mut on_tape) = (0, 0);
    let mut retry_at = Instant::now() + RETRY_TIMEOUT;
    let (mut due, mut next_at) = (0, Instant::now());
    while on_tape < orders.len() {
        while due < orders.len() && next_at <= Instant::now() {
            due += 1;
            next_at += trading.pace;
        }
        while sent < due.min(on_tape + WINDOW) && producer.try_send(orders[sent].clone()).is_ok() {
            sent += 1;
        }
        let wake_at = if due < orders.len() {
            retry_at.min(next_at)
        } else {
            retry_at
        };
        match timeout_at(wake_at, tape.next()).await {
            Ok(Some(report)) if report.order.id.trader == trader => {
                on_tape += 1;
                sent = sent.max(on_tape);
                retry_at = Instant::now() + RETRY_TIMEOUT;
            }
            Ok(None) => return,
            Err(_) if retry_at <= Instant::now() => {
                sent = on_tape;
                retry_at = Instant::now() + RETRY_TIMEOUT;
            }
            Ok(Some(_)) | Err(_) => {}
        }
    }
}
