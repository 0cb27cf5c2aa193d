//! The clients of logs, leases and state machines.

use futures_util::FutureExt;
use futures_util::future::join;
use smalti_core::groups::{ApplyContext, QueryError, Serialized, StateMachine, Storage};
use smalti_core::leases::Leases;
use smalti_core::logs::{Log, LogRefusal, Retention};
use smalti_core::streams::Start;
use smalti_core::{Consistency, Network, UniqueId};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::super::cluster::{LOG, LogCluster, MEMBERS, OUTSIDER, run};
use super::super::sequencer::{KEY, Sequencer, SequencerCommand};
use super::super::{SECOND, append, durable, in_memory, receive, soon, until};

#[test]
fn a_worker_keeps_its_deliveries_after_its_gateway_has_crashed() {
    run(3, async |cluster| {
        let _members = cluster.open(MEMBERS, &durable()).await;
        let node = cluster.node(OUTSIDER);
        let log = Log::<u64>::builder(&node, LOG).client().await?;
        let mut worker = log.consumer_group("workers").join().await?;
        for offset in 0..10 {
            // The worker waits before the message exists.
            let append = async {
                sleep(SECOND).await;
                log.append(offset).await
            };
            let (delivery, appended) = soon(join(worker.recv(), append)).await;
            let delivery = delivery?;
            assert_eq!(
                (appended?, delivery.message, delivery.attempt),
                (offset, offset, 1)
            );
            if offset == 5 {
                cluster
                    .control()
                    .crash(MEMBERS[cluster.index_of(log.peer())]);
            }
            delivery.ack().await?;
        }
        assert_eq!(log.consumer_group_status("workers").await?.pending, 0);
        assert_eq!((log.offsets().await?, log.read(3).await?), (0..10, 3));
        receive(&mut log.consumer().start(Start::Offset(0)).build()?, 0..10).await;
        Ok(())
    });
}

#[test]
fn the_members_return_the_deliveries_of_a_crashed_client() {
    run(4, async |cluster| {
        let _members = cluster.open(MEMBERS, &durable()).await;
        let worker = async |host| {
            let log = Log::<u64>::builder(&cluster.node(host), LOG)
                .client()
                .await?;
            let worker = log.consumer_group("workers").join().await?;
            log.append(0).await.map(|_| worker)
        };
        let mut crashing = worker("d").await?;
        let _held = crashing.recv().await?;
        cluster.control().crash("d");
        let began = cluster.now();
        let mut next = worker(OUTSIDER).await?;
        for expected in [(1, 1), (0, 2)] {
            let delivery = soon(next.recv()).await?;
            assert_eq!((delivery.offset, delivery.attempt), expected);
            delivery.ack().await?;
        }
        assert!(
            cluster.now() - began < 25 * SECOND,
            "the delivery has timed out instead"
        );
        Ok(())
    });
}

#[test]
fn a_worker_ignores_a_claimed_offset_once_its_log_is_created_again() {
    run(1, async |cluster| {
        let [member] = cluster.open(["a"], &in_memory()).await;
        append(&member, 0..2).await;
        let node = cluster.node(OUTSIDER);
        let log = Log::<u64>::builder(&node, LOG).client().await?;
        let mut worker = log.consumer_group("workers").join().await?;
        worker.recv().await?.ack().await?;
        // The worker claims offset 1, but reads the message only when it is polled again.
        let mut next = std::pin::pin!(worker.recv());
        assert!(next.as_mut().now_or_never().is_none());
        sleep(SECOND / 2).await;

        let recreate = async {
            cluster.reboot(&["a"]).await;
            cluster.open(["a"], &in_memory()).await
        };
        let (_member, result) = soon(join(recreate, next)).await;
        assert_eq!(result.unwrap_err(), LogRefusal::UnknownConsumerGroup.into());
        Ok(())
    });
}

async fn open_locks(cluster: &LogCluster) -> [Leases<u8>; 3] {
    let open = async |node: Network| {
        let locks = Leases::builder(&node, "locks")
            .with_config(durable())
            .online_writer()
            .await
            .expect("the settings are valid");
        until(|| locks.status().voters.len() == 3).await;
        locks
    };
    cluster.on_each(MEMBERS, open).await
}

