//! Tests producers with a history, under link failures and with late, slow and restarting
//! consumers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_core::Network;
use smalti_core::streams::{
    Consumer, ConsumerBuilder, ConsumerEvent, Criteria, Fold, Meta, Position, Producer, Retention,
    Start, TrySendError,
};
use smalti_sim::faults::FaultPlan;
use smalti_sim::{AppResult, Simulation, check};

const MS: fn(u64) -> Duration = Duration::from_millis;
/// The number of messages that each producer sends.
const LEN: u64 = 400;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    number: u64,
    is_urgent: bool,
    text: String,
}

fn is_urgent(number: u64) -> bool {
    number.is_multiple_of(9)
}

/// Sends all orders regardless of subscribers, and then keeps the producer open.
async fn produce(network: Network) -> AppResult {
    let producer = network.streams().producer::<Order>();
    let producer = producer
        .with_history(Retention::default().max_messages(LEN))
        .with_buffer_size(16)
        .build()?;
    send_orders(&network, &producer).await
}

async fn send_orders(network: &Network, producer: &Producer<Order>) -> AppResult {
    let clock = network.clock();
    for number in 0..LEN {
        let mut order = Order {
            number,
            is_urgent: is_urgent(number),
            text: "x".repeat(number as usize * 37 % 3_000),
        };
        while let Err(error) = producer.try_send(order) {
            let TrySendError::Full(back) = error else {
                return Err(error.into());
            };
            order = back;
            clock.sleep(MS(20)).await;
        }
        if number % 8 == 0 {
            clock.sleep(MS(100)).await;
        }
    }
    std::future::pending().await
}

/// Returns a builder for an order consumer that begins at `start` and has a small buffer.
fn consumer(network: &Network, start: Start) -> ConsumerBuilder<Order> {
    let consumer = network.streams().consumer::<Order>();
    consumer.start(start).with_buffer_size(8)
}

async fn take(consumer: &mut Consumer<Order>) -> Result<(Order, Meta), &'static str> {
    consumer
        .recv_with_meta()
        .await
        .ok_or("the node has stopped")
}

/// Receives all orders of a single producer from `next` on, and calls `each` after each order.
async fn take_all<F: Future<Output = ()>>(
    consumer: &mut Consumer<Order>,
    mut next: u64,
    mut each: impl FnMut(u64) -> F,
) -> AppResult {
    while next < LEN {
        let (order, meta) = take(consumer).await?;
        assert_eq!(
            (order.number, meta.sequence),
            (next, next),
            "orders must arrive in order without gaps"
        );
        next += 1;
        each(next).await;
    }
    Ok(())
}

#[cfg(feature = "long")]
#[test]
fn late_slow_and_reconnecting_consumers_receive_whole_history() {
    check(2, |seed| {
        let late = |network: Network| async move {
            network.clock().sleep(MS(7_000)).await;
            let mut orders = consumer(&network, Start::Oldest).build()?;
            take_all(&mut orders, 0, |_| std::future::ready(())).await
        };
        let slow = |network: Network| async move {
            let mut orders = consumer(&network, Start::Oldest).build()?;
            let clock = network.clock();
            // Pause for longer than a consumer may block the others.
            let pause =
                |next: u64| clock.sleep(MS(if next.is_multiple_of(60) { 3_000 } else { 0 }));
            take_all(&mut orders, 0, pause).await
        };
        let restarting = |network: Network| async move {
            let mut stored = serde_json::to_string(&Position::default())?;
            let mut next = 0;
            while next < LEN {
                let position: Position = serde_json::from_str(&stored)?;
                let mut orders = consumer(&network, Start::After(position)).build()?;
                for _ in 0..50.min(LEN - next) {
                    assert_eq!(take(&mut orders).await?.0.number, next);
                    next += 1;
                }
                stored = serde_json::to_string(&orders.position())?;
            }
            Ok(())
        };
        let filtering = |network: Network| async move {
            let urgent = Criteria::field("is_urgent").is(true);
            let mut orders = consumer(&network, Start::Oldest)
                .with_criteria(urgent)
                .build()?;
            let mut events = orders.events();
            for number in (0..LEN).filter(|number| is_urgent(*number)) {
                assert_eq!(take(&mut orders).await?.0.number, number);
            }
            while let Some(event) = futures_util::FutureExt::now_or_never(events.recv()) {
                let is_missing = matches!(event, Some(Ok(ConsumerEvent::Lagged { .. })));
                assert!(
                    !is_missing,
                    "filtered messages must not be reported as missing"
                );
            }
            Ok(())
        };
        let mut plan = FaultPlan::for_seed(seed);
        // Disable crashes, because a crash loses an in-memory history.
        plan.crashes = None;
        Simulation::new(seed)
            .faults(plan)
            .faults_until(Duration::from_secs(25))
            .service("producer", produce)
            .host("late", late)
            .host("slow", slow)
            .host("restarting", restarting)
            .host("picking", filtering)
    });
}

