//! The options of producers and consumers, over QUIC on loopback.

use std::time::{Duration, Instant};

use smalti::discovery::{PeerEntry, StreamInfo};
use smalti::streams::{
    Backoff, ConsumerEvent, Criteria, Events, ProducerError, ProducerEvent, Raw,
    SubscriptionRefusal, SubscriptionState, TryRecvError, TrySendError,
};
use smalti::*;

use crate::nodes::{Trade, node, pair, soon, trade};

/// Waits for the first event for which `pick` returns `Some`.
async fn event<E: Clone + Send + 'static, T>(
    events: &mut Events<E>,
    pick: impl Fn(E) -> Option<T>,
) -> T {
    soon("an event", async {
        loop {
            let event = events.recv().await.expect("the stream is open");
            let event = event.expect("no event is dropped");
            if let Some(picked) = pick(event) {
                return picked;
            }
        }
    })
    .await
}

async fn refusal(events: &mut Events<ConsumerEvent>) -> SubscriptionRefusal {
    event(events, |event| match event {
        ConsumerEvent::Refused { refusal, .. } => Some(refusal),
        _ => None,
    })
    .await
}

#[tokio::test]
async fn freed_slot_goes_to_the_waiting_consumer_and_refused_consumers_retry() {
    let (a, b) = pair("capacity").await;
    let producer = a.streams().producer::<Trade>();
    let producer = smalti_core::internal::with_max_waiting(producer.with_max_consumers(1), 1);
    let producer = producer.build().unwrap();
    let mut producer_events = producer.events();
    let backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(50), 0.5).unwrap();
    let consumer = || {
        let consumer = b.streams().consumer::<Trade>().with_backoff(backoff);
        consumer.build().unwrap()
    };
    let first = consumer();
    soon("first", first.when().subscribed()).await.unwrap();
    let second = consumer();
    let mut events = second.events();
    let waiting = |event| matches!(event, ConsumerEvent::Waiting { max: 1, .. }).then_some(());
    event(&mut events, waiting).await;
    assert_eq!(second.stats()[0].state, SubscriptionState::Waiting);
    event(&mut producer_events, |event| {
        matches!(event, ProducerEvent::Waiting { .. }).then_some(())
    })
    .await;
    let third = consumer();
    let full = refusal(&mut third.events()).await;
    assert_eq!(full, SubscriptionRefusal::NoCapacity { max: 1 });
    drop(first);
    soon("second", second.when().subscribed()).await.unwrap();
    drop(second);
    soon("third", third.when().subscribed()).await.unwrap();
}

#[tokio::test]
async fn egress_limit_throttles_a_consumer_without_causing_lag() {
    const RATE: u64 = 400_000;
    let (a, b) = pair("egress").await;
    let zero = a.streams().producer::<Raw>().with_max_egress(0).build();
    assert!(matches!(zero, Err(ProducerError::NoEgress)));
    let producer = a.streams().producer::<Raw>().with_max_egress(RATE);
    let producer = producer.with_buffer_size(4).build().unwrap();
    let mut consumer = b.streams().consume::<Raw>();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    let began = Instant::now();
    let mut bytes = 0;
    // Sending the largest message takes longer than the timeout for a lagging consumer.
    for len in [20_000, 20_000, 20_000, 600_000, 1] {
        soon("sending", producer.send(Raw::from(vec![7; len])))
            .await
            .unwrap();
        bytes += len;
    }
    for _ in 0..5 {
        soon("a message", consumer.recv()).await.unwrap();
    }
    let least = Duration::from_secs_f64(bytes as f64 / RATE as f64);
    let took = began.elapsed();
    assert!(
        took + Duration::from_millis(50) >= least,
        "{took:?}, not {least:?}"
    );
    assert_eq!(consumer.stats()[0].lagged, 0);
}

#[tokio::test]
async fn undelivered_messages_go_to_the_sink() {
    let (a, b) = pair("undelivered").await;
    let (sender, mut undelivered) = tokio::sync::mpsc::channel(1);
    let sink = futures_util::sink::unfold(sender, |sender, message| async move {
        sender.send(message).await.map(|()| sender)
    });
    let producer = a.streams().producer::<Trade>();
    let producer = producer.online_when(|consumers| consumers.minimum_of(0));
    let producer = producer.with_undelivered_sink(sink).build().unwrap();
    producer.try_send(trade(0)).unwrap();
    assert_eq!(
        soon("undelivered", undelivered.recv()).await,
        Some(trade(0))
    );
    let mut consumer = b
        .streams()
        .consumer::<Trade>()
        .with_criteria(Criteria::field("number").above(1))
        .build()
        .unwrap();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    for number in 1..4 {
        producer.try_send(trade(number)).unwrap();
    }
    assert_eq!(
        soon("undelivered", undelivered.recv()).await,
        Some(trade(1))
    );
    for number in 2..4 {
        assert_eq!(
            soon("a message", consumer.recv()).await,
            Some(trade(number))
        );
    }
    drop(producer);
    assert_eq!(soon("the end of the sink", undelivered.recv()).await, None);
}

