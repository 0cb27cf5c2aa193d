//! Damaged files, and their repair.

use std::sync::Arc;

use smalti_core::collections::{Map, MapWriter};
use smalti_core::groups::{ConsensusConfig, Unavailable};
use smalti_core::logs::{Log, Retention};
use smalti_core::runtime::Disk;
use smalti_core::testing::audit_store;
use smalti_sim::disk::FileDamage;
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, append_texts, run, run_with, text};
use super::{SECOND, compacting, durable, soon};

const FILES: [&str; 4] = ["wal-", "snapshot-", "events-", "identity-1"];

/// Opens a log, and a map whose snapshot has its own file.
async fn open<const N: usize>(
    cluster: &LogCluster,
    hosts: [&str; N],
) -> ([Log<String>; N], [MapWriter<u64, String>; N]) {
    let open = async |node| {
        let builder = Map::builder(&node, "map").with_config(durable());
        builder
            .online_writer()
            .await
            .expect("the settings are valid")
    };
    let maps = cluster.on_each(hosts, open).await;
    (cluster.open_texts(hosts, Retention::default()).await, maps)
}

async fn fill(log: &Log<String>, map: &MapWriter<u64, String>) {
    for number in 0..20 {
        append_texts(log, number..number + 1).await;
        assert!(map.insert(number, text(number)).await.is_ok());
    }
    sleep(2 * SECOND).await;
}

/// Damages all files of a host whose names start with `prefix`.
fn damage(cluster: &LogCluster, host: &str, prefix: &str, damage: FileDamage) {
    let disk = cluster.control().disk(host);
    let prefix = format!("data/{prefix}");
    let mut names: Vec<_> = disk.files().into_keys().collect();
    names.retain(|name| name.starts_with(&prefix));
    assert!(!names.is_empty(), "there is no file {prefix}");
    for name in names {
        disk.damage(&name, damage);
    }
}

fn audit(cluster: &LogCluster, host: &str) -> Result<(), String> {
    let copy = cluster.control().disk(host).duplicate();
    let copy: Arc<dyn Disk> = copy.mount_directory("data").expect("the copy is new");
    audit_store(&cluster.node(host), || Ok(copy)).map_err(|error| error.to_string())
}

fn assert_repairs(restarts: bool) {
    for (prefix, kind) in FILES
        .iter()
        .flat_map(|it| FileDamage::ALL.map(|kind| (it, kind)))
    {
        run_with(
            3,
            compacting(ConsensusConfig::default()),
            async move |cluster| {
                let (logs, maps) = open(cluster, MEMBERS).await;
                fill(&logs[0], &maps[0]).await;
                damage(cluster, "c", prefix, kind);
                let _reopened = if restarts {
                    cluster.reboot(&["c"]).await;
                    Some(open(cluster, ["c"]).await)
                } else {
                    None
                };
                sleep(75 * SECOND).await;
                assert_eq!(audit(cluster, "c"), Ok(()), "{kind:?} of {prefix}");
                let metrics = cluster.node("c").metrics().read();
                assert_eq!(metrics.not_ready(), None);
                let disk = metrics.disk.expect("the node has a data directory");
                assert_eq!(disk.repairs, disk.damage_found, "{kind:?} of {prefix}");
                Ok(())
            },
        );
    }
}

#[test]
fn a_running_node_repairs_each_kind_of_damage_to_each_kind_of_file() {
    assert_repairs(false);
}

#[test]
fn a_restarted_node_repairs_each_kind_of_damage_to_each_kind_of_file() {
    assert_repairs(true);
}

#[test]
fn a_node_starts_after_each_kind_of_damage_to_its_empty_log() {
    for kind in FileDamage::ALL {
        run_with(1, ConsensusConfig::default(), async move |cluster| {
            damage(cluster, "a", "wal-", kind);
            cluster.reboot(&["a"]).await;
            let ([log], [map]) = open(cluster, ["a"]).await;
            fill(&log, &map).await;
            assert_eq!(audit(cluster, "a"), Ok(()));
            Ok(())
        });
    }
}

