//! Tests that waiting for a condition returns an error once the condition can no longer be met, and
//! that event sources implement `Stream`.

use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::{FutureExt, SinkExt, StreamExt};
use smalti_core::collections::{Map, Once};
use smalti_core::declare::FunctionDef;
use smalti_core::discovery::Event;
use smalti_core::groups::{GroupEvent, Index, Stopped};
use smalti_core::leases::Leases;
use smalti_core::streams::{TryRecvError, TrySendError};
use smalti_core::{Datum, GroupKey, Network, Tag, function};
use smalti_sim::{AppResult, Simulation};

const KEY: [u8; 32] = [1; 32];

function!(Count = fn(u64) -> u64, "count");

fn run_alone<F: Future<Output = AppResult> + 'static>(node: fn(Network) -> F) {
    Simulation::new(1)
        .host("node", node)
        .run()
        .expect("the run succeeds");
}

#[test]
fn every_wait_fails_and_every_stream_ends_when_the_node_shuts_down() {
    run_alone(|network| async move {
        let discovery = network.discovery();
        let streams = network.streams();
        let producer = streams.produce::<u64>();
        let consumer = streams.consume::<u32>();
        let group = network.groups().with_key(GroupKey::from_bytes(KEY));
        let group = group.join().await?;
        let map = Map::<u64, u64>::builder(&network, "map")
            .online_writer()
            .await?;
        let once = Once::<u64>::builder(&network, "once")
            .online_writer()
            .await?;
        let leases = Leases::<u64>::builder(&network, "leases")
            .online_writer()
            .await?;
        let caller = Count::caller(&network).build();
        network.local().online().await?;
        group.when().is_online().await?;
        assert_eq!(group.when().leader_elected().await?, network.local().id());
        network.clock().sleep(Duration::from_secs(5)).await;

        let catalog = || async {
            let mut watch = discovery.catalog_watch();
            watch.wait_for(|_| false).await.map(drop)
        };
        let waits = || {
            let changed = group.when().leader_changed();
            vec![
                producer.when().subscribed().boxed_local(),
                producer.when().online().boxed_local(),
                consumer.when().subscribed().boxed_local(),
                consumer.when().online().boxed_local(),
                group.when().is_follower().boxed_local(),
                group.when().committed().reaches(Index(99)).boxed_local(),
                changed.map(|it| it.map(drop)).boxed_local(),
                map.when().quorum_lost().boxed_local(),
                map.when().updated().boxed_local(),
                once.await_value().map(|it| it.map(drop)).boxed_local(),
                leases.when().updated().boxed_local(),
                caller.available().boxed_local(),
                caller.when().online().boxed_local(),
                catalog().boxed_local(),
            ]
        };
        let ends = || {
            join_all([
                discovery.events().count().boxed_local(),
                discovery.catalog_watch().count().boxed_local(),
                producer.events().count().boxed_local(),
                consumer.events().count().boxed_local(),
                map.events().count().boxed_local(),
                map.watch(None).count().boxed_local(),
            ])
        };
        let group_events = group.events();
        let expected = vec![Err(Stopped::ShutDown); waits().len()];
        let pending = join(join_all(waits()), ends());
        let ((results, _), ()) = join(pending, network.shutdown()).await;
        assert_eq!(results, expected);
        assert_eq!(join_all(waits()).await, expected);
        ends().await;
        let last = group_events.collect::<Vec<_>>().await.pop();
        assert_eq!(last, Some(Ok(GroupEvent::Stopped(Stopped::ShutDown))));
        assert_eq!(group.events().recv().await, None);
        assert_eq!(network.local().online().await, Err(Stopped::ShutDown));
        assert_eq!(group.when().is_leader().await, Err(Stopped::ShutDown));
        // Waiting for a condition that already holds still succeeds after the shutdown.
        assert_eq!(group.when().offline().await, Ok(()));
        assert_eq!(caller.when().offline().await, Ok(()));
        Ok(())
    });
}

#[test]
fn a_negated_condition_is_met_only_while_the_original_is_not() {
    run_alone(|network| async move {
        let group = network.groups().with_key(GroupKey::from_bytes(KEY));
        let group = group.join().await?;
        let leads = group.when().leader_is(network.local().id());
        leads.clone().await?;
        assert!(group.is_leader());
        assert_eq!(leads.unmet().now_or_never(), None);

        let producer = network.streams().produce::<u64>();
        let subscribed = producer.when().subscribed();
        assert!(!subscribed.is_condition_met());
        subscribed.unmet().await?;
        Ok(())
    });
}

