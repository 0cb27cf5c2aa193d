//! The credentials of consumers.

use smalti_core::groups::WriteKey;
use smalti_sim::timeout;

use super::cluster::{OUTSIDER, run};
use super::{SECOND, append, in_memory, receive, until};
use crate::groups::authorization::{Staff, add_ticket};

const WRITE_KEY: WriteKey = WriteKey::from_bytes([2; 32]);

#[test]
fn a_consumer_receives_nothing_until_it_has_the_ticket() {
    run(1, async |cluster| {
        let config = in_memory().require_ticket(Staff);
        add_ticket(&cluster.node("a"))?;
        let [log] = cluster.open(["a"], &config).await;
        append(&log, 0..3).await;
        let mut consumer = cluster.consumer(config).start_at(0).build()?;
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
            let mut consumer = builder.start_at(0).build()?;
            receive(&mut consumer, 0..3).await;
            assert_eq!(consumer.producers(), [cluster.node("a").local().id()]);
        }

        cluster.control().crash("a");
        until(|| !cluster.control().is_up("a")).await;
        for builder in consumers() {
            let mut consumer = builder.start_at(0).build()?;
            assert_eq!(timeout(10 * SECOND, consumer.recv()).await, None);
        }
        Ok(())
    });
}
