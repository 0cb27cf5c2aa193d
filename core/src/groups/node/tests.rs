//! Tests of the lifetimes of members, and of the order of the steps that change them.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};

use smalti_base::id::{GroupId, UniqueId};
use smalti_consensus::config::{Config, LeadershipPreference, Storage};
use smalti_consensus::driver::Input;
use smalti_consensus::keys::GroupKey;
use smalti_consensus::storage::StorageError;
use tokio::io::AsyncWriteExt;

use super::options::LocalReplica;
use super::stored::DELETED_MAX;
use super::table::MemberTable;
use crate::Network;
use crate::groups::member::inbox::Event;
use crate::groups::state::adapter::Adapter;
use crate::groups::{
    Backup, ClientService, Consistency, ConsumerGroupChange, Feature, Group, LocalMember,
    Operation, OperationRefused, Stopped, backup, operate, restore,
};
use crate::logs::Log;
use crate::network::isolated_runtime::{IsolatedRuntime, poll};
use crate::testing::Counter;

const KEY: GroupKey = GroupKey::from_bytes([1; 32]);

/// Runs the node's tasks for one simulated minute.
fn settle(runtime: &IsolatedRuntime) {
    assert!(runtime.run_without("", pending::<()>()).is_none());
}

/// Makes the durable member of `group` fail.
fn fail(runtime: &IsolatedRuntime, network: &Network, group: GroupId) {
    let table = network.groups().table();
    let error = StorageError::Full {
        operation: "writing",
    };
    table.send_event(group, Event::Input(Input::PersistFailed(error)));
    settle(runtime);
    assert!(table.find(group).is_some_and(|it| it.has_failed));
}

/// Creates a durable log with the consumer group `workers`, and drops its handles.
async fn create_log(network: &Network) -> Result<GroupId, Box<dyn std::error::Error>> {
    let log = Log::<u8>::builder(network, "log").online_writer().await?;
    log.consumer_group("workers").join().await?;
    Ok(log.group_id())
}

fn feature_of(network: &Network, group: GroupId) -> Weak<dyn Feature> {
    let feature = network
        .groups()
        .table()
        .find(group)
        .and_then(|it| it.feature);
    Arc::downgrade(&feature.expect("the member has started"))
}

#[test]
fn a_failed_member_stays_listed_with_its_last_report_and_releases_its_feature() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let table = network.groups().table();
    let group = runtime.run(create_log(&network)).unwrap();
    settle(&runtime);
    let feature = feature_of(&network, group);
    fail(&runtime, &network, group);
    assert_eq!(feature.strong_count(), 0);

    let metrics = network.groups().readiness().metrics();
    assert!(matches!(
        metrics[0].status.stopped,
        Some(Stopped::Storage(_))
    ));
    let stats = table.find(group).unwrap().report().into_log().unwrap();
    assert_eq!(&*stats.consumer_groups[0].0, "workers");
    for (name, refusal) in [
        ("workers", OperationRefused::NotAMember),
        ("others", OperationRefused::UnknownConsumerGroup),
    ] {
        let operation = Operation::ConsumerGroup {
            name: UniqueId::from(name),
            change: ConsumerGroupChange::Delete,
        };
        assert_eq!(runtime.run(operate(table, group, operation)), Err(refusal));
    }
}

#[test]
fn a_dropped_node_is_not_retained_by_a_running_or_a_failed_log() {
    for has_failed in [false, true] {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node_with_disk();
        let group = runtime.run(create_log(&network)).unwrap();
        if has_failed {
            fail(&runtime, &network, group);
        }
        let table = Arc::downgrade(&network.groups().table().0);
        drop(network);
        settle(&runtime);
        drop(runtime.tasks(|_| true));
        assert_eq!(table.strong_count(), 0, "has failed: {has_failed}");
    }
}

/// A feature that records whether the table is locked while the feature is dropped.
struct LockProbe {
    table: MemberTable,
    was_locked: Arc<OnceLock<bool>>,
}

