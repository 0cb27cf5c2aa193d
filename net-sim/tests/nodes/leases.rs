//! Tests the mutual exclusion of leases under crashes and partitions.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::leases::{Lease, LeaseConfig, Leases};
use smalti_core::{Network, select};
use smalti_sim::faults::{Churn, FaultPlan};
use smalti_sim::{AppResult, Simulation, check};

const LOCKS: StoreId = unique_id!("locks");
const WORKERS: [&str; 3] = ["a", "b", "c"];
const TIME_TO_LIVE: Duration = Duration::from_secs(3);

/// A global view of the critical section that the lock protects.
#[derive(Default)]
struct CriticalSection {
    /// The fencing token of the worker that is in the critical section.
    holder: Cell<Option<u64>>,
    latest: Cell<u64>,
    done: Cell<u32>,
}

/// A guard that marks a worker as being in the critical section until it is dropped, including by a
/// crash.
struct CriticalSectionGuard<'a>(&'a CriticalSection);

impl CriticalSection {
    fn begin(&self, lock: &Lease<u8>) -> CriticalSectionGuard<'_> {
        let token = lock.token();
        let other = self.holder.replace(Some(token));
        assert_eq!(other, None, "two nodes hold the lock");
        let previous = self.latest.replace(token);
        assert!(previous < token, "token {token} comes after {previous}");
        CriticalSectionGuard(self)
    }
}

impl Drop for CriticalSectionGuard<'_> {
    fn drop(&mut self) {
        self.0.holder.set(None);
    }
}

async fn run_worker(network: Network, work: Rc<CriticalSection>) -> AppResult {
    let config = LeaseConfig::default().with_time_to_live(TIME_TO_LIVE);
    let locks = Leases::<u8>::open_with_config(&network, LOCKS, config).await?;
    let clock = network.clock();
    loop {
        // Locking fails if this node is without a quorum for too long.
        let Ok(lock) = locks.lock(0).await else {
            continue;
        };
        let holder = work.begin(&lock);
        let is_done = select! {
            () = lock.lost() => false,
            () = clock.sleep(2 * TIME_TO_LIVE) => true,
        };
        drop(holder);
        if is_done {
            work.done.set(work.done.get() + 1);
        }
        lock.release().await;
    }
}

/// Creates three nodes that compete for one lock for a minute under `faults`.
fn workers(seed: u64, faults: FaultPlan) -> Simulation {
    let work = Rc::new(CriticalSection::default());
    let observed = work.clone();
    let mut simulation = Simulation::new(seed)
        .faults(faults)
        .host("judge", move |network| {
            let observed = observed.clone();
            async move {
                // Reset the shared state, because a seed can run twice.
                observed.latest.set(0);
                observed.done.set(0);
                network.clock().sleep(Duration::from_secs(60)).await;
                let done = observed.done.get();
                assert!(
                    done >= 2,
                    "the critical section completed only {done} times"
                );
                Ok(())
            }
        });
    for name in WORKERS {
        let work = work.clone();
        simulation = simulation.service(name, move |network| run_worker(network, work.clone()));
    }
    simulation.duration(Duration::from_secs(90))
}

const OCCASIONAL_FAULTS: Churn = Churn {
    every: Duration::from_secs(15),
    lasts: Duration::from_secs(6),
};

#[test]
fn one_node_at_a_time_holds_a_key_while_nodes_crash() {
    check(8, |seed| {
        let crashes = Some(OCCASIONAL_FAULTS);
        workers(
            seed,
            FaultPlan::default().with_crashes(crashes).with_spared(1),
        )
    });
}

#[test]
fn one_node_at_a_time_holds_a_key_under_partitions() {
    check(8, |seed| {
        let partitions = Some(OCCASIONAL_FAULTS);
        workers(
            seed,
            FaultPlan::default()
                .with_partitions(partitions)
                .with_spared(1),
        )
    });
}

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
