//! Tests the declaration macros and the accessors of collections.

use std::future::pending;
use std::time::Duration;

use smalti_core::ErrorKind;
use smalti_core::collections::{self, Cell, Once, PriorityQueue};
use smalti_core::declare::{
    CollectionDef, CollectionWriter, FunctionDef, StreamConsumer, StreamDef, StreamProducer,
};
use smalti_core::groups::{ConsensusConfig, WriteKey};
use smalti_core::streams::Backoff;
use smalti_core::{
    FunctionId, GroupKey, Network, StoreId, StreamId, collection, function, stream, unique_id,
};
use smalti_sim::{AppResult, Simulation, check, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const NAME: &str = "numbers";
const STREAM: StreamId = unique_id!("numbers");
const FUNCTION: FunctionId = unique_id!("numbers");
const STORE: StoreId = unique_id!("numbers");

stream!(Plain = u64, NAME,);
stream!(
    Tuned = u64, STREAM,
    require: |peer| peer.tags().is_empty(),
    producer online_when: |subscribers| subscribers.minimum_of(1),
    max_consumers: 4,
    buffer_size: 8,
    consumer buffer_size: 16,
    disconnect_lagging: false,
    backoff: Backoff::default(),
);
stream!(Rejecting = u64, unique_id!("numbers"), require: |_| false);
stream!(RejectingConsumers = u64, STREAM, consumer require: |_| false);
stream!(RejectingProducers = u64, STREAM, producer require: |_| false);
stream!(AcceptingNone = u64, STREAM, accept_if: |_| false);
stream!(SubscribingToNone = u64, STREAM, subscribe_if: |_| false);

function!(Work = fn(u64) -> u64, FUNCTION, max_concurrent: 2, timeout: 5 * SECOND, idempotent,);
function!(Picky = fn(u64) -> u64, NAME, handler require: |_| false, timeout: 5 * SECOND);

collection!(Public = Cell<u64>, STORE,);
collection!(Private = Cell<u64>, NAME, secret: GroupKey::from_bytes([1; 32]), consensus: ConsensusConfig::default(),);
collection!(ReadOnly = Cell<u64>, STORE, write_verifier: WriteKey::named("a").verifier(), without_vote);
collection!(Writable = Cell<u64>, STORE, write_secret: WriteKey::named("a"));

#[test]
fn a_name_and_its_id_are_equivalent() {
    assert_eq!([Plain::ID, Tuned::ID, Rejecting::ID], [STREAM; 3]);
    assert_eq!([Work::ID, Picky::ID], [FUNCTION; 2]);
    assert_eq!([Public::ID, Private::ID], [STORE; 2]);
    assert_eq!([Work::IS_IDEMPOTENT, Picky::IS_IDEMPOTENT], [true, false]);
}

fn assert_stream<P, C>(is_delivered: bool)
where
    P: StreamProducer<Datum = u64> + 'static,
    C: StreamConsumer<Datum = u64> + 'static,
{
    check(1, |seed| {
        Simulation::new(seed)
            .service("producer", |network| async move {
                P::producer(&network).build()?.send(1).await?;
                pending().await
            })
            .host("consumer", move |network| async move {
                let mut numbers = C::consumer(&network).build()?;
                assert_eq!(
                    timeout(15 * SECOND, numbers.recv()).await.is_some(),
                    is_delivered
                );
                Ok(())
            })
    });
}

#[test]
fn a_stream_predicate_applies_to_the_side_that_it_names() {
    assert_stream::<Tuned, Tuned>(true);
    assert_stream::<Rejecting, Plain>(false);
    assert_stream::<Plain, Rejecting>(false);
    assert_stream::<RejectingConsumers, Plain>(false);
    assert_stream::<Plain, RejectingProducers>(false);
    assert_stream::<RejectingProducers, RejectingConsumers>(true);
    assert_stream::<AcceptingNone, Plain>(false);
    assert_stream::<Plain, SubscribingToNone>(false);
    assert_stream::<SubscribingToNone, AcceptingNone>(true);
}

#[test]
fn function_options_apply_to_callers() {
    check(1, |seed| {
        Simulation::new(seed)
            .service("handler", |network| async move {
                let _handler = Work::handler(&network).serve(|seconds, _| async move {
                    sleep(Duration::from_secs(seconds)).await;
                    Ok(seconds)
                })?;
                pending().await
            })
            .host("caller", |network| async move {
                let caller = Work::caller(&network).build();
                assert_eq!(caller.call(1).await, Ok(1));
                assert!(caller.call(10).await.is_err());
                assert!(Picky::caller(&network).build().call(1).await.is_err());
                Ok(())
            })
    });
}

fn on_one_host<F: Future<Output = AppResult> + 'static>(app: fn(Network) -> F) {
    check(1, |seed| Simulation::new(seed).host("node", app));
}

#[test]
fn secrets_in_a_declaration_select_another_collection() {
    on_one_host(|network| async move {
        let refused = ReadOnly::writer(&network).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied);
        let public = Public::online_writer(&network).await?;
        public.write(1).await?;
        assert!(public.is_some());
        assert!(!Private::online_writer(&network).await?.is_some());
        assert!(!Writable::online_writer(&network).await?.is_some());
        Ok(())
    });
}

#[test]
fn accessors_return_the_ends_of_a_collection() {
    on_one_host(|network| async move {
        let items = collections::Vec::<u8>::builder(&network, NAME)
            .online_writer()
            .await?;
        assert_eq!((items.head(), items.last()), (None, None));
        items.extend([1, 2, 3]).await?;
        let index = items.push_back(4).await?.output;
        items.swap(index, items.len() - 2).await?;
        assert_eq!(
            (items.head(), items.get(index), items.last()),
            (Some(1), Some(3), Some(3))
        );

        let queue = PriorityQueue::<u8, u8, ()>::builder(&network, NAME)
            .online_writer()
            .await?;
        assert_eq!(queue.min_priority(), None);
        queue.insert(7, 1, ()).await?;
        queue.insert(9, 0, ()).await?;
        assert_eq!(
            (queue.min_priority(), queue.max_priority()),
            (Some(7), Some(9))
        );

        let once = Once::<u8>::builder(&network, NAME).online_writer().await?;
        assert!(!once.is_some());
        assert!(once.write(1).await?.is_ok() && once.is_some());
        Ok(())
    });
}
