//! Tests a replicated map.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::ErrorKind;
use smalti_core::collections::{CollectionConfig, Map, MapChange};
use smalti_core::groups::{ConsensusConfig, Index};
use smalti_core::internal::InternalSettings;
use smalti_sim::Simulation;
use tokio::time::sleep;

use crate::collections::keep_open;

const ID: StoreId = unique_id!("map of the tests");
const WRITERS: [&str; 3] = ["a", "b", "c"];
const KEYS: u64 = 20;

type NumbersByName = Map<String, u64>;

/// The contents that readers observed at each log index.
type Seen = Rc<RefCell<BTreeMap<Index, Vec<(String, u64)>>>>;

fn key(host: &str, number: u64) -> String {
    format!("{host} {number:02}")
}

/// Returns all entries that `hosts` write, sorted by key.
fn expected(hosts: &[&str]) -> Vec<(String, u64)> {
    let of_host = |host: &&str| {
        (0..KEYS)
            .map(|number| (key(host, number), number))
            .collect()
    };
    let mut all: Vec<_> = hosts.iter().flat_map::<Vec<_>, _>(of_host).collect();
    all.sort();
    all
}

#[cfg(feature = "long")]
#[test]
fn readers_observe_all_writes_in_same_order() {
    let mut simulation = Simulation::new(101);
    // All readers must observe the same contents at each index.
    let seen: Seen = Rc::default();
    for name in WRITERS {
        simulation = simulation.service(name, move |network| async move {
            let map = NumbersByName::builder(&network, ID).online_writer().await?;
            for number in 0..KEYS {
                let written = map.insert(key(name, number), number).await?;
                assert_eq!(written.output, None);
                // A completed write is visible locally.
                assert_eq!(map.get(&key(name, number)), Some(number));
                map.when().reaches(written).await?;
            }
            keep_open(map).await
        });
    }
    for name in ["reader 1", "reader 2"] {
        let seen = seen.clone();
        simulation = simulation.host(name, move |network| {
            let seen = seen.clone();
            async move {
                let map = NumbersByName::builder(&network, ID).online_reader().await?;
                let mut updated = map.when().updated();
                loop {
                    let view = map.view();
                    let entries: Vec<_> = view.contents().into_iter().collect();
                    if let Some(version) = view.version() {
                        let mut seen = seen.borrow_mut();
                        let first = seen.entry(version.index).or_insert_with(|| entries.clone());
                        assert_eq!(*first, entries, "at {version:?}");
                    }
                    if entries.len() == WRITERS.len() * KEYS as usize {
                        break;
                    }
                    (&mut updated).await?;
                }
                assert!(map.iter().eq(expected(&WRITERS)));
                assert!(map.keys().eq(map.view().keys().cloned()));
                assert!(map.values().eq(map.view().values().copied()));
                assert!(map.strong().await?.iter().eq(map.view().iter()));
                assert!(map.contains_key("a 00") && !map.is_empty());
                let status = map.status();
                assert!(
                    !status.voters.contains(&network.local().id()),
                    "readers have no vote"
                );
                Ok(())
            }
        });
    }
    simulation.run_twice().unwrap();
}

#[test]
fn map_operations_return_their_results() {
    let simulation = Simulation::new(105).host("a", |network| async move {
        let map = Map::<u32, u32>::builder(&network, ID)
            .online_writer()
            .await?;
        assert_eq!(*map.insert(1, 10).await?, None);
        assert_eq!(*map.insert(1, 11).await?, Some(10));
        assert_eq!(*map.extend([(1, 12), (2, 20), (3, 30), (3, 31)]).await?, 2);
        let exchange = map.compare_exchange(1, Some(10), Some(13)).await?;
        assert_eq!(exchange.err().map(|it| it.output), Some(Some(12)));
        let exchange = map.compare_exchange(1, Some(12), None).await?;
        assert_eq!(exchange.ok().map(|it| it.output), Some(Some(12)));
        let exchange = map.compare_exchange(1, None, Some(14)).await?;
        assert_eq!(exchange.ok().map(|it| it.output), Some(None));
        assert!(map.iter().eq([(1, 14), (2, 20), (3, 31)]));
        assert_eq!(*map.remove(2).await?, Some(20));
        assert_eq!(*map.remove(2).await?, None);
        assert_eq!(*map.remove_many([2, 3, 4]).await?, 1);
        assert_eq!(map.len(), 1);
        assert_eq!(*map.clear().await?, 1);
        assert!(map.is_empty());
        Ok(())
    });
    simulation.run().unwrap();
}

