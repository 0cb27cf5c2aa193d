//! Groups whose disks are full, or fail during a download.

use std::cell::Cell;

use futures_util::future::{join_all, try_join_all};
use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::{CommandError, Unavailable};
use smalti_core::logs::{Log, LogError, Retention};
use smalti_core::{Error, ErrorKind};
use smalti_sim::disk::DiskFaults;
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, append_texts, run, text};
use super::{SECOND, durable, soon, until};

const FULL: LogError = LogError::Command(CommandError::DiskFull(()));

fn resize(cluster: &LogCluster, hosts: &[&str], mebibytes: u64) {
    let faults = DiskFaults::default().with_capacity_bytes(mebibytes << 20);
    for host in hosts {
        cluster.control().disk(host).set_faults(faults.clone());
    }
}

/// Appends messages until the log rejects one, and returns the end of the log.
async fn fill(log: &Log<String>) -> u64 {
    let mut end = log.offsets().await.expect("the log has a quorum").end;
    loop {
        for result in log.append_many((end..end + 10).map(text)).await {
            match result {
                Ok(offset) => end = offset + 1,
                Err(error) => {
                    assert_eq!(error, FULL);
                    return end;
                }
            }
        }
    }
}

async fn open_maps(cluster: &LogCluster) -> [MapWriter<u64, String>; 3] {
    let open = async |node| {
        let builder = Map::builder(&node, "map").with_config(durable());
        builder
            .online_writer()
            .await
            .expect("the settings are valid")
    };
    cluster.on_each(MEMBERS, open).await
}

#[test]
fn full_disks_reject_only_new_data_until_a_deletion_frees_space() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 8);
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        let [map, ..] = &open_maps(cluster).await;
        map.insert(1, text(1)).await?;
        let mut worker = logs[1].consumer_group("workers").join().await?;
        assert!(fill(&logs[0]).await > 300);
        // The compaction of the Raft log frees some space.
        sleep(15 * SECOND).await;
        for disk in MEMBERS.map(|host| cluster.control().disk(host)) {
            let used: u64 = disk.files().values().sum();
            disk.set_faults(DiskFaults::default().with_capacity_bytes(used + used / 10));
        }
        sleep(15 * SECOND).await;

        let rejected = Error::from(map.insert(2, text(2)).await.unwrap_err());
        assert_eq!(rejected.kind(), ErrorKind::LimitExceeded);
        assert!(!rejected.may_have_applied());
        map.remove(1).await?;
        soon(worker.recv()).await?.ack().await?;
        assert!(logs[2].read(5).await? == text(5));
        let node = cluster.node("c");
        node.admin()
            .backup(logs[2].group_id(), &mut Vec::new())
            .await?;
        let metrics = node.metrics().read();
        assert!(metrics.disk.is_some_and(|disk| disk.is_full));
        assert_eq!(metrics.not_ready(), None);

        logs[0].delete().await?;
        sleep(5 * SECOND).await;
        map.insert(2, text(2)).await?;
        Ok(())
    });
}

#[test]
fn nodes_report_volumes_that_another_process_has_filled_and_resume_without_a_loss() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 8);
        let [map, ..] = &open_maps(cluster).await;
        map.insert(1, text(1)).await?;
        for disk in MEMBERS.map(|host| cluster.control().disk(host)) {
            let used: u64 = disk.files().values().sum();
            disk.put("other", vec![0; usize::try_from((8 << 20) - used)?]);
        }
        assert!(map.insert(2, text(2)).await.is_err());
        sleep(30 * SECOND).await;
        for metrics in MEMBERS.map(|host| cluster.node(host).metrics().read()) {
            assert_eq!(metrics.groups[0].unavailable, Some(Unavailable::DiskFull));
            let space = metrics.disk.and_then(|disk| disk.space);
            assert_eq!(space.map(|space| space.free), Some(0));
        }

        for host in MEMBERS {
            cluster.control().disk(host).put("other", Vec::new());
        }
        while map.insert(3, text(3)).await.is_err() {
            sleep(SECOND).await;
        }
        assert!(map.strong().await?.contains_key(&1));
        Ok(())
    });
}

#[test]
fn a_member_with_a_smaller_disk_falls_behind_and_catches_up_once_it_is_enlarged() {
    run(3, async |cluster| {
        resize(cluster, &["a"], 4);
        let [a, b, _c] = cluster.open_texts(MEMBERS, Retention::default()).await;
        for first in (0..600).step_by(10) {
            append_texts(&b, first..first + 10).await;
        }
        let reason = || {
            cluster.node("a").metrics().read().groups[0]
                .unavailable
                .clone()
        };
        until(|| reason() == Some(Unavailable::DiskFull)).await;
        assert_eq!(a.append(String::new()).await, Err(FULL));

        resize(cluster, &["a"], 64);
        until(|| reason().is_none()).await;
        append_texts(&a, 600..601).await;
        assert!(a.read(599).await? == text(599));
        Ok(())
    });
}

