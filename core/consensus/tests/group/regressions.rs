//! Regression tests for bugs that the simulation campaign has found.

use smalti_base::Machine;
use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, InternalSettings};
use smalti_consensus::driver::{Input, Role};
use smalti_consensus::ids::Term;

use super::Net;

#[test]
fn hello_is_resent_to_a_peer_that_has_forgotten_it() {
    let mut cluster = Net::new(3, Config::default());
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    let other = (leader + 1) % 3;
    // One end re-establishes the bond, and the other end does not notice.
    cluster.bond(leader, other);
    cluster.run(Duration::from_secs(1));
    cluster.execute(other, 1);
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.hooks.calls.len(), 1, "{:?}", cluster.hooks.calls);
}

#[test]
fn leader_defers_its_own_commands_during_a_transfer() {
    let mut cluster = Net::new(3, Config::default());
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    cluster.execute(leader, 1);
    cluster.run(Duration::from_millis(100));
    for other in 0..3 {
        cluster.blocked_links.insert((other, leader));
    }
    cluster.execute(leader, 2);
    cluster.run(Duration::from_millis(1_500));
    cluster.input(leader, Input::TransferLeadership(None));
    // The retry cannot be sent during the transfer, but the next deadline must still advance.
    let deadline = |cluster: &Net| cluster.machine(leader).unwrap().poll_timeout().unwrap();
    for _ in 0..100 {
        let (at, _) = deadline(&cluster);
        cluster.fire(at, leader);
    }
    let (at, reason) = deadline(&cluster);
    assert!(
        at > cluster.now,
        "timeout `{reason}` is due at {at}, which is not after the current time {}",
        cluster.now
    );
}

#[test]
fn follower_that_conflicts_at_the_leaders_first_index_catches_up() {
    let config = Config::default()
        .with_snapshot_interval(10)
        .with_log_window(0);
    let mut cluster = Net::new(3, config);
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    // The partitioned leader appends entries that no other member receives.
    for other in (0..3).filter(|other| *other != leader) {
        cluster
            .blocked_links
            .extend([(leader, other), (other, leader)]);
    }
    let mut call = 0;
    for _ in 0..40 {
        cluster.execute(leader, call);
        call += 1;
    }
    cluster.run(Duration::from_secs(6));
    let next = (0..3).find(|n| {
        let status = cluster.status(*n);
        status.role == Role::Leader && status.term > Term(1)
    });
    let next = next.unwrap();
    let first_retained = |cluster: &Net| cluster.status(next).first_retained;
    let status = cluster.status(leader);
    let shared = status.commit;
    let last = status.last.index;
    // Compact the new leader's log until its first retained index is one at which the old leader
    // has a conflicting entry.
    while first_retained(&cluster) <= shared.next() {
        cluster.execute(next, call);
        call += 1;
        cluster.run(Duration::from_millis(1));
    }
    assert!(
        first_retained(&cluster) <= last,
        "the first retained index {} exceeds {last}",
        first_retained(&cluster)
    );
    cluster.blocked_links.clear();
    cluster.run(Duration::from_secs(5));
    assert_eq!(cluster.list(leader), cluster.list(next));
}

#[test]
fn member_stops_after_leaving() {
    let mut cluster = Net::new(4, Config::default());
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    let leaver = (leader + 1) % 4;
    cluster.input(leaver, Input::Leave);
    cluster.run(Duration::from_secs(30));
    let status = cluster.status(leaver);
    assert_eq!(status.role, Role::Stopped, "{status:?}");
}
