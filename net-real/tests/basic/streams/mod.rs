//! Streams between nodes over QUIC on loopback.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use smalti::streams::{
    ConsumerEvent, ProducerError, Raw, Stopped, SubscriptionRefusal, TryRecvError, TrySendError,
};
use smalti::*;

mod options;

use crate::nodes::{Trade, pair, soon, trade};

#[tokio::test]
async fn every_consumer_receives_all_messages_of_every_producer_in_order() {
    const MESSAGES: u64 = 5_000;
    let (a, b) = pair("all in order").await;
    let producers = [
        a.streams().produce::<Trade>(),
        b.streams().produce::<Trade>(),
    ];
    let consumers = [
        a.streams().consume::<Trade>(),
        b.streams().consume::<Trade>(),
        b.streams().consume::<Trade>(),
    ];
    for producer in &producers {
        let subscribed = producer.when().subscribed().minimum_of(consumers.len());
        soon("all consumers", subscribed).await.unwrap();
    }
    for mut producer in producers {
        tokio::spawn(async move {
            for number in 0..MESSAGES {
                producer.send(trade(number)).await.unwrap();
            }
            SinkExt::<Trade>::close(&mut producer).await.unwrap();
        });
    }
    // The consumers run concurrently, because one that is not read would block the producers.
    let consume = async |mut consumer: Consumer<Trade>| {
        let mut received = BTreeMap::from([(a.local().id(), 0), (b.local().id(), 0)]);
        for _ in 0..2 * MESSAGES {
            let (message, meta) = soon("a message", consumer.recv_with_meta()).await.unwrap();
            let number = received.get_mut(&meta.producer).unwrap();
            assert_eq!((message, meta.sequence), (trade(*number), *number));
            *number += 1;
        }
    };
    futures_util::future::join_all(consumers.map(consume)).await;
}

#[tokio::test]
async fn send_many_and_recv_many_transfer_batches() {
    const MESSAGES: u64 = 100_000;
    let (a, b) = pair("many at once").await;
    let producer = a.streams().produce::<Trade>();
    let mut consumer = b.streams().consume::<Trade>();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    let sending = tokio::spawn(async move {
        producer.send_many((0..MESSAGES).map(trade)).await.unwrap();
        producer
    });
    let mut messages = Vec::new();
    assert_eq!(consumer.recv_many(&mut messages, 0).await, 0);
    while messages.len() < MESSAGES as usize {
        let before = messages.len();
        let received = soon("messages", consumer.recv_many(&mut messages, 1_000)).await;
        assert!((1..=1_000).contains(&received) && messages.len() == before + received);
    }
    assert!(messages.into_iter().eq((0..MESSAGES).map(trade)));
    let mut producer = sending.await.unwrap();
    soon("the end of b", b.shutdown()).await;
    assert_eq!(
        soon("no messages", consumer.recv_many(&mut Vec::new(), 1)).await,
        0
    );
    SinkExt::<Trade>::close(&mut producer).await.unwrap();
    let late = producer.send_many([trade(0)]).await;
    assert_eq!(late, Err(TrySendError::Closed((), Stopped::Closed).into()));
}

#[tokio::test]
async fn dropping_the_last_handle_drains_and_withdraws_the_stream() {
    let (a, b) = pair("retire").await;
    let producer = a.streams().produce::<Trade>();
    let stream = producer.stream_id();
    let mut consumer = b.streams().consume::<Trade>();
    let mut events = consumer.events();
    soon("subscription", consumer.when().subscribed())
        .await
        .unwrap();
    let other_handle = producer.clone();
    for number in 0..500 {
        other_handle.try_send(trade(number)).unwrap();
    }
    drop(producer);
    drop(other_handle);
    for number in 0..500 {
        assert_eq!(
            soon("a message", consumer.recv()).await.unwrap(),
            trade(number)
        );
    }
    soon("end", consumer.when().unsubscribed()).await.unwrap();
    assert_eq!(consumer.try_recv(), Err(TryRecvError::Empty));
    let unsubscribed = async {
        loop {
            if let ConsumerEvent::Unsubscribed { peer, reason } =
                events.recv().await.unwrap().unwrap()
            {
                return (peer, reason);
            }
        }
    };
    let (peer, reason) = soon("event", unsubscribed).await;
    assert_eq!(
        (peer, reason),
        (a.local().id(), Some(streams::UnsubscribeReason::Ended))
    );
    let mut catalog = b.discovery().catalog_watch();
    let is_withdrawn = |catalog: &discovery::Catalog| {
        catalog
            .get(&a.local().id())
            .is_some_and(|entry| !entry.streams().contains_key(&stream))
    };
    soon("announcement", catalog.wait_for(is_withdrawn))
        .await
        .unwrap();
    // A new producer of the same stream is discovered.
    let producer = a.streams().produce::<Trade>();
    soon("new subscription", producer.when().subscribed())
        .await
        .unwrap();
    producer.try_send(trade(7)).unwrap();
    assert_eq!(soon("a message", consumer.recv()).await.unwrap(), trade(7));
}

