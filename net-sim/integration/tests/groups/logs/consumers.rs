//! The start of a log's consumers, their traffic and their number.

use std::cell::Cell;

use futures_util::future::try_join_all;
use smalti_core::logs::{Log, OutputConsumerBuilder};
use smalti_core::streams::Start;
use smalti_core::{Consumer, Error, ErrorKind, select};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{sleep, timeout};

use super::cluster::{LOG, OUTSIDER, run};
use super::{SECOND, in_memory, receive, soon, until};

#[test]
fn a_consumer_of_any_handle_receives_every_message_after_it_has_subscribed() {
    run(2, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        cluster.control().links(LinkFaults::constant(SECOND / 30));
        let next = Cell::new(0);
        let append = async {
            loop {
                log.append(next.replace(next.get() + 1)).await?;
                sleep(SECOND / 100).await;
            }
        };
        let check = async |builder: OutputConsumerBuilder<u64>| {
            let mut consumer = builder.build().unwrap();
            consumer.when().subscribed().await.unwrap();
            let due = next.get();
            assert!(consumer.recv().await.unwrap() <= due);
        };
        let consume = async {
            let nodes = [cluster.node(OUTSIDER), cluster.node("b")];
            let builder =
                |index: usize| Log::<u64>::builder(&nodes[index], LOG).with_config(in_memory());
            check(builder(0).consumer()).await;
            check(builder(0).client().await?.consumer()).await;
            let writer = builder(1).writer().await?;
            check(writer.consumer()).await;
            check(log.consumer()).await;
            Ok(())
        };
        select! {
            failed = append => failed,
            checked = soon(consume) => checked,
        }
    });
}

#[test]
fn consumers_and_clients_have_separate_limits() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let node = cluster.node(OUTSIDER);
        let connect = || Log::<u64>::builder(&node, LOG).client();
        let consume = || cluster.consumer(in_memory()).build();
        let mut consumers = Vec::from_iter(std::iter::from_fn(|| consume().ok()).take(5_000));
        assert_eq!(consumers.len(), 2_048);
        let error = Error::from(consume().unwrap_err());
        assert_eq!(error.kind(), ErrorKind::LimitExceeded);
        let mut clients = try_join_all((0..320).map(|_| connect())).await?;
        assert_eq!(
            connect().await.unwrap_err().kind(),
            ErrorKind::LimitExceeded
        );
        until(|| consumers.iter().all(Consumer::is_online)).await;

        clients.pop();
        consumers.pop();
        sleep(SECOND / 10).await;
        let mut consumer = consume()?;
        soon(consumer.when().subscribed()).await?;
        connect().await?.append(0).await?;
        receive(&mut consumer, 0..1).await;
        assert_eq!(log.offsets().await?, 0..1);
        Ok(())
    });
}

#[test]
fn messages_of_other_keys_cause_little_traffic_and_still_advance_the_position() {
    run(1, async |cluster| {
        let [log] = cluster.open(["a"], &in_memory()).await;
        let consume = || cluster.consumer(in_memory()).with_key("rare").build();
        let mut consumers = (0..10).map(|_| consume()).collect::<Result<Vec<_>, _>>()?;
        until(|| consumers.iter().all(Consumer::is_online)).await;
        let before = cluster.control().bytes_sent("a");
        for offset in 0..100 {
            log.append(offset).await?;
            sleep(SECOND / 30).await;
        }
        let sent = cluster.control().bytes_sent("a") - before;
        assert!(sent < 20_000, "the member has sent {sent} bytes");

        let consumer = &mut consumers[0];
        assert_eq!(timeout(2 * SECOND, consumer.recv()).await, None);
        let start = Start::After(consumer.position());
        let mut resumed = cluster.consumer(in_memory()).start(start).build()?;
        log.append(100).await?;
        log.with_key("rare").append(101).await?;
        assert_eq!(timeout(SECOND / 5, consumer.recv()).await, Some(Some(101)));
        receive(&mut resumed, 100..102).await;
        Ok(())
    });
}
