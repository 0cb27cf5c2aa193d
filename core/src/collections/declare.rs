//! Collections and streams that are declared once and used by name.

use std::future::Future;

use smalti_base::Error;
use smalti_base::id::{StoreId, StreamId};
use smalti_collections::Collection;
use smalti_messaging::datum::Datum;

use super::builder::{CollectionBuilder, Replicated};
use super::config::CollectionConfig;
use super::handle::Reader;
use crate::Network;
use crate::streams::{Consumer, ConsumerBuilder, Producer, ProducerBuilder};

/// A type that names a collection, a log or a set of leases. Use
/// [`collection!`](crate::collection) to implement this trait.
pub trait CollectionDef {
    /// The kind and element types of the collection.
    type Collection: Replicated;

    /// The id of the collection.
    const ID: StoreId;

    /// Returns the configuration that all nodes use. The default is [`CollectionConfig::default`].
    fn config() -> CollectionConfig {
        CollectionConfig::default()
    }

    /// Returns a builder with the declared id and options.
    fn builder(network: &Network) -> CollectionBuilder<'_, Self::Collection> {
        CollectionBuilder::new(network, Self::ID.into()).with_config(Self::config())
    }

    /// Connects to the collection as a [client](CollectionBuilder::client), which has no disk, no
    /// vote and no replica.
    ///
    /// # Errors
    /// Fails if no member is found within the command timeout, or if all members refuse this node's
    /// credentials.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// use smalti::collections::Map;
    /// use smalti::prelude::*;
    ///
    /// collection!(Prices = Map<String, u64>, "prices", durable);
    ///
    /// # async fn example(network: Network) -> Result<(), smalti::Error> {
    /// Prices::client(&network).await?.insert("bread".into(), 310).await?;
    /// # Ok(()) }
    /// ```
    fn client(
        network: &Network,
    ) -> impl Future<Output = Result<<Self::Collection as Replicated>::Client, Error>> + Send {
        Self::builder(network).client()
    }
}

/// A declared collection that can be read.
pub trait CollectionReader: CollectionDef {
    /// Opens the collection for reading, without waiting for other nodes.
    ///
    /// # Errors
    /// Fails under the same conditions as [`CollectionBuilder::reader`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    fn reader(network: &Network) -> impl Future<Output = Result<ReaderOf<Self>, Error>> + Send
    where
        Self::Collection: Collection,
    {
        Self::builder(network).reader()
    }

    /// Opens the collection for reading, and waits until this node has caught up. This requires a
    /// running writer.
    ///
    /// # Errors
    /// Fails under the same conditions as [`CollectionBuilder::online_reader`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    fn online_reader(
        network: &Network,
    ) -> impl Future<Output = Result<ReaderOf<Self>, Error>> + Send
    where
        Self::Collection: Collection,
    {
        Self::builder(network).online_reader()
    }
}

/// A declared collection that can be read and written.
pub trait CollectionWriter: CollectionDef {
    /// Opens the collection for reading and writing, without waiting for other nodes.
    ///
    /// # Errors
    /// Fails under the same conditions as [`CollectionBuilder::writer`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    fn writer(network: &Network) -> impl Future<Output = Result<WriterOf<Self>, Error>> + Send {
        Self::builder(network).writer()
    }

    /// Opens the collection for reading and writing, and waits until this node has caught up.
    ///
    /// # Errors
    /// Fails under the same conditions as [`CollectionBuilder::online_writer`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the collection can be opened again immediately.
    fn online_writer(
        network: &Network,
    ) -> impl Future<Output = Result<WriterOf<Self>, Error>> + Send {
        Self::builder(network).online_writer()
    }
}

/// The reader of a declared collection.
pub type ReaderOf<D> = Reader<<D as CollectionDef>::Collection>;

/// The writer of a declared collection, or the handle of a declared log or set of leases.
pub type WriterOf<D> = <<D as CollectionDef>::Collection as Replicated>::Writer;

/// A type that names a stream. Use [`stream!`](crate::stream) to implement this trait.
pub trait StreamDef {
    /// The message type of the stream.
    type Datum: Datum;

    /// The id of the stream.
    const ID: StreamId;

    /// Applies the declared options to a producer. By default there are none.
    fn configure_producer(producer: ProducerBuilder<Self::Datum>) -> ProducerBuilder<Self::Datum> {
        producer
    }

