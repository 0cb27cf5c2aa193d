//! The events of a state machine after a restore.

use smalti_core::admin::Backup;
use smalti_core::groups::{Group, Storage};
use smalti_core::streams::Start;
use smalti_core::{Consumer, Error, ErrorKind};
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, run};
use super::sequencer::Sequencer;
use super::sequencer::SequencerCommand::{Block, Hold};
use super::{SECOND, missed, receive, soon};

/// Emits the blocks 0 to 3, and returns a backup that has the first two.
async fn back_up_half(cluster: &LogCluster, group: &Group<Sequencer>) -> Result<Vec<u8>, Error> {
    let node = cluster.node("a");
    let mut bytes = Vec::new();
    group.execute_many([Block, Block]).await;
    node.admin().backup(group.id(), &mut bytes).await?;
    group.execute_many([Block, Block]).await;
    Ok(bytes)
}

async fn restore(cluster: &LogCluster, bytes: &[u8]) -> Result<(), Error> {
    let node = cluster.node("a");
    let backup = Backup::open(bytes).await?;
    let group = backup.info().group();
    node.admin().restore(group, backup).await.map(drop)
}

fn read_all(group: &Group<Sequencer>) -> Result<Consumer<u64>, Error> {
    Ok(group.outputs().start(Start::Oldest).build()?)
}

/// Returns the next block with its offset.
async fn next(events: &mut Consumer<u64>) -> Option<(u64, u64)> {
    let (block, meta) = soon(events.recv_with_meta()).await?;
    Some((block, meta.sequence))
}

#[test]
pub(super) fn a_restore_erases_the_events_after_a_backup_with_a_hold() {
    run(3, async |cluster| {
        let groups = cluster.join(MEMBERS, Storage::Durable).await;
        groups[0].execute(Hold(0)).await?;
        let backup = back_up_half(cluster, &groups[0]).await?;
        let opened = Backup::open(&backup[..]).await?;
        assert_eq!(opened.info().erases_events_from(), Some(2));
        let mut running = read_all(&groups[1])?;
        receive(&mut running, 0..4).await;
        assert_eq!(groups[0].status().release, 3);

        restore(cluster, &backup).await?;
        assert_eq!(groups[0].status().release, 4);
        groups[0].execute(Block).await?;
        assert_eq!(next(&mut running).await, Some((2, 4)));
        assert_eq!(missed(&running), 0);

        // The members emit the erased events again while they replay their logs.
        drop((groups, running));
        cluster.reboot(&MEMBERS).await;
        for group in &cluster.join(MEMBERS, Storage::Durable).await {
            let mut events = read_all(group)?;
            receive(&mut events, 0..2).await;
            let block = next(&mut events).await;
            assert_eq!(block, Some((2, 4)), "the undone events are skipped");
            assert_eq!(missed(&events), 2);
        }
        Ok(())
    });
}

#[test]
fn a_restore_without_a_hold_changes_neither_the_events_nor_the_release() {
    run(1, async |cluster| {
        let [group] = cluster.join(["a"], Storage::Durable).await;
        let backup = back_up_half(cluster, &group).await?;
        restore(cluster, &backup).await?;
        receive(&mut read_all(&group)?, 0..4).await;
        assert_eq!(group.status().release, 3);
        Ok(())
    });
}

#[test]
fn a_restore_that_cannot_erase_has_no_effect_and_names_the_voter() {
    run(3, async |cluster| {
        let [group, ..] = &cluster.join(MEMBERS, Storage::Durable).await;
        group.execute(Hold(0)).await?;
        let backup = back_up_half(cluster, group).await?;
        let voter = cluster.node("c").local().id();
        cluster.control().crash("c");
        sleep(15 * SECOND).await;

        let error = restore(cluster, &backup).await.expect_err("c may be old");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains(&voter.short()), "{error}");
        group.execute(Block).await?;
        receive(&mut read_all(group)?, 0..5).await;
        Ok(())
    });
}
