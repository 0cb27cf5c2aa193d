//! Tests recovery from operator and application errors, by restoring a backup or by skipping a
//! poisoned log entry.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{SecretKey, StoreId};
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::admin::{Backup, Operation};
use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::{Cursor, GroupKey, NoOp, Role, Stopped, Storage};
use smalti_core::internal::OperationRefused;
use smalti_core::testing::Counter;
use smalti_sim::{AppResult, Simulation, check};
use tokio::time::sleep;

use crate::groups::operators::{Names, Operator};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const PRICES: StoreId = unique_id!("prices");
const ENTRIES: u32 = 300;

fn operator_key() -> SecretKey {
    SecretKey::from("operator")
}

/// The state that the hosts share outside the simulated network.
#[derive(Clone, Default)]
struct RestoreState {
    names: Names,
    prices: Rc<RefCell<Vec<MapWriter<u32, String>>>>,
    is_restoring: Rc<RefCell<bool>>,
}

/// Fills a collection, takes a backup, writes bad data, and restores the backup.
async fn corrupt_and_restore(network: Network, shared: RestoreState) -> AppResult {
    let names = shared.names.clone();
    let operator = Operator { network, names };
    let (leader, report) = operator.wait_for_leader(|_, it| it.voters.len() == 3).await;
    let group = report.group;
    while shared.prices.borrow().len() < 3 {
        sleep(Duration::from_millis(100)).await;
    }
    let prices = shared.prices.borrow()[0].clone();
    for key in 0..ENTRIES {
        // Use large values, so that the backup spans several chunks.
        prices.insert(key, format!("{key:02000}")).await?;
    }
    let network = &operator.network;
    let mut bytes = Vec::new();
    network
        .admin()
        .backup_from(leader, group, &mut bytes, |_| {})
        .await?;
    prices.insert(7, "a mistake".to_owned()).await?;
    prices.insert(ENTRIES, "another".to_owned()).await?;
    *shared.is_restoring.borrow_mut() = true;
    loop {
        let (leader, _) = operator.wait_for_leader(|_, _| true).await;
        let backup = Backup::open(&bytes[..]).await?;
        match network
            .admin()
            .restore_to(leader, group, backup, |_| {})
            .await
        {
            Ok(()) => break,
            // The script has crashed the leader.
            Err(error) if error.downcast_ref::<OperationRefused>().is_none() => {
                sleep(Duration::from_millis(200)).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
    // The restore returns once one node has applied it, so wait for the others.
    let is_restored = |it: &MapWriter<u32, String>| {
        let is_corrupt = it.get(&7).is_none_or(|price| price == "a mistake");
        it.len() == ENTRIES as usize && !is_corrupt
    };
    loop {
        let all = shared.prices.borrow().clone();
        let running = all.iter().filter(|it| it.status().stopped.is_none());
        let running: Vec<_> = running.collect();
        if running.len() == 3 && running.iter().all(|it| is_restored(it)) {
            return Ok(());
        }
        sleep(Duration::from_millis(100)).await;
    }
}

#[cfg(feature = "long")]
#[test]
fn restore_reaches_all_members_despite_concurrent_crash() {
    check(2, |seed| {
        let shared = RestoreState::default();
        let mut simulation = Simulation::new(seed).duration(Duration::from_secs(120));
        for name in HOSTS {
            let shared = shared.clone();
            simulation = simulation.service_with(
                name,
                |builder| builder.with_operators([operator_key().peer_id()]),
                move |network| {
                    let shared = shared.clone();
                    async move {
                        shared.names.borrow_mut().insert(network.local().id(), name);
                        let prices = Map::builder(&network, PRICES).online_writer().await?;
                        shared.prices.borrow_mut().push(prices);
                        std::future::pending().await
                    }
                },
            );
        }
        let for_script = shared.clone();
        simulation
            .host_with(
                "operator",
                |builder| builder.with_secret_key(operator_key()),
                move |network| corrupt_and_restore(network, shared.clone()),
            )
            .script(move |control| {
                let shared = for_script.clone();
                // Reset the shared state, because the first seed runs twice.
                shared.names.borrow_mut().clear();
                shared.prices.borrow_mut().clear();
                *shared.is_restoring.borrow_mut() = false;
                async move {
                    control.wait_until(|| *shared.is_restoring.borrow()).await;
                    control.sleep(Duration::from_millis(seed * 7)).await;
                    let host = HOSTS[seed as usize % 3];
                    control.crash(host);
                    control.sleep(Duration::from_secs(2)).await;
                    control.restart(host);
                }
            })
    });
}

/// The state that the operator of a poisoned group shares with the hosts.
#[derive(Clone, Default)]
struct PoisonedState {
    names: Names,
    /// The entry that has stopped the group.
    entry: Rc<RefCell<Option<Cursor>>>,
    /// The hosts that have accepted a skip and must be restarted.
    to_restart: Rc<RefCell<Vec<&'static str>>>,
    /// Whether all members are online again.
    is_recovered: Rc<RefCell<bool>>,
    /// The sum after the restart.
    sum: Rc<RefCell<Option<u32>>>,
}

async fn add(network: Network, name: &'static str, shared: PoisonedState) -> AppResult {
    shared.names.borrow_mut().insert(network.local().id(), name);
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([7; 32]))
        .with_state_machine(Counter::default())
        .with_storage(Storage::Durable)
        .join()
        .await?;
    let write = async {
        group.when().online().await?;
        while group.status().voters.len() < 3 {
            group.when().committed().await?;
        }
        if name == "a" && shared.entry.borrow().is_none() {
            group.execute(30).await?;
            // The group stops at this command, so it has no result.
            let _ = group.execute(13).await;
        }
        while name == "a" && !*shared.is_recovered.borrow() {
            sleep(Duration::from_millis(100)).await;
        }
        if name == "a" {
            *shared.sum.borrow_mut() = Some(group.execute(4).await?.output);
        }
        std::future::pending().await
    };
    let watch = async {
        loop {
            if let Some(Stopped::Poisoned { entry, .. }) = group.status().stopped {
                *shared.entry.borrow_mut() = Some(entry);
                return std::future::pending().await;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    smalti_core::select! {
        result = write => result,
        result = watch => result,
    }
}

/// Follows the documented procedure: skips the entry on the members that have stopped, restarts
/// them, and repeats this until all members are online.
async fn skip(network: Network, shared: PoisonedState) -> AppResult {
    let names = shared.names.clone();
    let operator = Operator { network, names };
    let mut rounds = Vec::new();
    loop {
        sleep(Duration::from_secs(10)).await;
        let Some(entry) = *shared.entry.borrow() else {
            continue;
        };
        let reports = operator.reports().await;
        if reports.len() == 3 && reports.iter().all(|(_, it)| it.is_online) {
            break;
        }
        let mut skipped = Vec::new();
        for (peer, report) in &reports {
            let network = &operator.network;
            let skip = |entry| {
                network
                    .admin()
                    .operate(*peer, report.group, Operation::Skip(entry))
            };
            let refused = Err(OperationRefused::NotPoisoned.into());
            assert_eq!(skip(Cursor::ZERO).await, refused);
            if report.role == Role::Stopped {
                skip(entry).await?;
                skipped.push(operator.names.borrow()[peer]);
            } else {
                assert_eq!(skip(entry).await, refused);
            }
        }
        rounds.push(skipped.len());
        *shared.to_restart.borrow_mut() = skipped;
    }
    // The third member learns that the entry is committed only after the others have restarted.
    assert_eq!(rounds, [2, 1]);
    *shared.is_recovered.borrow_mut() = true;
    std::future::pending().await
}

#[cfg(feature = "long")]
#[test]
fn poisoned_group_resumes_after_all_members_skip_entry() {
    let shared = PoisonedState::default();
    let mut simulation = Simulation::new(3).duration(Duration::from_secs(120));
    for name in HOSTS {
        let shared = shared.clone();
        simulation = simulation.service_with(
            name,
            |builder| {
                let builder = builder.with_data_dir("data");
                builder.with_operators([operator_key().peer_id()])
            },
            move |network| add(network, name, shared.clone()),
        );
    }
    let for_operator = shared.clone();
    let for_script = shared.clone();
    simulation
        .service_with(
            "operator",
            |builder| builder.with_secret_key(operator_key()),
            move |network| skip(network, for_operator.clone()),
        )
        .script(move |control| {
            let shared = for_script.clone();
            async move {
                let is_done = || shared.sum.borrow().is_some();
                while !is_done() {
                    let has_work = || is_done() || !shared.to_restart.borrow().is_empty();
                    control.wait_until(has_work).await;
                    for host in shared.to_restart.take() {
                        control.crash(host);
                        control.restart(host);
                    }
                }
            }
        })
        .run()
        .expect("the group should resume");
    assert_eq!(*shared.sum.borrow(), Some(34));
}

/// Backup and restore must also work for a stateless group.
#[test]
fn stateless_group_supports_backup_and_restore() {
    let simulation = Simulation::new(4).host("a", |network| async move {
        let group = network.groups().with_key(GroupKey::from_bytes([7; 32]));
        let group = group.with_state_machine(NoOp::default()).join().await?;
        group.when().online().await?;
        let mut backup = Vec::new();
        network.admin().backup(group.id(), &mut backup).await?;
        network
            .admin()
            .restore(group.id(), Backup::open(&backup[..]).await?)
            .await?;
        Ok(())
    });
    simulation.run().expect("the backup should be restored");
}
