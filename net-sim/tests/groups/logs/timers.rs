//! The timestamps and timers of state machines.

use std::time::Duration;

use smalti_core::groups::Backup;
use smalti_core::groups::{ConsensusConfig, Group, Storage};
use smalti_core::streams::Start;
use smalti_core::{Consistency, Consumer};
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, run, run_with};
use super::sequencer::Sequencer;
use super::sequencer::SequencerCommand::{Block, CancelTimer, SetTimer};
use super::{SECOND, YEAR_MICROS, compacting, is_compacted, soon, until};

async fn fired(group: &Group<Sequencer>) -> Vec<u64> {
    let queried = group.query((), Consistency::Weak).await;
    queried.expect("the group is running").result
}

/// Sets timer 1, and returns the time at which it is due.
async fn set_timer(cluster: &LogCluster, group: &Group<Sequencer>, seconds: u32) -> Duration {
    let due = cluster.now() + seconds * SECOND;
    assert!(group.execute(SetTimer(1, seconds)).await.is_ok());
    due
}

/// Checks that timer 1 fires once on this member, at about the time `due`.
async fn assert_fires_at(cluster: &LogCluster, group: &Group<Sequencer>, due: Duration) {
    sleep((due - SECOND / 2).saturating_sub(cluster.now())).await;
    assert!(fired(group).await.is_empty(), "the timer has fired early");
    sleep(SECOND * 3 / 2).await;
    assert_eq!(fired(group).await, [1]);
}

#[test]
fn timers_fire_in_the_order_of_their_deadlines_unless_they_are_cancelled() {
    for is_blocking in [false, true] {
        let config = ConsensusConfig::default().with_blocking_apply(is_blocking);
        run_with(3, config, async |cluster| {
            let groups = cluster.join(MEMBERS, Storage::InMemory).await;
            // The second command for timer 5 replaces the first.
            let timers = [(1, 3), (2, 1), (3, 2), (4, 2), (5, 1), (5, 4)];
            let commands = timers.map(|(id, seconds)| SetTimer(id, seconds));
            let commands = commands.into_iter().chain([CancelTimer(4)]);
            groups[0].execute_many(commands).await;
            sleep(6 * SECOND).await;
            for group in &groups {
                assert_eq!(fired(group).await, [2, 3, 1, 5]);
                let mut events: Consumer<u64> = group.outputs().start(Start::Oldest).build()?;
                for id in [2, 3, 1, 5] {
                    assert_eq!(soon(events.recv()).await, Some(id));
                }
            }
            Ok(())
        });
    }
}

#[test]
fn a_timer_fires_on_time_after_a_failover() {
    run(3, async |cluster| {
        let groups = cluster.join(MEMBERS, Storage::InMemory).await;
        let due = set_timer(cluster, &groups[0], 10).await;
        sleep(4 * SECOND).await;
        let leader = cluster.index_of(groups[0].leader());
        cluster.control().crash(MEMBERS[leader]);
        assert_fires_at(cluster, &groups[(leader + 1) % 3], due).await;
        Ok(())
    });
}

pub(super) fn assert_snapshot_includes_timers(config: ConsensusConfig) {
    run_with(4, compacting(config), async |cluster| {
        let groups = cluster.join(MEMBERS, Storage::InMemory).await;
        let due = set_timer(cluster, &groups[0], 30).await;
        for _ in 0..30 {
            groups[0].execute(Block).await?;
        }
        until(|| groups.iter().all(|it| is_compacted(&it.status()))).await;
        let [new] = cluster.join(["d"], Storage::InMemory).await;
        assert_fires_at(cluster, &new, due).await;
        Ok(())
    });
}

#[test]
fn a_timer_fires_on_a_member_that_has_installed_a_snapshot() {
    assert_snapshot_includes_timers(ConsensusConfig::default());
}

pub(super) fn assert_restarts_do_not_stop_timers(config: ConsensusConfig) {
    run_with(1, config, async |cluster| {
        let [mut group] = cluster.join(["a"], Storage::Durable).await;
        let due = set_timer(cluster, &group, 120).await;
        // Each restart loses the 20 s since the last checkpoint.
        for _ in 0..4 {
            sleep(50 * SECOND).await;
            assert!(cluster.now() >= due || fired(&group).await.is_empty());
            cluster.reboot(&["a"]).await;
            [group] = cluster.join(["a"], Storage::Durable).await;
        }
        sleep(SECOND).await;
        assert_eq!(fired(&group).await, [1]);
        Ok(())
    });
}

#[test]
fn a_timer_fires_although_the_only_member_restarts_more_often() {
    assert_restarts_do_not_stop_timers(ConsensusConfig::default());
}

#[test]
fn a_restored_timer_fires_after_the_time_that_remained_at_the_backup() {
    run(1, async |cluster| {
        let [group] = cluster.join(["a"], Storage::InMemory).await;
        let (node, due) = (cluster.node("a"), set_timer(cluster, &group, 10).await);
        sleep(4 * SECOND).await;
        // A backup has the time of the last entry.
        group.execute(Block).await?;
        let remaining = due - cluster.now();
        let mut backup = Vec::new();
        node.groups().backup(group.id(), &mut backup).await?;
        assert_fires_at(cluster, &group, due).await;

        sleep(20 * SECOND).await;
        node.groups()
            .restore(group.id(), Backup::open(&backup[..]).await?)
            .await?;
        assert_fires_at(cluster, &group, cluster.now() + remaining).await;
        Ok(())
    });
}

/// Moves the leader's wall clock by `micros` while a timer is pending.
fn assert_tolerates_jump(config: ConsensusConfig, micros: i64) {
    run_with(3, config, async move |cluster| {
        let groups = cluster.join(MEMBERS, Storage::InMemory).await;
        let due = set_timer(cluster, &groups[0], 10).await;
        let before = groups[0].execute(Block).await?.output;
        let leader = cluster.index_of(groups[0].leader());
        cluster.control().jump(MEMBERS[leader], micros);
        sleep(SECOND).await;
        let after = groups[0].execute(Block).await?.output;
        match u64::try_from(micros) {
            Ok(forward) => assert!(after > before + forward),
            Err(_) => assert_eq!(after, before),
        }
        assert_fires_at(cluster, &groups[0], due).await;
        Ok(())
    });
}

pub(super) fn assert_tolerates_forward_jump(config: ConsensusConfig) {
    assert_tolerates_jump(config, YEAR_MICROS);
}

pub(super) fn assert_tolerates_backward_jump(config: ConsensusConfig) {
    assert_tolerates_jump(config, -YEAR_MICROS);
}

#[test]
fn a_wall_clock_that_jumps_forward_fires_no_timer() {
    assert_tolerates_forward_jump(ConsensusConfig::default());
}

#[test]
fn a_wall_clock_that_jumps_backward_stops_the_timestamp_but_no_timer() {
    assert_tolerates_backward_jump(ConsensusConfig::default());
}
