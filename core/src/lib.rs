//! The async layer of Smalti: runtime traits, workers and the handles that applications use.
//!
//! Workers move inputs and outputs between the runtime and the sans-IO state machines of
//! `smalti-discovery`, `smalti-messaging`, `smalti-consensus` and `smalti-collections`. This crate
//! does not use sockets, files, the system clock or system randomness directly.
//!
//! This is an internal crate. Applications depend on `smalti`, which runs it over QUIC, and test
//! with `smalti-sim`, which runs it in a deterministic simulation.

// Each module imports only from the rows below it. `tests/tidy.rs` checks this.
//
//   error, internal
//   network
//   admin, monitoring
//   leases
//   collections
//   groups
//   streams, functions
//   tickets, relays
//   discovery
//   files
//   connections, store
//   meters
//   task
//   runtime

pub mod admin;
#[doc(hidden)]
pub mod buggify;
pub mod collections;
mod connections;
pub mod discovery;
mod encoder;
mod error;
pub mod files;
pub mod functions;
pub mod groups;
pub mod internal;
pub mod leases;
pub mod logs;
mod meters;
pub mod monitoring;
pub mod network;
pub mod observer;
mod relays;
pub mod runtime;
mod store;
pub mod streams;
mod task;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;
pub mod tickets;

pub use bytes::Bytes;
pub use smalti_base::id::{
    Digest, FunctionId, GroupId, NetworkId, PeerId, SecretKey, StoreId, StreamId, Tag, UniqueId,
};
pub use smalti_base::{Error, ErrorKind, id, tag, time, unique_id};
pub use smalti_consensus::keys::GroupKey;
pub use smalti_messaging::datum::{Datum, Raw};
pub use smalti_messaging::streams::Criteria;

pub use self::buggify::{buggify, spawn};
pub use self::collections::declare::{
    CollectionDef, CollectionReader, CollectionWriter, ConsumerOf, ProducerOf, ReaderOf,
    StreamConsumer, StreamDef, StreamProducer, WriterOf,
};
pub use self::groups::{Consistency, Group};
pub use self::network::backend::{Backend, DefaultBackend, Provides};
pub use self::network::{Network, NetworkBuilder};
#[doc(hidden)]
pub use self::store::{files::check_access, files::disk_error, wal::Wal, wal::WalOptions};
pub use self::streams::{Consumer, Producer};
#[doc(hidden)]
pub use self::task::select as __select;
pub use self::task::watch;

/// Macros that declare streams, collections and functions as named types.
///
/// A declaration binds an id to its value types in one place. All nodes that share the declaration
/// therefore use the same id and types, and the compiler checks each use.
///
/// # Examples
/// ```no_run
/// use smalti::StreamProducer;
///
/// smalti::stream!(pub Prices = u64, "prices");
///
/// # fn example(network: smalti::Network) {
/// let producer = Prices::producer(&network);
/// # }
/// ```
///
/// # Guarantees
/// A declaration only defines a type, and starts nothing until you use that type with a node. The
/// resulting handles have the same guarantees as those that you create with a builder.
pub mod declare {
    pub use crate::collections::declare::{
        CollectionDef, CollectionReader, CollectionWriter, ConsumerOf, ProducerOf, ReaderOf,
        StreamConsumer, StreamDef, StreamProducer, WriterOf,
    };
    pub use crate::functions::declare::FunctionDef;
    pub use crate::{collection, function, stream};
}

/// Identifiers, time and other types that all modules share.
///
/// An [`Id`](primitives::Id) identifies a network, stream, group, collection or function, and a
/// [`PeerId`] identifies a node. [`Network::clock`] provides the time types.
///
/// # Examples
/// ```
/// use smalti::primitives::{Duration, Instant, StreamId};
///
/// assert_eq!(StreamId::from("orders").name(), Some("orders"));
/// assert!(Instant::ZERO + Duration::from_secs(1) > Instant::ZERO);
/// ```
///
/// # Guarantees
/// - An [`Id`](primitives::Id) that is created from a name has the same value on every node.
/// - An [`Instant`](primitives::Instant) is monotonic, but is meaningful only on the node that
///   created it.
/// - A [`WallTime`](primitives::WallTime) can be sent to other nodes, but may jump.
pub mod primitives {
    #[doc(no_inline)]
    pub use std::time::Duration;

    #[doc(no_inline)]
    pub use bytes::{Bytes, BytesMut};
    pub use smalti_base::id::{
        Digest, FunctionId, GroupId, Id, Incarnation, NetworkId, PeerId, SecretKey, Signature,
        StoreId, StreamId, Tag, UniqueId,
    };
    pub use smalti_base::text::{DisplayText, Name};
    pub use smalti_base::time::{Instant, WallTime};
    pub use smalti_base::value::{DecodeError, EncodeError};
    pub use smalti_discovery::OneOrMany;
}
