//! Tests unrelated message types that have the same default stream id.

use std::any::type_name;
use std::future::pending;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::SinkExt;
use serde::{Deserialize, Serialize};
use smalti_base::Mutant;
use smalti_base::id::{Digest, StreamId};
use smalti_core::declare::StreamConsumer;
use smalti_core::internal::{WireVersion, with_wire_version};
use smalti_core::streams::{
    ConsumerEvent, Criteria, Datum, DecodeError, EncodeError, Events, Fold, Json, ProducerError,
    ProducerEvent, Retention, Start, SubscriptionRefusal,
};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation, sleep, timeout};

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);

mod payments {
    #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
    pub(super) struct Event {
        cents: u64,
        card: String,
    }
}

mod refunds {
    #[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
    pub(super) struct Event {
        cents: u64,
    }
}

type Payment = payments::Event;
type Refund = refunds::Event;

/// Defines a wrapper with a custom encoding, whose schema is the same for all `T`.
macro_rules! wrapper {
    ($name:ident { $($method:item)? }) => {
        #[derive(Default)]
        struct $name<T>(T);

        impl<T: Datum> Datum for $name<T> {
            $($method)?

            fn schema() -> Digest {
                Digest::of("wrapper", &[])
            }

            fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
                self.0.encode(out)
            }

            fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                T::decode(bytes).map(Self)
            }
        }
    };
}

wrapper!(Packed {});
wrapper!(WithOwnId {
    fn stream_id() -> StreamId {
        "events".into()
    }
});

fn payments_are_not_refunds() -> SubscriptionRefusal {
    SubscriptionRefusal::TypeDiffers {
        produced: type_name::<Payment>().into(),
        consumed: type_name::<Refund>().into(),
    }
}

/// Returns the next event, which must be a refusal.
async fn next_refusal(mut events: Events<ConsumerEvent>) -> SubscriptionRefusal {
    match events.recv().await {
        Some(Ok(ConsumerEvent::Refused { refusal, .. })) => refusal,
        event => panic!("the consumer was not refused: {event:?}"),
    }
}

/// The release and the program of one end of a stream.
#[derive(Clone, Copy, Debug, PartialEq)]
struct StreamEnd {
    version: WireVersion,
    /// Whether the program calls `with_stream_id(T::stream_id())`.
    sets_id: bool,
}

const DEFAULT: StreamEnd = StreamEnd {
    version: WireVersion::LATEST,
    sets_id: false,
};

/// Returns whether a consumer of `C` receives a message of `P`. If not, it has been refused because
/// of its type.
fn is_delivered<P: Datum + Default, C: Datum>(from: StreamEnd, to: StreamEnd) -> bool {
    let release = |end: StreamEnd| move |it: NetworkBuilder| with_wire_version(it, end.version);
    let simulation = Simulation::new(1)
        .service_with("producer", release(from), move |network| async move {
            let mut builder = network.streams().producer::<P>();
            if from.sets_id {
                builder = builder.with_stream_id(P::stream_id());
            }
            let producer = builder.build().map_err(|error| error.to_string())?;
            producer.send(P::default()).await?;
            pending().await
        })
        .host_with("consumer", release(to), move |network| async move {
            let mut builder = network.streams().consumer::<C>();
            if to.sets_id {
                builder = builder.with_stream_id(C::stream_id());
            }
            let mut consumer = builder.build()?;
            if timeout(8 * SECOND, consumer.recv())
                .await
                .flatten()
                .is_some()
            {
                return Ok(());
            }
            let refusal = &consumer.stats()[0].refusal;
            Err(format!("{refusal:?}").into())
        });
    let result = simulation.run().map_err(|error| error.cause.to_string());
    if let Err(error) = &result {
        assert!(error.contains("TypeDiffers"), "{error}");
    }
    result.is_ok()
}

