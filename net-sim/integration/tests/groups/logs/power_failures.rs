//! Power failures at every disk operation of a restore.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use futures_util::future::{join, select};
use smalti_core::admin::Backup;
use smalti_core::groups::ConsensusConfig;
use smalti_core::internal::BackupError;
use smalti_core::logs::{Log, Retention};
use smalti_sim::{AppResult, sleep};
use tokio::io::AsyncWriteExt;

use super::cluster::{LogCluster, MEMBERS, run, run_seeded};
use super::{SECOND, compacting, until};
use crate::log::warnings;

const PIPE_LEN: usize = 256 << 10;
const MESSAGES: u64 = 900;

fn message(offset: u64) -> String {
    format!("{offset:02000}")
}

/// Returns the backup of a log from another cluster, whose messages have two epochs.
fn backup() -> Rc<[u8]> {
    let bytes = Rc::new(RefCell::new(Vec::new()));
    let shared = bytes.clone();
    run(2, async move |cluster| {
        for offsets in [0..MESSAGES / 3, MESSAGES / 3..MESSAGES] {
            cluster.reboot(&["b"]).await;
            let [log] = cluster.open_texts(["b"], Retention::default()).await;
            for offset in offsets {
                log.append(message(offset)).await?;
            }
            let mut taken = Vec::new();
            let node = cluster.node("b");
            node.admin().backup(log.group_id(), &mut taken).await?;
            shared.replace(taken);
        }
        Ok(())
    });
    bytes.take().into()
}

async fn restore(cluster: &LogCluster, log: &Log<String>, bytes: &[u8]) -> AppResult {
    let node = cluster.node("a");
    // A slow source spreads the messages over several writes.
    let (mut writer, reader) = tokio::io::duplex(PIPE_LEN);
    let send = async move {
        for part in bytes.chunks(PIPE_LEN) {
            sleep(SECOND / 50).await;
            writer.write_all(part).await?;
        }
        Ok::<_, std::io::Error>(())
    };
    let receive = async {
        let backup = Backup::open(reader).await?;
        node.admin().restore(log.group_id(), backup).await
    };
    match join(send, receive).await.1 {
        // The interrupted restore has already been committed.
        Err(error) if error == BackupError::HasMessages.into() => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

/// Reads all messages, and waits for the verification of the disks.
async fn assert_intact(cluster: &LogCluster, hosts: &[&str], logs: &[Log<String>]) -> AppResult {
    for log in logs {
        assert_eq!(log.offsets().await?, 0..MESSAGES);
        for offset in (0..MESSAGES).step_by(41) {
            assert!(log.read(offset).await? == message(offset), "{offset}");
        }
    }
    sleep(12 * SECOND).await;
    for (host, log) in hosts.iter().zip(logs) {
        assert!(!log.status().is_damaged(), "{:?}", log.status());
        let files = cluster.control().disk(host).files();
        let is_set_aside = |name: &String| name.ends_with(".discarded");
        assert!(!files.keys().any(is_set_aside), "{files:?}");
    }
    Ok(())
}

/// Cuts the power of all `hosts` once the disk of the first one has had `changes` changes. Returns
/// `false` if the restore needs fewer.
fn fail_after<const N: usize>(
    hosts: [&'static str; N],
    config: ConsensusConfig,
    backup: Rc<[u8]>,
    changes: u64,
) -> bool {
    let is_reached = Rc::new(Cell::new(false));
    let shared = is_reached.clone();
    let test = async move |cluster: &LogCluster| -> AppResult {
        let logs = cluster.open_texts(hosts, Retention::default()).await;
        let disk = cluster.control().disk(hosts[0]);
        let last = disk.counts().changes() + changes;
        disk.lose_power_after(changes);
        let has_failed = || disk.counts().changes() > last;
        let first = async {
            // The power failure can end the restore with any error.
            let _ = restore(cluster, &logs[0], &backup).await;
            sleep(3 * SECOND).await;
        };
        select(Box::pin(first), Box::pin(until(has_failed))).await;
        shared.set(has_failed());
        drop(logs);
        cluster.reboot(&hosts).await;
        // The first verification starts after 10 s, and must meet the replay of the restore.
        sleep(8 * SECOND).await;
        disk.slow_down(100);
        let logs = cluster.open_texts(hosts, Retention::default()).await;
        sleep(4 * SECOND).await;
        disk.slow_down(1);
        restore(cluster, &logs[0], &backup).await?;
        assert_intact(cluster, &hosts, &logs).await?;
        drop(logs);
        cluster.reboot(&hosts).await;
        let logs = cluster.open_texts(hosts, Retention::default()).await;
        assert_intact(cluster, &hosts, &logs).await
    };
    let log = warnings(|| run_seeded(changes, N, config, test));
    let report = log.lines().find(|line| line.contains("damaged"));
    assert_eq!(report, None, "a power failure is no damage: {changes}");
    is_reached.get()
}

/// Fails the power at each disk operation in turn.
fn fail_everywhere<const N: usize>(hosts: [&'static str; N], config: &ConsensusConfig) {
    let backup = backup();
    let fails = |changes: &u64| fail_after(hosts, config.clone(), backup.clone(), *changes);
    let count = (0..).take_while(fails).count();
    assert!(count > 20, "the restore has only {count} disk operations");
}

#[test]
pub(super) fn a_power_failure_during_a_restore_is_not_reported_as_damage() {
    fail_everywhere(["a"], &compacting(ConsensusConfig::default()));
}

#[test]
fn a_power_failure_of_all_members_during_a_restore_is_not_reported_as_damage() {
    fail_everywhere(MEMBERS, &ConsensusConfig::default());
}
