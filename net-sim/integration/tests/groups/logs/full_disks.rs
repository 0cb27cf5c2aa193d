//! Groups whose disks are full.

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
fn nodes_start_and_apply_a_retention_limit_although_another_process_has_filled_the_disks() {
    run(3, async |cluster| {
        resize(cluster, &MEMBERS, 8);
        let logs = cluster
            .open_texts(MEMBERS, Retention::default().max_bytes(4 << 20))
            .await;
        for first in (0..350).step_by(10) {
            append_texts(&logs[0], first..first + 10).await;
        }
        sleep(5 * SECOND).await;
        for disk in MEMBERS.map(|host| cluster.control().disk(host)) {
            let used: u64 = disk.files().values().sum();
            disk.put("other", vec![0; usize::try_from((8 << 20) - used)?]);
        }
        cluster.reboot(&MEMBERS).await;
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        logs[2]
            .set_retention(Retention::default().max_messages(1))
            .await?;
        while logs[0].append(String::new()).await == Err(FULL) {
            sleep(SECOND).await;
        }
        assert_eq!(logs[1].offsets().await?, 350..351);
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
