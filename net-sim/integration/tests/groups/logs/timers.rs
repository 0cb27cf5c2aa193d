//! The timestamps and timers of state machines.

use std::time::Duration;

use smalti_core::admin::Backup;
use smalti_core::collections::Map;
use smalti_core::groups::{ConsensusConfig, Group, Storage};
use smalti_core::streams::Start;
use smalti_core::{Consistency, Consumer};
use smalti_sim::sleep;

use super::cluster::{LogCluster, MEMBERS, run, run_with};
use super::sequencer::Sequencer;
use super::sequencer::SequencerCommand::{Block, CancelTimer, SetTimer};
use super::{SECOND, YEAR_MICROS, compacting, durable, is_compacted, soon, until};

const SMALL_SKEW: i64 = -5_000_000;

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
    assert_eq!(
        fired(group).await,
        [1],
        "the timer has not fired once on time"
    );
}

#[cfg(feature = "long")]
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

#[cfg(feature = "long")]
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
        assert_eq!(fired(&group).await, [1], "restarts do not stop the timer");
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_timer_fires_although_the_only_member_restarts_more_often() {
    assert_restarts_do_not_stop_timers(ConsensusConfig::default());
}

pub(super) fn assert_rolling_restarts_do_not_delay_timers(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let mut groups = cluster.join(MEMBERS, Storage::Durable).await;
        let due = set_timer(cluster, &groups[0], 28).await;
        for index in [0, 1, 2, 0, 1, 2] {
            sleep(3 * SECOND).await;
            cluster.node(MEMBERS[index]).shutdown().await;
            cluster.reboot(&[MEMBERS[index]]).await;
            [groups[index]] = cluster.join([MEMBERS[index]], Storage::Durable).await;
        }
        assert_fires_at(cluster, &groups[0], due).await;
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn a_timer_fires_on_time_during_rolling_restarts() {
    assert_rolling_restarts_do_not_delay_timers(ConsensusConfig::default());
}

/// Stops all members for 100 s. The clocks of two members are a year ahead afterwards.
pub(super) fn assert_downtime_counts_on_request(config: ConsensusConfig) {
    let cases = [(false, 0), (true, 0), (true, 1), (true, 2)];
    for (config, (counts, correct)) in std::iter::repeat_n(config, cases.len()).zip(cases) {
        run_with(3, config, async move |cluster| {
            let open = async |node| {
                let config = if counts {
                    durable().expire_during_downtime()
                } else {
                    durable()
                };
                let builder = Map::<u8, u8>::builder(&node, "map").with_config(config);
                let map = builder
                    .online_writer()
                    .await
                    .expect("the settings are valid");
                until(|| map.status().voters.len() == 3).await;
                map
            };
            let [map, _b, _c] = cluster.on_each(MEMBERS, open).await;
            map.insert_with_ttl(1, 1, 60 * SECOND).await?;
            map.insert_with_ttl(2, 2, 200 * SECOND).await?;
            sleep(SECOND).await;
            cluster.control().crash(MEMBERS);
            sleep(100 * SECOND).await;
            for host in MEMBERS.into_iter().filter(|it| *it != MEMBERS[correct]) {
                cluster.control().jump(host, YEAR_MICROS);
            }
            cluster.reboot(&MEMBERS).await;
            let [map, _b, _c] = cluster.on_each(MEMBERS, open).await;
            sleep(SECOND).await;
            assert_eq!(
                (map.contains_key(&1), map.contains_key(&2)),
                (!counts, true),
                "the shortest downtime counts"
            );
            Ok(())
        });
    }
}

#[cfg(feature = "long")]
#[test]
fn the_downtime_of_all_members_counts_only_on_request() {
    assert_downtime_counts_on_request(ConsensusConfig::default());
}

pub(super) fn assert_downtime_of_one_member_does_not_count(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let open = async |node| {
            let config = durable().expire_during_downtime();
            let builder = Map::<u8, u8>::builder(&node, "map").with_config(config);
            let map = builder
                .online_writer()
                .await
                .expect("the settings are valid");
            until(|| map.status().voters.len() == 3).await;
            map
        };
        let [map, _b, _c] = cluster.on_each(MEMBERS, open).await;
        let due = cluster.now() + 60 * SECOND;
        map.insert_with_ttl(1, 1, 60 * SECOND).await?;
        sleep(SECOND).await;
        cluster.control().crash("b");
        sleep(20 * SECOND).await;
        cluster.reboot(&["b"]).await;
        let [map] = cluster.on_each(["b"], open).await;
        cluster.reboot(&["a", "c"]).await;
        let _others = cluster.on_each(["a", "c"], open).await;
        until(|| !map.contains_key(&1)).await;
        assert!(
            cluster.now() >= due - SECOND,
            "the downtime of one member does not count"
        );
        Ok(())
    });
}

#[cfg(feature = "long")]
#[test]
fn the_downtime_of_one_member_does_not_count() {
    assert_downtime_of_one_member_does_not_count(ConsensusConfig::default());
}

#[test]
fn a_restored_timer_fires_after_the_time_that_remained_at_the_backup() {
    run(1, async |cluster| {
        let [group] = cluster.join(["a"], Storage::InMemory).await;
        let node = cluster.node("a");
        let due = set_timer(cluster, &group, 10).await;
        sleep(4 * SECOND).await;
        // A backup has the time of the last entry.
        group.execute(Block).await?;
        let remaining = due - cluster.now();
        let mut backup = Vec::new();
        node.admin().backup(group.id(), &mut backup).await?;
        assert_fires_at(cluster, &group, due).await;

        sleep(20 * SECOND).await;
        node.admin()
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
            Err(_) if micros == SMALL_SKEW => assert_eq!(after, before, "a small skew is absorbed"),
            Err(_) => assert!(
                after < before,
                "a wrong clock does not freeze the timestamp"
            ),
        }
        assert_fires_at(cluster, &groups[0], due).await;
        Ok(())
    });
}

pub(super) fn assert_tolerates_forward_jump(config: ConsensusConfig) {
    assert_tolerates_jump(config, YEAR_MICROS);
}

pub(super) fn assert_tolerates_backward_jump(config: ConsensusConfig) {
    assert_tolerates_jump(config.clone(), SMALL_SKEW);
    assert_tolerates_jump(config, -YEAR_MICROS);
}

#[test]
fn a_wall_clock_that_jumps_forward_fires_no_timer() {
    assert_tolerates_forward_jump(ConsensusConfig::default());
}

#[cfg(feature = "long")]
#[test]
fn a_wall_clock_that_jumps_backward_stops_no_timer_and_only_briefly_the_timestamp() {
    assert_tolerates_backward_jump(ConsensusConfig::default());
}
