//! Tests the change feed of a collection.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use smalti_base::id::StoreId;
use smalti_base::unique_id;
use smalti_core::collections::{Map, MapChange};
use smalti_sim::Simulation;

use crate::collections::{Numbers, keep_open};

const ID: StoreId = unique_id!("followed map of the tests");

fn follow(map: &mut BTreeMap<u32, u32>, change: &MapChange<u32, u32>) {
    match change {
        MapChange::Inserted(key, value) => drop(map.insert(*key, *value)),
        MapChange::Removed(key) => drop(map.remove(key)),
        MapChange::Cleared => map.clear(),
    }
}

#[test]
fn replaying_changes_reproduces_contents() {
    // Use the production settings. The seed could otherwise select a short log, so that a reader
    // catches up from a snapshot and its change feed lags.
    let simulation = Simulation::new(121)
        .with_production_settings()
        .service("a", |network| async move {
            let map = Numbers::builder(&network, ID).online_writer().await?;
            for round in 0..50 {
                map.insert(round % 7, round).await?;
                map.extend([(round % 3, 0), (round % 5, 1)]).await?;
                map.remove((round + 1) % 7).await?;
                if round == 20 {
                    map.clear().await?;
                }
            }
            map.insert(99, 99).await?;
            keep_open(map).await
        })
        .host("reader", |network| async move {
            let map = Numbers::builder(&network, ID).online_reader().await?;
            let mut followed = BTreeMap::new();
            let mut changes = map.watch(None);
            let mut half = None;
            while !followed.contains_key(&99) {
                let changed = changes.next().await.ok_or("the map has stopped")??;
                for change in &changed.changes {
                    follow(&mut followed, change);
                }
                if half.is_none() && followed.get(&4) == Some(&25) {
                    half = Some(changed.version);
                }
            }
            assert!(map.iter().eq(followed));
            // A feed that starts at a version returns only later changes.
            let version = half.ok_or("round 25 was not seen")?;
            let mut again = map.watch(version);
            let first = again.next().await.ok_or("the map has stopped")??;
            assert!(first.version.index > version.index);
            assert_eq!(
                first.changes[0],
                MapChange::Inserted(1, 0),
                "the feed resumes with the next change of round 25"
            );
            map.leave().await?;
            while again.next().await.is_some() {}
            Ok(())
        });
    simulation.run().unwrap();
}

#[test]
fn watch_that_resumes_after_each_item_receives_all_concurrent_writes() {
    let simulation = Simulation::new(123).with_production_settings();
    let simulation = simulation.host("a", |network| async move {
        let map = Numbers::builder(&network, ID).online_writer().await?;
        let first = map.insert(1_000, 0).await?.version;
        let written = try_join_all((0..100).map(|key| map.insert(key, key))).await?;
        assert_eq!(written[0].version, written[99].version);
        let last = map.insert(50, 0).await?.version;
        let mut since = first;
        let mut received = Vec::new();
        while since != last {
            let next = map.watch_range(10..90, since).next().await;
            let changed = next.ok_or("the map has stopped")??;
            received.extend(changed.changes);
            since = changed.version;
        }
        let expected = (10..90).map(|key| MapChange::Inserted(key, key));
        assert!(
            received
                .into_iter()
                .eq(expected.chain([MapChange::Inserted(50, 0)]))
        );
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn reader_can_await_version_written_on_another_host() {
    let simulation = Simulation::new(122)
        .service("a", |network| async move {
            let map = Numbers::builder(&network, ID).online_writer().await?;
            // Publish the version of each write in a second map.
            let versions =
                Map::<u32, smalti_core::collections::Version>::builder(&network, "versions")
                    .online_writer()
                    .await?;
            for number in 0..20 {
                let written = map.insert(number, number).await?;
                versions.insert(number, written.version).await?;
            }
            keep_open(map).await
        })
        .host("reader", |network| async move {
            let map = Numbers::reader(&network, ID).await?;
            let versions =
                Map::<u32, smalti_core::collections::Version>::builder(&network, "versions")
                    .online_reader()
                    .await?;
            for number in 0..20 {
                let version = loop {
                    let updated = versions.when().updated();
                    match versions.get(&number) {
                        Some(version) => break version,
                        None => updated.await?,
                    }
                };
                map.when().reaches(version).await?;
                assert_eq!(map.get(&number), Some(number));
            }
            map.when().online().await?;
            Ok(())
        });
    simulation.run().unwrap();
}
