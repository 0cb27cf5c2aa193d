//! Tests producers and consumers with different versions of the message type.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::streams::{ConsumerEvent, Events, Fold, SubscriptionRefusal};
use smalti_sim::Simulation;

mod old {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) id: u64,
        pub(super) side: Side,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Side {
        Buy,
        Sell,
    }
}

mod new {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) side: Side,
        #[serde(default)]
        pub(super) flags: u8,
        pub(super) id: u128,
        pub(super) note: Option<String>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) enum Side {
        Cross,
        Sell,
        Buy,
    }
}

/// Returns the orders that the new version sends. The old version cannot decode the second one.
fn orders() -> [new::Order; 3] {
    [new::Side::Buy, new::Side::Cross, new::Side::Sell].map(|side| new::Order {
        side,
        flags: 7,
        id: 5,
        note: Some("now".to_owned()),
    })
}

/// Returns the sequence number and the error of the next undecodable message.
async fn undecodable(events: &mut Events<ConsumerEvent>) -> (u64, String) {
    loop {
        let event = events.recv().await.unwrap().unwrap();
        if let ConsumerEvent::Undecodable {
            sequence, error, ..
        } = event
        {
            return (sequence, error.to_string());
        }
    }
}

#[test]
fn a_stream_is_served_across_versions_of_its_type() {
    Simulation::new(1)
        .service("new", |network| async move {
            let producer = network.streams().producer::<new::Order>();
            let producer = producer.with_stream_id("orders").build()?;
            for order in orders() {
                producer.send(order).await?;
            }
            let mut consumer = network
                .streams()
                .consumer::<new::Order>()
                .with_stream_id("orders")
                .exclude_local()
                .build()?;
            let order = consumer.recv().await.ok_or("the stream has ended")?;
            let expected = new::Order {
                side: new::Side::Sell,
                flags: 0,
                id: 9,
                note: None,
            };
            assert_eq!(order, expected);
            std::future::pending().await
        })
        .host("old", |network| async move {
            let consumer = network.streams().consumer::<old::Order>();
            let mut consumer = consumer.with_stream_id("orders").build()?;
            let mut events = consumer.events();
            for side in [old::Side::Buy, old::Side::Sell] {
                let order = consumer.recv().await.ok_or("the stream has ended")?;
                assert_eq!(order, old::Order { id: 5, side });
            }
            let (sequence, error) = undecodable(&mut events).await;
            assert_eq!(sequence, 1);
            assert!(
                error.contains("`Order`: unknown variant `Cross`"),
                "{error}"
            );
            let stats = consumer.stats();
            assert_eq!((stats[0].lagged, stats[0].undecodable), (1, 1));
            drop(consumer);
            let producer = network.streams().producer::<old::Order>();
            let producer = producer.with_stream_id("orders").build()?;
            let side = old::Side::Sell;
            producer.send(old::Order { id: 9, side }).await?;
            tokio::time::sleep(Duration::from_secs(5)).await;
            Ok(())
        })
        .run()
        .expect("each reads the other's orders");
}

/// The sum of the ids of all orders.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Total(u64);

impl Fold<old::Order> for Total {
    fn fold(&mut self, order: old::Order) {
        self.0 += order.id;
    }
}

impl Fold<new::Order> for Total {
    fn fold(&mut self, order: new::Order) {
        self.0 += u64::try_from(order.id).unwrap();
    }
}

#[test]
fn a_view_requests_a_snapshot_instead_of_skipping_a_message() {
    Simulation::new(1)
        .host("node", |network| async move {
            let streams = network.streams();
            let producer = streams.producer::<new::Order>().with_stream_id("orders");
            let producer = producer.with_fold::<Total>().build()?;
            let view = streams.view::<old::Order, Total>();
            let mut view = view.with_stream_id("orders").build()?;
            let mut events = view.events();
            view.changed().await?;
            producer.send_many(orders()).await?;
            assert_eq!(undecodable(&mut events).await.0, 1);
            loop {
                match view.get(&network.local().id()).unwrap().0 {
                    0 | 5 => view.changed().await?,
                    15 => return Ok(()),
                    total => panic!("the view has a total of {total}"),
                }
            }
        })
        .run()
        .unwrap();
}

#[test]
fn a_view_reports_a_state_of_another_type() {
    mod other {
        #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
        pub(super) struct Total(String);

        #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
        pub(super) struct Highest(u64);
    }
    impl Fold<old::Order> for other::Total {
        fn fold(&mut self, _: old::Order) {}
    }
    impl Fold<old::Order> for other::Highest {
        fn fold(&mut self, _: old::Order) {}
    }
    Simulation::new(1)
        .host("node", |network| async move {
            let streams = network.streams();
            let producer = streams.producer::<old::Order>();
            let _producer = producer.with_fold::<Total>().build()?;

            let view = streams.view::<old::Order, other::Total>().build()?;
            let (_, error) = undecodable(&mut view.events()).await;
            assert!(error.contains("`Total`"), "{error}");
            view.when().unsubscribed().await?;
            assert!(view.all().is_empty());

            let view = streams.view::<old::Order, other::Highest>().build()?;
            let refused = ConsumerEvent::Refused {
                peer: network.local().id(),
                refusal: SubscriptionRefusal::NoState,
            };
            assert_eq!(view.events().recv().await, Some(Ok(refused)));
            Ok(())
        })
        .run()
        .unwrap();
}
