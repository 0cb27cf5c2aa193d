//! Tests of groups on a single node.

use std::future::{Future, pending, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::join_all;
use smalti_base::Error;
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_consensus::application::ApplyContext;
use smalti_consensus::config::Config;
use smalti_consensus::entries::COMMAND_LEN_MAX;
use smalti_consensus::keys::{GroupKey, WriteKey};

use super::member::commands::BUDGET;
use super::member::pending::COST_UNIT;
use super::{
    CommandError, Consistency, Group, GroupEvent, QueryError, Serialized, StateMachine, Stopped,
    Storage,
};
use crate::Network;
use crate::network::isolated_runtime::{IsolatedRuntime, poll};
use crate::testing::Counter;

const KEY: GroupKey = GroupKey::from_bytes([1; 32]);

async fn join(network: &Network) -> Result<Group, Error> {
    network.groups().with_key(KEY).join().await
}

#[test]
fn pending_operations_complete_if_the_worker_is_dropped() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let group = runtime.run(join(&network)).unwrap();
    runtime.run(group.when().online()).unwrap();
    let mut events = group.events();
    let many = pin!(runtime.run(group.feed_many(vec![(); BUDGET])));
    let mut late = pin!(group.execute(()));
    let mut strong = pin!(group.query((), Consistency::Strong));
    let mut offline = pin!(group.when().offline());
    assert!(poll(late.as_mut()).is_pending() && poll(strong.as_mut()).is_pending());
    assert!(poll(offline.as_mut()).is_pending());
    // Simulate a worker that panics, or that is dropped with its node.
    drop(runtime.tasks(|name| name == "group"));
    let error = runtime.run(late).unwrap_err();
    let reason = Stopped::ShutDown;
    assert_eq!(
        error,
        CommandError::Stopped {
            command: (),
            reason: reason.clone()
        }
    );
    let is_rejected = |result: &Result<_, CommandError<()>>| {
        let error = result.as_ref().err();
        error.is_some_and(|error| !error.may_have_applied())
    };
    assert!(matches!(poll(many), Poll::Ready(results) if results.iter().all(is_rejected)));
    assert_eq!(
        poll(strong),
        Poll::Ready(Err(QueryError::Stopped(reason.clone())))
    );
    assert!(poll(offline).is_ready());
    assert_eq!(group.status().stopped, Some(reason.clone()));
    let event = runtime.run(events.recv());
    assert_eq!(event, Some(Ok(GroupEvent::Stopped(reason))));
    runtime.run(group.ended());
    let again = runtime.run(join(&network)).unwrap();
    runtime.run(again.when().online()).unwrap();
}

#[test]
fn a_join_waits_for_a_pending_leave() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let group = runtime.run(join(&network)).unwrap();
    runtime.run(group.when().online()).unwrap();
    assert!(poll(pin!(group.leave())).is_pending());
    let joined = runtime.run_without("group", join(&network));
    assert!(joined.is_none(), "the join must wait for the old worker");
    let again = runtime.run(join(&network)).unwrap();
    runtime.run(again.when().online()).unwrap();
}

/// A state machine that returns the length of each command.
struct Lengths;

impl StateMachine for Lengths {
    type Command = String;
    type Output = usize;
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        unique_id!("lengths of the tests")
    }
    fn apply(&mut self, command: String, _context: ApplyContext) -> usize {
        command.len()
    }
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }
    fn restore(&mut self, _snapshot: Serialized<()>) {}
}

#[test]
fn maximum_size_commands_that_fill_the_queue_wait_for_budget() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let builder = network.groups().with_key(KEY).with_state_machine(Lengths);
    let group = runtime.run(builder.join()).unwrap();
    // The versions (2 bytes) and the string's length prefix (5 bytes) count towards the limit.
    let longest = "0".repeat(COMMAND_LEN_MAX - 7);
    let count = BUDGET * COST_UNIT / COMMAND_LEN_MAX;
    let executed = join_all((0..count).map(|_| group.execute(longest.clone())));
    for (nth, result) in (0..).zip(runtime.run(executed)) {
        assert_eq!(result.map(|it| *it), Ok(longest.len()), "command {nth}");
    }
}

