//! Collections and streams that are declared once and used by name.

use std::future::Future;

use smalti_base::id::{StoreId, StreamId};
use smalti_collections::Collection;
use smalti_messaging::datum::Datum;

use super::config::CollectionConfig;
use super::error::OpenError;
use super::handle::{Reader, Writer};
use super::opened::{Role, open};
use crate::Network;
use crate::streams::{Consumer, ConsumerBuilder, Producer, ProducerBuilder};

/// A collection under the name of a type. [`collection!`](crate::collection) makes these.
pub trait CollectionDef {
    /// What it is.
    type Collection: Collection;

    /// Its id.
    const ID: StoreId;

    /// How it is kept: the same for all who open it. Default: [`CollectionConfig::default`].
    fn config() -> CollectionConfig {
        CollectionConfig::default()
    }
}

/// A declared collection that can be read.
pub trait ReaderDef: CollectionDef {
    /// Opens the collection to read it. Its members find each other in the background.
    ///
    /// # Errors
    /// [`OpenError`], for example where this node has it open already.
    fn reader(network: &Network) -> impl Future<Output = Result<ReaderOf<Self>, OpenError>> + Send {
        async {
            let opened = open::<Self::Collection>(network, Self::ID, Self::config(), Role::Reader);
            Ok(Reader::new(opened.await?))
        }
    }

    /// Opens the collection to read it, and waits until this node has caught up, which takes a writer.
    ///
    /// # Errors
    /// [`OpenError`], for example where the collection has other keys.
    fn online_reader(
        network: &Network,
    ) -> impl Future<Output = Result<ReaderOf<Self>, OpenError>> + Send {
        async {
            let role = Role::OnlineReader;
            let opened = open::<Self::Collection>(network, Self::ID, Self::config(), role);
            Ok(Reader::new(opened.await?))
        }
    }
}

/// A declared collection that can be read and written.
pub trait WriterDef: CollectionDef {
    /// Opens the collection to read and write it. Its members find each other in the background.
    ///
    /// # Errors
    /// [`OpenError`], for example where this node has it open already.
    fn writer(network: &Network) -> impl Future<Output = Result<WriterOf<Self>, OpenError>> + Send {
        async {
            let opened = open::<Self::Collection>(network, Self::ID, Self::config(), Role::Writer);
            Ok(Writer::new(opened.await?))
        }
    }

    /// Opens the collection to read and write it, and waits until this node has caught up.
    ///
    /// # Errors
    /// [`OpenError`], for example where the collection has other keys.
    fn online_writer(
        network: &Network,
    ) -> impl Future<Output = Result<WriterOf<Self>, OpenError>> + Send {
        async {
            let role = Role::OnlineWriter;
            let opened = open::<Self::Collection>(network, Self::ID, Self::config(), role);
            Ok(Writer::new(opened.await?))
        }
    }
}

/// The reader of a declared collection.
pub type ReaderOf<D> = Reader<<D as CollectionDef>::Collection>;

/// The writer of a declared collection.
pub type WriterOf<D> = Writer<<D as CollectionDef>::Collection>;

/// A stream under the name of a type. [`stream!`](crate::stream) makes these.
pub trait StreamDef {
    /// What travels in it.
    type Datum: Datum;

    /// Its id.
    const ID: StreamId;

    /// Has a producer ask its consumers for tickets. Default: it asks for none.
    fn admit_consumers(producer: ProducerBuilder<Self::Datum>) -> ProducerBuilder<Self::Datum> {
        producer
    }

    /// Adds the ticket requirements for producers to a consumer. By default there are none.
    fn admit_producers(consumer: ConsumerBuilder<Self::Datum>) -> ConsumerBuilder<Self::Datum> {
        consumer
    }
}

/// A declared stream that can be produced.
pub trait StreamProducer: StreamDef {
    /// Prepares to produce it.
    fn producer(network: &Network) -> ProducerBuilder<Self::Datum> {
        Self::admit_consumers(network.streams().producer().with_stream_id(Self::ID))
    }
}

/// A declared stream that can be consumed.
pub trait StreamConsumer: StreamDef {
    /// Prepares to consume it.
    fn consumer(network: &Network) -> ConsumerBuilder<Self::Datum> {
        Self::admit_producers(network.streams().consumer().with_stream_id(Self::ID))
    }
}

/// The producer of a declared stream.
pub type ProducerOf<D> = Producer<<D as StreamDef>::Datum>;

/// The consumer of a declared stream.
pub type ConsumerOf<D> = Consumer<<D as StreamDef>::Datum>;