    /// Applies the declared options to a consumer. By default there are none.
    fn configure_consumer(consumer: ConsumerBuilder<Self::Datum>) -> ConsumerBuilder<Self::Datum> {
        consumer
    }
}

/// A declared stream that can be produced.
pub trait StreamProducer: StreamDef {
    /// Returns a producer builder with the declared id and options.
    fn producer(network: &Network) -> ProducerBuilder<Self::Datum> {
        Self::configure_producer(network.streams().producer().with_stream_id(Self::ID))
    }
}

/// A declared stream that can be consumed.
pub trait StreamConsumer: StreamDef {
    /// Returns a consumer builder with the declared id and options.
    fn consumer(network: &Network) -> ConsumerBuilder<Self::Datum> {
        Self::configure_consumer(network.streams().consumer().with_stream_id(Self::ID))
    }
}

/// The producer of a declared stream.
pub type ProducerOf<D> = Producer<<D as StreamDef>::Datum>;

/// The consumer of a declared stream.
pub type ConsumerOf<D> = Consumer<<D as StreamDef>::Datum>;

/// Declares a type that names a collection, a [log](crate::logs::Log) or a set of
/// [leases](crate::leases::Leases), so that all nodes use the same element types, id and options.
///
/// With `reader` or `writer` before the name, the collection can be opened only in that role. The
/// id is a constant string or a constant [`StoreId`]. Options follow the id, separated by commas,
/// and their values are evaluated each time the collection is opened.
///
/// | Option | Method |
/// | --- | --- |
/// | `durable`, `in_memory` | [`with_storage`](CollectionConfig::with_storage) |
/// | `consensus: CONFIG` | [`with_consensus_config`](CollectionConfig::with_consensus_config) |
/// | `without_vote` | [`without_vote`](CollectionConfig::without_vote) |
/// | `join_only` | [`join_only`](CollectionConfig::join_only) |
/// | `drop_unknown_fields` | [`drop_unknown_fields`](CollectionConfig::drop_unknown_fields) |
/// | `secret: KEY` | [`with_secret`](CollectionConfig::with_secret) |
/// | `write_secret: KEY` | [`with_write_secret`](CollectionConfig::with_write_secret) |
/// | `write_verifier: VERIFIER` | [`with_write_verifier`](CollectionConfig::with_write_verifier) |
/// | `require_ticket: VALIDATOR` | [`require_ticket`](CollectionConfig::require_ticket) |
/// | `retention: RETENTION`, logs | [`with_retention`](CollectionBuilder::with_retention) |
/// | `time_to_live: TTL`, leases | [`with_time_to_live`](CollectionBuilder::with_time_to_live) |
///
/// # Examples
/// ```
/// use smalti::collections;
/// use smalti::declare::{CollectionReader, ReaderOf, CollectionWriter, WriterOf};
/// use smalti::{GroupKey, Network, collection};
///
/// collection! {
///     /// The prices of products, in cents.
///     pub Prices = collections::Map<String, u64>, "shop.prices", durable;
/// }
/// collection!(pub reader Visitors = collections::Set<String>, "shop.visitors");
/// collection!(writer Audit = smalti::logs::Log<String>, "shop.audit", join_only);
/// collection!(Locks = smalti::leases::Leases<String>, "shop.locks", durable);
/// collection!(Salaries = collections::Map<String, u64>, "shop.salaries", secret: payroll_key());
///
/// fn payroll_key() -> GroupKey {
///     // If the variable is not set, the key is empty and opening the collection fails.
///     GroupKey::from_secret(&std::env::var("PAYROLL_SECRET").unwrap_or_default())
/// }
///
/// async fn open(
///     network: &Network,
/// ) -> Result<(WriterOf<Prices>, ReaderOf<Visitors>), smalti::Error> {
///     let prices = Prices::online_writer(network).await?;
///     let visitors = Visitors::reader(network).await?;
///     let _audit = Audit::writer(network).await?;
///     Ok((prices, visitors))
/// }
/// ```
#[macro_export]
macro_rules! collection {
    ($(#[$meta:meta])* $visibility:vis reader $name:ident = $collection:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::CollectionReader for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis writer $name:ident = $collection:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::CollectionWriter for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = $collection:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::CollectionReader for $name {}
        impl $crate::declare::CollectionWriter for $name {}
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident = $collection:ty, $id:expr; $([$($option:tt)+])*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::CollectionDef for $name {
            type Collection = $collection;
            const ID: $crate::StoreId = $crate::id::ConstId($id).get();

            fn config() -> $crate::collections::CollectionConfig {
                let config = $crate::collections::CollectionConfig::default();
                $(let config = $crate::collection!(@option config, $($option)+);)*
                config
            }

            fn builder(network: &$crate::Network) -> $crate::collections::CollectionBuilder<'_, $collection> {
                let builder = <$collection>::builder(network, <Self as $crate::declare::CollectionDef>::ID);
                $(let builder = $crate::collection!(@builder_option builder, $($option)+);)*
                builder.with_config(<Self as $crate::declare::CollectionDef>::config())
            }
        }
    };
    (@builder_option $builder:ident, retention: $value:expr) => { $builder.with_retention($value) };
    (@builder_option $builder:ident, time_to_live: $value:expr) => { $builder.with_time_to_live($value) };
    (@builder_option $builder:ident, $($other:tt)+) => { $builder };
    (@option $config:ident, retention: $value:expr) => { $config };
    (@option $config:ident, time_to_live: $value:expr) => { $config };
    (@option $config:ident, durable) => { $config.with_storage($crate::groups::Storage::Durable) };
    (@option $config:ident, in_memory) => { $config.with_storage($crate::groups::Storage::InMemory) };
    (@option $config:ident, without_vote) => { $config.without_vote() };
    (@option $config:ident, join_only) => { $config.join_only() };
    (@option $config:ident, drop_unknown_fields) => { $config.drop_unknown_fields() };
    (@option $config:ident, consensus: $value:expr) => { $config.with_consensus_config($value) };
    (@option $config:ident, secret: $value:expr) => { $config.with_secret($value) };
    (@option $config:ident, write_secret: $value:expr) => { $config.with_write_secret($value) };
    (@option $config:ident, write_verifier: $value:expr) => { $config.with_write_verifier($value) };
    (@option $config:ident, require_ticket: $value:expr) => { $config.require_ticket($value) };
    (@option $config:ident, $($other:tt)+) => {
        compile_error!(concat!("invalid option `", stringify!($($other)+), "`; the documentation of `collection!` lists the options"))
    };
}