async fn join_sum(network: &Network, config: Config) -> Result<Group<Counter>, Error> {
    let builder = network.groups().with_key(KEY);
    let builder = builder.with_state_machine(Counter::default());
    builder.with_consensus_config(config).join().await
}

fn query_sees_earlier_commands(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let group = runtime.run(join_sum(&network, config)).unwrap();
    assert_eq!(*runtime.run(group.execute(1)).unwrap(), 1);
    let mut second = pin!(group.execute(2));
    let mut query = pin!(group.query((), Consistency::Weak));
    assert!(poll(second.as_mut()).is_pending() && poll(query.as_mut()).is_pending());
    let queried = runtime.run(query).unwrap();
    let executed = runtime.run(second).unwrap();
    assert_eq!(
        (queried.result, queried.version),
        (3, Some(executed.version)),
        "a query sees earlier commands"
    );
}

#[test]
fn weak_query_sees_all_earlier_commands() {
    query_sees_earlier_commands(Config::default());
}

#[test]
fn joining_requires_the_write_key_of_the_verifier() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let key = WriteKey::from_bytes([2; 32]);
    let builder = || network.groups().with_key(KEY);
    let reading = builder().with_write_verifier(key.verifier()).join();
    let refused = runtime.run(reading).unwrap_err();
    assert_eq!(refused.kind(), crate::ErrorKind::PermissionDenied);
    let remedies = "provide the write key, or connect as a client";
    assert!(refused.to_string().contains(remedies), "{refused}");
    assert_eq!(network.groups().joined(), []);

    // A client derives the same group id from the verifier.
    let id = KEY.group_id(Some(&key.verifier()));
    let writing = builder().with_write_key(key.clone());
    let writing = writing.with_write_verifier(key.verifier()).join();
    let group = runtime.run(writing).unwrap();
    assert_eq!(group.id(), id);
    runtime.run(group.execute(())).unwrap();

    // A node without a verifier, or with a different one, is in a different group.
    let open = runtime.run(builder().join()).unwrap();
    let other = WriteKey::from_bytes([3; 32]);
    let of_others = runtime.run(builder().with_write_key(other.clone()).join());
    let of_others = of_others.unwrap();
    assert!(open.id() != id && of_others.id() != id && open.id() != of_others.id());

    let both = builder().with_write_key(key.clone());
    let both = both.with_write_verifier(other.verifier()).join();
    let refused = runtime.run(both).unwrap_err().to_string();
    assert!(refused.contains("does not match"), "{refused}");
}

#[test]
fn join_without_the_write_key_does_not_affect_a_durable_group() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let key = WriteKey::from_bytes([2; 32]);
    let builder = || {
        let builder = network
            .groups()
            .with_key(KEY)
            .with_storage(Storage::Durable);
        builder.with_state_machine(Counter::default())
    };
    let read = async |group: &Group<Counter>| {
        let queried = group.query((), Consistency::Weak).await;
        queried.unwrap().result
    };
    let writing = || builder().with_write_key(key.clone()).join();
    let group = runtime.run(writing()).unwrap();
    runtime.run(group.execute(5)).unwrap();
    drop(group);
    assert!(runtime.run_without("", pending::<()>()).is_none());

    let reading = builder().with_write_verifier(key.verifier()).join();
    assert!(runtime.run(reading).is_err());

    let group = runtime.run(writing()).unwrap();
    assert_eq!(*runtime.run(group.execute(1)).unwrap(), 6);
    assert_eq!(runtime.run(read(&group)), 6);
}