#[test]
fn a_producer_that_has_restarted_is_followed_from_its_first_message() {
    check(2, |seed| {
        let simulation = Simulation::new(seed);
        let producer: PeerId = simulation.peer_id("producer");
        let follow = move |network: Network| async move {
            let mut orders = consumer(&network, Start::Oldest).build()?;
            let mut expected_sequence = 0;
            loop {
                let (order, meta) = take(&mut orders).await?;
                assert_eq!((order.number, meta.producer), (meta.sequence, producer));
                // After a restart, the sequence starts again at zero.
                assert!(
                    meta.sequence == expected_sequence || meta.sequence == 0,
                    "received {meta:?}, expected sequence {expected_sequence}"
                );
                expected_sequence = meta.sequence + 1;
                if order.number == LEN - 1 {
                    return Ok(());
                }
            }
        };
        let plan = FaultPlan::for_seed(seed);
        simulation
            .faults(plan)
            .faults_until(Duration::from_secs(15))
            .service("producer", produce)
            .service("follower", move |network| async move {
                follow(network).await?;
                std::future::pending().await
            })
            .host("witness", follow)
    });
}

/// The folded state of the orders of one boot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Book {
    orders: u64,
    sum: u64,
    /// Makes the snapshot large enough to need several chunks.
    texts: Vec<String>,
}

impl Fold<Order> for Book {
    fn fold(&mut self, order: Order) {
        assert_eq!(
            order.number, self.orders,
            "orders must be folded in order without gaps"
        );
        self.orders += 1;
        self.sum += order.number;
        self.texts.push(order.text);
    }
}

#[cfg(feature = "long")]
#[test]
fn view_converges_to_producer_state_under_faults() {
    check(2, |seed| {
        let simulation = Simulation::new(seed);
        let producer = simulation.peer_id("producer");
        let run_producer = |network: Network| async move {
            let orders = network.streams().producer::<Order>();
            // The history is shorter than the gap that a link failure can cause, which forces a new
            // snapshot.
            let orders = orders
                .with_history(Retention::default().max_messages(50))
                .with_fold::<Book>();
            send_orders(&network, &orders.with_buffer_size(16).build()?).await
        };
        let run_viewer = move |network: Network, after: u64| async move {
            network.clock().sleep(MS(after)).await;
            let mut books = network.streams().view::<Order, Book>().build()?;
            loop {
                if books.changed().await.is_err() {
                    return Err("the node has stopped".into());
                }
                let book = books
                    .get(&producer)
                    .ok_or("the view has no state for the producer")?;
                assert_eq!(book.sum, book.orders * book.orders.saturating_sub(1) / 2);
                assert_eq!(book.orders, book.texts.len() as u64);
                if book.orders == LEN {
                    return Ok(());
                }
            }
        };
        let plan = FaultPlan::for_seed(seed);
        simulation
            .faults(plan)
            .faults_until(Duration::from_secs(20))
            .service("producer", run_producer)
            .host("early", move |network| run_viewer(network, 0))
            .host("late", move |network| run_viewer(network, 25_000))
    });
}
