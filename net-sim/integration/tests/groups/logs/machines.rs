//! Leader-only tasks, waits, untyped commands and the reports of an application's state machine.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::{join, join_all, join3};
use serde_json::{Value, json};
use smalti_base::value;
use smalti_core::groups::{
    ApplyContext, CommandError, Group, GroupBuilder, QueryError, Serialized, StateMachine, Stopped,
    Term,
};
use smalti_core::internal::raw::RawMachineClient;
use smalti_core::internal::{WireVersion, with_wire_version};
use smalti_core::{Consistency, Error, GroupKey, Network, UniqueId};
use smalti_sim::{Simulation, sleep, timeout};

use super::cluster::{LogCluster, MEMBERS, OUTSIDER, run};
use super::{SECOND, soon, until};

/// Counts and emits its commands, each of which is the version that it requires.
#[derive(Default)]
struct Tally<const VERSION: u32>(u64);

impl<const VERSION: u32> StateMachine for Tally<VERSION> {
    type Command = u32;
    type Output = u64;
    type Query = ();
    type QueryResult = u64;
    type Snapshot = Serialized<u64>;

    const VERSION: u32 = VERSION;

    fn required_version(command: &u32) -> u32 {
        *command
    }

    fn signature(&self) -> UniqueId {
        UniqueId::from("tally")
    }

    fn apply(&mut self, command: u32, context: ApplyContext) -> u64 {
        assert!(context.emit(&command).is_ok());
        assert!(context.set_timer(self.0, 3_600 * SECOND).is_ok());
        self.0 += 1;
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.0)
    }

    fn restore(&mut self, Serialized(count): Serialized<u64>) {
        self.0 = count;
    }
}

fn tally<const VERSION: u32>(node: &Network) -> GroupBuilder<Tally<VERSION>> {
    let builder = node.groups().with_key(GroupKey::named("tally"));
    builder.with_state_machine(Tally::default()).serve_queries()
}

/// Joins the group, and waits until it has `voters`.
async fn member<const VERSION: u32>(node: &Network, voters: usize) -> Group<Tally<VERSION>> {
    let group = tally(node).join().await.expect("the settings are valid");
    until(|| group.status().is_online && group.status().voters.len() == voters).await;
    group
}

async fn members(cluster: &LogCluster) -> [Group<Tally<0>>; 3] {
    let join = async |node: Network| member(&node, 3).await;
    cluster.on_each(MEMBERS, join).await
}

fn encoded(json: &Value) -> Bytes {
    let mut out = BytesMut::new();
    value::encode(json, &mut out).expect("MessagePack has all of JSON");
    out.freeze()
}

const fn spawnable<F: Future + Send>(future: F) -> F {
    future
}

/// Isolates `host` from the other members and from the client.
fn isolate(cluster: &LogCluster, host: &str) {
    let others = MEMBERS.into_iter().chain([OUTSIDER]);
    let others = Vec::from_iter(others.filter(|it| *it != host));
    cluster.control().partition(host, others);
}

/// Counts a task as running until it is dropped.
struct RunningTask<'a>(&'a Cell<u32>);

