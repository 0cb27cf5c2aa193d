//! Tests of the store of a host under crashes and disk faults.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use smalti_base::id::{GroupId, Incarnation, SecretKey};
use smalti_base::time::Instant;
use smalti_consensus::ids::{Runs, Term};
use smalti_consensus::storage::{HardState, StorageEngine, StorageError, Write};
use smalti_core::Backend;
use smalti_core::NetworkBuilder;
use smalti_core::network::Error;
use smalti_core::runtime::{TimeSource, run_blocking};

use crate::cluster::{AppResult, Cause, Control, Simulation, SimulationError};

/// Returns a write whose hard state contains `boot`.
fn write(boot: u64) -> Write {
    let hard_state = HardState {
        deletions: smalti_consensus::entries::Deletions::NONE,
        is_suspended: false,
        incarnation: Incarnation::from_bytes([7; 16]),
        boot,
        runs: Runs::NONE,
        generation: None,
        term: Term(0),
        vote: None,
        seals: [None; 4],
    };
    Write {
        hard_state: Some(hard_state),
        ..Write::default()
    }
}

/// A wrapper that accesses a store in the same way as the storage worker of a node.
struct Store {
    runtime: Arc<dyn Backend>,
    storage: Option<Box<dyn StorageEngine>>,
}

impl Store {
    async fn open(runtime: &Arc<dyn Backend>) -> Result<Self, StorageError> {
        let opened = runtime
            .open_store("data".into(), "stores".into(), None)
            .await?;
        Ok(Self {
            runtime: runtime.clone(),
            storage: Some(opened.storage),
        })
    }

    /// Runs `work` on the storage as a blocking job, and waits for the result.
    async fn blocking<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut dyn StorageEngine) -> T + Send + 'static,
    ) -> T {
        let mut storage = self.storage.take().unwrap();
        let work = move || {
            let output = work(&mut *storage);
            (storage, output)
        };
        let (storage, output) = run_blocking(&*self.runtime, "test", work).await.unwrap();
        self.storage = Some(storage);
        output
    }

    async fn write(&mut self, boot: u64) -> Result<(), StorageError> {
        self.blocking(move |storage| {
            storage.write(&GroupId::from("g"), write(boot))?;
            storage.sync()
        })
        .await
    }

    /// Returns the last value that was written, or 0 if there is none.
    async fn last(&mut self) -> u64 {
        let found = self.blocking(|storage| storage.load(&GroupId::from("g")));
        let found = found.await.unwrap();
        found.map_or(0, |found| found.hard_state.boot)
    }
}