#[cfg(feature = "long")]
#[test]
fn map_survives_leader_crash_without_losing_writes() {
    let acknowledged = Rc::new(RefCell::new(BTreeMap::new()));
    let mut simulation = Simulation::new(102);
    let leaders: Rc<RefCell<BTreeMap<&str, bool>>> = Rc::default();
    for name in WRITERS {
        let acknowledged = acknowledged.clone();
        let leaders = leaders.clone();
        simulation = simulation.service(name, move |network| {
            let acknowledged = acknowledged.clone();
            let leaders = leaders.clone();
            async move {
                let map = NumbersByName::builder(&network, ID).online_writer().await?;
                for number in 0.. {
                    map.insert(key(name, number), number).await?;
                    acknowledged.borrow_mut().insert(key(name, number), number);
                    leaders.borrow_mut().insert(name, map.status().is_leader());
                    sleep(Duration::from_millis(50)).await;
                }
                Ok(())
            }
        });
    }
    let seen = acknowledged.clone();
    simulation = simulation.host("reader", move |network| {
        let seen = seen.clone();
        async move {
            let map = NumbersByName::builder(&network, ID).online_reader().await?;
            while seen.borrow().len() < 600 {
                sleep(Duration::from_millis(100)).await;
            }
            let before = seen.borrow().clone();
            let strong = map.strong().await?;
            assert!(
                before
                    .iter()
                    .all(|(key, value)| strong.get(key) == Some(value))
            );
            Ok(())
        }
    });
    let simulation = simulation.script(move |control| {
        let acknowledged = acknowledged.clone();
        let leaders = leaders.clone();
        async move {
            control
                .wait_until(|| acknowledged.borrow().len() >= 200)
                .await;
            let leaders = leaders.borrow();
            let leader = leaders
                .iter()
                .find(|(_, leads)| **leads)
                .map(|(name, _)| *name);
            control.crash(leader.expect("a leader accepted the writes"));
        }
    });
    simulation.run().unwrap();
}

#[cfg(feature = "long")]
#[test]
fn late_joiner_receives_snapshot_while_writes_continue() {
    // Retain so little of the log that a late joiner needs a snapshot.
    let config = || {
        let consensus = ConsensusConfig::default()
            .with_snapshot_interval(32)
            .with_log_window(8);
        CollectionConfig::default().with_consensus_config(consensus)
    };
    let mut simulation = Simulation::new(103);
    for name in WRITERS {
        simulation = simulation.service(name, move |network| async move {
            let map = Map::<u64, [u64; 32]>::builder(&network, ID)
                .with_config(config())
                .writer()
                .await?;
            map.online().await?;
            if name == "a" {
                for first in (0..5_000).step_by(100) {
                    map.extend((first..first + 100).map(|number| (number, [number; 32])))
                        .await?;
                }
                for number in 5_000.. {
                    map.insert(number, [number; 32]).await?;
                    sleep(Duration::from_millis(20)).await;
                }
            }
            keep_open(map).await
        });
    }
    let simulation = simulation.host("late", move |network| async move {
        sleep(Duration::from_secs(20)).await;
        let map = Map::<u64, [u64; 32]>::builder(&network, ID)
            .with_config(config())
            .online_reader()
            .await?;
        // A feed that starts at the current version misses no later change.
        let mut changes = map.watch(map.version());
        let changed = changes.next().await.ok_or("the map has stopped")??;
        assert!(matches!(changed.changes[0], MapChange::Inserted(number, _) if number > 5_000));
        let strong = map.strong().await?;
        assert!(strong.len() > 5_000, "{}", strong.len());
        assert!(
            map.iter()
                .zip(0..)
                .all(|((key, value), number)| { (key, value) == (number, [number; 32]) })
        );
        let log = map.status().log();
        let applied = map.status().applied;
        assert!(
            !log.contains(&Index(1)) && log.contains(&applied),
            "{log:?}"
        );
        // Entries restored from the snapshot are not reported as changes.
        let mut changes = map.watch(None);
        let lagged = changes
            .next()
            .await
            .ok_or("the map has stopped")?
            .unwrap_err();
        assert!(lagged.contents.len() > 5_000);
        let changed = changes.next().await.ok_or("the map has stopped")??;
        assert!(changed.version.index > lagged.version.index);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn collection_has_one_replica_per_node_and_stops_on_leave() {
    let simulation = Simulation::new(104).host("a", |network| async move {
        let map = NumbersByName::builder(&network, ID).online_writer().await?;
        let again = NumbersByName::reader(&network, ID).await?;
        // A different ID or collection type identifies a different collection.
        let other = NumbersByName::builder(&network, "another")
            .online_writer()
            .await?;
        other.insert("x".to_owned(), 1).await?;
        assert!(map.is_empty());
        map.insert("y".to_owned(), 1).await?;
        assert_eq!(again.len(), 1);
        map.leave().await?;
        let error = map.insert("z".to_owned(), 2).await.unwrap_err();
        let mut batch = error.into_batch().expect("an unsent batch is returned");
        batch.insert("w".to_owned(), 3);
        let written = other.commit(batch).await?;
        assert!(other.keys().eq(["w", "x", "z"].map(str::to_owned)));
        assert_eq!(other.version(), Some(written.version));
        assert_eq!(map.online().await.unwrap_err().kind(), ErrorKind::Stopped);
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn range_iterates_over_a_snapshot_from_both_ends() {
    let simulation = Simulation::new(1).host("a", |network| async move {
        let map = crate::collections::Numbers::writer(&network, "map").await?;
        map.extend((0..10).map(|key| (key, 10 * key))).await?;
        assert!(map.range(8..).eq([(8, 80), (9, 90)]));
        assert_eq!(map.range(3..3).next(), None);

        let mut range = map.range(2..=4);
        map.clear().await?;
        assert_eq!(range.next(), Some((2, 20)));
        assert_eq!(range.next_back(), Some((4, 40)));
        assert_eq!(range.next(), Some((3, 30)));
        assert_eq!((range.next(), range.next_back()), (None, None));
        Ok(())
    });
    simulation.run().unwrap();
}