fn torn_state_is_not_reported(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let group = runtime.run(join_sum(&network, config)).unwrap();
    runtime.run(group.when().online()).expect("still running");
    let mut events = group.events();
    // Both commands are in one entry, so the output of the first one comes from the torn state too.
    let results = runtime.run(group.execute_many([1, 13]));
    assert_eq!(
        results,
        [Err(CommandError::Unknown), Err(CommandError::Unknown)],
        "a torn state produces no output"
    );
    let stopped = group.status().stopped.unwrap();
    let Stopped::Poisoned { reason, .. } = &stopped else {
        panic!("{stopped}")
    };
    assert_eq!(reason, "unlucky");
    let event = runtime.run(events.recv());
    assert_eq!(event, Some(Ok(GroupEvent::Stopped(stopped))));
}

#[test]
fn results_of_a_panicked_state_machine_are_not_reported() {
    torn_state_is_not_reported(Config::default());
}

#[test]
fn a_state_machine_does_not_silently_disable_queries() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let builder = || {
        let builder = network.groups().with_key(KEY).serve_queries();
        builder.with_state_machine(Counter::default())
    };
    let error = runtime.run(builder().join()).unwrap_err();
    assert!(error.to_string().contains("`serve_queries`"), "{error}");
    runtime.run(builder().serve_queries().join()).unwrap();
}

#[test]
fn a_panic_of_the_application_is_not_attributed_to_the_node() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let group = runtime.run(join_sum(&network, Config::default())).unwrap();
    let producer = network.streams().produce::<u64>();
    runtime.run(group.when().online()).unwrap();
    // Like tokio's test runtime, this drops all tasks while the thread unwinds.
    let unwound = catch_unwind(AssertUnwindSafe(|| {
        let _tasks = runtime.tasks(|_| true);
        panic!("the application's assertion has failed");
    }));
    assert!(unwound.is_err());
    assert_eq!(group.status().stopped, Some(Stopped::ShutDown));
    assert_eq!(runtime.run(producer.when().online()), Err(Stopped::Closed));
}

#[test]
fn a_panic_in_a_task_of_the_node_is_reported() {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let producer = network.streams().producer::<u64>();
    let producer = producer
        .require(|_| panic!("faulty predicate"))
        .build()
        .unwrap();
    let _consumer = network.streams().consume::<u64>();
    assert!(catch_unwind(AssertUnwindSafe(|| runtime.run(producer.when().online()))).is_err());
    let stopped = runtime.run(producer.when().online());
    assert!(
        matches!(&stopped, Err(Stopped::Failed(it)) if it.contains("panicked")),
        "{stopped:?}"
    );
}

/// A waker that records the published sum whenever it is woken.
struct PublishObserver {
    published: Arc<AtomicU32>,
    seen: Mutex<Vec<u32>>,
}

impl Wake for PublishObserver {
    fn wake(self: Arc<Self>) {
        let published = self.published.load(Ordering::Relaxed);
        self.seen.lock().unwrap().push(published);
    }
}

fn outcome_is_reported_after_publish(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node();
    let sum = Counter::default();
    let observer = Arc::new(PublishObserver {
        published: sum.published.clone(),
        seen: Mutex::default(),
    });
    let builder = network.groups().with_key(KEY).with_state_machine(sum);
    let group = runtime.run(builder.with_consensus_config(config).join());
    let group = group.unwrap();
    runtime.run(group.when().online()).expect("still running");
    let mut executed = pin!(group.execute(5));
    let waker = Waker::from(observer.clone());
    let pending = executed.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(pending.is_pending());
    let seen = || {
        let seen = observer.seen.lock().unwrap();
        seen.first().copied()
    };
    let first = runtime.run(poll_fn(|_| seen().map_or(Poll::Pending, Poll::Ready)));
    assert_eq!(
        first, 5,
        "the result was delivered before the state was published"
    );
    assert_eq!(*runtime.run(executed).unwrap(), 5);
}

#[test]
fn state_is_published_before_the_result_is_delivered() {
    outcome_is_reported_after_publish(Config::default());
}

