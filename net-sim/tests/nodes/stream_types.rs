//! Tests producers and consumers with different versions of the message type.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, as in production"
)]

use std::time::Duration;

use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::streams::{
    ConsumerEvent, Criteria, History, ProducerEvent, SendError, Start, SubscriptionState,
    TrySendError,
};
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

mod foreign {
    use super::{Deserialize, Serialize};

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub(super) struct Order {
        pub(super) id: String,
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

#[test]
fn a_stream_is_served_across_versions_of_its_type() {
    Simulation::new(1)
        .service("new", |network| async move {
            let mut producer = network.streams().produce::<new::Order>();
            let mut events = producer.events();
            for order in orders() {
                producer.send(order).await?;
            }
            let mut consumer = network.streams().consume::<new::Order>();
            let order = consumer.recv().await.ok_or("the stream has ended")?;
            let expected = new::Order {
                side: new::Side::Sell,
                flags: 0,
                id: 9,
                note: None,
            };
            assert_eq!(order, expected);
            // Both sides are notified of the schema difference.
            loop {
                if let Some(ProducerEvent::SchemaDiffers { difference, .. }) =
                    events.recv().await.transpose()?
                {
                    let expected_text = "`Order.side::Cross`: unknown there, a variant here";
                    assert_eq!(difference.to_string(), expected_text);
                    break;
                }
            }
            std::future::pending().await
        })
        .host("old", |network| async move {
            let mut consumer = network.streams().consume::<old::Order>();
            let mut events = consumer.events();
            for side in [old::Side::Buy, old::Side::Sell] {
                let order = consumer.recv().await.ok_or("the stream has ended")?;
                assert_eq!(order, old::Order { id: 5, side });
            }
            let (mut differences, mut missing) = (Vec::new(), 0);
            while missing == 0 {
                match events.recv().await.ok_or("the stream has ended")?? {
                    ConsumerEvent::SchemaDiffers { difference, .. } => {
                        differences.push(difference.to_string());
                    }
                    ConsumerEvent::Lagged { messages, .. } => missing += messages,
                    _ => {}
                }
            }
            assert_eq!(missing, 1);
            assert_eq!(
                differences,
                ["`Order.side::Cross`: a variant there, unknown here"]
            );
            let mut producer = network.streams().produce::<old::Order>();
            let side = old::Side::Sell;
            producer.send(old::Order { id: 9, side }).await?;
            tokio::time::sleep(Duration::from_secs(5)).await;
            Ok(())
        })
        .run()
        .expect("each reads the other's orders");
}

#[test]
fn send_fails_with_reason_if_all_consumers_are_incompatible() {
    let expected_text = "`Order.id`: String there, u64 here";
    Simulation::new(1)
        .service("foreign", |network| async move {
            let consumer = network.streams().consume::<foreign::Order>();
            assert_eq!(consumer.when().incompatible().await, Ok(()));
            assert!(!consumer.is_online());
            std::future::pending::<()>().await;
            drop(consumer);
            Ok(())
        })
        .host("producer", move |network| async move {
            let mut producer = network.streams().produce::<old::Order>();
            let side = old::Side::Buy;
            let order = old::Order { id: 1, side };
            let SendError::IncompatibleSchema { difference, .. } =
                producer.send(order.clone()).await.unwrap_err()
            else {
                return Err("expected an incompatible schema".into());
            };
            assert_eq!(difference.to_string(), expected_text);
            let error = producer.try_send(order.clone()).unwrap_err();
            assert!(
                matches!(error, TrySendError::IncompatibleSchema { .. }),
                "{error}"
            );
            let stats = producer.stats();
            assert_eq!(stats[0].state, SubscriptionState::Incompatible);
            assert!(stats.to_string().ends_with(expected_text), "{stats}");
            Ok(())
        })
        .run()
        .expect("the producer should fail immediately");
}

#[test]
fn producer_resumes_once_a_compatible_consumer_subscribes() {
    Simulation::new(1)
        .host("foreign", |network| async move {
            let consumer = network.streams().consume::<foreign::Order>();
            tokio::time::sleep(Duration::from_secs(20)).await;
            drop(consumer);
            let mut consumer = network.streams().consume::<old::Order>();
            let order = consumer.recv().await.ok_or("the stream has ended")?;
            assert_eq!(order.id, 2);
            Ok(())
        })
        .service("producer", |network| async move {
            let mut producer = network.streams().produce::<old::Order>();
            let side = old::Side::Buy;
            let order = |id| old::Order {
                id,
                side: side.clone(),
            };
            assert!(producer.send(order(1)).await.is_err());
            // Once the incompatible consumer has left, `send` waits for a subscriber again.
            while producer.send(order(2)).await.is_err() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            std::future::pending().await
        })
        .run()
        .expect("the second consumer gets the order");
}

#[test]
fn history_written_by_several_type_versions_is_readable() {
    const EACH: u64 = 5;
    let old = |id| old::Order {
        id,
        side: old::Side::Sell,
    };
    let new = |id: u64| new::Order {
        side: new::Side::Buy,
        flags: 1,
        id: id.into(),
        note: None,
    };
    let history = || History::durable("orders");
    let read = move |network: Network, after: u64| async move {
        tokio::time::sleep(Duration::from_secs(after)).await;
        let orders = network.streams().consumer::<new::Order>();
        let mut all = orders.start(Start::Oldest).build()?;
        let wanted = Criteria::field("id").is(3) | Criteria::field("id").is(8);
        let orders = network.streams().consumer::<new::Order>();
        let mut some = orders.start(Start::Oldest).with_criteria(wanted).build()?;
        for id in 0..2 * EACH {
            let order = all.recv().await.ok_or("the stream has ended")?;
            let (side, flags) = match id < EACH {
                true => (new::Side::Sell, 0),
                false => (new::Side::Buy, 1),
            };
            assert_eq!(
                (order.id, order.side, order.flags),
                (id.into(), side, flags)
            );
        }
        for id in [3, 8] {
            assert_eq!(some.recv().await.ok_or("the stream has ended")?.id, id);
        }
        Ok(())
    };
    Simulation::new(1)
        .service_with(
            "producer",
            |builder| builder.with_data_dir("data"),
            move |network| async move {
                let producer = network.streams().producer::<old::Order>();
                let producer = producer.with_history(history()).build()?;
                for id in 0..EACH {
                    producer.try_send(old(id))?;
                }
                producer.synced().await?;
                drop(producer);
                // Simulate a restart with a new version of the application.
                let producer = network.streams().producer::<new::Order>();
                let producer = producer.with_history(history()).build()?;
                for id in EACH..2 * EACH {
                    producer.try_send(new(id))?;
                }
                std::future::pending().await
            },
        )
        .host("follower", move |network| read(network, 0))
        .host("late", move |network| read(network, 20))
        .run()
        .expect("all orders are read");
}
