//! Tests values that contain hash tables or validated ids.
#![expect(clippy::disallowed_types, reason = "applications use hash collections")]

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use rust_decimal::Decimal;
use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::Storage;
use smalti_sim::{AppResult, Simulation};
use ulid::Ulid;

use crate::collections::keep_open;

type Labels = HashMap<u32, u32>;

/// Returns a table whose order differs in each call.
fn labels(revision: u32) -> Labels {
    (0..16).map(|label| (label, revision)).collect()
}

#[test]
fn exchanges_of_hash_maps_reach_all_replicas() {
    async fn write(network: Network) -> AppResult {
        let map = Map::<u32, Labels>::writer(&network, "services").await?;
        for key in 0..20 {
            map.insert(key, labels(1)).await?;
            assert!(
                map.compare_exchange(key, Some(labels(1)), Some(labels(2)))
                    .await?
                    .is_ok()
            );
        }
        assert_eq!(map.status().commands, 40, "no exchange is submitted twice");
        map.insert(20, labels(2)).await?;
        keep_open(map).await
    }
    async fn read(network: Network) -> AppResult {
        let map = Map::<u32, Labels>::writer(&network, "services").await?;
        while !map.contains_key(&20) {
            map.when().updated().await?;
        }
        assert!(map.values().all(|value| value == labels(2)));
        Ok(())
    }
    Simulation::new(1)
        .service("a", write)
        .host("b", read)
        .run()
        .unwrap();
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
enum OldState {
    New,
    Paid,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct OldOrder {
    id: Ulid,
    state: OldState,
    payer: char,
    payee: char,
    cents: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum State {
    New,
    Cancelled,
    Paid,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    id: Ulid,
    state: State,
    payee: char,
    payer: char,
    cents: i64,
    note: Option<String>,
}

#[test]
fn stored_order_with_a_validated_id_retains_its_meaning() {
    async fn write(network: Network, config: CollectionConfig, id: Ulid) -> AppResult {
        let old = Map::builder(&network, "orders")
            .with_config(config)
            .online_writer()
            .await?;
        old.insert(
            Decimal::new(10, 1),
            OldOrder {
                id,
                state: OldState::Paid,
                payer: 'a',
                payee: 'b',
                cents: 1000,
            },
        )
        .await?;
        Ok(())
    }
    async fn read(network: Network, config: CollectionConfig, id: Ulid) -> AppResult {
        let new = Map::<Decimal, Order>::builder(&network, "orders")
            .with_config(config)
            .online_writer()
            .await?;
        let order = Order {
            id,
            state: State::Paid,
            payee: 'b',
            payer: 'a',
            cents: 1000,
            note: None,
        };
        // `Ord` defines the identity of keys, so 1.00 finds 1.0.
        let removed = new
            .compare_exchange(Decimal::new(100, 2), Some(order.clone()), None)
            .await?;
        assert_eq!(removed.map(|executed| executed.output), Ok(Some(order)));
        Ok(())
    }
    // A process uses a collection with one type, so the second boot has the new one.
    let finished = Rc::new(Cell::new(0));
    let of_script = finished.clone();
    let run = move |network: Network| {
        let finished = finished.clone();
        async move {
            let config = CollectionConfig::default().with_storage(Storage::Durable);
            let id = Ulid::from_parts(1, 2);
            match finished.get() {
                0 => write(network.clone(), config, id).await?,
                _ => read(network.clone(), config, id).await?,
            }
            finished.set(finished.get() + 1);
            std::future::pending().await
        }
    };
    Simulation::new(1)
        .duration(Duration::from_secs(180))
        .service_with("a", |builder| builder.with_data_dir("data"), run)
        .script(move |control| {
            let finished = of_script.clone();
            async move {
                control.wait_until(|| finished.get() == 1).await;
                control.crash("a");
                control.restart("a");
                control.wait_until(|| finished.get() == 2).await;
            }
        })
        .run()
        .unwrap();
}
