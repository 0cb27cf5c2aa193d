//! Producers, members and consumers with different message types.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use smalti_core::collections::CollectionConfig;
use smalti_core::groups::{CommandError, Stopped, Storage};
use smalti_core::logs::{Log, LogError, OutputConsumerBuilder, Retention};
use smalti_core::streams::{Start, TryRecvError};
use smalti_core::{Consumer, Network};

use super::cluster::{LOG, LogCluster, OUTSIDER, run};
use super::sequencer::SequencerCommand;
use super::{durable, in_memory, missed, receive, soon, until};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Old {
    Paid(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum New {
    Paid(u64),
    Refunded(u64),
}

async fn open<T>(node: Network, config: CollectionConfig) -> Result<Log<T>, smalti_core::Error>
where
    T: Serialize + DeserializeOwned + Send + 'static,
{
    soon(Log::builder(&node, LOG).with_config(config).online_writer()).await
}

fn consumer<T>(cluster: &LogCluster) -> OutputConsumerBuilder<T>
where
    T: Serialize + DeserializeOwned + Send + 'static,
{
    Log::builder(&cluster.node(OUTSIDER), LOG).consumer()
}

fn undecodable_offset<T>(consumer: &Consumer<T>) -> Option<u64> {
    match consumer.stopped()? {
        Stopped::UndecodableMessage { offset, .. } => Some(offset),
        _ => None,
    }
}

#[test]
fn voters_store_and_serve_messages_that_they_cannot_decode() {
    run(2, async |cluster| {
        let old = open::<Old>(cluster.node("a"), in_memory()).await?;
        let new = open(cluster.node("b"), in_memory().without_vote()).await?;
        assert_eq!(new.append(New::Refunded(0)).await?, 0);
        new.leave().await?;

        assert_eq!(old.append(Old::Paid(1)).await?, 1);
        let error = old.read(0).await.unwrap_err();
        assert!(matches!(error, LogError::Undecodable { offset: 0, .. }));
        let mut consumer = consumer(cluster).start(Start::Offset(0)).build()?;
        assert_eq!(soon(consumer.recv()).await, Some(New::Refunded(0)));
        Ok(())
    });
}

#[test]
fn a_consumer_stops_before_an_undecodable_message() {
    run(1, async |cluster| {
        let log = open(cluster.node("a"), in_memory()).await?;
        log.append_many([New::Paid(0), New::Refunded(1), New::Paid(2)])
            .await;
        log.append(New::Paid(3)).await?;
        let mut old = consumer::<Old>(cluster).start(Start::Oldest).build()?;
        let mut received = Vec::new();
        while soon(old.recv_many(&mut received, 10)).await > 0 {}
        assert_eq!(received, [Old::Paid(0)]);
        assert_eq!(undecodable_offset(&old), Some(1));

        until(|| old.producers().is_empty()).await;
        let reason = old.when().subscribed().await.unwrap_err();
        let text = reason.to_string();
        assert!(
            text.contains("`Old`") && text.contains("Refunded"),
            "{text}"
        );
        assert_eq!(old.try_recv(), Err(TryRecvError::Closed(reason)));
        assert_eq!(missed(&old), 0);

        let mut new = consumer(cluster)
            .start(Start::After(old.position()))
            .build()?;
        assert_eq!(soon(new.recv()).await, Some(New::Refunded(1)));
        Ok(())
    });
}

#[test]
fn the_position_is_valid_if_the_undecodable_message_starts_a_term() {
    run(1, async |cluster| {
        let log = open(cluster.node("a"), durable()).await?;
        log.append(Old::Paid(0)).await?;
        cluster.reboot(&["a"]).await;
        let log = open(cluster.node("a"), durable()).await?;
        log.append(New::Refunded(1)).await?;
        for start in [Start::Oldest, Start::Last(1)] {
            let mut old = consumer::<Old>(cluster).start(start).build()?;
            while soon(old.recv()).await.is_some() {}
            let mut new = consumer(cluster)
                .start(Start::After(old.position()))
                .build()?;
            assert_eq!(soon(new.recv()).await, Some(New::Refunded(1)));
        }
        Ok(())
    });
}

#[test]
fn a_consumer_can_skip_undecodable_messages() {
    run(1, async |cluster| {
        let log = open(cluster.node("a"), in_memory()).await?;
        log.append_many([New::Refunded(0), New::Paid(1)]).await;
        let mut skipping = consumer(cluster)
            .start(Start::Offset(0))
            .skip_undecodable()
            .build()?;
        assert_eq!(soon(skipping.recv()).await, Some(Old::Paid(1)));
        assert_eq!(missed(&skipping), 1);
        let mut later = consumer(cluster).start(Start::Offset(1)).build()?;
        assert_eq!(soon(later.recv()).await, Some(Old::Paid(1)));
        Ok(())
    });
}

#[test]
fn a_consumer_of_outputs_stops_before_an_undecodable_event() {
    run(1, async |cluster| {
        let [group] = cluster.join(["a"], Storage::Durable).await;
        let mut wrong = group.outputs::<String>().build()?;
        group.execute(SequencerCommand::Block).await?;
        assert_eq!(soon(wrong.recv()).await, None);
        assert_eq!(undecodable_offset(&wrong), Some(0));
        let resumed = group.outputs().start(Start::After(wrong.position()));
        receive(&mut resumed.build()?, 0..1).await;
        Ok(())
    });
}

#[test]
fn an_undecodable_message_fails_its_attempt_without_an_error() {
    run(2, async |cluster| {
        let new = open(cluster.node("a"), in_memory()).await?;
        let old = Log::<Old>::builder(&cluster.node("b"), LOG)
            .client()
            .await?;
        let mut worker = old
            .consumer_group("mailer")
            .with_max_deliveries(2)
            .join()
            .await?;
        new.append_many([
            New::Refunded(0),
            New::Paid(1),
            New::Refunded(2),
            New::Paid(3),
        ])
        .await;
        let batch = soon(worker.recv_many(4)).await?;
        assert_eq!(Vec::from_iter(batch.iter().map(|it| it.offset)), [1, 3]);
        worker.ack_all(&batch).await?;

        // Until both backoffs have ended, their jitter decides the order.
        smalti_sim::sleep(super::SECOND / 2).await;
        let mut upgraded = new.consumer_group("mailer").join().await?;
        let delivery = soon(upgraded.recv()).await?;
        assert_eq!(
            (&delivery.message, delivery.attempt),
            (&New::Refunded(0), 2)
        );
        delivery.ack().await?;
        assert!(
            smalti_sim::timeout(10 * super::SECOND, worker.recv())
                .await
                .is_none()
        );
        let letters = new.list_dead_letters("mailer").await?;
        assert!(letters[0].reason.contains("Refunded"), "{letters:?}");
        assert_eq!(new.consumer_group_status("mailer").await?.unreadable, 3);
        Ok(())
    });
}

#[test]
fn a_log_opens_with_a_type_that_cannot_decode_its_removed_messages() {
    run(1, async |cluster| {
        let node = cluster.node("a");
        let builder = Log::builder(&node, LOG).with_config(durable());
        let retention = Retention::default().max_messages(1);
        let log = builder.with_retention(retention).online_writer().await?;
        log.append_many([New::Refunded(0), New::Paid(1)]).await;
        assert_eq!(log.offsets().await?, 1..2);
        cluster.reboot(&["a"]).await;
        let log = open::<Old>(cluster.node("a"), durable()).await?;
        let mut consumer = log.consumer().start(Start::Oldest).build()?;
        assert_eq!(soon(consumer.recv()).await, Some(Old::Paid(1)));
        Ok(())
    });
}

#[test]
fn a_message_that_its_own_type_cannot_decode_is_rejected() {
    #[derive(Serialize, Deserialize)]
    enum Entry {
        Readable,
        #[serde(skip_deserializing)]
        Unreadable,
    }

    run(1, async |cluster| {
        let log = open(cluster.node("a"), in_memory()).await?;
        let error = log
            .append_once("shop", 0, Entry::Unreadable)
            .await
            .unwrap_err();
        assert!(matches!(
            error,
            LogError::Command(CommandError::Unencodable { .. })
        ));
        assert!(error.to_string().contains("`Entry`"), "{error}");
        assert_eq!(log.next_sequence("shop").await?, 0);
        let results = log.append_many([Entry::Readable, Entry::Unreadable, Entry::Readable]);
        assert_eq!(results.await, [Ok(0), Err(error), Ok(1)]);
        Ok(())
    });
}

#[test]
fn only_appends_require_the_version_and_no_member_stops_because_of_it() {
    run(2, async |cluster| {
        let _old = open::<Old>(cluster.node("a"), durable()).await?;
        let upgraded = durable().with_version(1);
        let new = open(cluster.node("b"), upgraded.clone().without_vote()).await?;
        let error = new.append(New::Refunded(0)).await.unwrap_err();
        assert!(matches!(
            error,
            LogError::Command(CommandError::IncompatibleVersion { required: 1, .. })
        ));
        new.consumer_group("mailer").join().await?;

        cluster.reboot(&["a"]).await;
        let voter = open(cluster.node("a"), upgraded).await?;
        assert_eq!(voter.append(New::Refunded(0)).await?, 0);

        // The version is now in use, so a rollback of the voter blocks no writer.
        cluster.reboot(&["a"]).await;
        let old = open(cluster.node("a"), durable()).await?;
        assert_eq!(old.append(Old::Paid(1)).await?, 1);
        assert_eq!(new.read(1).await?, New::Paid(1));
        assert_eq!(new.append(New::Refunded(2)).await?, 2);
        Ok(())
    });
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct OldOrder {
    id: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct NewOrder {
    note: Option<String>,
    id: u64,
}

#[test]
fn a_member_with_an_older_type_retains_unknown_fields() {
    run(2, async |cluster| {
        let order = |id, has_note: bool| NewOrder {
            note: has_note.then(|| "urgent".to_owned()),
            id,
        };
        let new = Log::builder(&cluster.node("a"), LOG)
            .with_config(in_memory())
            .online_writer()
            .await?;
        new.append(order(0, true)).await?;
        new.append_once("shop", 0, order(1, true)).await?;
        let node = cluster.node("b");
        let old = Log::builder(&node, LOG)
            .with_config(in_memory())
            .online_writer()
            .await?;
        old.append(OldOrder { id: 2 }).await?;
        assert_eq!(new.read(2).await?, order(2, false));
        new.leave().await?;

        assert_eq!(old.next_sequence("shop").await?, 1);
        let mut consumer = Log::builder(&node, LOG)
            .consumer()
            .start(Start::Offset(0))
            .build()?;
        for id in 0..3 {
            assert_eq!(old.read(id).await?, OldOrder { id });
            assert_eq!(soon(consumer.recv()).await, Some(order(id, id < 2)));
        }
        Ok(())
    });
}

#[test]
fn a_consumer_with_a_newer_type_decodes_older_messages() {
    #[derive(Serialize, Deserialize)]
    struct Trade {
        price: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewerTrade {
        #[serde(default)]
        venue: Option<String>,
        price: u64,
    }

    run(1, async |cluster| {
        let member = cluster.node("a");
        let outsider = cluster.node(OUTSIDER);
        let log = Log::<Trade>::builder(&member, LOG)
            .with_config(in_memory())
            .online_writer()
            .await?;
        log.append(Trade { price: 7 }).await?;
        let builder = Log::<NewerTrade>::builder(&outsider, LOG).consumer();
        let trade = soon(builder.start(Start::Offset(0)).build()?.recv()).await;
        let venue = None;
        let price = 7;
        assert_eq!(trade, Some(NewerTrade { venue, price }));
        Ok(())
    });
}
