//! The start of a log's consumers, their traffic and their number.

use std::cell::Cell;

use smalti_core::logs::{Log, OutputConsumerBuilder};
use smalti_core::select;
use smalti_sim::faults::LinkFaults;
use smalti_sim::sleep;

use super::cluster::{LOG, OUTSIDER, run};
use super::{SECOND, in_memory, soon};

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
            let builder = |index: usize| Log::<u64>::builder(&nodes[index], LOG);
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