/// Declares a collection: a type that stands for it, with its element types and its id, so that all who open it agree.
///
/// With `reader` or `writer` in front of the name it can be opened in that role alone. After the id there may be options:
///
/// | option | what it says |
/// | --- | --- |
/// | `durable` | it is kept on disk, which takes a [data directory](crate::NetworkBuilder::with_data_dir) |
/// | `voters N` | so many writers [decide](crate::collections::CollectionConfig::with_voters), at most |
/// | `join_only` | this node [never creates](crate::collections::CollectionConfig::join_only) it |
/// | `require_ticket V` | those who open it have a ticket that the [validator](crate::tickets::TicketValidator) `V` takes |
///
/// ```
/// use smalti_core::collections::{self, OpenError};
/// use smalti_core::declare::{ReaderDef, ReaderOf, WriterDef, WriterOf};
/// use smalti_core::{Network, collection};
///
/// collection! {
///     /// What things cost, in cents.
///     pub Prices = collections::Map<String, u64>, "shop.prices", durable, voters 3;
/// }
/// collection!(pub reader Visitors = collections::Set<String>, "shop.visitors");
/// collection!(writer Log = collections::Vec<String>, "shop.log", join_only);
///
/// async fn open(network: &Network) -> Result<(WriterOf<Prices>, ReaderOf<Visitors>), OpenError> {
///     let prices = Prices::online_writer(network).await?;
///     let visitors = Visitors::reader(network).await?;
///     let _log = Log::writer(network).await?;
///     Ok((prices, visitors))
/// }
/// ```
#[macro_export]
macro_rules! collection {
    ($(#[$meta:meta])* $visibility:vis reader $name:ident = $collection:ty, $id:expr $(, $option:ident $($value:expr)?)* $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id $(, $option $($value)?)*);
        impl $crate::declare::ReaderDef for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis writer $name:ident = $collection:ty, $id:expr $(, $option:ident $($value:expr)?)* $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id $(, $option $($value)?)*);
        impl $crate::declare::WriterDef for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = $collection:ty, $id:expr $(, $option:ident $($value:expr)?)* $(;)?) => {
        $crate::collection!(@define [$(#[$meta])* $visibility] $name = $collection, $id $(, $option $($value)?)*);
        impl $crate::declare::ReaderDef for $name {}
        impl $crate::declare::WriterDef for $name {}
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident = $collection:ty, $id:expr $(, $option:ident $($value:expr)?)*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::CollectionDef for $name {
            type Collection = $collection;
            const ID: $crate::StoreId = $crate::unique_id!($id);

            fn config() -> $crate::collections::CollectionConfig {
                let config = $crate::collections::CollectionConfig::default();
                $(let config = $crate::collection!(@option config, $option $($value)?);)*
                config
            }
        }
    };
    (@option $config:ident, durable) => {
        $config.with_storage($crate::groups::Storage::Durable)
    };
    (@option $config:ident, voters $count:expr) => {
        $config.with_voters($count)
    };
    (@option $config:ident, join_only) => {
        $config.join_only()
    };
    (@option $config:ident, require_ticket $validator:expr) => {
        $config.require_ticket($validator)
    };
    (@option $config:ident, $option:ident $($value:expr)?) => {
        compile_error!(concat!("a collection has no option `", stringify!($option), "`: there are `durable`, `voters N`, `join_only` and `require_ticket V`"))
    };
}

/// Declares a stream: a type that stands for it, with what travels in it and its id, so that producers and consumers
/// agree.
///
/// With `producer` or `consumer` in front of the name it can be used in that role alone.
///
/// Options follow the id, separated by commas. `V` is a
/// [validator](crate::tickets::TicketValidator). If several options apply to a node, it needs a
/// valid ticket for each.
///
/// | Option | Nodes that need a ticket |
/// | --- | --- |
/// | `require_ticket V` | producers and consumers |
/// | `producer require_ticket V` | producers |
/// | `consumer require_ticket V` | consumers |
///
/// ```
/// use serde::{Deserialize, Serialize};
/// use smalti_core::declare::{ConsumerOf, ProducerOf, StreamConsumer, StreamProducer};
/// use smalti_core::streams::ConsumerError;
/// use smalti_core::{Network, stream};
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
/// stream!(producer Sales = u64, "shop.sales");
///
/// fn consume(network: &Network) -> Result<ConsumerOf<Orders>, ConsumerError> {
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
    ($(#[$meta:meta])* $visibility:vis producer $name:ident = $message:ty, $id:expr $(;)? $(, $($options:tt)+)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $($($options)+)?);
        impl $crate::declare::StreamProducer for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis consumer $name:ident = $message:ty, $id:expr $(;)? $(, $($options:tt)+)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $($($options)+)?);
        impl $crate::declare::StreamConsumer for $name {}
    };
    ($(#[$meta:meta])* $visibility:vis $name:ident = $message:ty, $id:expr $(;)? $(, $($options:tt)+)?) => {
        $crate::stream!(@define [$(#[$meta])* $visibility] $name = $message, $id; $($($options)+)?);
        impl $crate::declare::StreamProducer for $name {}
        impl $crate::declare::StreamConsumer for $name {}
    };
    (@define [$(#[$meta:meta])* $visibility:vis] $name:ident = $message:ty, $id:expr; $($options:tt)*) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug)]
        $visibility struct $name;

        impl $crate::declare::StreamDef for $name {
            type Datum = $message;
            const ID: $crate::StreamId = $crate::unique_id!($id);

            fn admit_consumers(producer: $crate::streams::ProducerBuilder<$message>) -> $crate::streams::ProducerBuilder<$message> {
                $crate::stream!(@admit consumer producer; $($options)*)
            }

            fn admit_producers(consumer: $crate::streams::ConsumerBuilder<$message>) -> $crate::streams::ConsumerBuilder<$message> {
                $crate::stream!(@admit producer consumer; $($options)*)
            }
        }
    };
    // Applies the options to the builder that validates the tickets of `$holder`.
    (@admit $holder:ident $builder:expr;) => {
        $builder
    };
    (@admit $holder:ident $builder:expr; require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::stream!(@admit $holder $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit consumer $builder:expr; consumer require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::stream!(@admit consumer $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit consumer $builder:expr; producer require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::stream!(@admit consumer $builder; $($($rest)*)?)
    };
    (@admit producer $builder:expr; consumer require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::stream!(@admit producer $builder; $($($rest)*)?)
    };
    (@admit producer $builder:expr; producer require_ticket $validator:expr $(;)? $(, $($rest:tt)*)?) => {
        $crate::stream!(@admit producer $builder.require_ticket($validator); $($($rest)*)?)
    };
    (@admit $holder:ident $builder:expr; $($other:tt)+) => {
        compile_error!(concat!("invalid stream option `", stringify!($($other)+), "`; expected `require_ticket V`, optionally after `producer` or `consumer`"))
    };
}