/// Declares a type that names a stream, so that producers and consumers use the same message type,
/// id and options.
///
/// With `producer` or `consumer` before the name, the stream can be used only in that role. The id
/// is a constant string or a constant [`StreamId`]. Options follow the id, separated by commas.
/// Each option calls the method of [`ProducerBuilder`] or [`ConsumerBuilder`] that has the same
/// name, with or without the prefix `with_`.
///
/// | Option | Builder |
/// | --- | --- |
/// | `online_when: CONDITION` | both |
/// | `accept_if: PREDICATE`, `max_consumers: N` | producer |
/// | `buffer_size: N`, `disconnect_lagging: BOOL` | producer |
/// | `subscribe_if: PREDICATE`, `criteria: CRITERIA`, `backoff: BACKOFF` | consumer |
///
/// A prefix selects the builder, as in `consumer buffer_size: N`.
///
/// For `require` and `require_ticket`, the prefix instead names the side that must meet the
/// requirement. For example, `consumer require_ticket` makes producers check the tickets of
/// consumers. A node must meet all requirements that apply to it.
///
/// | Option | Nodes that must meet the requirement |
/// | --- | --- |
/// | `require: PREDICATE`, `require_ticket: VALIDATOR` | producers and consumers |
/// | `producer require: PREDICATE`, `producer require_ticket: VALIDATOR` | producers |
/// | `consumer require: PREDICATE`, `consumer require_ticket: VALIDATOR` | consumers |
///
/// # Examples
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti::declare::{ConsumerOf, ProducerOf, StreamConsumer, StreamProducer};
/// use smalti::{Network, stream};
///
/// #[derive(Serialize, Deserialize)]
/// pub struct Order {
///     price: u64,
/// }
///
/// stream! {
///     /// All orders of the shop.
///     pub Orders = Order, "shop.orders";
/// }
/// stream!(pub consumer Visits = String, "shop.visits");
/// stream!(
///     producer Sales = u64, "shop.sales",
///     consumer require: |peer| peer.tags().contains(&"accounting".into()),
///     max_consumers: 4,
/// );
///
/// fn consume(network: &Network) -> Result<ConsumerOf<Orders>, smalti::Error> {
///     let _visits = Visits::consumer(network).build()?;
///     Orders::consumer(network).build()
/// }
///
/// fn produce(network: &Network) -> Option<(ProducerOf<Orders>, ProducerOf<Sales>)> {
///     let orders = Orders::producer(network).build().ok()?;
///     let sales = Sales::producer(network).build().ok()?;
///     Some((orders, sales))
/// }
/// ```
#[macro_export]
macro_rules! stream {
    ($(#[$meta:meta])* $visibility:vis producer $name:ident = $message:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::StreamProducer for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis consumer $name:ident = $message:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::StreamConsumer for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = $message:ty, $id:expr $(, $($word:ident)+ $(: $value:expr)?)* $(,)? $(;)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $([$($word)+ $(: $value)?])*);
        impl $crate::declare::StreamProducer for $name {}
        impl $crate::declare::StreamConsumer for $name {}
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident = $message:ty, $id:expr; $([$($option:tt)+])*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::StreamDef for $name {
            type Datum = $message;
            const ID: $crate::StreamId = $crate::id::ConstId($id).get();

            fn configure_producer(builder: $crate::streams::ProducerBuilder<$message>) -> $crate::streams::ProducerBuilder<$message> {
                $(let builder = $crate::stream!(@option producer builder, $($option)+);)*
                builder
            }

            fn configure_consumer(builder: $crate::streams::ConsumerBuilder<$message>) -> $crate::streams::ConsumerBuilder<$message> {
                $(let builder = $crate::stream!(@option consumer builder, $($option)+);)*
                builder
            }
        }
    };
    // `$side` is the builder. A requirement is checked by the side opposite to its prefix.
    (@option $side:ident $builder:ident, require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option producer $builder:ident, consumer require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option producer $builder:ident, producer require_ticket: $value:expr) => { $builder };
    (@option consumer $builder:ident, producer require_ticket: $value:expr) => { $builder.require_ticket($value) };
    (@option consumer $builder:ident, consumer require_ticket: $value:expr) => { $builder };
    (@option producer $builder:ident, consumer require: $value:expr) => { $builder.require($value) };
    (@option producer $builder:ident, producer require: $value:expr) => { $builder };
    (@option consumer $builder:ident, producer require: $value:expr) => { $builder.require($value) };
    (@option consumer $builder:ident, consumer require: $value:expr) => { $builder };
    // Other options with a prefix apply to the builder that the prefix names.
    (@option producer $builder:ident, producer $key:ident: $value:expr) => { $crate::stream!(@call $builder, $key: $value) };
    (@option consumer $builder:ident, consumer $key:ident: $value:expr) => { $crate::stream!(@call $builder, $key: $value) };
    (@option producer $builder:ident, consumer $key:ident: $value:expr) => { $builder };
    (@option consumer $builder:ident, producer $key:ident: $value:expr) => { $builder };
    // Options without a prefix skip the builder to which they do not apply.
    (@option consumer $builder:ident, accept_if: $value:expr) => { $builder };
    (@option consumer $builder:ident, max_consumers: $value:expr) => { $builder };
    (@option consumer $builder:ident, buffer_size: $value:expr) => { $builder };
    (@option consumer $builder:ident, disconnect_lagging: $value:expr) => { $builder };
    (@option producer $builder:ident, subscribe_if: $value:expr) => { $builder };
    (@option producer $builder:ident, criteria: $value:expr) => { $builder };
    (@option producer $builder:ident, backoff: $value:expr) => { $builder };
    (@option $side:ident $builder:ident, $($option:tt)+) => { $crate::stream!(@call $builder, $($option)+) };
    (@call $builder:ident, require: $value:expr) => { $builder.require($value) };
    (@call $builder:ident, online_when: $value:expr) => { $builder.online_when($value) };
    (@call $builder:ident, accept_if: $value:expr) => { $builder.accept_if($value) };
    (@call $builder:ident, subscribe_if: $value:expr) => { $builder.subscribe_if($value) };
    (@call $builder:ident, disconnect_lagging: $value:expr) => { $builder.disconnect_lagging($value) };
    (@call $builder:ident, max_consumers: $value:expr) => { $builder.with_max_consumers($value) };
    (@call $builder:ident, buffer_size: $value:expr) => { $builder.with_buffer_size($value) };
    (@call $builder:ident, criteria: $value:expr) => { $builder.with_criteria($value) };
    (@call $builder:ident, backoff: $value:expr) => { $builder.with_backoff($value) };
    (@call $builder:ident, $($other:tt)+) => {
        compile_error!(concat!("invalid option `", stringify!($($other)+), "`; the documentation of `stream!` lists the options"))
    };
}
