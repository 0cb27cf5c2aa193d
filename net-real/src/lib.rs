//! Embeddable clusters: gossip discovery, typed pub/sub, RPC, Raft groups and replicated
//! collections.
//!
//! ```no_run
//! use smalti::Network;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), smalti::Error> {
//! let network = Network::new("my-app").await?;
//! println!("join me through {}", network.local().addr());
//! network.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Overview
//!
//! | Task | Start with |
//! | --- | --- |
//! | Start a node | [`Network::new`], [`Network::builder`] |
//! | List the other nodes and their tags | [`Network::discovery`], [`discovery`] |
//! | Publish and subscribe | [`Network::streams`], [`streams`], [`stream!`] |
//! | Call other nodes (RPC) or dispatch jobs | [`function!`], [`functions`] |
//! | Replicate a map, set, list, queue or value | [`collections`], [`collection!`] |
//! | Authorize peers | [`tickets`] |
//! | Take locks or elect a leader | [`leases`] |
//! | Replicate your own state machine with Raft | [`Network::groups`], [`groups`] |
//! | Handle errors | [`Error`] |
//! | Export metrics and health checks | [`Network::metrics`], [`monitoring`] |
//! | Use timers that a simulation controls | [`Network::clock`] |
//! | Run a node without an application | [`standalone`], or the command `smalti node` |
//!
//! The [`prelude`] imports the common traits and macros. The `smalti-sim` crate runs the same
//! application in a deterministic simulation.
//!
//! # Cargo features
//!
//! | Feature | Default | Provides |
//! | --- | --- | --- |
//! | `mdns` | on | Discovery in the local network using multicast DNS |
//! | `dht` | off | Discovery using the Mainline DHT: [`NetworkBuilder::with_dht`] |
//! | `prometheus` | off | [`NetworkBuilder::with_prometheus_addr`] and `Metrics::encode` |
//! | `tower` | off | `tower::Service` for [`Caller`](functions::Caller) |
//! | `tdx` | off | Tickets that are backed by Intel TDX attestation |
//! | `tdx-software` | off | A software TDX platform for tests |
//!
//! If a node is configured to use the DHT or the metrics server and the feature is disabled,
//! [`NetworkBuilder::build`] returns an error that names the feature. Without `mdns`, a node that
//! would have used local discovery logs a warning and starts.
//!
//! The `smalti` command is in the package `smalti-cli`.

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod backend;
#[cfg(feature = "dht")]
mod directory;
pub mod env;
#[cfg(feature = "prometheus")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "prometheus")]
mod metrics_server;
#[cfg(feature = "mdns")]
mod nearby;
mod quic_runtime;
mod random;
pub mod standalone;
mod storage;
pub mod tickets;
mod transport;

// Applications import `smalti::*`, so the root must not contain the name of a common crate, such as
// `time` or `metrics`, or of a type in the standard library other than `Error`.
pub use random::Random;
pub use smalti_core::{
    CollectionReader, CollectionWriter, Consistency, Consumer, ConsumerOf, Criteria, Datum, Digest,
    Error, ErrorKind, FunctionId, Group, GroupId, GroupKey, Network, NetworkBuilder, NetworkId,
    PeerId, Producer, ProducerOf, ReaderOf, SecretKey, StoreId, StreamConsumer, StreamId,
    StreamProducer, Tag, UniqueId, WriterOf, buggify, collection, collections, declare, discovery,
    function, functions, groups, leases, monitoring, network, primitives, select, stream, streams,
    tag, unique_id,
};

/// An alias of [`unique_id!`].
#[macro_export]
macro_rules! id {
    ($name:expr) => {
        $crate::unique_id!($name)
    };
}

/// The traits, macros and types that most applications need.
///
/// The prelude contains no modules, and no name that the standard library uses.
///
/// # Examples
/// ```
/// use smalti::prelude::*;
///
/// stream!(Greetings = String, "greetings");
///
/// fn subscribe(network: &Network) -> Result<Consumer<String>, smalti::Error> {
///     Ok(Greetings::consumer(network).build()?)
/// }
/// ```
pub mod prelude {
    #[doc(no_inline)]
    pub use crate::declare::FunctionDef;
    #[doc(no_inline)]
    pub use crate::env::FromEnv;
    #[doc(no_inline)]
    pub use crate::groups::{StateMachine, Stopped};
    #[doc(no_inline)]
    pub use crate::{
        CollectionReader, CollectionWriter, Consistency, Consumer, Datum, Group, GroupKey, Network,
        NetworkId, PeerId, Producer, Random, StreamConsumer, StreamProducer, collection, function,
        stream, unique_id,
    };
}
