//! Tests the resolution of a split brain between two generations of a collection.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::collections::{MapChange, MapWriter, Version};
use smalti_core::groups::{GenerationChangeCause, GroupEvent};
use smalti_sim::{AppResult, Control, Simulation};
use tokio::time::{sleep, timeout};

use crate::collections::{Numbers, keep_open};

const ID: StoreId = unique_id!("map that is founded twice");
/// The start of the key range for the writes that follow the initial keys.
const AFTER: u32 = 100;

/// Partitions "a" from the other hosts, and lets "a" create the older generation. `done` counts
/// the writers that have finished.
async fn split(control: &Control, others: &[&'static str], done: &Cell<u32>) {
    control.partition("a", others.to_vec());
    control.pause(others.to_vec());
    control.wait_until(|| done.get() == 1).await;
    control.resume(others.to_vec());
    control.wait_until(|| done.get() == 2).await;
}

/// Waits until the generation of `map` has lost a conflict, and then keeps the other generation.
async fn discard_once_sealed(map: &MapWriter<u32, u32>) -> AppResult {
    loop {
        if let Some(conflict) = map.status().conflict {
            return Ok(map.resolve(conflict.active)?);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Writes `keys` keys with `value`, and then increments `done`.
async fn write(network: Network, keys: u32, value: u32, done: Rc<Cell<u32>>) -> AppResult {
    let map = Numbers::builder(&network, ID).online_writer().await?;
    for key in 0..keys {
        map.insert(key, value).await?;
    }
    done.set(done.get() + 1);
    let mut events = map.events();
    if keys <= 2 {
        discard_once_sealed(&map).await?;
    }
    loop {
        if keys > 2 {
            // Keep writing, so that the change feed has new entries.
            map.insert(AFTER + map.len() as u32, value).await?;
            sleep(Duration::from_millis(200)).await;
        } else if let Some(Ok(GroupEvent::GenerationChanged(change))) = events.recv().await {
            let lost = change
                .contents::<Numbers>()?
                .ok_or("nothing was discarded")?;
            assert!(lost.iter().eq([(&0, &value), (&1, &value)]));
            return keep_open(map).await;
        }
    }
}

/// Follows the change feed while the node switches from the discarded generation to the surviving
/// one. Reading begins at the start of the discarded generation.
async fn follow(network: Network) -> AppResult {
    let map = Numbers::builder(&network, ID).online_reader().await?;
    let mut changes = map.watch(None);
    let mut at = None::<Version>;
    let mut received = Vec::new();
    let lagged = loop {
        match changes.next().await.ok_or("the map has stopped")? {
            Ok(changed) => {
                let version = changed.version;
                assert!(at.is_none_or(|at| {
                    at.generation == version.generation && at.index < version.index
                }));
                at = Some(version);
                received.extend(changed.changes);
            }
            Err(lagged) => break lagged,
        }
    };
    assert_eq!(received, [0, 1].map(|key| MapChange::Inserted(key, 2)));
    let lost = at.ok_or("no change was received")?;
    let mut at = lagged.version;
    assert_ne!(at.generation, lost.generation);
    let mut followed =
        BTreeMap::from_iter(lagged.contents.into_iter().map(|change| match change {
            MapChange::Inserted(key, value) => (key, value),
            other => panic!("the contents include {other:?}"),
        }));
    assert!(followed.values().all(|value| *value == 1), "{followed:?}");
    let has_enough = |followed: &BTreeMap<u32, u32>| followed.range(AFTER..).count() >= 5;
    while !has_enough(&followed) || map.version() != Some(at) {
        let changed = changes.next().await.ok_or("the map has stopped")??;
        assert_eq!(changed.version.generation, at.generation);
        assert!(changed.version.index > at.index);
        at = changed.version;
        for change in changed.changes {
            let MapChange::Inserted(key, value) = change else {
                return Err("expected only insertions".into());
            };
            followed.insert(key, value);
        }
    }
    assert!(map.iter().eq(followed));
    // A version of the discarded generation has no meaning in the surviving one.
    let mut again = map.watch(lost);
    let lagged = again.next().await.ok_or("the map has stopped")?;
    let lagged = lagged.expect_err("the feed should lag across a generation change");
    assert_eq!(lagged.version.generation, at.generation);
    let reached = timeout(Duration::from_secs(5), map.when().reaches(lost)).await;
    assert!(
        reached.is_err(),
        "a discarded version must never be reached"
    );
    Ok(())
}

#[test]
fn change_feed_lags_and_continues_in_surviving_generation() {
    let done: Rc<Cell<u32>> = Rc::default();
    let writer = |keys, value| {
        let done = done.clone();
        move |network| write(network, keys, value, done.clone())
    };
    let simulation = Simulation::new(151)
        .without_bootstrap()
        .service("a", writer(5, 1))
        .service("c", writer(2, 2))
        .host("d", follow);
    let simulation = simulation.script(move |control| {
        let done = done.clone();
        async move {
            split(&control, &["c", "d"], &done).await;
            // Let the reader catch up with the writes on its side of the partition.
            control.sleep(Duration::from_secs(10)).await;
            control.repair_all();
        }
    });
    simulation.run().unwrap();
}

/// Writes entries on the side of the partition whose generation will be discarded, and reapplies
/// them after the partition heals.
async fn reapply(network: Network, done: Rc<Cell<u32>>) -> AppResult {
    let map = Numbers::builder(&network, ID).online_writer().await?;
    map.extend([(0, 1), (1, 2), (AFTER, 2)]).await?;
    let changed = map.when().generation_changed();
    done.set(done.get() + 1);
    discard_once_sealed(&map).await?;
    changed.await?;
    let changes = map.take_generation_changes();
    let [change] = &changes[..] else {
        return Err(format!("{changes:?}").into());
    };
    assert!(matches!(
        change.cause,
        GenerationChangeCause::SplitBrain { .. }
    ));
    let discarded: Numbers = change.contents()?.ok_or("nothing was discarded")?;
    assert!(
        discarded
            .clone()
            .into_iter()
            .eq([(0, 1), (1, 2), (AFTER, 2)])
    );
    for (key, value) in discarded {
        let exchanged = map.compare_exchange(key, None, Some(value)).await?;
        assert_eq!(exchanged.is_ok(), key == AFTER);
    }
    keep_open(map).await
}

#[test]
fn discarded_entries_can_be_written_again() {
    let done: Rc<Cell<u32>> = Rc::default();
    let has_all: Rc<Cell<bool>> = Rc::default();
    let written = done.clone();
    let seen = has_all.clone();
    let simulation = Simulation::new(152)
        .without_bootstrap()
        .service("a", move |network| {
            let done = written.clone();
            let has_all = seen.clone();
            async move {
                let map = Numbers::builder(&network, ID).online_writer().await?;
                for key in 0..5 {
                    map.insert(key, 1).await?;
                }
                done.set(done.get() + 1);
                while map.get(&AFTER).is_none() {
                    sleep(Duration::from_millis(100)).await;
                }
                assert!(
                    map.iter()
                        .eq((0..5).map(|key| (key, 1)).chain([(AFTER, 2)]))
                );
                has_all.set(true);
                keep_open(map).await
            }
        })
        .service("c", {
            let done = done.clone();
            move |network| reapply(network, done.clone())
        });
    let simulation = simulation.script(move |control| {
        let done = done.clone();
        let has_all = has_all.clone();
        async move {
            split(&control, &["c"], &done).await;
            control.repair_all();
            control.wait_until(|| has_all.get()).await;
        }
    });
    simulation.run().unwrap();
}