#[test]
fn waits_on_a_collection_return_the_stop_reason_of_its_group() {
    run_alone(|network| async move {
        let once = Once::<u64>::builder(&network, "once")
            .online_writer()
            .await?;
        let (value, deleted) = join(once.await_value(), once.delete()).await;
        deleted?;
        assert_eq!(value, Err(Stopped::Deleted));
        let updated = once.when().updated();
        assert_eq!(updated.clone().await, Err(Stopped::Deleted));
        assert_eq!(updated.await, Err(Stopped::Deleted));
        Ok(())
    });
}

#[test]
fn a_dead_producer_or_consumer_reports_the_reason_on_first_use() {
    run_alone(|network| async move {
        let streams = network.streams();
        let other_type = streams.producer::<String>();
        let mut other_type = other_type.with_stream_id(u64::stream_id()).build()?;
        let cause = streams.producer::<u64>().build().unwrap_err();
        let failed = Stopped::Failed(cause.to_string().into());
        let dead = streams.produce::<u64>();
        assert_eq!(dead.when().online().await, Err(failed.clone()));
        assert_eq!(
            dead.try_send(1),
            Err(TrySendError::Closed(1, failed.clone()))
        );
        assert_eq!(
            dead.send(1).await,
            Err(TrySendError::Closed((), failed.clone()).into())
        );
        assert_eq!(
            dead.send_many([1]).await,
            Err(TrySendError::Closed((), failed).into())
        );

        other_type.close().await?;
        assert_eq!(other_type.when().online().await, Err(Stopped::Closed));
        let consumer = streams.consume::<u8>();
        assert_eq!(consumer.stopped(), None);
        let online = consumer.when().online();
        drop(consumer);
        assert_eq!(online.await, Err(Stopped::Closed));

        network.shutdown().await;
        let sent = streams.produce::<u8>().send(1).await;
        assert_eq!(
            sent,
            Err(TrySendError::Closed((), Stopped::ShutDown).into())
        );
        let mut dead = streams.consume::<u8>();
        assert_eq!(dead.recv().await, None);
        assert_eq!(dead.stopped(), Some(Stopped::ShutDown));
        assert_eq!(
            dead.try_recv(),
            Err(TryRecvError::Closed(Stopped::ShutDown))
        );
        Ok(())
    });
}

#[test]
fn a_caller_is_online_while_enough_handlers_are_available() {
    // Each handler serves from `start` until 60 s later.
    let handler = |start: u64, tag: &'static str| {
        move |network: Network| async move {
            network.discovery().add_tags(Tag::from(tag))?;
            network.clock().sleep(Duration::from_secs(start)).await;
            let handler = Count::handler(&network)
                .serve_many(|to, _| futures_util::stream::iter((0..to).map(Ok)))?;
            network.clock().sleep(Duration::from_secs(60)).await;
            drop(handler);
            std::future::pending().await
        }
    };
    let client = |network: Network| async move {
        let mut events = network.discovery().events();
        let mut catalogs = network.discovery().catalog_watch();
        let caller = Count::caller(&network).online_when(|it| it.minimum_of(2));
        let caller = caller.build();
        let mut online = caller.when().online();
        let late = caller.when().available().with_tags(Tag::from("late"));
        while catalogs.next().await.ok_or("ended")?.peers_count() < 2 {}
        while !matches!(
            events.next().await.ok_or("ended")??,
            Event::PeerDiscovered(_)
        ) {}

        caller.when().available().await?;
        assert!(!caller.is_online() && !late.is_condition_met());
        let replies: Vec<_> = caller.stream(3).await?.collect().await;
        assert_eq!(replies, [Ok(0), Ok(1), Ok(2)]);

        (&mut online).await?;
        assert!(caller.is_online() && late.is_condition_met());
        assert_eq!((&mut online).now_or_never(), None);
        assert_eq!(online.clone().now_or_never(), Some(Ok(())));

        caller.when().offline().await?;
        assert!(caller.is_available());
        caller.when().unavailable().await?;
        assert!(!caller.is_available());
        Ok(())
    };
    Simulation::new(1)
        .host("client", client)
        .service("early", handler(0, "early"))
        .service("late", handler(30, "late"))
        .run()
        .unwrap();
}

#[test]
fn a_follower_does_not_become_leader_by_shutting_down() {
    let node = |network: Network| async move {
        let group = network.groups().with_key(GroupKey::from_bytes(KEY));
        let group = group.join().await?;
        group.when().online().await?;
        network.clock().sleep(Duration::from_secs(10)).await;
        let leader = group.when().leader_elected().await?;
        assert_eq!(Some(leader), group.leader());
        if group.is_leader() {
            network.clock().sleep(Duration::from_secs(10)).await;
        } else {
            let (leads, ()) = join(group.when().is_leader(), network.shutdown()).await;
            assert_eq!(leads, Err(Stopped::ShutDown));
        }
        Ok(())
    };
    let simulation = Simulation::new(1).host("a", node).host("b", node);
    simulation.host("c", node).run().unwrap();
}
