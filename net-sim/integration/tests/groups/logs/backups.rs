//! Backups of logs, with their messages.

use smalti_core::admin::Backup;
use smalti_core::groups::{CommandError, ConsensusConfig, Unavailable};
use smalti_core::internal::BackupError;
use smalti_core::logs::{Appended, Log, LogError, Retention};
use smalti_sim::{AppResult, sleep};
use tokio::io::AsyncReadExt;

use super::cluster::{LogCluster, MEMBERS, append_texts, run, run_with, text};
use super::{SECOND, compacting, soon, until};

async fn back_up(cluster: &LogCluster, log: &Log<String>) -> Result<Vec<u8>, smalti_core::Error> {
    let node = cluster.node("a");
    let mut bytes = Vec::new();
    node.admin().backup(log.group_id(), &mut bytes).await?;
    Ok(bytes)
}

async fn restore(
    cluster: &LogCluster,
    log: &Log<String>,
    bytes: &[u8],
) -> Result<(), smalti_core::Error> {
    let node = cluster.node("a");
    let backup = Backup::open(bytes).await?;
    node.admin().restore(log.group_id(), backup).await.map(drop)
}

/// Deletes the log, and opens an empty one that retains the last `messages` messages.
async fn recreate(cluster: &LogCluster, logs: [Log<String>; 3], messages: u64) -> [Log<String>; 3] {
    logs[0].delete().await.expect("the node is a writer");
    until(|| logs.iter().all(|log| log.status().stopped.is_some())).await;
    let retention = Retention::default().max_messages(messages);
    cluster.open_texts(MEMBERS, retention).await
}

async fn assert_has(log: &Log<String>, offsets: std::ops::Range<u64>) -> AppResult {
    assert_eq!(log.offsets().await?, offsets);
    for offset in offsets {
        assert!(log.read(offset).await? == text(offset), "{offset}");
    }
    Ok(())
}

#[test]
fn a_restore_recovers_the_messages_the_producers_and_the_consumer_groups() {
    run_with(3, compacting(ConsensusConfig::default()), async |cluster| {
        let retention = Retention::default().max_messages(50);
        let logs = cluster.open_texts(MEMBERS, retention).await;
        let mut worker = logs[0].consumer_group("workers").join().await?;
        append_texts(&logs[0], 0..199).await;
        logs[0].append_once("producer", 0, text(199)).await?;
        for _ in 0..20 {
            worker.recv().await?.ack().await?;
        }
        let backup = back_up(cluster, &logs[0]).await?;
        assert_eq!(Backup::open(&backup[..]).await?.info().events(), 20..200);

        // The limit must not remove the messages before the consumer group is restored too.
        let logs = recreate(cluster, logs, 50).await;
        restore(cluster, &logs[0], &backup).await?;
        drop(logs);
        cluster.reboot(&MEMBERS).await;
        let logs = cluster.open_texts(MEMBERS, retention).await;
        for log in &logs {
            assert_has(log, 20..200).await?;
        }
        let again = logs[1].append_once("producer", 0, text(199)).await?;
        assert_eq!(again, Appended::Duplicate(Some(199)));
        append_texts(&logs[1], 200..201).await;
        let mut worker = logs[2].consumer_group("workers").join().await?;
        let mut offsets = Vec::new();
        while offsets.len() < 181 {
            let delivery = soon(worker.recv()).await?;
            offsets.push(delivery.offset);
            delivery.ack().await?;
        }
        offsets.sort_unstable();
        assert_eq!(offsets, Vec::from_iter(20..201));
        Ok(())
    });
}

pub(super) fn assert_other_messages_prevent_a_restore(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        append_texts(&logs[0], 0..10).await;
        let backup = back_up(cluster, &logs[0]).await?;
        let [log, ..] = &recreate(cluster, logs, 100).await;
        log.append("new".to_owned()).await?;
        let refused = restore(cluster, log, &backup).await;
        assert_eq!(
            refused,
            Err(BackupError::HasMessages.into()),
            "other messages prevent a restore"
        );
        assert_eq!(log.offsets().await?, 0..1);
        append_texts(log, 1..2).await;
        Ok(())
    });
}

#[test]
fn a_log_with_other_messages_is_not_restored() {
    assert_other_messages_prevent_a_restore(ConsensusConfig::default());
}

pub(super) fn assert_interrupted_restore_continues(config: ConsensusConfig) {
    run_with(3, compacting(config), async |cluster| {
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        append_texts(&logs[0], 0..300).await;
        let backup = back_up(cluster, &logs[0]).await?;
        let logs = recreate(cluster, logs, 1_000).await;
        let truncated = restore(cluster, &logs[0], &backup[..backup.len() / 2]).await;
        assert_eq!(truncated, Err(BackupError::Corrupt.into()));
        until(|| logs.iter().all(|log| log.status().flags.is_restoring)).await;

        drop(logs);
        cluster.reboot(&MEMBERS).await;
        let logs = cluster.open_texts(MEMBERS, Retention::default()).await;
        let rejected = logs[1].append(String::new()).await;
        assert_eq!(
            rejected,
            Err(LogError::Command(CommandError::Busy(()))),
            "a restore blocks commands"
        );
        let reason = cluster.node("b").metrics().read().groups[0]
            .unavailable
            .clone();
        assert_eq!(reason, Some(Unavailable::Restoring));
        restore(cluster, &logs[0], &backup).await?;
        append_texts(&logs[1], 300..301).await;
        assert_has(&logs[2], 0..301).await
    });
}

#[test]
fn an_interrupted_restore_blocks_appends_until_it_is_repeated() {
    assert_interrupted_restore_continues(ConsensusConfig::default());
}

#[test]
fn retention_waits_for_a_slow_backup() {
    run(1, async |cluster| {
        let retention = Retention::default().max_messages(600);
        let [log] = cluster.open_texts(["a"], retention).await;
        append_texts(&log, 0..600).await;
        let node = cluster.node("a");
        let (mut writer, mut reader) = tokio::io::duplex(1_024);
        let group = log.group_id();
        let take = async move { node.admin().backup(group, &mut writer).await };
        let read = async {
            sleep(SECOND).await;
            append_texts(&log, 600..1_800).await;
            sleep(5 * SECOND).await;
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).await.map(|_| bytes)
        };
        let (info, bytes) = futures_util::future::join(take, read).await;
        let bytes = bytes?;
        assert_eq!(info?.events(), 0..600);
        assert!(bytes.len() > 6_000_000);
        let backup = Backup::open(&bytes[..]).await?;
        backup.verify().await?;
        let truncated = Backup::open(&bytes[..bytes.len() / 2]).await?;
        assert!(truncated.verify().await.is_err());

        let disk = cluster.control().disk("a");
        let oldest = format!("{group}-{:020}", 0);
        until(|| !disk.files().keys().any(|name| name.contains(&oldest))).await;
        Ok(())
    });
}
