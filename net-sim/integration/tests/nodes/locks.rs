//! Locks are fair, are released at shutdown, scale, and survive a suspend and a restore.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::try_join_all;
use smalti_core::Network;
use smalti_core::admin::Backup;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::Storage;
use smalti_core::leases::{Lease, Leases};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOSTS: [&str; 3] = ["a", "b", "c"];

type SharedValue<T> = Arc<Mutex<T>>;

/// Runs `app` on three durable hosts, with their index, their locks and a shared value.
fn cluster<T: Default + 'static, F: Future<Output = AppResult> + 'static>(
    app: fn(Network, usize, Leases<u32, String>, SharedValue<T>) -> F,
) -> (Simulation, SharedValue<T>) {
    let mut simulation = Simulation::new(0).without_tokio_timers();
    let shared = Arc::<Mutex<T>>::default();
    for (host, name) in HOSTS.into_iter().enumerate() {
        let shared = shared.clone();
        simulation = simulation.service_with(
            name,
            |node| node.with_data_dir("data"),
            move |network| {
                let shared = shared.clone();
                let durable = CollectionConfig::default().with_storage(Storage::Durable);
                async move {
                    let locks = Leases::builder(&network, "locks")
                        .with_config(durable)
                        .online_writer()
                        .await?;
                    app(network, host, locks.clone(), shared).await?;
                    std::future::pending().await
                }
            },
        );
    }
    (simulation, shared)
}

async fn lock(locks: &Leases<u32, String>) -> Lease<u32, String> {
    locks.acquire(0, String::new()).await.unwrap()
}

#[cfg(feature = "long")]
#[test]
fn competing_nodes_get_equal_turns() {
    let (simulation, turns) = cluster::<[u32; 3], _>(|_, host, locks, turns| async move {
        sleep(5 * SECOND).await;
        loop {
            let lease = lock(&locks).await;
            turns.lock().unwrap()[host] += 1;
            sleep(SECOND / 10).await;
            lease.release().await;
        }
    });
    simulation.duration(30 * SECOND).run().unwrap();
    let turns = *turns.lock().unwrap();
    println!("turns: {turns:?}");
    assert!(
        turns
            .iter()
            .all(|it| *it > 30 && it.abs_diff(turns[0]) * 10 <= turns[0]),
        "{turns:?}"
    );
}

#[test]
fn a_shutdown_passes_the_lock_to_the_next_waiter_that_is_left() {
    let (simulation, first) = cluster::<(Option<Lease<u32, String>>, bool), _>(
        |network, host, locks, shared| async move {
            sleep((3 + host as u32) * SECOND).await;
            if host == 0 {
                let lease = lock(&locks).await;
                shared.lock().unwrap().0 = Some(lease);
                sleep(5 * SECOND).await;
                network.shutdown().await;
            } else if host == 1 {
                assert!(timeout(2 * SECOND, lock(&locks)).await.is_none());
            } else {
                let _lease = timeout(4 * SECOND, lock(&locks)).await.unwrap();
                let mut shared = shared.lock().unwrap();
                shared.1 = !shared.0.take().unwrap().is_held();
            }
            Ok(())
        },
    );
    simulation.duration(15 * SECOND).run().unwrap();
    assert!(first.lock().unwrap().1);
}

#[cfg(feature = "long")]
#[test]
fn a_suspended_holder_knows_that_it_has_lost_the_lease() {
    let (simulation, taken) = cluster::<bool, _>(|_, host, locks, is_taken_over| async move {
        sleep(if host == 2 { SECOND } else { 3 * SECOND }).await;
        let lease = lock(&locks).await;
        *is_taken_over.lock().unwrap() |= host != 2;
        while lease.is_held() {
            assert!(
                host != 2 || !*is_taken_over.lock().unwrap(),
                "two nodes hold the lease"
            );
            sleep(SECOND / 100).await;
        }
        Ok(())
    });
    let simulation = simulation.script(async |control| {
        control.sleep(8 * SECOND).await;
        control.pause("c");
        control.drift("c", -500_000);
        control.sleep(14 * SECOND).await;
        control.drift("c", 0);
        control.jump("c", 7_000_000);
        control.resume("c");
        control.sleep(SECOND).await;
    });
    simulation.run().unwrap();
    assert!(*taken.lock().unwrap());
}

