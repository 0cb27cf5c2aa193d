//! Tests cancel safety. After a future or a handle is dropped, the same call must work immediately.

use std::error::Error;
use std::future::pending;
use std::time::Duration;

use futures_util::SinkExt;
use smalti_core::ErrorKind;
use smalti_core::collections::{CollectionConfig, Map, Writer};
use smalti_core::groups::{Group, GroupKey, Storage};
use smalti_core::leases::Leases;
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation, check, sleep, timeout};

use crate::cancel::at_every_poll;

const SEEDS: u64 = 1;
/// The time limit for repeating a cancelled call. It is long enough for an election, but too short
/// for a failure detector to time out.
const PROMPTLY: Duration = Duration::from_secs(3);
/// The time after which a new cluster has formed its groups.
const STARTUP: Duration = Duration::from_secs(20);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

async fn promptly<F: Future>(future: F) -> Outcome<F::Output> {
    let output = timeout(PROMPTLY, future).await;
    Ok(output.ok_or("the repeated call timed out")?)
}

fn with_disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

fn config(storage: Storage) -> CollectionConfig {
    CollectionConfig::default().with_storage(storage)
}

async fn open(
    network: &Network,
    storage: Storage,
) -> Result<Writer<Map<u32, u32>>, smalti_core::Error> {
    Map::builder(network, "prices")
        .with_config(config(storage))
        .online_writer()
        .await
}

async fn open_leases(
    network: &Network,
    storage: Storage,
) -> Result<Leases<u32>, smalti_core::Error> {
    Leases::builder(network, "locks")
        .with_config(config(storage))
        .online_writer()
        .await
}

fn is_open_already<T>(result: &Result<T, smalti_core::Error>) -> bool {
    matches!(result, Err(error) if error.kind() == ErrorKind::AlreadyExists)
}

async fn join(network: &Network, storage: Storage) -> Result<Group, smalti_core::Error> {
    let group = network.groups().with_key(GroupKey::from_bytes([7; 32]));
    group.with_storage(storage).join().await
}

/// Runs `client` with in-memory storage and with durable storage. Each of the `members` other nodes
/// calls `hold` and keeps the returned handle open.
fn check_with<H: 'static, E: Error + Send + Sync + 'static>(
    members: usize,
    hold: impl AsyncFn(&Network, Storage) -> Result<H, E> + Copy + Sync + 'static,
    client: impl AsyncFn(&Network, Storage) -> AppResult + Copy + Sync + 'static,
) {
    for storage in [Storage::InMemory, Storage::Durable] {
        check(SEEDS, |seed| {
            let mut simulation = Simulation::new(seed).without_tokio_timers();
            for name in &["a", "b"][..members] {
                simulation = simulation.service_with(name, with_disk, move |network| async move {
                    let _held = hold(&network, storage).await?;
                    pending().await
                });
            }
            simulation.host_with("client", with_disk, move |network| async move {
                sleep(STARTUP).await;
                let result = client(&network, storage).await;
                result.map_err(|error| format!("{storage:?}, {members} members: {error}").into())
            })
        });
    }
}

#[test]
fn a_collection_opens_after_a_dropped_open_or_handle() {
    for members in 0..=2 {
        check_with(members, open, async move |network, storage| {
            let mut writes = 0;
            at_every_poll(async |point| {
                point.run(open(network, storage)).await.transpose()?;
                let prices = promptly(open(network, storage)).await??;
                assert_eq!(prices.len(), writes as usize, "a write was lost");
                promptly(prices.insert(writes, 0)).await??;
                writes += 1;
                Ok(())
            })
            .await
        });
    }
}

#[test]
fn a_group_is_joined_after_a_dropped_join_or_handle() {
    for members in [0, 2] {
        check_with(members, join, async |network, storage| {
            at_every_poll(async |point| {
                point.run(join(network, storage)).await.transpose()?;
                let group = promptly(join(network, storage)).await??;
                promptly(group.execute(())).await??;
                assert!(network.discovery().me().groups().contains_key(&group.id()));
                let second = join(network, storage).await;
                assert!(is_open_already(&second));
                Ok(())
            })
            .await
        });
    }
}

#[test]
fn leave_works_after_a_dropped_leave() {
    check_with(2, open, async |network, storage| {
        at_every_poll(async |point| {
            let prices = promptly(open(network, storage)).await??;
            point.run(prices.leave()).await.transpose()?;
            promptly(prices.leave()).await??;
            assert!(network.groups().joined().is_empty());
            assert!(network.discovery().me().groups().is_empty());
            Ok(())
        })
        .await
    });
}

#[test]
fn a_collection_opens_after_a_dropped_leave_while_the_old_handle_exists() {
    check_with(2, open, async |network, storage| {
        at_every_poll(async |point| {
            let old = promptly(open(network, storage)).await??;
            point.run(old.leave()).await.transpose()?;
            let new = promptly(open(network, storage)).await??;
            promptly(new.insert(1, 1)).await??;
            Ok(())
        })
        .await
    });
}