fn generation_is_reported_once_durable(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let builder = network.groups().with_key(KEY);
    let builder = builder.with_storage(Storage::Durable);
    let group = runtime.run(builder.with_consensus_config(config).join());
    let group = group.unwrap();
    let mut events = group.events();
    let mut joined =
        pin!(async { while !matches!(events.recv().await, Some(Ok(GroupEvent::Joined(_)))) {} });
    assert_eq!(
        runtime.run_without("store", joined.as_mut()),
        None,
        "a generation is reported only once it is durable"
    );
    assert!(
        group.status().generation.is_some(),
        "the node must have created the group"
    );
    runtime.run(joined);
}

#[test]
fn new_generation_is_reported_only_once_it_is_durable() {
    generation_is_reported_once_durable(Config::default());
}

fn last_durable_copy_cannot_leave(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let join = |config: Config| {
        let builder = network.groups().with_key(KEY);
        let builder = builder.with_state_machine(Counter::default());
        let builder = builder.with_storage(Storage::Durable);
        runtime.run(builder.with_consensus_config(config).join())
    };
    let group = join(config).unwrap();
    let before = runtime.run(group.execute(5)).unwrap().version;
    let left = runtime.run(group.leave());
    let refused = left.expect_err("the last copy cannot leave").to_string();
    assert!(refused.contains("last durable copy"), "{refused}");
    assert_eq!(*runtime.run(group.execute(1)).unwrap(), 6);
    assert_eq!(group.status().generation, Some(before.generation));
}

#[test]
fn leave_refuses_to_delete_the_last_durable_copy() {
    last_durable_copy_cannot_leave(Config::default());
}

#[allow(
    clippy::needless_pass_by_value,
    reason = "the signature must match the other functions in the table"
)]
fn restarted_member_is_online_with_all_that_was_acknowledged(config: Config) {
    let runtime = Arc::new(IsolatedRuntime::default());
    let network = runtime.node_with_disk();
    let config = config.with_snapshot_interval(4);
    let join = || {
        let sum = Counter::default();
        let published = sum.published.clone();
        let builder = network.groups().with_key(KEY).with_state_machine(sum);
        let builder = builder.with_storage(Storage::Durable);
        let joined = builder.with_consensus_config(config.clone()).join();
        (runtime.run(joined).unwrap(), published)
    };
    let (mut group, _) = join();
    // The number of entries above the snapshot differs between the rounds.
    for acknowledged in [11, 22, 33, 44] {
        for _ in 0..11 {
            runtime.run(group.execute(1)).unwrap();
        }
        drop(group);
        assert!(runtime.run_without("", pending::<()>()).is_none());
        let published;
        (group, published) = join();
        runtime.run(group.when().online()).expect("still running");
        // Read the published value directly. A query would wait until the node has applied the
        // remaining entries, and so could not detect that it came online too early.
        assert_eq!(
            published.load(Ordering::Relaxed),
            acknowledged,
            "an online member has caught up"
        );
    }
}

#[test]
fn restarted_member_applies_entries_after_its_snapshot_before_it_is_online() {
    restarted_member_is_online_with_all_that_was_acknowledged(Config::default());
}

#[cfg(feature = "testing")]
#[test]
fn deliberate_bugs_are_detected() {
    use smalti_base::{Mutant, assert_noticed};
    let detected_by: [smalti_base::MutantTest<Config>; 6] = [
        (
            Mutant::QueryWithinTurn,
            query_sees_earlier_commands,
            "a query sees earlier commands",
        ),
        (
            Mutant::TornStateReported,
            torn_state_is_not_reported,
            "a torn state produces no output",
        ),
        (
            Mutant::OutcomeBeforeEffect,
            outcome_is_reported_after_publish,
            "the result was delivered before the state was published",
        ),
        (
            Mutant::GenerationReportedBeforeDurable,
            generation_is_reported_once_durable,
            "a generation is reported only once it is durable",
        ),
        (
            Mutant::LastCopyDeleted,
            last_durable_copy_cannot_leave,
            "the last copy cannot leave",
        ),
        (
            Mutant::OnlineBeforeCaughtUp,
            restarted_member_is_online_with_all_that_was_acknowledged,
            "an online member has caught up",
        ),
    ];
    assert_noticed(&detected_by, |mutant| {
        Config::default().with_mutant(Some(mutant))
    });
}