#[test]
fn running_members_repair_their_logs_and_snapshots_even_if_all_copies_are_gone() {
    run_with(3, compacting(ConsensusConfig::default()), async |cluster| {
        let (logs, maps) = open(cluster, MEMBERS).await;
        fill(&logs[0], &maps[0]).await;
        for host in MEMBERS {
            damage(cluster, host, "wal-", FileDamage::Removal);
            damage(cluster, host, "snapshot-", FileDamage::Removal);
        }
        sleep(75 * SECOND).await;
        cluster.reboot(&MEMBERS).await;
        let (logs, maps) = open(cluster, MEMBERS).await;
        assert_eq!((logs[1].offsets().await?, maps[2].len()), (0..20, 20));
        Ok(())
    });
}

#[test]
fn a_damaged_snapshot_suspends_only_its_group_which_waits_for_an_operator() {
    run_with(1, compacting(ConsensusConfig::default()), async |cluster| {
        let ([log], [map]) = open(cluster, ["a"]).await;
        fill(&log, &map).await;
        damage(cluster, "a", "snapshot-", FileDamage::ZeroedBlock);
        cluster.reboot(&["a"]).await;
        let node = cluster.node("a");
        let builder = Map::<u64, String>::builder(&node, "map").with_config(durable());
        let map = builder.writer().await?;
        let [log] = cluster.open_texts(["a"], Retention::default()).await;
        append_texts(&log, 20..21).await;

        sleep(200 * SECOND).await;
        let groups = node.metrics().read().groups;
        let reasons: Vec<_> = groups.into_iter().filter_map(|it| it.unavailable).collect();
        assert_eq!(reasons, [Unavailable::Suspended]);
        assert!(map.leave().await.is_err());
        let files = cluster.control().disk("a").files();
        assert!(files.keys().any(|name| name.starts_with("data/snapshot-")));

        sleep(SECOND).await;
        node.admin().create(map.group_id())?;
        soon(map.when().online()).await?;
        assert!(map.is_empty() && !map.status().flags.is_suspended);
        Ok(())
    });
}

#[test]
fn a_recovery_continues_from_the_intact_part_of_a_damaged_log() {
    run(1, async |cluster| {
        let open = async || {
            let node = cluster.node("a");
            let builder = Map::<u64, String>::builder(&node, "map").with_config(durable());
            builder.writer().await
        };
        let map = open().await?;
        for number in 0..10 {
            map.insert(number, text(number)).await?;
        }
        let disk = cluster.control().disk("a");
        let segment = "data/wal-0000000001";
        disk.flip_bit(segment, 70_000, 0);
        cluster.reboot(&["a"]).await;
        let map = open().await?;
        soon(map.when().quorum_lost()).await?;
        assert!(disk.files().contains_key(&format!("{segment}.damaged")));
        let status = map.status();
        let discarded = status
            .last_before_damage
            .map(|it| it.0 - status.last.index.0);
        assert_eq!(discarded, Some(4));
        map.recover()?;
        soon(map.when().online()).await?;
        assert_eq!(map.len(), 6);
        Ok(())
    });
}

#[test]
fn a_read_of_one_message_repairs_its_whole_record() {
    run(3, async |cluster| {
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        // The newest 4 MiB are read from memory.
        for first in (0..500).step_by(10) {
            append_texts(&logs[0], first..first + 10).await;
        }
        sleep(2 * SECOND).await;
        let disk = cluster.control().disk("c");
        let mut names = disk.files().into_keys();
        let name = names.find(|name| name.contains("events-")).unwrap();
        let contents = disk.contents(&name).unwrap();
        let end_of_message = &text(15).into_bytes()[9_980..];
        let at = contents.windows(20).position(|it| it == end_of_message);
        disk.flip_bit(&name, at.unwrap() as u64, 0);

        assert_eq!(logs[2].read(15).await?, text(15));
        sleep(2 * SECOND).await;
        let metrics = || cluster.node("c").metrics().read().disk.unwrap();
        assert_eq!((metrics().damage_found, metrics().repairs), (1, 1));
        cluster.control().crash(["a", "b"]);
        for offset in 10..20 {
            assert_eq!(logs[2].read(offset).await?, text(offset));
        }
        assert_eq!(metrics().damage_found, 1);
        Ok(())
    });
}