#[test]
fn a_join_fails_if_the_pending_leave_is_refused() {
    check(SEEDS, |seed| {
        Simulation::new(seed).host_with("only", with_disk, |network| async move {
            let group = join(&network, Storage::Durable).await?;
            group.execute(()).await?;
            at_every_poll(async |point| {
                let left = point.run(group.leave()).await;
                assert!(
                    left.is_none_or(|it| it.unwrap_err().kind() == ErrorKind::FailedPrecondition)
                );
                let second = promptly(join(&network, Storage::Durable)).await?;
                assert!(is_open_already(&second));
                promptly(group.execute(())).await??;
                Ok(())
            })
            .await
        })
    });
}

#[test]
fn a_write_works_after_a_dropped_write() {
    check_with(2, open, async |network, storage| {
        let prices = open(network, storage).await?;
        let mut key = 0;
        at_every_poll(async |point| {
            key += 1;
            point.run(prices.insert(key, 1)).await.transpose()?;
            promptly(prices.insert(key, 2)).await??;
            Ok(())
        })
        .await?;
        // A dropped write must not take effect after the write that followed it.
        sleep(PROMPTLY).await;
        let values: Vec<u32> = prices.iter().map(|(_, value)| value).collect();
        assert_eq!(values, vec![2; key as usize]);
        Ok(())
    });
}

#[test]
fn leases_open_after_a_dropped_open_or_handle() {
    check_with(2, open_leases, async |network, storage| {
        at_every_poll(async |point| {
            point.run(open_leases(network, storage)).await.transpose()?;
            let leases = promptly(open_leases(network, storage)).await??;
            // The lease of the previous attempt was released before the node left.
            let _lease = promptly(leases.try_lock(1)).await??.ok_or("still held")?;
            drop(leases);
            let second = promptly(open_leases(network, storage)).await??;
            let is_held = promptly(second.try_lock(1)).await??.is_none();
            assert!(is_held, "a held lease is a live handle");
            Ok(())
        })
        .await
    });
}

#[test]
fn a_consumer_subscribes_after_a_dropped_subscription() {
    check(SEEDS, |seed| {
        Simulation::new(seed)
            .service("producer", |network| async move {
                // Allow only one consumer, so that a subscription that was leaked by a cancelled
                // call would block the next one.
                let producer = network.streams().producer::<u64>().with_max_consumers(1);
                let producer = producer.build()?;
                for number in 0.. {
                    producer.send(number).await?;
                    sleep(Duration::from_millis(100)).await;
                }
                Ok(())
            })
            .host("consumer", |network| async move {
                at_every_poll(async |point| {
                    let subscribe = async {
                        let mut consumer = network.streams().consume::<u64>();
                        consumer.when().subscribed().await.ok()?;
                        consumer.recv().await
                    };
                    point.run(subscribe).await;
                    let mut consumer = network.streams().consume::<u64>();
                    let mut last = promptly(consumer.recv()).await?.ok_or("ended")?;
                    at_every_poll(async |point| {
                        let received = match point.run(consumer.recv()).await {
                            Some(received) => received,
                            None => promptly(consumer.recv()).await?,
                        };
                        last += 1;
                        assert_eq!(received, Some(last));
                        Ok(())
                    })
                    .await
                })
                .await
            })
    });
}

#[test]
fn a_dropped_send_sends_nothing_and_a_dropped_close_loses_nothing() {
    const END: u64 = u64::MAX;
    check(SEEDS, |seed| {
        Simulation::new(seed)
            .host("producer", |network| async move {
                // Each new producer has no consumer yet, so its first send has to wait.
                let mut next = 0;
                at_every_poll(async |point| {
                    let producer = network.streams().produce::<u64>();
                    let sent = point.run(producer.send(next)).await.transpose()?;
                    if sent.is_none() {
                        promptly(producer.send(next)).await??;
                    }
                    next += 1;
                    Ok(())
                })
                .await?;
                at_every_poll(async |point| {
                    let mut producer = network.streams().produce::<u64>();
                    producer.send(next).await?;
                    next += 1;
                    point.run(producer.close()).await.transpose()?;
                    Ok(promptly(producer.close()).await??)
                })
                .await?;
                Ok(network.streams().produce::<u64>().send(END).await?)
            })
            .host("consumer", |network| async move {
                let mut consumer = network.streams().consume::<u64>();
                for expected in 0.. {
                    match consumer.recv().await {
                        Some(END) => break,
                        received => assert_eq!(received, Some(expected)),
                    }
                }
                Ok(())
            })
    });
}

#[test]
fn a_function_is_served_again_after_its_handler_is_dropped() {
    check(SEEDS, |seed| {
        Simulation::new(seed)
            .service("handler", |network| async move {
                for version in 0.. {
                    let handler = network.functions().handler::<u64, u64, ()>("version");
                    let _handler = handler.serve(move |_, _| async move { Ok(version) })?;
                    sleep(Duration::from_millis(70)).await;
                }
                Ok(())
            })
            .host("caller", |network| async move {
                let caller = network.functions().caller::<u64, u64, ()>("version");
                let caller = caller.build();
                let mut version = 0;
                while version < 30 {
                    let reply = promptly(caller.call(0)).await?;
                    version = reply.map_err(|error| format!("{error:?}"))?;
                }
                Ok(())
            })
    });
}