impl<'a> RunningTask<'a> {
    fn start(count: &'a Cell<u32>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for RunningTask<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

#[test]
pub(super) fn a_leader_task_starts_once_per_term_and_ends_with_it() {
    run(3, async |cluster| {
        let members = members(cluster).await;
        let starts = &RefCell::new(Vec::new());
        let running = &Cell::new(0);
        let calls = members.iter().enumerate().map(|(index, group)| {
            group.while_leader(move |term| async move {
                assert!(group.status().is_online && group.status().term == term);
                starts.borrow_mut().push((index, term));
                let _running = RunningTask::start(running);
                std::future::pending::<()>().await;
            })
        });
        let script = async {
            let started = async |count: usize| {
                until(|| starts.borrow().len() >= count).await;
                sleep(2 * SECOND).await;
                assert_eq!(starts.borrow().len(), count);
                assert_eq!(running.get(), 1, "the task of a former leader is dropped");
                starts.borrow()[count - 1].0
            };
            let first = started(1).await;
            isolate(cluster, MEMBERS[first]);
            until(|| !members[first].is_leader()).await;
            let second = started(2).await;
            cluster.control().repair_all();
            until(|| members[first].status().is_online).await;
            let target = cluster.node(MEMBERS[first]).local().id();
            members[second].transfer_leadership(Some(target)).await?;
            assert_eq!(started(3).await, first);
            Ok::<_, Error>(())
        };
        smalti_core::select! {
            ended = join_all(calls) => panic!("the calls have ended: {ended:?}"),
            result = script => result?,
        }
        assert!(starts.borrow().is_sorted_by(|a, b| a.1 < b.1));
        assert_eq!(running.get(), 0);
        Ok(())
    });
}

#[test]
fn a_leader_task_ends_the_call_and_a_deletion_ends_all_waits() {
    run(1, async |cluster| {
        let group = &member::<0>(&cluster.node("a"), 1).await;
        let count = |term: Term| async move {
            while group.execute_in_term(term, 0).await?.output < 3 {}
            Ok::<_, Error>(term)
        };
        let term = spawnable(group.while_leader(count)).await??;
        assert_eq!(term, group.status().term);

        let client = tally::<0>(&cluster.node(OUTSIDER)).client().await?;
        let waits = join3(
            group.while_leader(|_| std::future::pending::<()>()),
            spawnable(group.wait_for((), |_| false)),
            spawnable(client.wait_for((), |_| false)),
        );
        let delete = async {
            sleep(SECOND).await;
            group.delete().await
        };
        let (ended, deleted) = soon(join(waits, delete)).await;
        deleted?;
        let stopped = Err(QueryError::Stopped(Stopped::Deleted));
        assert_eq!(ended, (Err(Stopped::Deleted), stopped.clone(), stopped));
        Ok(())
    });
}

#[test]
fn waits_start_with_the_current_state_and_survive_an_outage() {
    run(3, async |cluster| {
        let members = members(cluster).await;
        let client = tally::<0>(&cluster.node(OUTSIDER)).client().await?;
        let leader = cluster.index_of(members[0].leader());
        let follower = (leader + 1) % 3;
        isolate(cluster, MEMBERS[follower]);
        sleep(SECOND / 100).await;
        members[leader].execute(0).await?;
        let reaches_three = || {
            let mut last = 1;
            move |count: &u64| {
                assert!(*count >= last, "a result is stale");
                last = *count;
                last == 3
            }
        };
        let mut waits = pin!(join(
            members[follower].wait_for((), reaches_three()),
            client.wait_for((), reaches_three()),
        ));
        assert!(timeout(5 * SECOND, &mut waits).await.is_none());
        // No member is reachable for longer than the command timeout.
        MEMBERS.iter().for_each(|host| isolate(cluster, host));
        assert!(timeout(40 * SECOND, &mut waits).await.is_none());
        cluster.control().repair_all();
        let write = async {
            members[leader].when().online().await?;
            members[leader].execute(0).await?;
            Ok::<_, Error>(members[leader].execute(0).await?.version)
        };
        let ((of_member, of_client), written) = soon(join(waits, write)).await;
        let written = written?;
        for queried in [of_member?, of_client?] {
            assert!(queried.version.is_some_and(|it| it.index >= written.index));
        }
        Ok(())
    });
}

#[test]
pub(super) fn the_waits_of_a_client_are_paced_and_block_no_query() {
    run(1, async |cluster| {
        let group = member::<0>(&cluster.node("a"), 1).await;
        let client = tally::<0>(&cluster.node(OUTSIDER)).client().await?;
        let results = &Cell::new(0);
        let wait = |_| {
            client.wait_for((), |count| {
                results.set(results.get() + 1);
                *count == 200
            })
        };
        let mut waits = pin!(join_all((0..8).map(wait)));
        assert!(timeout(5 * SECOND, &mut waits).await.is_none());
        assert_eq!(results.take(), 8, "an idle group sends no result");
        let queried = timeout(SECOND, client.query((), Consistency::Strong)).await;
        assert!(queried.is_some(), "the query is blocked");

        let began = cluster.now();
        let write = async {
            for _ in 0..200 {
                assert!(group.execute(0).await.is_ok());
            }
            cluster.now()
        };
        let (waited, written_at) = soon(join(waits, write)).await;
        assert!(waited.iter().all(Result::is_ok));
        assert!(cluster.now() - written_at < SECOND / 4);
        let intervals = (cluster.now() - began).as_millis() / 50;
        assert!(results.get() <= 8 * (intervals + 2), "{results:?}");
        assert!(client.wait_for((), |_| false).now_or_never().is_none());
        assert_eq!(client.wait_for((), |_| true).await?.result, 200);
        Ok(())
    });
}

#[test]
pub(super) fn an_untyped_command_stops_no_older_member() {
    run(3, async |cluster| {
        let [a, b, c] = MEMBERS.map(|host| cluster.node(host));
        let joined = join3(member::<2>(&a, 3), member::<2>(&b, 3), member::<1>(&c, 3));
        let (new, _other, old) = joined.await;
        if old.is_leader() {
            old.transfer_leadership(None).await?;
        }
        // Only a member with the new version can encode the new command.
        cluster.control().partition(OUTSIDER, "c");
        let client = tally::<2>(&cluster.node(OUTSIDER)).client().await?;
        let client = RawMachineClient::new(&client);
        let known = client.encode(encoded(&json!(1))).await?;
        assert_eq!(client.execute(known).await?.output, encoded(&json!(1)));

        let later = client.encode(encoded(&json!(2))).await?;
        let oldest = match client.execute(later).await {
            Err(CommandError::IncompatibleVersion { peer, .. }) => Some(peer),
            _ => None,
        };
        assert_eq!(oldest, Some(c.local().id()), "the voter prevents it");
        for invalid in [json!(3), json!("1"), json!(1.5)] {
            let result = client.encode(encoded(&invalid)).await;
            assert!(matches!(result, Err(QueryError::Invalid(_))), "{invalid}");
        }
        let count = client.query(encoded(&Value::Null)).await?;
        assert_eq!(count.result, encoded(&json!(1)));

        new.execute(0).await?;
        old.wait_for((), |count| *count == 2).await?;
        for (node, version) in [(&a, 2), (&c, 1)] {
            let inspection = b.admin().inspect(node.local().id()).await?;
            let report = inspection.groups[0].state_machine.clone();
            assert_eq!(report, node.metrics().read().groups[0].state_machine);
            let values = report.map(|it| (it.version, it.highest_required_version, it.timers));
            assert_eq!(values, Some((version, 1, 2)));
        }
        Ok(())
    });
}

#[test]
fn a_gateway_of_the_previous_release_is_named() {
    let simulation = Simulation::new(1).without_tokio_timers().service_with(
        "old",
        |builder| with_wire_version(builder, WireVersion::V17),
        |node| async move {
            let _group = member::<0>(&node, 1).await;
            std::future::pending().await
        },
    );
    let old = simulation.peer_id("old");
    let simulation = simulation.host("tool", move |node| async move {
        let client = tally::<0>(&node).client().await?;
        let untyped = RawMachineClient::new(&client);
        assert_eq!(untyped.lenient_gateway(), Some(old));
        assert!(untyped.query(encoded(&Value::Null)).await.is_ok());
        for error in [
            client.wait_for((), |count| *count > 0).await.err(),
            untyped.encode(encoded(&json!(0))).await.err(),
        ] {
            let is_named = |text: &str| text.contains(&old.short()) && text.contains("upgrade");
            assert!(
                matches!(&error, Some(QueryError::Invalid(text)) if is_named(text)),
                "{error:?}"
            );
        }
        let inspection = node.admin().inspect(old).await?;
        assert_eq!(inspection.groups[0].state_machine, None);
        Ok(())
    });
    simulation.run().unwrap();
}
