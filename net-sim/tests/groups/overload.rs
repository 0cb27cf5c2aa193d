//! Tests that groups recover from an election storm while their nodes remain short of CPU time.

use std::time::Duration;

use smalti_core::groups::ConsensusConfig;
use smalti_sim::Control;

use crate::many::{HOSTS, Hosts, SECOND, with_groups};

const GROUPS: usize = 60;

/// Slows all hosts down, and makes all groups lose their leader simultaneously. A host needs most
/// of a second to poll each group once, like a faster host with 500 groups.
async fn start_storm(control: &Control) {
    control.slow_node(HOSTS, Duration::from_millis(12));
    control.pause("a");
    control.sleep(3 * SECOND).await;
    control.resume("a");
}

/// Returns the time until all groups have a leader among the first `count` of `c`, `b` and `a`.
async fn time_to_elect(control: &Control, hosts: &Hosts, count: usize) -> Duration {
    let start = control.elapsed();
    while hosts.led().iter().rev().take(count).sum::<usize>() < GROUPS {
        assert!(control.elapsed() - start < 90 * SECOND, "{:?}", hosts.led());
        control.sleep(SECOND / 10).await;
    }
    control.elapsed() - start
}

#[test]
fn an_election_storm_ends_although_the_overload_continues() {
    let config = ConsensusConfig::default();
    with_groups(GROUPS, &config, |control, hosts| async move {
        start_storm(&control).await;
        control.sleep(5 * SECOND).await;
        let took = time_to_elect(&control, &hosts, 3).await;
        let elections = hosts.elections();
        println!("all groups had a leader after {took:?} and {elections} elections");
        control.sleep(30 * SECOND).await;
        assert_eq!(hosts.elections(), elections);
    });
}

#[test]
fn elections_after_a_partition_or_a_failure_do_not_wait_for_the_backoff() {
    let config = ConsensusConfig::default();
    with_groups(GROUPS, &config, |control, hosts| async move {
        start_storm(&control).await;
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