#[test]
fn a_default_stream_delivers_no_message_of_another_type() {
    assert!(is_delivered::<Payment, Payment>(DEFAULT, DEFAULT));
    let log = warnings(|| assert!(!is_delivered::<Payment, Refund>(DEFAULT, DEFAULT)));
    for message in ["subscription refused", "refused a consumer"] {
        let line = log.lines().find(|line| line.contains(message)).expect(&log);
        let remedy = "with_stream_id(T::stream_id())";
        for part in [type_name::<Payment>(), type_name::<Refund>(), remedy] {
            assert!(line.contains(part), "{line}");
        }
    }
    Mutant::enable_on_thread(Some(Mutant::StreamTypeIgnored));
    assert!(is_delivered::<Payment, Refund>(DEFAULT, DEFAULT));
}

#[test]
fn type_arguments_and_custom_encodings_are_compared_unless_the_type_chooses_its_id() {
    assert!(!is_delivered::<Vec<Payment>, Vec<Refund>>(DEFAULT, DEFAULT));
    assert!(!is_delivered::<Packed<Payment>, Packed<Refund>>(
        DEFAULT, DEFAULT
    ));
    assert!(is_delivered::<WithOwnId<Payment>, WithOwnId<Refund>>(
        DEFAULT, DEFAULT
    ));
}

#[test]
fn an_old_node_or_an_explicit_id_at_either_end_skips_the_comparison() {
    let versions = [WireVersion::V17, WireVersion::LATEST];
    let ends = versions.map(|version| [false, true].map(|sets_id| StreamEnd { version, sets_id }));
    for &from in ends.as_flattened() {
        for &to in ends.as_flattened() {
            let is_compared = from == DEFAULT && to == DEFAULT;
            let is_delivered = is_delivered::<Payment, Refund>(from, to);
            assert_eq!(is_delivered, !is_compared, "from {from:?} to {to:?}");
        }
    }
}

/// The number of messages.
#[derive(Clone, Default, Serialize, Deserialize)]
struct EventCount(u64);

impl<D> Fold<D> for EventCount {
    fn fold(&mut self, _: D) {
        self.0 += 1;
    }
}

#[test]
fn every_kind_of_consumer_is_refused_on_the_same_node_and_on_another() {
    async fn check(network: &Network) -> AppResult {
        let streams = network.streams();
        let refunds = || streams.consumer::<Refund>();
        let mut payments = streams.consumer::<Payment>().start(Start::Oldest).build()?;
        let json = streams.consumer::<Json>().start(Start::Oldest);
        let mut json = json.with_stream_id(Payment::stream_id()).build()?;
        for builder in [
            refunds(),
            refunds().best_effort(),
            refunds().with_criteria(Criteria::field("cents").is(0)),
            refunds().start(Start::Oldest),
            refunds().with_max_producers(1),
        ] {
            let mut consumer = builder.build()?;
            assert_eq!(
                next_refusal(consumer.events()).await,
                payments_are_not_refunds()
            );
            assert!(consumer.try_recv().is_err());
        }
        let view = streams.view::<Refund, EventCount>().build()?;
        assert_eq!(
            next_refusal(view.events()).await,
            payments_are_not_refunds()
        );
        // These consumers share their subscription with the refused ones.
        assert!(payments.recv().await.is_some() && json.recv().await.is_some());
        let resumed = refunds().start(Start::After(payments.position())).build()?;
        assert_eq!(
            next_refusal(resumed.events()).await,
            payments_are_not_refunds()
        );
        assert_eq!(payments.producers().len(), 1);
        Ok(())
    }
    let simulation = Simulation::new(1)
        .host("producer", |network| async move {
            let builder = network.streams().producer::<Payment>();
            let builder = builder.with_history(Retention::default());
            let producer = builder.with_fold::<EventCount>().build()?;
            producer.send(Payment::default()).await?;
            check(&network).await?;
            sleep(10 * SECOND).await;
            Ok(())
        })
        .host("consumer", |network| async move { check(&network).await });
    simulation.run().unwrap();
}