#[test]
fn a_lock_survives_the_gateway_but_not_the_isolation_of_its_holder() {
    run(4, async |cluster| {
        let _members = open_locks(cluster).await;
        let connect = async |host| {
            Leases::<u8>::builder(&cluster.node(host), "locks")
                .client()
                .await
        };
        let first = connect("d").await?;
        let second = connect(OUTSIDER).await?;
        let held = first.lock(1).await?;
        assert!(second.try_lock(1).await?.is_none());
        assert_eq!(second.get(&1).await?, Some(()));

        let mut waiting = std::pin::pin!(second.lock(1));
        cluster
            .control()
            .crash(MEMBERS[cluster.index_of(first.peer())]);
        assert!(timeout(40 * SECOND, &mut waiting).await.is_none());
        assert!(held.is_held());

        cluster.control().partition("d", MEMBERS);
        let next = soon(waiting).await?;
        assert!(!held.is_held() && next.token() > held.token());
        Ok(())
    });
}

#[test]
fn a_client_queries_a_state_machine_only_if_the_members_serve_queries() {
    for serves_queries in [false, true] {
        run(1, async move |cluster| {
            let builder = |host| {
                let groups = cluster.node(host).groups().with_key(KEY);
                groups.with_state_machine(Sequencer::default())
            };
            let member = builder("a").with_storage(Storage::Durable);
            let member = if serves_queries {
                member.serve_queries()
            } else {
                member
            };
            let _member = member.join().await?;
            let client = builder(OUTSIDER).client().await?;
            client.execute(SequencerCommand::SetTimer(7, 1)).await?;
            sleep(2 * SECOND).await;
            match client.query((), Consistency::Strong).await {
                Ok(fired) => assert!(serves_queries && fired.result == [7]),
                Err(error) => assert!(!serves_queries && matches!(error, QueryError::Invalid(_))),
            }
            Ok(())
        });
    }
}

#[test]
fn a_worker_on_a_slow_path_receives_large_messages_at_the_first_attempt() {
    // The first batch, and the single message, take longer to transfer than a delivery lasts.
    for (count, len) in [(40, 100_000), (1, 3_500_000)] {
        run(3, async move |cluster| {
            let [member, ..] = &cluster.open_texts(MEMBERS, Retention::default()).await;
            let log = Log::<String>::builder(&cluster.node(OUTSIDER), LOG)
                .client()
                .await?;
            let mut worker = log.consumer_group("workers").join().await?;
            member
                .append_many((0..count).map(|_| "x".repeat(len)))
                .await;
            let slow = LinkFaults::constant(SECOND / 100).with_bandwidth(125_000);
            cluster.control().path(MEMBERS, OUTSIDER, slow);
            let mut next = 0;
            while next < count {
                let deliveries = soon(worker.recv_many(100)).await?;
                for delivery in &deliveries {
                    assert_eq!((delivery.offset, delivery.attempt), (next, 1));
                    next += 1;
                }
                worker.ack_all(&deliveries).await?;
            }
            Ok(())
        });
    }
}

/// A state machine whose query panics if its argument is zero.
struct Divider;

impl StateMachine for Divider {
    type Command = ();
    type Output = ();
    type Query = u8;
    type QueryResult = u8;
    type Snapshot = Serialized<()>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("divider")
    }

    fn apply(&mut self, (): (), _: ApplyContext) {}

    fn query(&self, divisor: u8) -> u8 {
        // A simulation fails if the panic hook runs.
        12_u8
            .checked_div(divisor)
            .unwrap_or_else(|| std::panic::resume_unwind(Box::new(())))
    }

    fn snapshot(&self) -> Serialized<()> {
        Serialized(())
    }

    fn restore(&mut self, _: Serialized<()>) {}
}

#[test]
fn a_query_that_panics_stops_no_member() {
    run(1, async |cluster| {
        let builder = |host| {
            cluster
                .node(host)
                .groups()
                .with_key(KEY)
                .with_storage(Storage::InMemory)
                .with_state_machine(Divider)
        };
        let _member = builder("a").serve_queries().join().await?;
        let client = builder(OUTSIDER).client().await?;
        assert!(matches!(
            client.query(0, Consistency::Weak).await,
            Err(QueryError::Invalid(_))
        ));
        assert_eq!(client.query(4, Consistency::Strong).await?.result, 3);
        Ok(())
    });
}