#[tokio::test]
async fn criteria_filter_at_the_producer_and_skipped_messages_are_not_missed() {
    let (a, b) = pair("criteria").await;
    let producer = a.streams().produce::<Trade>();
    let even = Criteria::field("number").is(0)
        | Criteria::field("number").is(2)
        | Criteria::field("text").starts_with("trade 4");
    let mut some = b
        .streams()
        .consumer::<Trade>()
        .with_criteria(even)
        .build()
        .unwrap();
    let mut all = b.streams().consume::<Trade>();
    soon("subscriptions", producer.when().subscribed().minimum_of(2))
        .await
        .unwrap();
    for number in 0..50 {
        soon("sending", producer.send(trade(number))).await.unwrap();
    }
    for number in 0..50 {
        assert_eq!(soon("a message", all.recv()).await, Some(trade(number)));
    }
    for number in [0, 2, 4].into_iter().chain(40..50) {
        let (message, meta) = soon("a message", some.recv_with_meta()).await.unwrap();
        assert_eq!((message, meta.sequence), (trade(number), number));
    }
    assert_eq!(some.try_recv(), Err(TryRecvError::Empty));
    let stats = &some.stats()[0];
    assert_eq!((stats.messages, stats.lagged), (13, 0));
    let mut sent: Vec<u64> = producer
        .stats()
        .iter()
        .map(|stats| stats.messages)
        .collect();
    sent.sort_unstable();
    assert_eq!(sent, [13, 50]);
    let too_long = Criteria::field(&"x".repeat(4_096)).exists();
    let refused = b
        .streams()
        .consumer::<Trade>()
        .with_criteria(too_long)
        .build();
    assert!(refused.unwrap_err().to_string().contains("criteria"));
}

#[tokio::test]
async fn online_conditions_apply_on_both_sides() {
    let (a, b) = pair("online").await;
    let producer = a.streams().producer::<Trade>();
    let producer = producer.online_when(|consumers| consumers.minimum_of(2));
    let producer = producer.build().unwrap();
    let consumer = |tag: &'static str| {
        let consumer = b.streams().consumer::<Trade>();
        let consumer = consumer.online_when(move |producers| producers.with_tags(Tag::from(tag)));
        consumer.build().unwrap()
    };
    let first = consumer("first");
    let other = consumer("other");
    soon("one is online", first.when().online()).await.unwrap();
    soon("two are subscribed", producer.when().online())
        .await
        .unwrap();
    soon("subscription", other.when().subscribed())
        .await
        .unwrap();
    assert!(first.is_online() && !other.is_online() && producer.is_online());
    producer.try_send(trade(0)).unwrap();
    drop(other);
    soon("one is left", producer.when().offline())
        .await
        .unwrap();
    assert!(matches!(
        producer.try_send(trade(1)),
        Err(TrySendError::Offline(_))
    ));
}

#[tokio::test]
async fn queues_respect_the_configured_buffer_size() {
    let (a, b) = pair("buffers").await;
    let producer = a.streams().producer::<Trade>().with_buffer_size(3);
    let producer = producer.build().unwrap();
    let consumer = b.streams().consumer::<Trade>().with_buffer_size(1);
    let mut consumer = consumer.build().unwrap();
    soon("subscription", producer.when().subscribed())
        .await
        .unwrap();
    // The queue is not drained between these calls, because the test does not yield.
    for number in 0..3 {
        producer.try_send(trade(number)).unwrap();
    }
    assert!(matches!(
        producer.try_send(trade(3)),
        Err(TrySendError::Full(_))
    ));
    for number in 0..3 {
        assert_eq!(
            soon("a message", consumer.recv()).await,
            Some(trade(number))
        );
    }
}

#[tokio::test]
async fn the_preferred_producer_is_chosen_and_replaced_by_the_next_best() {
    let (a, b) = pair("preferences").await;
    let c = node("preferences", &["second", "spare"], Some(&a)).await;
    let producers = [&a, &b].map(|node| node.streams().produce::<Trade>());
    let mut catalog = c.discovery().catalog_watch();
    let stream = producers[0].stream_id();
    let both = |catalog: &discovery::Catalog| {
        let named = catalog
            .peers()
            .filter(|peer| peer.streams().contains_key(&stream));
        named.count() == 2
    };
    soon("both are known", catalog.wait_for(both))
        .await
        .unwrap();
    let by_tag = c.streams().consumer::<Trade>().with_max_producers(1);
    let by_tag = by_tag.prefer_tags(Tag::from("second")).prefer_near();
    let by_tag = by_tag.build().unwrap();
    let by_other_tag = c.streams().consumer::<Trade>().with_max_producers(1);
    let by_other_tag = by_other_tag.prefer_tags(Tag::from("first"));
    let by_other_tag = by_other_tag.build().unwrap();
    soon("subscriptions", async {
        by_tag.when().subscribed().await.unwrap();
        by_other_tag.when().subscribed().await.unwrap();
    })
    .await;
    assert_eq!(by_tag.producers(), [b.local().id()]);
    assert_eq!(by_other_tag.producers(), [a.local().id()]);
    let standby = by_tag
        .stats()
        .into_iter()
        .find(|stats| stats.peer == a.local().id());
    assert_eq!(standby.unwrap().state, SubscriptionState::Standby);
    soon("shutdown", b.shutdown()).await;
    soon("the next best", async {
        while by_tag.producers() != [a.local().id()] {
            by_tag
                .when()
                .subscribed()
                .with_tags(Tag::from("first"))
                .await
                .unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn a_subscription_to_an_inserted_producer_follows_its_signed_entry() {
    // The nodes do not discover each other. `b` knows `a` only from a manually inserted entry.
    let a = node("inserted", &[], None).await;
    let b = node("inserted", &[], None).await;
    let _producer = a.streams().produce::<Raw>();
    let consumer = b.streams().consume::<Raw>();
    let entry = PeerEntry::new(NetworkId::from("inserted"), a.local().addr());
    let schema = Raw::schema();
    let entry = entry.with_stream(Raw::stream_id(), StreamInfo { schema });
    b.discovery().insert(entry).await.unwrap();
    soon("the subscription", consumer.when().subscribed())
        .await
        .unwrap();
    assert!(
        b.discovery()
            .catalog()
            .get_signed(&a.local().id())
            .is_some()
    );
}
