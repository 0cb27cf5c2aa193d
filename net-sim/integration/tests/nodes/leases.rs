//! Tests that a lease ends when its holder crashes or shuts down, and the values of leases.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::ErrorKind;
use smalti_core::collections::CollectionConfig;
use smalti_core::collections::MapChange::{Inserted, Removed};
use smalti_core::groups::Storage;
use smalti_core::leases::Leases;
use smalti_sim::Simulation;

const LOCKS: StoreId = unique_id!("locks");

#[test]
fn the_lock_of_a_dead_node_is_free_soon_after_its_time_to_live() {
    let held = Rc::new(Cell::new(false));
    let seen = held.clone();
    let simulation = Simulation::new(7)
        .host("next", move |network| {
            let seen = seen.clone();
            async move {
                let locks = Leases::<u8>::builder(&network, LOCKS)
                    .online_writer()
                    .await?;
                let clock = network.clock();
                while !seen.get() {
                    clock.sleep(Duration::from_millis(10)).await;
                }
                let dies = clock.now();
                let lock = locks.lock(0).await?;
                let waited = clock.now().since(dies);
                let range = Duration::from_secs(10)..Duration::from_secs(30);
                assert!(range.contains(&waited), "waited for {waited:?}");
                assert!(lock.release().await);
                Ok(())
            }
        })
        .service("other", |network| async move {
            let _locks = Leases::<u8>::builder(&network, LOCKS)
                .online_writer()
                .await?;
            std::future::pending().await
        })
        .service("holder", move |network| {
            let held = held.clone();
            async move {
                let locks = Leases::<u8>::builder(&network, LOCKS)
                    .online_writer()
                    .await?;
                if !held.get() {
                    let _lock = locks.lock(0).await?;
                    held.set(true);
                    std::future::pending::<()>().await;
                }
                std::future::pending().await
            }
        })
        .script({
            move |control| async move {
                control.sleep(Duration::from_secs(8)).await;
                control.crash("holder");
            }
        });
    simulation.run().unwrap();
}

#[test]
fn lease_is_not_held_after_a_shutdown() {
    let simulation = Simulation::new(0).host("holder", |network| async move {
        let locks = Leases::<u8>::builder(&network, LOCKS)
            .online_writer()
            .await?;
        let lease = locks.lock(1).await?;
        assert!(lease.is_held());
        network.shutdown().await;
        lease.lost().await;
        assert!(!lease.is_held());
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn a_client_lists_in_memory_leases_but_cannot_acquire_them() {
    let simulation = Simulation::new(0)
        .service("member", |network| async move {
            let locks = Leases::<u8>::builder(&network, LOCKS).writer().await?;
            let _held = locks.lock(1).await?;
            std::future::pending().await
        })
        .host("client", |network| async move {
            // The client's own setting does not count.
            let durable = CollectionConfig::default().with_storage(Storage::Durable);
            let builder = Leases::<u8>::builder(&network, LOCKS).with_config(durable);
            let locks = builder.client().await?;
            for error in [locks.lock(2).await.err(), locks.try_lock(2).await.err()] {
                assert_eq!(
                    error.map(|it| it.kind()),
                    Some(ErrorKind::FailedPrecondition)
                );
            }
            assert_eq!(locks.range(.., 9).await?.result, [(1, ())]);
            Ok(())
        });
    simulation.run().unwrap();
}

#[test]
fn changes_report_each_holder_and_each_new_value() {
    let simulation = Simulation::new(0)
        .host_with(
            "observer",
            |it| it.with_data_dir("data"),
            |network| async move {
                let durable = CollectionConfig::default().with_storage(Storage::Durable);
                let builder = Leases::<u8, u32>::builder(&network, LOCKS).with_config(durable);
                let shards = builder.writer().await?;
                let mut changes = shards.watch(None);
                let mut received = Vec::new();
                while received.len() < 4 {
                    received.extend(changes.next().await.ok_or("stopped")??.changes);
                }
                let expected = [Inserted(7, 1), Inserted(7, 2), Inserted(7, 3), Removed(7)];
                assert_eq!(received, expected);
                Ok(())
            },
        )
        .host("holder", |network| async move {
            let shards = Leases::<u8, u32>::builder(&network, LOCKS).client().await?;
            let first = shards.acquire(7, 1).await?;
            let hold = async {
                // The waiter and several renewals cause no change.
                network.clock().sleep(Duration::from_secs(20)).await;
                assert_eq!(first.set_value(2).await, Ok(true));
                assert_eq!(shards.get(&7).await, Ok(Some(2)));
                assert!(first.release().await);
            };
            let second = futures_util::future::join(shards.acquire(7, 3), hold)
                .await
                .0?;
            network.shutdown().await;
            assert_eq!(second.set_value(4).await, Ok(false));
            Ok(())
        });
    simulation.duration(Duration::from_secs(120)).run().unwrap();
}

#[test]
fn lagging_changes_contain_the_current_holders() {
    let simulation = Simulation::new(0).host("holder", |network| async move {
        let shards = Leases::<u8, u32>::builder(&network, LOCKS).writer().await?;
        let _held = (shards.acquire(1, 10).await?, shards.acquire(2, 20).await?);
        let other = Leases::<u8>::builder(&network, "other").writer().await?;
        let _other = other.lock(1).await?;

        // The version belongs to another generation.
        let next = shards.watch(other.version()).next().await;
        let lagged = next.ok_or("stopped")?.unwrap_err();
        assert_eq!(lagged.contents, [Inserted(1, 10), Inserted(2, 20)]);
        assert_eq!(Some(lagged.version), shards.version());
        Ok(())
    });
    simulation.run().unwrap();
}