#[test]
fn a_producer_neither_counts_nor_awaits_a_refused_consumer() {
    let simulation = Simulation::new(1)
        .service("refunds", |network| async move {
            let _consumer = network.streams().consume::<Refund>();
            pending().await
        })
        .host("payments", |network| async move {
            let streams = network.streams();
            let _local = streams.consume::<Refund>();
            sleep(5 * SECOND).await;
            let builder = streams.producer::<Payment>().with_max_consumers(1);
            let mut producer = builder.build()?;
            let mut events = producer.events();
            for _ in 0..2 {
                let event = events.recv().await.unwrap()?;
                let ProducerEvent::Refused { refusal, .. } = event else {
                    panic!("{event:?}");
                };
                assert_eq!(refusal, payments_are_not_refunds());
            }
            assert!(!producer.is_online() && producer.consumers().is_empty());

            let mut consumer = streams.consume::<Payment>();
            let sent = timeout(SECOND, producer.send(Payment::default())).await;
            sent.expect("the refused consumers have answered their invitations")?;
            assert!(consumer.recv().await.is_some());
            Ok(producer.close().await?)
        });
    simulation.run().unwrap();
}

smalti_core::stream!(consumer DeclaredRefunds = Refund, "refunds");

#[test]
fn a_node_produces_a_second_type_of_the_same_name_only_with_another_id() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let streams = network.streams();
        let _payments = streams.produce::<Payment>();
        let error = streams.producer::<Refund>().build().unwrap_err();
        assert!(matches!(error, ProducerError::TypeDiffers { .. }));
        let sent = streams.produce::<Refund>().send(Refund::default()).await;
        let error = sent.unwrap_err().to_string();
        for part in [
            type_name::<Payment>(),
            type_name::<Refund>(),
            "with_stream_id",
        ] {
            assert!(error.contains(part), "{error}");
        }

        let mut consumer = DeclaredRefunds::consumer(&network).build()?;
        let producer = streams
            .producer::<Refund>()
            .with_stream_id("refunds")
            .build()?;
        producer.send(Refund::default()).await?;
        assert!(consumer.recv().await.is_some());
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn an_unauthorized_node_does_not_learn_the_type_of_the_producer() {
    let simulation = Simulation::new(1).host("node", |network| async move {
        let streams = network.streams();
        let _producer = streams.producer::<Payment>().require(|_| false).build()?;
        let consumer = streams.consume::<Refund>();
        assert_eq!(
            next_refusal(consumer.events()).await,
            SubscriptionRefusal::Rejected
        );
        Ok(())
    });
    simulation.run().unwrap();
}

#[test]
fn an_inspection_reports_the_refusal_in_a_form_that_the_inspector_knows() {
    let mut simulation = Simulation::new(1)
        .service("payments", |network| async move {
            let _producer = network.streams().produce::<Payment>();
            pending().await
        })
        .service("private", |network| async move {
            let builder = network.streams().producer::<Refund>();
            let _producer = builder.require(|_| false).build()?;
            pending().await
        })
        .service("refunds", |network| async move {
            let _consumer = network.streams().consume::<Refund>();
            pending().await
        });
    let refunds = simulation.peer_id("refunds");
    let rejected = |count| (SubscriptionRefusal::Rejected, count);
    for (name, version, expected) in [
        ("old", WireVersion::V17, vec![rejected(2)]),
        (
            "new",
            WireVersion::LATEST,
            vec![rejected(1), (payments_are_not_refunds(), 1)],
        ),
    ] {
        let release = move |builder| with_wire_version(builder, version);
        simulation = simulation.host_with(name, release, move |network| {
            let expected = expected.clone();
            async move {
                sleep(10 * SECOND).await;
                let inspection = network.admin().inspect(refunds).await?;
                let refused = &inspection.streams[0].refused;
                assert_eq!(refused.len(), expected.len(), "{refused:?}");
                assert!(
                    expected.iter().all(|it| refused.contains(it)),
                    "{refused:?}"
                );
                Ok(())
            }
        });
    }
    simulation.run().unwrap();
}