#[test]
fn a_member_that_was_left_behind_resumes_once_the_map_has_shrunk() {
    run(3, async |cluster| {
        resize(cluster, &["c"], 4);
        let [a, _b, c] = open_maps(cluster).await;
        for key in 0..500 {
            a.insert(key, text(key)).await?;
        }
        sleep(5 * SECOND).await;
        assert!(c.status().flags.is_left_behind);
        let sent = || MEMBERS.map(|host| cluster.control().bytes_sent(host));
        let before: u64 = sent().iter().sum();
        sleep(10 * SECOND).await;
        assert!(sent().iter().sum::<u64>() - before < 1 << 20);

        a.remove_many(0..500).await?;
        sleep(30 * SECOND).await;
        c.insert(0, text(0)).await?;
        Ok(())
    });
}

#[test]
fn concurrent_writers_of_many_maps_leave_space_for_removals() {
    for (count, mebibytes) in [(8, 8), (100, 8)] {
        run(1, async move |cluster| {
            resize(cluster, &["a"], mebibytes);
            let node = cluster.node("a");
            let open = |number| {
                let builder = Map::<u64, String>::builder(&node, format!("map-{number}"));
                builder.with_config(durable()).online_writer()
            };
            let maps = try_join_all((0..count).map(open)).await?;
            let fill = async |map: &MapWriter<u64, String>, first| {
                for key in (first..).step_by(8) {
                    if map.insert(key, "x".repeat(2_000)).await.is_err() {
                        return;
                    }
                }
            };
            let writers = maps
                .iter()
                .map(|map| (0..8).map(move |first| fill(map, first)));
            join_all(writers.flatten()).await;
            for key in 0..2_000 {
                maps[0].remove(u64::MAX - key).await?;
            }
            try_join_all(maps.iter().map(MapWriter::clear)).await?;
            sleep(30 * SECOND).await;
            maps[0].insert(0, text(0)).await?;
            assert_eq!(cluster.control().disk("a").failures(), 0);
            Ok(())
        });
    }
}

#[test]
fn a_lower_retention_frees_a_small_volume() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 8);
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        let end = fill(&logs[0]).await;
        let retention = Retention::default().max_bytes(1 << 20);
        logs[0].set_retention(retention).await?;
        sleep(15 * SECOND).await;
        assert!(logs[0].offsets().await?.start > end / 2);
        logs[0].append(text(end)).await?;
        Ok(())
    });
}

#[test]
fn the_writers_of_all_voters_share_a_small_volume() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 16);
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        sleep(15 * SECOND).await;
        let written = [(); 3].map(|()| Cell::new(0));
        let write = async |member: usize| {
            while written.iter().map(Cell::get).sum::<u64>() < 600 {
                logs[member].append(text(0)).await?;
                written[member].update(|count| count + 1);
            }
            Ok::<_, LogError>(())
        };
        try_join_all((0..90).map(|writer| write(writer % 3))).await?;
        assert!(written.iter().all(|it| it.get() > 100), "{written:?}");
        Ok(())
    });
}

#[test]
fn a_member_installs_a_snapshot_after_brief_read_errors() {
    run(3, async |cluster| {
        let [a, _b, _c] = open_maps(cluster).await;
        sleep(10 * SECOND).await;
        cluster.control().crash("c");
        // The small volumes make the other members compact their logs.
        resize(cluster, &["a", "b"], 32);
        for number in 0..90 {
            a.insert(number % 30, "x".repeat(100_000)).await?;
        }
        cluster.reboot(&["c"]).await;
        let node = cluster.node("c");
        let builder = Map::<u64, String>::builder(&node, "map");
        let c = builder.with_config(durable()).writer().await?;
        let disk = cluster.control().disk("c");
        while !disk.files().keys().any(|name| name.contains("snapshot-")) {
            sleep(SECOND / 1_000).await;
        }
        disk.set_faults(DiskFaults::default().with_read_error_ppm(1_000_000));
        sleep(3 * SECOND).await;
        assert!(disk.failures() > 0 && c.is_empty());
        disk.set_faults(DiskFaults::default());
        c.insert(30, String::new()).await?;
        assert_eq!(c.len(), 31);
        Ok(())
    });
}

#[test]
fn a_returning_node_downloads_its_snapshots_in_turns() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 15);
        let open = async |node| {
            let open = |number| {
                let builder = Map::<u64, String>::builder(&node, format!("map-{number}"));
                builder.with_config(durable()).writer()
            };
            try_join_all((0..4).map(open)).await.unwrap()
        };
        let [maps, _b, _c] = cluster.on_each(MEMBERS, open).await;
        sleep(20 * SECOND).await;
        let write = async |letter: &str| {
            for key in 0..24 {
                for map in &maps {
                    while map.insert(key, letter.repeat(100_000)).await.is_err() {
                        sleep(SECOND).await;
                    }
                }
            }
            sleep(20 * SECOND).await;
        };
        write("a").await;
        cluster.control().crash("c");
        write("b").await;
        cluster.reboot(&["c"]).await;
        for map in open(cluster.node("c")).await {
            until(|| map.get(&23).is_some_and(|value| value.starts_with('b'))).await;
        }
        assert_eq!(cluster.control().disk("c").failures(), 0);
        Ok(())
    });
}

