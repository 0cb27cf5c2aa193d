//! The check of a client's messages against the types of its gateway.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_core::Error;
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{CommandError, Gateway};
use smalti_core::logs::{AnyMessage, Appended, Log, LogError, Retention};
use smalti_core::streams::Start;
use smalti_sim::faults::LinkFaults;

use super::super::cluster::{LOG, LogCluster, run};
use super::super::{SECOND, soon, until};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum OldMessage {
    Paid(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum NewMessage {
    Paid(u64),
    Refunded(u64),
}

async fn member<T>(cluster: &LogCluster, host: &str) -> Result<Log<T>, Error>
where
    T: Serialize + DeserializeOwned + Send + 'static,
{
    Log::builder(&cluster.node(host), LOG).online_writer().await
}

async fn client<T>(cluster: &LogCluster) -> Result<Log<T, Gateway>, Error>
where
    T: Serialize + DeserializeOwned + Send + 'static,
{
    Log::builder(&cluster.node("b"), LOG).client().await
}

#[track_caller]
fn assert_refused<T>(result: Result<T, LogError>) {
    let Err(error @ LogError::Command(CommandError::Unencodable { .. })) = result else {
        panic!("the gateway refuses the message: {:?}", result.err());
    };
    assert!(!error.is_retryable() && !error.may_have_applied());
    let text = error.to_string();
    let step = "upgrade the members before a client appends a new variant";
    for part in [step, "`Log<AnyMessage>`", "failed to decode `"] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
pub(in super::super) fn a_gateway_refuses_a_message_that_it_cannot_decode() {
    run(2, async |cluster| {
        let log = member::<OldMessage>(cluster, "a").await?;
        let mut consumer = log.consumer().start(Start::Oldest).build()?;
        let new = client::<NewMessage>(cluster).await?;
        let keyed = new.with_key("order");
        assert_refused(new.append(NewMessage::Refunded(0)).await);
        assert_refused(keyed.append(NewMessage::Refunded(0)).await);
        assert_refused(new.append_with_id("id", NewMessage::Refunded(0)).await);
        assert_refused(new.append_once("shop", 0, NewMessage::Refunded(0)).await);
        // The cause quotes this string, which must not displace the remedies.
        assert_refused(client(cluster).await?.append("x".repeat(5_000)).await);

        // The refusals have used no offset, id or sequence number.
        assert_eq!(keyed.append(NewMessage::Paid(0)).await?, 0);
        assert_eq!(
            new.append_with_id("id", NewMessage::Paid(1)).await?,
            Appended::New(1)
        );
        assert_eq!(
            new.append_once("shop", 0, NewMessage::Paid(2)).await?,
            Appended::New(2)
        );
        for number in 0..3 {
            assert_eq!(soon(consumer.recv()).await, Some(OldMessage::Paid(number)));
        }
        Ok(())
    });
}

#[test]
fn refused_messages_neither_fail_nor_reorder_the_others() {
    run(2, async |cluster| {
        let log = member::<OldMessage>(cluster, "a").await?;
        let new = client::<NewMessage>(cluster).await?;
        // One round trip for each refusal would exceed the command timeout.
        cluster
            .control()
            .path("a", "b", LinkFaults::constant(SECOND / 10));
        let count = 2_500;
        let messages = (0..count).flat_map(|it| [NewMessage::Refunded(it), NewMessage::Paid(it)]);
        let mut results = new.append_many(messages).await.into_iter();
        let mut consumer = log.consumer().start(Start::Oldest).build()?;
        for number in 0..count {
            assert_refused(results.next().ok_or("a result is missing")?);
            assert_eq!(results.next(), Some(Ok(number)));
            assert_eq!(soon(consumer.recv()).await, Some(OldMessage::Paid(number)));
        }
        Ok(())
    });
}

#[test]
fn a_gateway_accepts_and_retains_unknown_fields() {
    #[derive(Serialize, Deserialize)]
    struct Order {
        id: u64,
    }

    run(2, async |cluster| {
        let _log = member::<Order>(cluster, "a").await?;
        let fields = BTreeMap::from([("id".to_owned(), 1_u8), ("priority".to_owned(), 2)]);
        let newer = client(cluster).await?;
        let offset = newer.append(fields.clone()).await?;
        assert_eq!(newer.read(offset).await?, fields);
        Ok(())
    });
}

#[test]
fn a_member_with_any_message_accepts_everything() {
    async fn append<T>(cluster: &LogCluster, message: T) -> Result<u64, Error>
    where
        T: Serialize + DeserializeOwned + Send + 'static,
    {
        Ok(client(cluster).await?.append(message).await?)
    }

    run(2, async |cluster| {
        let log = member::<AnyMessage>(cluster, "a").await?;
        append(cluster, NewMessage::Refunded(0)).await?;
        append(cluster, Bytes::from_static(&[0xc1])).await?;
        append(cluster, BTreeMap::from([((1_u8, 2_u8), f64::NAN)])).await?;
        append(cluster, u128::MAX).await?;
        assert_eq!(append(cluster, ()).await?, 4);
        let error = log.append(log.read(0).await?).await.unwrap_err();
        assert!(error.to_string().contains("has no content"), "{error}");
        Ok(())
    });
}

#[test]
fn a_member_accepts_each_type_with_which_its_node_has_opened_the_log() {
    run(2, async |cluster| {
        // The member outlives its handle, and so does its type.
        drop(member::<OldMessage>(cluster, "a").await?);
        let new = client::<NewMessage>(cluster).await?;
        assert_refused(new.append(NewMessage::Refunded(0)).await);
        let _texts = member::<String>(cluster, "a").await?;
        assert_refused(new.append(NewMessage::Refunded(0)).await);
        assert_eq!(new.append(NewMessage::Paid(0)).await?, 0);
        assert_eq!(client(cluster).await?.append("text".to_owned()).await?, 1);
        let _any = member::<AnyMessage>(cluster, "a").await?;
        assert_eq!(new.append(NewMessage::Refunded(2)).await?, 2);
        Ok(())
    });
}

#[test]
fn a_host_checks_messages_once_its_node_has_opened_the_log() {
    run(3, async |cluster| {
        let host = cluster.node("c");
        host.host_logs(LOG, CollectionConfig::default(), Retention::default())?;
        let creator = member::<OldMessage>(cluster, "a").await?;
        until(|| !host.groups().joined().is_empty()).await;
        creator.append(OldMessage::Paid(0)).await?;
        smalti_sim::sleep(10 * SECOND).await;
        creator.leave().await?;

        let new = client::<NewMessage>(cluster).await?;
        assert_eq!(new.append(NewMessage::Refunded(1)).await?, 1);
        let _log = member::<OldMessage>(cluster, "c").await?;
        assert_refused(new.append(NewMessage::Refunded(2)).await);
        Ok(())
    });
}

#[test]
fn a_client_requeues_a_dead_letter_that_its_gateway_cannot_decode() {
    run(3, async |cluster| {
        let _log = member::<OldMessage>(cluster, "a").await?;
        let new = client::<NewMessage>(cluster).await?;
        let mut worker = new.consumer_group("mailer").join().await?;
        let node = cluster.node("c");
        let config = CollectionConfig::default().without_vote();
        let producer = Log::builder(&node, LOG)
            .with_config(config)
            .online_writer()
            .await?;
        producer.append(NewMessage::Refunded(0)).await?;
        producer.leave().await?;

        soon(worker.recv()).await?.reject("later").await?;
        assert_eq!(new.requeue_dead_letters("mailer", ..).await?, 1);
        assert_eq!(soon(worker.recv()).await?.message, NewMessage::Refunded(0));
        Ok(())
    });
}
