//! Consumers that continue at another member.

use std::time::Duration;

use futures_util::future::join;
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::streams::Start;
use smalti_sim::sleep;

use super::cluster::{MEMBERS, OUTSIDER, run, run_with};
use super::sequencer::KEY;
use super::sequencer::SequencerCommand::Block;
use super::{SECOND, append, in_memory, receive};

#[test]
fn a_consumer_resumes_without_a_gap_or_duplicate_soon_after_its_source_is_killed() {
    for source_leads in [false, true] {
        run(3, async move |cluster| {
            let groups = cluster.join(MEMBERS, Storage::InMemory).await;
            groups[0].execute_many(vec![Block; 1_000]).await;
            let outputs = cluster.node(OUTSIDER).groups().with_key(KEY).outputs();
            let mut blocks = outputs.start(Start::Oldest).build()?;
            receive(&mut blocks, 0..1_000).await;

            let source = cluster.index_of(blocks.producers().pop());
            let writer = (source + 1) % 3;
            let target = cluster.node(MEMBERS[if source_leads { source } else { writer }]);
            let leader = &groups[cluster.index_of(groups[0].leader())];
            leader
                .transfer_leadership(Some(target.local().id()))
                .await?;

            let produce = async {
                for number in 0..60 {
                    if number == 30 {
                        cluster.control().crash(MEMBERS[source]);
                    }
                    groups[writer].execute(Block).await.unwrap();
                    sleep(SECOND / 10).await;
                }
            };
            let consume = async {
                let mut longest = Duration::ZERO;
                for height in 1_000..1_060 {
                    let before = cluster.now();
                    receive(&mut blocks, height..height + 1).await;
                    longest = longest.max(cluster.now() - before);
                }
                longest
            };
            let ((), pause) = join(produce, consume).await;
            println!("the longest pause is {pause:?} (the source was the leader: {source_leads})");
            assert!(pause < SECOND * 3 / 2, "{pause:?}");
            Ok(())
        });
    }
}

pub(super) fn assert_partitioned_source_is_replaced(config: ConsensusConfig) {
    run_with(3, config, async |cluster| {
        let logs = cluster.open(MEMBERS, &in_memory()).await;
        append(&logs[0], 0..5).await;
        let mut consumer = cluster.consumer(in_memory()).start_at(0).build()?;
        receive(&mut consumer, 0..5).await;
        let source = cluster.index_of(consumer.producers().pop());
        let others = [1, 2].map(|distance| (source + distance) % 3);
        let control = cluster.control();
        control.partition(MEMBERS[source], others.map(|other| MEMBERS[other]));
        sleep(SECOND / 10).await;
        append(&logs[others[0]], 5..10).await;
        receive(&mut consumer, 5..10).await;
        Ok(())
    });
}

#[test]
fn a_consumer_leaves_a_partitioned_source_that_it_can_still_reach() {
    assert_partitioned_source_is_replaced(ConsensusConfig::default());
}
