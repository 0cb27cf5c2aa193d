//! Tests the TTLs of a map, and watches of its keys.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::admin::Backup;
use smalti_core::collections::{CollectionConfig, MapChange, MapWriter};
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::{AppResult, Control, Simulation, check, sleep};

use crate::collections::{Numbers, keep_open};

const HOSTS: [&str; 3] = ["a", "b", "c"];
/// The host that opens the map only when the script requests it.
const LATE: &str = "late";

fn in_memory() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::InMemory)
}

const SECOND: Duration = Duration::from_secs(1);
const TTL: Duration = Duration::from_secs(20);
/// The time after a deadline by which all members must have removed the key.
const DELAY_MAX: Duration = Duration::from_secs(3);

/// The key that has a TTL.
const EXPIRING: u32 = 1;
/// The key that has no TTL.
const PERMANENT: u32 = 2;

type OpenReplica = (Network, MapWriter<u32, u32>);

/// The script's view of the hosts that are online.
#[derive(Clone, Default)]
struct Replicas {
    open: Rc<RefCell<BTreeMap<&'static str, OpenReplica>>>,
    is_late_joining: Rc<Cell<bool>>,
}

impl Replicas {
    fn map(&self, name: &str) -> MapWriter<u32, u32> {
        self.open.borrow()[name].1.clone()
    }

    /// Returns the number of replicas that meet the condition.
    fn count(&self, holds: impl Fn(&MapWriter<u32, u32>) -> bool) -> usize {
        let open = self.open.borrow();
        open.values().filter(|(_, map)| holds(map)).count()
    }

    fn leader(&self) -> &'static str {
        let leads = |name: &&str| self.map(name).status().is_leader();
        HOSTS.into_iter().find(leads).expect("a host leads")
    }

    fn crash(&self, control: &Control, name: &str) {
        control.crash(name);
        self.open.borrow_mut().remove(name);
    }

    /// Inserts both keys once all hosts vote, and returns the earliest permitted time of expiry.
    async fn insert(&self, control: &Control) -> Duration {
        let has_formed = || self.count(|map| map.status().voters.len() == 3) == 3;
        control.wait_until(has_formed).await;
        let map = self.map("b");
        map.insert(PERMANENT, 0).await.expect("the map is online");
        let due = control.elapsed() + TTL;
        let inserted = map.insert_with_ttl(EXPIRING, 0, TTL).await;
        inserted.expect("the map is online");
        due
    }

    /// Checks that `members` replicas have the key until `due`, and remove it within `delay`.
    async fn assert_expiry(
        &self,
        control: &Control,
        members: usize,
        due: Duration,
        delay: Duration,
    ) {
        let holders = |key: u32| self.count(|map| map.contains_key(&key));
        let has_arrived = || holders(EXPIRING) == members;
        let left = due.saturating_sub(control.elapsed());
        control
            .eventually(left, "all members have the key", has_arrived)
            .await;
        control.wait_until(|| holders(EXPIRING) < members).await;
        assert!(control.elapsed() >= due, "the key has expired early");
        control.wait_until(|| holders(EXPIRING) == 0).await;
        assert!(control.elapsed() <= due + delay, "the key has expired late");
        assert_eq!(holders(PERMANENT), members);
    }
}

async fn host(
    network: Network,
    name: &'static str,
    config: CollectionConfig,
    replicas: Replicas,
) -> AppResult {
    while name == LATE && !replicas.is_late_joining.get() {
        sleep(SECOND / 10).await;
    }
    let builder = Numbers::builder(&network, "tokens").with_config(config);
    let map = builder.online_writer().await?;
    replicas
        .open
        .borrow_mut()
        .insert(name, (network, map.clone()));
    keep_open(map).await
}

fn run<F>(
    config: fn() -> CollectionConfig,
    script: impl Fn(Control, Replicas) -> F + Copy + Sync + 'static,
) where
    F: Future<Output = ()> + 'static,
{
    check(2, move |seed| {
        let replicas = Replicas::default();
        let mut simulation = Simulation::new(seed).duration(180 * SECOND);
        for name in HOSTS.into_iter().chain([LATE]) {
            let replicas = replicas.clone();
            simulation = simulation.service_with(
                name,
                |builder| builder.with_data_dir("data"),
                move |network| host(network, name, config(), replicas.clone()),
            );
        }
        simulation.script(move |control| {
            // Reset the shared state, because the first seed runs twice.
            replicas.open.borrow_mut().clear();
            replicas.is_late_joining.set(false);
            script(control, replicas.clone())
        })
    });
}

#[test]
fn key_expires_at_all_members_and_never_early() {
    run(in_memory, |control, replicas| async move {
        let due = replicas.insert(&control).await;
        replicas.assert_expiry(&control, 3, due, DELAY_MAX).await;
    });
}

#[cfg(feature = "long")]
#[test]
fn failover_does_not_restart_the_ttl() {
    run(in_memory, |control, replicas| async move {
        let due = replicas.insert(&control).await;
        control.sleep(5 * SECOND).await;
        replicas.crash(&control, replicas.leader());
        replicas.assert_expiry(&control, 2, due, DELAY_MAX).await;
    });
}