impl Feature for LockProbe {
    fn service(self: Arc<Self>, _member: &LocalMember) -> Option<Arc<dyn ClientService>> {
        None
    }
}

impl Drop for LockProbe {
    fn drop(&mut self) {
        self.was_locked
            .get_or_init(|| self.table.0.state.try_lock().is_err());
    }
}

#[test]
fn the_feature_of_a_stopped_or_a_failed_member_is_dropped_outside_the_lock() {
    for storage in [Storage::InMemory, Storage::Durable] {
        let runtime = Arc::new(IsolatedRuntime::default());
        let network = runtime.node_with_disk();
        let was_locked = Arc::new(OnceLock::new());
        let replica = LocalReplica {
            state: Box::new(Adapter::new(Counter::default(), Config::default())),
            preference: Some(LeadershipPreference::Normal),
            version: 0,
            contents: None,
            feature: Arc::new(LockProbe {
                table: network.groups().table().clone(),
                was_locked: was_locked.clone(),
            }),
        };
        let builder = network.groups().with_key(KEY).with_storage(storage);
        let group = runtime.run(builder.join_with(replica)).unwrap();
        runtime.run(group.when().online()).unwrap();
        let id = group.id();
        drop(group);
        match storage {
            Storage::InMemory => settle(&runtime),
            Storage::Durable => fail(&runtime, &network, id),
        }
        assert_eq!(was_locked.get(), Some(&false), "{storage:?}");
    }
}

/// Only the worker withdraws a group, so a join must not be cancellable once it has announced one.
#[test]
fn a_join_does_not_wait_after_its_announcement() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let is_announced = || !network.discovery().me().groups().is_empty();
    let mut join = pin!(network.groups().with_key(KEY).join());
    let mut waits = 0;
    let joined = runtime.run(poll_fn(|cx| {
        assert!(!is_announced());
        waits += 1;
        join.as_mut().poll(cx)
    }));
    assert!(waits > 1, "a durable join waits for the store");
    runtime.run(joined.unwrap().when().online()).unwrap();
    assert!(is_announced());
}

#[test]
fn a_restore_continues_with_a_member_that_has_restarted() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let table = network.groups().table();
    let join = |command| -> Group<Counter> {
        let builder = network.groups().with_key(KEY);
        let group = runtime
            .run(builder.with_state_machine(Counter::default()).join())
            .unwrap();
        runtime.run(group.execute(command)).unwrap();
        group
    };
    let first = join(5);
    let mut bytes = Vec::new();
    runtime.run(backup(table, first.id(), &mut bytes)).unwrap();
    let (start, end) = bytes.split_at(bytes.len() - 1);
    let (mut writer, reader) = tokio::io::duplex(bytes.len());
    runtime.run(writer.write_all(start)).unwrap();
    let opened = runtime.run(Backup::open(reader)).unwrap();
    let mut restored = restore(table, first.id(), opened);
    assert!(poll(restored.as_mut()).is_pending());

    drop(first);
    let second = join(1);
    runtime.run(writer.write_all(end)).unwrap();
    drop(writer);
    runtime.run(restored).unwrap();
    assert_eq!(
        *runtime.run(second.query((), Consistency::Strong)).unwrap(),
        5
    );
}

#[test]
fn the_record_of_an_old_deletion_is_not_removed_once_its_group_is_being_joined() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let record = |group| {
        network
            .groups()
            .table()
            .lock()
            .stored
            .record_deletion(group)
    };
    let other = |number: usize| GroupId::named(&format!("deleted {number}"));
    assert_eq!(record(KEY.group_id(None)), None);
    let mut join = pin!(network.groups().with_key(KEY).join());
    assert!(poll(join.as_mut()).is_pending());
    for number in 0..DELETED_MAX {
        assert_eq!(record(other(number)), None);
    }
    assert_eq!(record(other(DELETED_MAX)), Some(other(0)));
}
