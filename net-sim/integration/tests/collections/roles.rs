//! Tests collections with writers, readers and read-only clients.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::ErrorKind;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, MapReader};
use smalti_core::groups::WriteKey;
use smalti_sim::{AppResult, Simulation};
use tokio::time::{sleep, timeout};

use crate::collections::{Numbers, keep_open};

const ID: StoreId = unique_id!("map of few writers");

fn secret() -> WriteKey {
    WriteKey::from_bytes([7; 32])
}

fn writing() -> CollectionConfig {
    CollectionConfig::default().with_write_secret(secret())
}

fn reading() -> CollectionConfig {
    CollectionConfig::default().with_write_verifier(secret().verifier())
}

/// Waits until `key` has `value` on the reader.
async fn wait_for_value(map: &MapReader<u32, u32>, key: u32, value: u32) {
    while map.get(&key) != Some(value) {
        map.when().updated().await.expect("still running");
    }
}

#[test]
fn a_node_with_only_the_verifier_is_a_read_only_client() {
    let simulation = Simulation::new(161)
        .service("writer", |network| async move {
            let map = Numbers::builder(&network, ID)
                .with_config(writing())
                .online_writer()
                .await?;
            map.insert(1, 2).await?;
            keep_open(map).await
        })
        .host("client", |network| async move {
            let builder = || Numbers::builder(&network, ID).with_config(reading());
            let refused = builder().reader().await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::PermissionDenied);
            let map = builder().client().await?;
            while map.get(&1).await? != Some(2) {
                sleep(Duration::from_millis(100)).await;
            }
            let refused = smalti_core::Error::from(map.insert(1, 3).await.unwrap_err());
            assert_eq!(refused.kind(), ErrorKind::PermissionDenied);
            Ok(())
        });
    simulation.run().unwrap();
}

#[test]
fn a_reader_preserves_the_contents_for_a_new_writer() {
    let has_left: Rc<RefCell<bool>> = Rc::default();
    let read: Rc<RefCell<u32>> = Rc::default();
    let of_first = read.clone();
    let of_reader = read.clone();
    let of_second = read;
    let signals = has_left.clone();
    let waits = has_left;
    let simulation = Simulation::new(164)
        .service("reader", move |network| {
            let read = of_reader.clone();
            async move {
                let map = Numbers::builder(&network, ID)
                    .with_config(writing())
                    .online_reader()
                    .await?;
                for key in [49, 50] {
                    wait_for_value(&map, key, key).await;
                    *read.borrow_mut() = key;
                }
                std::future::pending().await
            }
        })
        .host("first writer", move |network| {
            let has_left = signals.clone();
            let read = of_first.clone();
            async move {
                let map = Numbers::builder(&network, ID)
                    .with_config(writing())
                    .online_writer()
                    .await?;
                for key in 0..50 {
                    map.insert(key, key).await?;
                }
                while *read.borrow() < 49 {
                    sleep(Duration::from_millis(100)).await;
                }
                drop(map);
                network.shutdown().await;
                *has_left.borrow_mut() = true;
                Ok(())
            }
        })
        .host("second writer", move |network| {
            let has_left = waits.clone();
            let read = of_second.clone();
            async move {
                while !*has_left.borrow() {
                    sleep(Duration::from_millis(100)).await;
                }
                let map = Numbers::builder(&network, ID)
                    .with_config(writing())
                    .online_writer()
                    .await?;
                assert!((0..50).all(|key| map.get(&key) == Some(key)));
                map.insert(50, 50).await?;
                while *read.borrow() < 50 {
                    sleep(Duration::from_millis(100)).await;
                }
                Ok(())
            }
        });
    simulation.run().unwrap();
}

async fn never_online(network: Network, config: CollectionConfig) -> AppResult {
    let opened = Numbers::builder(&network, ID)
        .with_config(config)
        .online_reader();
    let waited = timeout(Duration::from_secs(20), opened).await;
    assert!(
        waited.is_err(),
        "the node should not find a compatible member"
    );
    Ok(())
}

#[test]
fn nodes_with_different_write_keys_do_not_join_each_other() {
    let simulation = Simulation::new(162)
        .service("writer", |network| async move {
            let map = Numbers::builder(&network, ID)
                .with_config(writing())
                .online_writer()
                .await?;
            for key in 0.. {
                map.insert(key, 1).await?;
                sleep(Duration::from_secs(1)).await;
            }
            keep_open(map).await
        })
        .host("open", |network| {
            never_online(network, CollectionConfig::default())
        })
        .host("other", |network| {
            let other = WriteKey::from_bytes([8; 32]);
            let config = CollectionConfig::default().with_write_secret(other);
            never_online(network, config)
        });
    simulation.run().unwrap();
}

#[test]
fn reader_stays_available_when_one_of_several_writers_crashes() {
    let written: Rc<RefCell<u32>> = Rc::default();
    let mut simulation = Simulation::new(163);
    for (index, name) in (0..).zip(["a", "b", "c"]) {
        let written = written.clone();
        simulation = simulation.service(name, move |network| {
            let written = written.clone();
            async move {
                let map = Numbers::builder(&network, ID)
                    .with_config(writing())
                    .online_writer()
                    .await?;
                for number in 0.. {
                    map.insert(1_000 * index + number, number).await?;
                    *written.borrow_mut() += 1;
                    sleep(Duration::from_millis(50)).await;
                }
                keep_open(map).await
            }
        });
    }
    let of_reader = written.clone();
    let simulation = simulation.host("reader", move |network| {
        let written = of_reader.clone();
        async move {
            let map = Numbers::builder(&network, ID)
                .with_config(writing())
                .online_reader()
                .await?;
            while *written.borrow() < 200 {
                sleep(Duration::from_millis(100)).await;
            }
            let acknowledged = *written.borrow();
            assert!(map.strong().await?.len() as u32 >= acknowledged);
            Ok(())
        }
    });
    let simulation = simulation.script(move |control| {
        let written = written.clone();
        async move {
            control.wait_until(|| *written.borrow() >= 60).await;
            control.crash("a");
        }
    });
    simulation.run().unwrap();
}
