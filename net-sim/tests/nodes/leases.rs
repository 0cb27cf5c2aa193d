//! Tests that a lease ends when its holder crashes or shuts down.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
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
                let locks = Leases::<u8>::open(&network, LOCKS).await?;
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
            let _locks = Leases::<u8>::open(&network, LOCKS).await?;
            std::future::pending().await
        })
        .service("holder", move |network| {
            let held = held.clone();
            async move {
                let locks = Leases::<u8>::open(&network, LOCKS).await?;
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
        let locks = Leases::<u8>::open(&network, LOCKS).await?;
        let lease = locks.lock(1).await?;
        assert!(lease.is_held());
        network.shutdown().await;
        lease.lost().await;
        assert!(!lease.is_held());
        Ok(())
    });
    simulation.run().unwrap();
}
