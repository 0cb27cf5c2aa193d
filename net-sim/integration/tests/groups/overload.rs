//! Tests that groups recover from an election storm while their nodes remain short of CPU time.

use std::time::Duration;

use smalti_core::groups::ConsensusConfig;
use smalti_sim::Control;

use crate::groups::many::{HOSTS, Hosts, SECOND, with_groups};

/// A number of groups whose heartbeats and votes fit through the links of overloaded hosts. Quinn's
/// pacing limits a connection to about ten packets each time that its driver is polled.
const GROUPS: usize = 60;

/// Slows all hosts down, and makes all groups lose their leader simultaneously. A host needs 500
/// ms to poll each group once, regardless of the number of groups.
async fn start_storm(control: &Control, groups: usize) {
    control.slow_node(HOSTS, Duration::from_millis(500) / groups as u32);
    control.pause("a");
    control.sleep(3 * SECOND).await;
    control.resume("a");
}

/// Returns the time until all groups have a leader among the first `count` of `c`, `b` and `a`.
async fn time_to_elect(control: &Control, hosts: &Hosts, count: usize) -> Duration {
    let start = control.elapsed();
    let groups = hosts.groups("a").len();
    while hosts.led().iter().rev().take(count).sum::<usize>() != groups {
        let is_in_time = control.elapsed() - start < 90 * SECOND;
        assert!(is_in_time, "the storm continues: {:?}", hosts.led());
        control.sleep(SECOND / 10).await;
    }
    control.elapsed() - start
}

async fn assert_leaders_last(control: &Control, hosts: &Hosts) {
    let took = time_to_elect(control, hosts, 3).await;
    let elections = hosts.elections();
    println!("all groups had a leader after {took:?}, and {elections} elections in total");
    control.sleep(30 * SECOND).await;
    println!("leaders per node: {:?}", hosts.led());
    assert_eq!(hosts.elections(), elections, "the storm continues");
    let led: usize = hosts.led().iter().sum();
    assert_eq!(led, hosts.groups("a").len(), "the storm continues");
}

fn assert_storm_ends(config: &ConsensusConfig) {
    with_groups(GROUPS, config, |control, hosts| async move {
        start_storm(&control, GROUPS).await;
        control.sleep(5 * SECOND).await;
        assert_leaders_last(&control, &hosts).await;
    });
}

#[test]
fn an_election_storm_ends_although_the_overload_continues() {
    assert_storm_ends(&ConsensusConfig::default());
}

#[test]
#[should_panic(expected = "the storm continues")]
fn an_election_storm_continues_without_the_backoff() {
    let config = ConsensusConfig::default();
    assert_storm_ends(&config.with_mutant(Some(smalti_base::Mutant::ElectionBackoffSkipped)));
}

/// Set `SMALTI_OVERLOAD_GROUPS` to override the number of groups. With 500, the links are
/// saturated, and no group keeps a leader until the overload ends.
#[test]
fn all_groups_recover_when_a_long_overload_ends() {
    let count = std::env::var("SMALTI_OVERLOAD_GROUPS");
    let groups = count.map_or(GROUPS, |it| {
        it.parse().expect("the count should be a number")
    });
    let config = ConsensusConfig::default();
    with_groups(groups, &config, move |control, hosts| async move {
        start_storm(&control, groups).await;
        control.sleep(75 * SECOND).await;
        println!("leaders per node during the overload: {:?}", hosts.led());
        control.slow_node(HOSTS, Duration::ZERO);
        control.sleep(5 * SECOND).await;
        assert_leaders_last(&control, &hosts).await;
    });
}

#[test]
fn elections_after_a_partition_or_a_failure_do_not_wait_for_the_backoff() {
    let config = ConsensusConfig::default();
    with_groups(GROUPS, &config, |control, hosts| async move {
        start_storm(&control, GROUPS).await;
        control.sleep(25 * SECOND).await;
        control.slow_node(HOSTS, Duration::ZERO);
        control.partition("a", ["b", "c"]);
        control.partition("b", "c");
        control.sleep(20 * SECOND).await;
        assert_eq!(hosts.led(), [0; 3]);
        control.repair_all();
        let healed = time_to_elect(&control, &hosts, 3).await;

        control.sleep(SECOND).await;
        assert!(hosts.led()[0] > 0);
        control.pause("a");
        let failover = time_to_elect(&control, &hosts, 2).await;
        println!("{healed:?} after the partition, {failover:?} after the failure");
        // The extended election timeout is at least 8 s. The failure detector is slower than usual,
        // because the links have recently been unreliable.
        assert!(healed < 7 * SECOND && failover < 4 * SECOND);
    });
}