#[tokio::test]
async fn a_dropped_consumer_unsubscribes_and_the_producer_goes_offline() {
    let (a, b) = pair("drop").await;
    let producer = a.streams().produce::<Trade>();
    assert!(
        matches!(producer.try_send(trade(0)), Err(TrySendError::Offline(message)) if message == trade(0))
    );
    let consumer = b.streams().consume::<Trade>();
    soon("online", producer.when().online()).await.unwrap();
    assert_eq!(producer.consumers(), [b.local().id()]);
    drop(consumer);
    soon("offline", producer.when().offline()).await.unwrap();
    assert!(matches!(
        producer.try_send(trade(0)),
        Err(TrySendError::Offline(_))
    ));
}

#[tokio::test]
async fn predicates_apply_on_both_sides_and_follow_entry_changes() {
    let red = Tag::from("red");
    let (a, b) = pair("predicates").await;
    let producer = a
        .streams()
        .producer::<Trade>()
        .accept_if(move |entry| entry.has_tag(&red))
        .build()
        .unwrap();
    let consumer = b
        .streams()
        .consumer::<Trade>()
        .subscribe_if(|entry| entry.has_tag(&Tag::from("first")))
        .build()
        .unwrap();
    let mut events = consumer.events();
    let refused = async {
        loop {
            if let ConsumerEvent::Refused { refusal, .. } = events.recv().await.unwrap().unwrap() {
                return refusal;
            }
        }
    };
    assert_eq!(
        soon("refusal", refused).await,
        SubscriptionRefusal::Rejected
    );
    b.discovery().add_tags(red).unwrap();
    let tagged = producer.when().subscribed().with_tags(red);
    soon("subscription", tagged).await.unwrap();
    b.discovery().remove_tags(red);
    soon("rejection", producer.when().unsubscribed())
        .await
        .unwrap();
    let rejected = async {
        loop {
            if let ConsumerEvent::Unsubscribed { reason, .. } =
                events.recv().await.unwrap().unwrap()
            {
                return reason;
            }
        }
    };
    let rejected = soon("reason", rejected).await;
    assert_eq!(rejected, Some(streams::UnsubscribeReason::Rejected));
    b.discovery().add_tags(red).unwrap();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    a.discovery().remove_tags(Tag::from("first"));
    soon("no longer wanted", producer.when().unsubscribed())
        .await
        .unwrap();
}

#[tokio::test]
async fn conflicting_types_and_stream_ids_are_errors() {
    let (a, b) = pair("types").await;
    let producer = a
        .streams()
        .producer::<Trade>()
        .with_stream_id("x")
        .build()
        .unwrap();
    let error = a
        .streams()
        .producer::<u64>()
        .with_stream_id("x")
        .build()
        .unwrap_err();
    assert!(
        matches!(error, ProducerError::TypeDiffers { .. }),
        "{error}"
    );
    let error = a
        .streams()
        .producer::<Trade>()
        .with_stream_id("x")
        .build()
        .unwrap_err();
    let ProducerError::AlreadyExists(existing) = error else {
        panic!("{error}")
    };
    assert_eq!(existing.stream_id(), producer.stream_id());
    let consumer = b
        .streams()
        .consumer::<Raw>()
        .with_stream_id("x")
        .build()
        .unwrap();
    let mut events = consumer.events();
    let event = soon("refusal", events.recv()).await.unwrap().unwrap();
    let ConsumerEvent::Refused {
        peer,
        refusal: SubscriptionRefusal::IncompatibleSchema,
    } = event
    else {
        panic!("{event:?}")
    };
    assert_eq!(peer, a.local().id());
}

