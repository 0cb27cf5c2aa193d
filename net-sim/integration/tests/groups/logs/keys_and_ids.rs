//! Tests the ids of messages, and the filters of consumers.

use smalti_core::GroupKey;
use smalti_core::internal::raw::next_offset;
use smalti_core::logs::{Appended, Log, LogError, LogRefusal};
use smalti_core::streams::Start;

use super::cluster::{OUTSIDER, run};
use super::{in_memory, receive, until};

#[test]
fn a_request_that_a_client_repeats_is_stored_once_with_its_key() {
    run(1, async |cluster| {
        let nodes = [cluster.node("a"), cluster.node(OUTSIDER)];
        let log = Log::<u64>::builder(&nodes[0], "log")
            .with_config(in_memory())
            .online_writer()
            .await?;
        let client = Log::<u64>::builder(&nodes[1], "log").client().await?;
        let mut keyed = client
            .consumer()
            .with_key("k")
            .start(Start::Oldest)
            .build()?;
        assert_eq!(
            log.with_key("k").append_with_id("a", 0).await?,
            Appended::New(0)
        );
        assert_eq!(
            client.append_with_id("a", 9).await?,
            Appended::Duplicate(Some(0))
        );
        assert_eq!(
            client.with_key("k").append_with_id("b", 1).await?,
            Appended::New(1)
        );
        assert_eq!(
            log.append_with_id("", 9).await,
            Err(LogRefusal::EmptyId.into())
        );
        receive(&mut keyed, 0..2).await;
        Ok(())
    });
}

#[test]
fn the_position_of_a_filtered_consumer_passes_the_skipped_messages() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let log = Log::<u64>::builder(&node, "log")
            .with_config(in_memory())
            .online_writer()
            .await?;
        for (offset, key) in (0..).zip(["a", "ab", "b", "a", "b"]) {
            log.with_key(key).append(offset).await?;
        }
        log.append(5).await?;
        let builder = || log.consumer().start(Start::Oldest);
        let mut prefixed = builder().with_key_prefix("a").build()?;
        receive(&mut prefixed, 0..2).await;
        receive(&mut prefixed, 3..4).await;
        let mut exact = builder().with_key("a").build()?;
        receive(&mut exact, 0..1).await;
        assert_eq!(next_offset(&exact), Some(1), "a selected message is unread");
        receive(&mut exact, 3..4).await;
        until(|| next_offset(&exact) == Some(6)).await;

        log.with_key("a").append(6).await?;
        let start = Start::After(exact.position());
        receive(&mut log.consumer().start(start).build()?, 6..7).await;

        let too_long = builder().with_key([0; 257]).build().err();
        assert_eq!(too_long, Some(LogRefusal::KeyTooLong.into()));
        let outputs = node
            .groups()
            .with_key(GroupKey::named("group"))
            .outputs::<u64>();
        assert_eq!(
            outputs.with_key("a").build().err(),
            Some(LogError::UnsupportedFilter)
        );
        Ok(())
    });
}