/// Returns a simulation in which a host writes 1, 2, 3 and so on, and crashes twice.
///
/// For each crash, the number of unacknowledged writes that survived is added to `unexpected`.
fn crashes_while_it_writes(seed: u64, unexpected: Arc<Mutex<BTreeSet<u64>>>) -> Simulation {
    Simulation::new(seed)
        .host_on_runtime("a", {
            let boots = Arc::new(AtomicU64::new(0));
            let acknowledged = Arc::new(AtomicU64::new(0));
            move |runtime| {
                let boots = boots.clone();
                let acknowledged = acknowledged.clone();
                let unexpected = unexpected.clone();
                async move {
                    let mut store = Store::open(&runtime).await?;
                    let found = store.last().await;
                    let before = acknowledged.load(Ordering::Relaxed);
                    assert!(
                        found >= before,
                        "recovered {found}, but {before} was acknowledged as durable"
                    );
                    let boot_number = boots.fetch_add(1, Ordering::Relaxed);
                    if boot_number > 0 {
                        unexpected.lock().unwrap().insert(found - before);
                    }
                    if boot_number == 2 {
                        boots.store(0, Ordering::Relaxed);
                        acknowledged.store(0, Ordering::Relaxed);
                        return Ok(());
                    }
                    for boot in found + 1.. {
                        store.write(boot).await?;
                        acknowledged.store(boot, Ordering::Relaxed);
                    }
                    Ok(())
                }
            }
        })
        .script(|control| async move {
            control.slow_disk("a", 20);
            for _ in 0..2 {
                control.sleep(Duration::from_secs(1)).await;
                control.crash("a");
                control.sleep(Duration::from_millis(100)).await;
                control.restart("a");
            }
        })
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn acknowledged_writes_survive_a_crash_and_others_may_be_lost() {
    let unexpected = Arc::default();
    for seed in 0..20 {
        crashes_while_it_writes(seed, Arc::clone(&unexpected))
            .run_twice()
            .unwrap();
    }
    assert_eq!(*unexpected.lock().unwrap(), BTreeSet::from([0, 1]));
}

#[test]
fn a_slow_disk_delays_the_reply() {
    Simulation::new(1)
        .host_on_runtime("a", |runtime| async move {
            let mut store = Store::open(&runtime).await?;
            let mut latencies = Vec::new();
            for boot in 1..3 {
                let begun = runtime.now();
                store.write(boot).await?;
                latencies.push(runtime.now().since(begun));
                until(&*runtime, 2).await;
            }
            assert!(latencies[0] < Duration::from_millis(50), "{latencies:?}");
            assert!(latencies[1] > Duration::from_millis(100), "{latencies:?}");
            Ok(())
        })
        .script(|control| async move {
            control.sleep(Duration::from_secs(1)).await;
            control.slow_disk("a", 1_000);
        })
        .run_twice()
        .unwrap();
}

/// Waits until the host has been up for `secs` seconds.
async fn until(runtime: &dyn TimeSource, secs: u64) {
    let deadline = Instant::ZERO + Duration::from_secs(secs);
    runtime.sleep_until(deadline, "test").await;
}

#[test]
fn a_store_continues_after_a_failed_sync_or_write() {
    let faults: [fn(&Control); 2] = [|it| it.fail_sync("a"), |it| it.fail_write("a")];
    for fault in faults {
        Simulation::new(1)
            .host_on_runtime("a", |runtime| async move {
                let mut store = Store::open(&runtime).await?;
                store.write(1).await?;
                until(&*runtime, 2).await;
                let failed = store.write(2).await;
                assert!(matches!(failed, Err(StorageError::Disk { .. })));
                store.write(3).await?;
                drop(store);
                assert_eq!(Store::open(&runtime).await?.last().await, 3);
                Ok(())
            })
            .script(move |control| async move {
                control.sleep(Duration::from_secs(1)).await;
                fault(&control);
            })
            .run_twice()
            .unwrap();
    }
}

#[test]
fn store_on_a_full_disk_rejects_writes_until_it_has_space() {
    let simulation = Simulation::new(1)
        .host_on_runtime("a", |runtime| async move {
            let mut store = Store::open(&runtime).await?;
            store.write(1).await?;
            until(&*runtime, 2).await;
            // The first writes fit into the allocated part of the segment.
            let mut boot = 1;
            let refused = loop {
                boot += 1;
                if let Err(error) = store.write(boot).await {
                    break error;
                }
            };
            assert!(matches!(refused, StorageError::Full { .. }));
            until(&*runtime, 4).await;
            store.blocking(|storage| storage.sync()).await?;
            drop(store);
            assert_eq!(Store::open(&runtime).await?.last().await, boot);
            Ok(())
        })
        .script(|control| async move {
            control.sleep(Duration::from_secs(1)).await;
            control.fill_disk("a");
            control.sleep(Duration::from_secs(2)).await;
            control.free_disk("a");
        });
    simulation.run_twice().unwrap();
}

/// Submits a blocking job when it is dropped.
struct BlockOnDrop(Arc<dyn Backend>, Arc<AtomicBool>);

impl Drop for BlockOnDrop {
    fn drop(&mut self) {
        let done = self.1.clone();
        let work = move || done.store(true, Ordering::Relaxed);
        drop(run_blocking(&*self.0, "last wish", work));
    }
}

#[test]
fn crashed_host_runs_no_blocking_jobs() {
    let done = Arc::new(AtomicBool::new(false));
    let noted = done.clone();
    Simulation::new(1)
        .host_on_runtime("a", move |runtime| {
            let guard = BlockOnDrop(runtime, noted.clone());
            async move {
                std::future::pending::<()>().await;
                drop(guard);
                Ok(())
            }
        })
        .script(|control| async move {
            control.sleep(Duration::from_secs(1)).await;
            control.crash("a");
            control.sleep(Duration::from_secs(1)).await;
        })
        .duration(Duration::from_secs(5))
        .run()
        .unwrap_err();
    assert!(!done.load(Ordering::Relaxed));
}

async fn node(
    runtime: &Arc<dyn Backend>,
    key: Option<&str>,
) -> Result<smalti_core::Network, Error> {
    let builder = NetworkBuilder::new("data").with_data_dir("data");
    let builder = match key {
        Some(key) => builder.with_secret_key(SecretKey::from(key)),
        None => builder,
    };
    let address = ([192, 168, 0, 1], crate::cluster::PORT).into();
    builder
        .with_addresses([address])
        .build_on(runtime.clone())
        .await
}

#[test]
fn node_uses_the_key_in_its_data_directory() {
    Simulation::new(1)
        .host_on_runtime("a", |runtime| async move {
            let first = node(&runtime, None).await?;
            let id = first.local().id();
            let twice = node(&runtime, None).await.map(drop);
            assert!(
                twice
                    .unwrap_err()
                    .to_string()
                    .contains("is in use by another node")
            );
            first.shutdown().await;
            let foreign = node(&runtime, Some("another")).await.map(drop);
            assert!(
                foreign
                    .unwrap_err()
                    .to_string()
                    .contains("belongs to another owner")
            );
            let again = node(&runtime, None).await?;
            assert_eq!(again.local().id(), id);
            again.shutdown().await;
            Ok(())
        })
        .run_twice()
        .unwrap();
}

#[test]
fn restarted_host_finds_its_data_directory() {
    let with_data = |seed| {
        let boots = Arc::new(AtomicU64::new(0));
        Simulation::new(seed)
            .host_with(
                "a",
                |builder| builder.with_data_dir("data"),
                move |_network| {
                    let boot_number = boots.fetch_add(1, Ordering::Relaxed);
                    async move {
                        if boot_number.is_multiple_of(2) {
                            std::future::pending::<()>().await;
                        }
                        AppResult::Ok(())
                    }
                },
            )
            .script(|control| async move {
                control.sleep(Duration::from_secs(1)).await;
                control.crash("a");
                control.restart("a");
            })
    };
    with_data(1).run_twice().unwrap();

    let boots = AtomicBool::new(false);
    let other_key = Simulation::new(1)
        .host_with(
            "a",
            move |builder| {
                let builder = builder.with_data_dir("data");
                if boots.swap(true, Ordering::Relaxed) {
                    builder.with_secret_key(SecretKey::from("another"))
                } else {
                    builder
                }
            },
            |_network| async {
                std::future::pending::<()>().await;
                Ok(())
            },
        )
        .script(|control| async move {
            control.sleep(Duration::from_secs(1)).await;
            control.crash("a");
            control.restart("a");
        });
    let Err(SimulationError {
        cause: Cause::App { error, .. },
        ..
    }) = other_key.run()
    else {
        panic!("the store must reject a different key");
    };
    assert!(error.to_string().contains("it belongs to peer"), "{error}");
}

#[test]
fn corruption_and_read_errors_are_reported() {
    let boots = Arc::new(AtomicU64::new(0));
    Simulation::new(9)
        .host_on_runtime("a", move |runtime| {
            let boot_number = boots.fetch_add(1, Ordering::Relaxed) % 3;
            async move {
                let opened = Store::open(&runtime).await;
                match boot_number {
                    0 => {
                        opened?.write(1).await?;
                        std::future::pending().await
                    }
                    1 => {
                        let reason = opened.map(drop).unwrap_err();
                        assert!(matches!(reason, StorageError::Disk { .. }), "{reason}");
                        std::future::pending().await
                    }
                    _ => {
                        let reason = opened.map(drop).unwrap_err();
                        assert!(matches!(reason, StorageError::Corrupt { .. }), "{reason}");
                        Ok(())
                    }
                }
            }
        })
        .script(|control| async move {
            control.sleep(Duration::from_secs(1)).await;
            control.crash("a");
            control.restart("a");
            control.fail_read("a");
            control.sleep(Duration::from_secs(1)).await;
            control.crash("a");
            control.corrupt("a", 1_000);
            control.restart("a");
        })
        .run_twice()
        .unwrap();
}

#[test]
fn a_directory_of_one_network_is_refused_in_another() {
    Simulation::new(8)
        .host_on_runtime("a", |runtime| async move {
            for _ in 0..2 {
                drop(Store::open(&runtime).await?);
                let elsewhere = runtime.open_store("data".into(), "elsewhere".into(), None);
                let refused = elsewhere.await.map(drop).unwrap_err();
                assert!(matches!(refused, StorageError::Foreign { .. }), "{refused}");
            }
            Ok(())
        })
        .run_twice()
        .unwrap();
}
