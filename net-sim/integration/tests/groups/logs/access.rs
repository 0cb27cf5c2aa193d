//! The credentials of consumers, and read-only members.

use smalti_core::collections::Map;
use smalti_core::groups::{ConsensusConfig, WriteKey};
use smalti_core::logs::LogError;
use smalti_core::streams::Start;
use smalti_sim::timeout;

use super::cluster::{OUTSIDER, run, run_with};
use super::{SECOND, append, compacting, in_memory, is_compacted, receive, soon, until};
use crate::groups::authorization::{Staff, add_ticket};

const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);

#[test]
fn a_consumer_receives_nothing_until_it_has_the_ticket() {
    run(1, async |cluster| {
        let config = in_memory().require_ticket(Staff);
        add_ticket(&cluster.node("a"))?;
        let [log] = cluster.open(["a"], &config).await;
        append(&log, 0..3).await;
        let mut consumer = cluster.consumer(config).start(Start::Offset(0)).build()?;
        assert_eq!(timeout(20 * SECOND, consumer.recv()).await, None);
        add_ticket(&cluster.node(OUTSIDER))?;
        receive(&mut consumer, 0..3).await;
        Ok(())
    });
}

#[test]
fn a_consumer_needs_only_the_write_verifier_and_reads_only_from_writers() {
    run(2, async |cluster| {
        let writing = in_memory().with_write_secret(WRITE_KEY);
        let reading = in_memory().with_write_verifier(WRITE_KEY.verifier());
        let [writer] = cluster.open(["a"], &writing).await;
        append(&writer, 0..3).await;
        let [reader] = cluster.open(["b"], &reading).await;
        assert_eq!(reader.read(2).await?, 2);
        let consumers = || [cluster.consumer(reading.clone()), reader.consumer()];
        for builder in consumers() {
            let mut consumer = builder.start(Start::Offset(0)).build()?;
            receive(&mut consumer, 0..3).await;
            assert_eq!(consumer.producers(), [cluster.node("a").local().id()]);
        }

        cluster.control().crash("a");
        until(|| !cluster.control().is_up("a")).await;
        for builder in consumers() {
            let mut consumer = builder.start(Start::Offset(0)).build()?;
            assert_eq!(timeout(10 * SECOND, consumer.recv()).await, None);
        }
        Ok(())
    });
}

#[test]
fn readers_of_a_map_and_a_log_report_the_loss_of_their_only_writer() {
    let consensus = compacting(ConsensusConfig::default());
    run_with(3, consensus, async |cluster| {
        let writing = in_memory().with_write_secret(WRITE_KEY);
        let reading = in_memory().with_write_verifier(WRITE_KEY.verifier());
        let [a, b, c] = ["a", "b", "c"].map(|host| cluster.node(host));
        let map = |node, config| Map::<u64, u64>::builder(node, "map").with_config(config);

        let [log_writer] = cluster.open(["a"], &writing).await;
        let map_writer = soon(map(&a, writing.clone()).online_writer()).await?;
        append(&log_writer, 0..30).await;
        assert!(is_compacted(&log_writer.status()));
        map_writer.insert(1, 10).await?;
        let [log_reader] = cluster.open(["b"], &reading).await;
        let map_reader = soon(map(&b, reading).online_reader()).await?;
        assert_eq!(log_reader.read(29).await, Ok(29));
        let log_changed = log_reader.when().generation_changed();
        a.shutdown().await;

        let [log_writer] = cluster.open(["c"], &writing).await;
        let map_writer = soon(map(&c, writing).online_writer()).await?;
        assert_eq!(map_writer.len(), 0);
        assert_eq!(log_writer.append(100).await, Ok(0));

        soon(log_changed).await?;
        assert_eq!(log_reader.offsets().await, Ok(0..1));
        assert_eq!(log_reader.read(0).await, Ok(100));
        let lost = LogError::InvalidOffset { offset: 29, end: 1 };
        assert_eq!(log_reader.read(29).await, Err(lost));

        until(|| map_reader.status().generation_changes == 1).await;
        let discarded = map_reader.take_generation_changes()[0].contents::<Map<u64, u64>>()?;
        let discarded = discarded.expect("the new generation lacks the entry");
        assert_eq!(discarded.get(&1), Some(&10));
        assert_eq!(map_reader.len(), 0);
        Ok(())
    });
}