#[cfg(feature = "long")]
#[test]
fn more_than_8_mib_of_leases_expire_after_a_full_restart() {
    let (simulation, shared) = cluster::<(bool, usize), _>(|_, host, locks, shared| async move {
        if host == 2 && !shared.lock().unwrap().0 {
            let requests = (0..150).map(|key| locks.acquire(key, "x".repeat(64 << 10)));
            let _held = try_join_all(requests).await?;
            *shared.lock().unwrap() = (true, 150);
            return std::future::pending().await;
        }
        if host != 2 {
            return Ok(());
        }
        loop {
            shared.lock().unwrap().1 = (0..150).filter(|key| locks.get(key).is_some()).count();
            locks.when().updated().await?;
        }
    });
    let simulation = simulation
        .with_production_settings()
        .script(move |control| {
            let shared = shared.clone();
            async move {
                control.wait_until(|| shared.lock().unwrap().0).await;
                control.crash(HOSTS);
                control.restart(HOSTS);
                control.sleep(9 * SECOND).await;
                assert_eq!(shared.lock().unwrap().1, 150);
                control
                    .eventually(15 * SECOND, "all expire", || shared.lock().unwrap().1 == 0)
                    .await;
            }
        });
    simulation.run().unwrap();
}

#[test]
fn released_keys_occupy_no_space() {
    let simulation = Simulation::new(0)
        .without_tokio_timers()
        .host("shop", async |network| {
            let locks = Leases::<String>::builder(&network, "orders")
                .online_writer()
                .await?;
            locks.when().online().await?;
            assert!(locks.status().is_leader());
            let order = async |number: u32| locks.lock(format!("{number:036}")).await.map(drop);
            try_join_all((0..1_000).map(order)).await?;
            sleep(SECOND).await;
            let mut backup = Vec::new();
            network
                .admin()
                .backup(network.groups().joined()[0], &mut backup)
                .await?;
            assert!(backup.len() < 1_000, "{}", backup.len());
            Ok(())
        });
    simulation.run().unwrap();
}

#[test]
fn a_restore_changes_no_holder_and_lowers_no_token() {
    let (simulation, tokens) = cluster::<Vec<u64>, _>(|network, host, locks, tokens| async move {
        if host == 0 {
            let group = network.groups().joined()[0];
            let mut backup = Vec::new();
            network.admin().backup(group, &mut backup).await?;
            sleep(8 * SECOND).await;
            network
                .admin()
                .restore(group, Backup::open(&backup[..]).await?)
                .await?;
            assert!(locks.try_acquire(0, String::new()).await?.is_none());
        }
        if host < 2 {
            sleep(3 * SECOND).await;
            let lease = lock(&locks).await;
            tokens.lock().unwrap().push(lease.token());
            sleep(10 * SECOND).await;
            assert!(lease.is_held());
        }
        Ok(())
    });
    let simulation = simulation.script(async |control| {
        control.jump("b", 60_000_000);
        control.sleep(20 * SECOND).await;
    });
    simulation.run().unwrap();
    let tokens = tokens.lock().unwrap();
    assert!(tokens.len() == 2 && tokens[0] < tokens[1], "{tokens:?}");
}

#[test]
fn tokens_start_at_the_configured_minimum() {
    let simulation = Simulation::new(0).host("alone", async |network| {
        let locks = Leases::<u8>::builder(&network, "locks")
            .with_min_token(1 << 60)
            .online_writer()
            .await?;
        assert_eq!(locks.lock(0).await?.token(), 1 << 60);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn leaving_releases_the_lock_and_gives_up_the_vote() {
    let (simulation, voters) = cluster::<usize, _>(|_, host, locks, voters| async move {
        sleep((3 + host as u32) * SECOND).await;
        if host == 0 {
            let lease = lock(&locks).await;
            sleep(3 * SECOND).await;
            locks.leave().await?;
            assert!(!lease.is_held());
            assert!(locks.try_acquire(1, String::new()).await.is_err());
        } else if host == 1 {
            // The lease has a TTL of 10 s, so acquiring the lock within 4 s shows that it was
            // released rather than expired.
            let _lease = timeout(4 * SECOND, lock(&locks)).await.unwrap();
            sleep(3 * SECOND).await;
            *voters.lock().unwrap() = locks.status().voters.len();
        }
        Ok(())
    });
    simulation.duration(15 * SECOND).run().unwrap();
    assert!((1..=2).contains(&*voters.lock().unwrap()));
}
