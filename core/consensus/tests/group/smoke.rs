//! Basic operation of a group.

use smalti_base::testing::Adapter;
use smalti_base::time::Duration;
use smalti_consensus::config::{Config, InternalSettings, Storage};
use smalti_consensus::driver::{Input, ReadId};

use super::Net;

#[test]
fn three_nodes_create_a_group_and_replicate() {
    for storage in [Storage::InMemory, Storage::Durable] {
        let config = Config::default().with_storage(storage);
        let mut cluster = Net::new(3, config);
        cluster.run(Duration::from_secs(5));
        assert!(cluster.leader().is_some(), "{storage:?}");
        for n in 0..3 {
            cluster.execute(n, n as u64);
            cluster.input(n, Input::Read(ReadId(n as u64), Duration::ZERO));
        }
        cluster.run(Duration::from_secs(1));
        assert_eq!(cluster.hooks.calls.len(), 3, "{:?}", cluster.hooks.calls);
        assert_eq!(cluster.hooks.reads, 3);
        assert_eq!(cluster.list(0).len(), 3);
        assert_eq!(cluster.list(0), cluster.list(1));
        assert_eq!(cluster.list(0), cluster.list(2));
    }
}

#[test]
fn a_dead_leader_is_replaced_and_a_late_node_catches_up() {
    let mut cluster = Net::new(
        3,
        Config::default()
            .with_snapshot_interval(100)
            .with_log_window(10),
    );
    cluster.run(Duration::from_secs(5));
    let leader = cluster.leader().unwrap();
    let other = (leader + 1) % 3;
    for i in 0..500 {
        cluster.execute(other, i);
        cluster.run(Duration::from_millis(1));
    }
    assert_eq!(cluster.hooks.calls.len(), 500);
    cluster.crash(leader, 0);
    cluster.run(Duration::from_secs(6));
    assert!(cluster.leader().is_some());
    cluster.execute(other, 1000);
    cluster.run(Duration::from_secs(1));
    assert_eq!(cluster.hooks.calls.len(), 501);
    cluster.join(leader, 99);
    cluster.run(Duration::from_secs(60));
    assert_eq!(cluster.list(leader), cluster.list(other));
    let status = cluster.status(other);
    assert_eq!(status.configuration.voters.len(), 3, "{status:?}");
    let status = cluster.status(leader);
    assert!(
        status.configuration.voters.contains(&status.me),
        "{status:?}"
    );
}