#[cfg(feature = "long")]
#[test]
fn wall_clock_of_the_leader_does_not_affect_expiry() {
    const YEAR_MICROS: i64 = 365 * 24 * 3_600 * 1_000_000;
    for jump in [YEAR_MICROS, -YEAR_MICROS] {
        run(in_memory, move |control, replicas| async move {
            let due = replicas.insert(&control).await;
            let leader = replicas.leader();
            control.jump(leader, jump);
            control.sleep(SECOND).await;
            // This write carries the wrong time into the log.
            replicas.map(leader).insert(PERMANENT, 1).await.unwrap();
            replicas.assert_expiry(&control, 3, due, DELAY_MAX).await;
        });
    }
}

#[cfg(feature = "long")]
#[test]
fn member_that_installs_a_snapshot_expires_the_key() {
    let config = || {
        let consensus = ConsensusConfig::default()
            .with_snapshot_interval(32)
            .with_log_window(8);
        in_memory().with_consensus_config(consensus)
    };
    run(config, |control, replicas| async move {
        let due = replicas.insert(&control).await;
        let map = replicas.map(replicas.leader());
        for value in 0..80 {
            map.insert(PERMANENT, value).await.unwrap();
        }
        replicas.is_late_joining.set(true);
        control.wait_until(|| replicas.count(|_| true) == 4).await;
        let first = replicas.map(LATE).watch(None).next().await;
        assert!(matches!(first, Some(Err(_))), "no snapshot was installed");
        replicas.assert_expiry(&control, 4, due, DELAY_MAX).await;
    });
}

#[cfg(feature = "long")]
#[test]
fn ttl_of_a_durable_map_pauses_while_all_members_are_down() {
    let config = || CollectionConfig::default().with_storage(Storage::Durable);
    run(config, |control, replicas| async move {
        let due = replicas.insert(&control).await;
        control.sleep(10 * SECOND).await;
        // This write records the elapsed time in the log.
        replicas.map("a").insert(PERMANENT, 1).await.unwrap();
        for name in HOSTS {
            replicas.crash(&control, name);
        }
        let downtime = 2 * TTL;
        control.sleep(downtime).await;
        control.restart(HOSTS);
        // The delay includes the restart, but is too short for a TTL that has started again.
        replicas
            .assert_expiry(&control, 3, due + downtime, 9 * SECOND)
            .await;
    });
}

#[cfg(feature = "long")]
#[test]
fn restored_key_has_the_ttl_that_remained_in_the_backup() {
    run(in_memory, |control, replicas| async move {
        let due = replicas.insert(&control).await;
        control.sleep(10 * SECOND).await;
        // This write records the elapsed time in the log.
        replicas.map("a").insert(PERMANENT, 1).await.unwrap();
        let node = replicas.open.borrow()["a"].0.clone();
        let group = node.groups().joined()[0];
        let mut backup = Vec::new();
        node.admin().backup(group, &mut backup).await.unwrap();
        let left = due - control.elapsed();
        replicas.assert_expiry(&control, 3, due, DELAY_MAX).await;
        let due = control.elapsed() + left;
        node.admin()
            .restore(group, Backup::open(&backup[..]).await.unwrap())
            .await
            .unwrap();
        replicas.assert_expiry(&control, 3, due, DELAY_MAX).await;
    });
}

#[test]
fn watches_yield_the_changes_of_their_keys_after_a_version() {
    use MapChange::{Cleared, Inserted, Removed};

    let simulation = Simulation::new(171).host("a", |network| async move {
        let map = Numbers::builder(&network, "tokens").online_writer().await?;
        let since = map.insert(2, 0).await?.version;
        map.extend([(1, 1), (2, 1), (3, 1), (4, 1)]).await?;
        map.clear().await?;
        map.insert_with_ttl(2, 2, SECOND).await?;
        let shared = [Cleared, Inserted(2, 2), Removed(2)];
        let table = [
            (map.watch_key(2, since), vec![Inserted(2, 1)]),
            (map.watch_key(2, None), vec![Inserted(2, 0), Inserted(2, 1)]),
            (
                map.watch_range(2..4, since),
                vec![Inserted(2, 1), Inserted(3, 1)],
            ),
            (
                map.watch_range(..=2, since),
                vec![Inserted(1, 1), Inserted(2, 1)],
            ),
        ];
        for (mut watch, first) in table {
            let expected = [&first[..], &shared].concat();
            let mut received = Vec::new();
            while received.len() < expected.len() {
                let changed = watch.next().await.ok_or("the map has stopped")??;
                received.extend(changed.changes);
            }
            assert_eq!(received, expected);
        }
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn changes_of_other_keys_do_not_lag_a_watch() {
    let simulation = Simulation::new(172).host("a", |network| async move {
        let map = Numbers::builder(&network, "tokens").online_writer().await?;
        let since = map.insert(1, 0).await?.version;
        let mut waiting = map.watch_key(1, since);
        let mut idle = map.watch_key(1, since);
        let write = async {
            // Each write fills the whole history.
            for _ in 0..2 {
                map.extend((0..16_384).map(|value| (2, value))).await?;
            }
            map.insert(1, 1).await
        };
        let (changed, written) = futures_util::future::join(waiting.next(), write).await;
        let changed = changed.ok_or("the map has stopped")??;
        assert_eq!(changed.changes, [MapChange::Inserted(1, 1)]);
        assert_eq!(changed.version, written?.version);
        assert_eq!(idle.next().await, Some(Ok(changed)));
        Ok(())
    });
    simulation.run().unwrap();
}
