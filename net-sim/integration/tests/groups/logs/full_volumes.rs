//! `leave` and `forget` on a node whose volume is full.

use smalti_base::{Mutant, assert_noticed};
use smalti_core::collections::{Map, MapWriter};
use smalti_core::logs::Retention;
use smalti_core::{Error, Network};
use smalti_sim::disk::DiskFaults;
use smalti_sim::{sleep, timeout};

use super::cluster::{LogCluster, MEMBERS, append_texts, run, text};
use super::{SECOND, durable, in_time, soon, until};

async fn open(node: Network, name: &str) -> Result<MapWriter<u64, String>, Error> {
    let builder = Map::builder(&node, name).with_config(durable());
    soon(builder.online_writer()).await
}

/// Opens a map on all members, and returns the handles of the first and the last one.
async fn open_on_all(
    cluster: &LogCluster,
    name: &str,
) -> Result<[MapWriter<u64, String>; 2], Error> {
    let maps = cluster.on_each(MEMBERS, async |node| open(node, name).await);
    let [a, _, c] = maps.await;
    let maps = [a?, c?];
    until(|| maps[1].status().voters.len() == 3).await;
    Ok(maps)
}

fn set_capacity(cluster: &LogCluster, bytes: u64) {
    let faults = DiskFaults::default().with_capacity_bytes(bytes);
    cluster.control().disk("c").set_faults(faults);
}

/// Leaves `c` no free byte, even after it has removed files.
fn take_all_space(cluster: &LogCluster) {
    set_capacity(cluster, 1);
}

/// Returns a value that does not fit into the space that a segment has allocated in advance.
fn large_value() -> String {
    "x".repeat(300_000)
}

#[test]
fn a_voter_that_cannot_store_its_removal_leaves() {
    run(3, async |cluster| {
        set_capacity(cluster, 4 << 20);
        let [a, large] = open_on_all(cluster, "large").await?;
        let [_a, small] = open_on_all(cluster, "small").await?;
        for key in 0..500 {
            a.insert(key, text(key)).await?;
        }
        until(|| large.status().flags.is_left_behind).await;
        large.leave().await?;
        assert_eq!(a.status().voters.len(), 2);
        assert_eq!(a.strong().await?.len(), 500);
        sleep(15 * SECOND).await;
        small.insert(0, text(0)).await?;
        Ok(())
    });
}

#[test]
fn a_voter_whose_writes_wait_for_space_leaves_only_if_the_others_have_a_majority() {
    run(3, async |cluster| {
        let [a, b, c] = cluster.open_texts(MEMBERS, Retention::default()).await;
        append_texts(&a, 0..10).await;
        until(|| c.status().voters.len() == 3).await;
        take_all_space(cluster);
        a.append(large_value()).await?;
        cluster.control().partition("b", ["a", "c"]);
        let refused = c.leave().await.unwrap_err().to_string();
        assert!(refused.contains("not reach a majority"), "{refused}");

        cluster.control().repair_all();
        until(|| a.status().is_online && b.status().is_online).await;
        soon(c.leave()).await?;
        append_texts(&b, 11..12).await;
        set_capacity(cluster, 64 << 20);
        cluster.reboot(&["c"]).await;
        assert_eq!(cluster.node("c").groups().joined(), []);
        Ok(())
    });
}

/// Forgets one of two maps while the store waits for space, and then restarts the node.
fn assert_forgets_without_space(mutant: Option<Mutant>) {
    Mutant::enable_on_thread(mutant);
    run(3, async |cluster| {
        let [_a, erased] = open_on_all(cluster, "erased").await?;
        let [a, retained] = open_on_all(cluster, "retained").await?;
        erased.insert(1, text(1)).await?;
        retained.insert(1, text(1)).await?;
        take_all_space(cluster);
        a.insert(2, large_value()).await?;
        cluster.control().crash(["a", "b"]);
        until(|| erased.status().quorum_lost.is_some()).await;
        let node = cluster.node("c");
        in_time("`forget` waits for space", async {
            let forgotten = node.groups().forget(erased.group_id()).await;
            assert_eq!(forgotten, Ok(()));
        })
        .await;

        cluster.control().crash("c");
        set_capacity(cluster, 64 << 20);
        for _ in 0..2 {
            cluster.reboot(&["c"]).await;
            sleep(5 * SECOND).await;
            let groups = cluster.node("c").metrics().read().groups;
            assert!(groups.len() == 1 && !groups[0].status.flags.is_suspended);
            let left = cluster.node("c").groups().leave(erased.group_id()).await;
            assert_eq!(left, Ok(()), "an erased copy has returned");
        }
        cluster.reboot(&["a", "b"]).await;
        let retained = open(cluster.node("c"), "retained").await?;
        assert_eq!(retained.get(&1), Some(text(1)));
        Ok(())
    });
}

#[test]
fn forget_needs_no_free_byte_and_survives_a_crash() {
    let test: fn(Option<Mutant>) = assert_forgets_without_space;
    test(None);
    let bugs = [
        (Mutant::DeletionAwaitsSpace, test, "waits for space"),
        (Mutant::ErasedCopyRecovered, test, "has returned"),
    ];
    assert_noticed(&bugs, Some);
    Mutant::enable_on_thread(None);
}

#[test]
fn forget_frees_the_space_that_the_other_groups_wait_for() {
    run(3, async |cluster| {
        let [a, erased] = open_on_all(cluster, "erased").await?;
        let disk = cluster.control().disk("c");
        let has_snapshot = || disk.files().keys().any(|name| name.contains("snapshot-"));
        set_capacity(cluster, 16 << 20);
        while !has_snapshot() {
            for key in 0..4 {
                a.insert(key, large_value()).await?;
            }
            sleep(SECOND).await;
        }
        let retained = open(cluster.node("c"), "retained").await?;
        cluster.control().crash(["a", "b"]);
        until(|| erased.status().quorum_lost.is_some()).await;

        // Removals are accepted on a full disk, and use up the allocated part of the segment.
        loop {
            set_capacity(cluster, disk.files().values().sum());
            match timeout(SECOND, retained.remove_many(0..1_000)).await {
                Some(removed) => _ = removed?,
                None => break,
            }
        }
        soon(cluster.node("c").groups().forget(erased.group_id())).await?;
        assert!(!has_snapshot());
        soon(retained.remove(0)).await?;
        Ok(())
    });
}