#[test]
fn a_voter_rejoins_with_a_snapshot_that_fits_only_instead_of_its_copy() {
    run(3, async |cluster| {
        let [a, _b, c] = open_maps(cluster).await;
        sleep(10 * SECOND).await;
        resize(cluster, &["c"], 4);
        for key in 0..160 {
            a.insert(key, "x".repeat(50_000)).await?;
            sleep(SECOND / 10).await;
        }
        assert!(c.status().flags.is_left_behind);
        a.remove_many(24..160).await?;
        until(|| c.len() == 24).await;
        until(|| cluster.node("c").metrics().read().not_ready().is_none()).await;
        // The group has three voters again.
        cluster.control().crash("a");
        c.insert(24, String::new()).await?;
        assert_eq!(cluster.control().disk("c").failures(), 0);
        Ok(())
    });
}

#[test]
fn a_full_voter_of_a_log_catches_up_once_the_retention_is_lower() {
    for (mebibytes, count) in [(8, 300), (16, 500)] {
        run(3, async move |cluster| {
            let [a, _b, c] = cluster.open_texts(MEMBERS, Retention::default()).await;
            sleep(10 * SECOND).await;
            resize(cluster, &["c"], mebibytes);
            for _ in 0..count {
                a.append("x".repeat(50_000)).await?;
                sleep(SECOND / 10).await;
            }
            let metrics = cluster.node("c").metrics().read();
            assert_eq!(metrics.groups[0].unavailable, Some(Unavailable::DiskFull));
            a.set_retention(Retention::default().max_messages(10))
                .await?;
            sleep(60 * SECOND).await;
            assert_eq!(cluster.node("c").metrics().read().not_ready(), None);
            cluster.control().crash("a");
            assert_eq!(c.append(text(count)).await?, count);
            assert_eq!(c.read(count - 1).await?.len(), 50_000);
            assert_eq!(cluster.control().disk("c").failures(), 0);
            Ok(())
        });
    }
}

#[test]
fn a_new_member_catches_up_although_the_log_exceeds_its_volume() {
    // The leader replicates a short log, and the member fetches a long one.
    for small_writes in [0, 1_100] {
        run(3, async move |cluster| {
            let open = async |node| {
                let builder = Map::<u64, String>::builder(&node, "map");
                builder.with_config(durable()).writer().await.unwrap()
            };
            let [a, _b] = cluster.on_each(["a", "b"], open).await;
            resize(cluster, &["c"], 4);
            for key in 0..160 {
                a.insert(key, "x".repeat(50_000)).await?;
            }
            for _ in 0..small_writes {
                a.insert(0, String::new()).await?;
            }
            a.remove_many(24..160).await?;
            let c = open(cluster.node("c")).await;
            sleep(60 * SECOND).await;
            assert_eq!(cluster.control().disk("c").failures(), 0);
            c.insert(24, String::new()).await?;
            assert_eq!(c.len(), 25);
            Ok(())
        });
    }
}

#[test]
fn a_full_voter_that_the_group_needs_retains_the_space_to_replace_its_copy() {
    run(3, async |cluster| {
        let [a, _b, c] = open_maps(cluster).await;
        sleep(10 * SECOND).await;
        resize(cluster, &["c"], 4);
        for key in 0..160 {
            a.insert(key, "x".repeat(50_000)).await?;
            sleep(SECOND / 10).await;
        }
        cluster.control().crash("b");
        sleep(20 * SECOND).await;
        assert_eq!(cluster.control().disk("c").failures(), 0);
        assert!(c.status().flags.is_left_behind);

        cluster.reboot(&["b"]).await;
        let node = cluster.node("b");
        let builder = Map::<u64, String>::builder(&node, "map");
        let b = builder.with_config(durable()).online_writer().await?;
        b.remove_many(24..160).await?;
        sleep(60 * SECOND).await;
        c.insert(24, String::new()).await?;
        assert_eq!(c.len(), 25);
        Ok(())
    });
}

#[test]
fn a_caught_up_voter_rejoins_if_its_own_snapshot_fits_only_instead_of_its_copy() {
    run(3, async |cluster| {
        let [a, _b, c] = open_maps(cluster).await;
        sleep(10 * SECOND).await;
        resize(cluster, &["c"], 8);
        for key in 0..140 {
            a.insert(key, "x".repeat(50_000)).await?;
            sleep(SECOND / 10).await;
        }
        sleep(20 * SECOND).await;
        // The member retains its vote while the state would not fit instead of its copy.
        assert_eq!((c.len(), a.status().voters.len()), (140, 3));
        a.remove_many(40..140).await?;
        sleep(60 * SECOND).await;
        // The group has three voters again.
        cluster.control().crash("a");
        c.insert(40, String::new()).await?;
        assert_eq!(c.len(), 41);
        assert_eq!(cluster.control().disk("c").failures(), 0);
        Ok(())
    });
}
