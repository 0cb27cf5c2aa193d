//! The credentials of consumers.

use smalti_core::ErrorKind;
use smalti_core::groups::WriteKey;
use smalti_core::logs::Log;
use smalti_core::streams::Start;
use smalti_sim::timeout;

use super::cluster::{LOG, OUTSIDER, run};
use super::{SECOND, append, in_memory, receive};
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
fn the_write_verifier_suffices_for_a_consumer_but_not_for_a_replica() {
    run(2, async |cluster| {
        let writing = in_memory().with_write_secret(WRITE_KEY);
        let reading = in_memory().with_write_verifier(WRITE_KEY.verifier());
        let [writer] = cluster.open(["a"], &writing).await;
        append(&writer, 0..3).await;
        let node = cluster.node("b");
        let replica = Log::<u64>::builder(&node, LOG).with_config(reading.clone());
        let refused = replica.writer().await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::PermissionDenied);
        let mut consumer = cluster.consumer(reading).start(Start::Offset(0)).build()?;
        receive(&mut consumer, 0..3).await;
        assert_eq!(consumer.producers(), [cluster.node("a").local().id()]);
        Ok(())
    });
}