#[tokio::test]
async fn stalled_consumer_blocks_the_producer_or_is_disconnected() {
    let (a, b) = pair("lag").await;
    let patient = a
        .streams()
        .producer::<Raw>()
        .with_stream_id("patient")
        .disconnect_lagging(false);
    let patient = patient.build().unwrap();
    let strict = a
        .streams()
        .producer::<Raw>()
        .with_stream_id("strict")
        // A producer that needs a consumer would wait for its only one.
        .online_when(|peers| peers.minimum_of(0))
        .build()
        .unwrap();
    let mut slow = b
        .streams()
        .consumer::<Raw>()
        .with_stream_id("patient")
        .build()
        .unwrap();
    let mut dropped = b
        .streams()
        .consumer::<Raw>()
        .with_stream_id("strict")
        .build()
        .unwrap();
    let mut events = dropped.events();
    soon("subscriptions", async {
        patient.when().subscribed().await.unwrap();
        strict.when().subscribed().await.unwrap();
    })
    .await;
    let message = Raw::from(vec![7; 16 * 1_024]);
    let mut sent = 0;
    // Send until every queue on the path is full and backpressure blocks the producer.
    let patient_sink = patient.clone();
    loop {
        match tokio::time::timeout(
            Duration::from_millis(500),
            patient_sink.send(message.clone()),
        )
        .await
        {
            Ok(result) => result.unwrap(),
            Err(_) => break,
        }
        sent += 1;
        assert!(sent < 100_000, "backpressure never blocked the producer");
    }
    for _ in 0..sent {
        soon("a message", slow.recv()).await.unwrap();
    }
    // The strict producer disconnects the lagging consumer and continues.
    let lagging = async {
        let strict = strict.clone();
        let mut count = 0u64;
        let mut unsubscribed = strict.when().unsubscribed();
        while !unsubscribed.is_condition_met() {
            tokio::select! {
                result = strict.send(message.clone()) => { result.unwrap(); count += 1; }
                result = &mut unsubscribed => {
                    result.unwrap();
                    break;
                },
            }
        }
        count
    };
    soon("disconnection", lagging).await;
    let mut missed = 0;
    let mut received = 0;
    let mut reasons = Vec::new();
    let count_missed = async {
        while missed == 0 {
            tokio::select! {
                biased;
                event = events.recv() => match event.transpose().unwrap() {
                    Some(ConsumerEvent::Lagged { messages, .. }) => missed += messages,
                    Some(ConsumerEvent::Unsubscribed { reason, .. }) => reasons.push(reason),
                    _ => {}
                },
                _ = dropped.recv_with_meta() => received += 1,
                () = async {
                    strict.when().subscribed().await.unwrap();
                    strict.try_send(message.clone()).unwrap();
                    std::future::pending::<()>().await;
                } => {}
            }
        }
    };
    soon("the gap is seen", count_missed).await;
    assert!(received > 0);
    assert_eq!(reasons, [Some(streams::UnsubscribeReason::TooSlow)]);
    assert_eq!(dropped.stats()[0].lagged, missed);
}

#[tokio::test]
async fn messages_of_many_megabytes_arrive_and_longer_ones_are_refused() {
    let (a, b) = pair("large").await;
    let producer = a.streams().produce::<Raw>();
    let mut consumer = b.streams().consume::<Raw>();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    let max = smalti_messaging::streams::segment::DATUM_LEN_MAX;
    let too_long = producer.try_send(Raw::from(vec![0; max + 1]));
    assert!(matches!(too_long, Err(TrySendError::TooLarge { len, .. }) if len == max + 1));
    for n in 0..4u8 {
        soon("sending", producer.send(Raw::from(vec![n; max])))
            .await
            .unwrap();
        let message = soon("a message", consumer.next()).await.unwrap();
        assert!(message.len() == max && message.iter().all(|byte| *byte == n));
    }
}

#[tokio::test]
async fn shutdown_closes_streams_after_delivering_sent_messages() {
    let (a, b) = pair("shutdown").await;
    let producer = a.streams().produce::<Trade>();
    let mut consumer = b.streams().consume::<Trade>();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    for number in 0..500 {
        producer.try_send(trade(number)).unwrap();
    }
    soon("shutdown", a.shutdown()).await;
    assert!(matches!(
        producer.try_send(trade(0)),
        Err(TrySendError::Closed(_, Stopped::ShutDown))
    ));
    assert!(matches!(
        a.streams().producer::<u8>().build(),
        Err(ProducerError::ShuttingDown)
    ));
    for number in 0..500 {
        assert_eq!(
            soon("a message", consumer.recv()).await.unwrap(),
            trade(number)
        );
    }
    soon("shutdown", b.shutdown()).await;
    assert_eq!(soon("end", consumer.recv()).await, None);
    assert_eq!(
        b.streams().consume::<Trade>().try_recv(),
        Err(TryRecvError::Closed(Stopped::ShutDown))
    );
}
