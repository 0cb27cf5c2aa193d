//! Tests automatic leader placement.

use std::time::Duration;

use smalti_core::groups::{ConsensusConfig, Consistency, Group, LeadershipPreference};
use smalti_sim::Control;
use smalti_sim::faults::LinkFaults;

use crate::groups::many::{HOSTS, SECOND, line, with_groups};

/// The time in which a distance is measured and a leader moves.
const MOVE_TIME: Duration = Duration::from_secs(100);

/// Sets the one-way latency between `a` and the other hosts, in milliseconds.
fn set_latency_of_a(control: &Control, millis: u64) {
    let links = LinkFaults::constant(Duration::from_millis(millis));
    control.path("a", ["b", "c"], links);
    control.path(["b", "c"], "a", links);
}

#[test]
fn a_distant_leader_moves_once_and_no_request_fails() {
    with_groups(
        1,
        &ConsensusConfig::default(),
        |control, hosts| async move {
            set_latency_of_a(&control, 75);
            let until = control.elapsed() + MOVE_TIME;
            let clients = HOSTS.map(|host| {
                let (group, control) = (hosts.groups(host).remove(0), &control);
                async move {
                    let mut latencies = Vec::new();
                    while control.elapsed() < until {
                        let start = control.elapsed();
                        group.execute(line()).await.unwrap();
                        latencies.push(control.elapsed() - start);
                        group.query((), Consistency::Strong).await.unwrap();
                        control.sleep(SECOND / 10).await;
                    }
                    latencies
                }
            });
            let latencies = futures_util::future::join_all(clients).await.remove(1);
            let (before, after) = (latencies[1], latencies[latencies.len() - 1]);
            let slowest = latencies.iter().max().unwrap();
            println!(
                "a write at b took {before:?} before, {after:?} after, and at most {slowest:?}"
            );
            assert!(after * 10 < before && *slowest < SECOND);
            assert_eq!((hosts.led()[0], hosts.elections()), (0, 1));
        },
    );
}

#[test]
fn a_brief_or_small_difference_moves_no_leader() {
    with_groups(
        12,
        &ConsensusConfig::default(),
        |control, hosts| async move {
            set_latency_of_a(&control, 75);
            control.sleep(40 * SECOND).await;
            set_latency_of_a(&control, 8);
            control.sleep(MOVE_TIME).await;
            assert_eq!(hosts.elections(), 0);
        },
    );
}

#[test]
fn the_application_outranks_distance() {
    with_groups(
        5,
        &ConsensusConfig::default(),
        |control, hosts| async move {
            let [a, b, c] = HOSTS.map(|host| hosts.groups(host));
            let reluctant = LeadershipPreference::Reluctant { factor: 3 };
            b[0].set_leadership_preference(reluctant).unwrap();
            c[0].set_leadership_preference(reluctant).unwrap();
            let (id_a, id_b) = (hosts.id("a"), hosts.id("b"));
            a[1].transfer_leadership(Some(id_b)).await.unwrap();
            control.sleep(SECOND).await;
            b[1].transfer_leadership(Some(id_a)).await.unwrap();
            a[2].transfer_leadership(Some(id_a)).await.unwrap();
            let term = a[3].status().term;
            a[3].execute_in_term(term, line()).await.unwrap();

            set_latency_of_a(&control, 75);
            control.sleep(2 * MOVE_TIME).await;
            let leads: Vec<bool> = a.iter().map(Group::is_leader).collect();
            assert_eq!(leads, [true, true, true, true, false]);
        },
    );
}

#[test]
fn leaders_spread_at_a_limited_rate_and_the_groups_quiesce_again() {
    with_groups(
        90,
        &ConsensusConfig::default().with_balance_leaders(true),
        |control, hosts| async move {
            let traffic = async || {
                let sent = || HOSTS.map(|it| control.bytes_sent(it)).iter().sum::<u64>();
                let before = sent();
                control.sleep(40 * SECOND).await;
                sent() - before
            };
            let before = traffic().await;
            assert_eq!(hosts.elections(), 0);
            for _ in 0..6 {
                let before = hosts.elections();
                control.sleep(10 * SECOND).await;
                assert!(hosts.elections() - before <= 32);
            }
            let (led, elections) = (hosts.led(), hosts.elections());
            assert!(led.iter().all(|led| (15..=45).contains(led)), "{led:?}");
            assert_eq!(elections as usize, led[1] + led[2], "a group moved twice");
            let after = traffic().await;
            println!("{led:?}; idle traffic: {before} bytes before, {after} after");
            assert!(after < before * 11 / 10);
            assert_eq!(hosts.elections(), elections);
        },
    );
}

#[test]
fn distance_outranks_spreading() {
    with_groups(
        30,
        &ConsensusConfig::default(),
        |control, hosts| async move {
            set_latency_of_a(&control, 75);
            control.sleep(2 * MOVE_TIME).await;
            assert_eq!((hosts.led()[0], hosts.elections()), (0, 30));
        },
    );
}

#[test]
fn leaders_are_not_balanced_by_default() {
    with_groups(
        30,
        &ConsensusConfig::default(),
        |control, hosts| async move {
            control.sleep(MOVE_TIME).await;
            assert_eq!(hosts.elections(), 0);
        },
    );
}

#[test]
fn placement_can_be_disabled() {
    let config = ConsensusConfig::default().with_auto_leader_placement(false);
    with_groups(15, &config, |control, hosts| async move {
        set_latency_of_a(&control, 75);
        control.sleep(MOVE_TIME).await;
        assert_eq!(hosts.elections(), 0);
    });
}
