//! Embeddable clusters: gossip discovery, typed pub/sub, RPC, Raft groups and replicated
//! collections.
//!
//! Smalti runs inside your processes and provides the features for which you would otherwise deploy
//! etcd and NATS. Each process starts a node, represented by a [`Network`]. Nodes with the same
//! network id discover each other by gossip and communicate over QUIC. There is no broker or
//! coordination server to operate.
//!
//! Three or five nodes store each replicated collection, log or state machine. Other processes,
//! such as cron jobs and autoscaled workers, connect as [clients](collections::CollectionClient),
//! which have no disk, no vote and no replica.
//!
//! Smalti is designed for clusters of up to a few hundred Rust processes that you operate yourself.
//! Nodes run on tokio. The `smalti-sim` crate runs the same application in a deterministic
//! simulation with partitions, crashes and disk faults.
//!
//! This reference states the contract of each item. **If you are new to Smalti, start with the
//! book,** which has the tutorials, a guide to each feature, and the instructions for deployment
//! and recovery. Read it in `docs/src` of the repository, or run `mdbook serve docs`.
//!
//! # Examples
//!
//! This example starts two nodes, sends a message from one to the other, and writes to a replicated
//! map.
//!
//! ```no_run
//! use serde::{Deserialize, Serialize};
//! use smalti::collections::Map;
//! use smalti::prelude::*;
//!
//! #[derive(Debug, Serialize, Deserialize)]
//! struct Order {
//!     item: String,
//!     count: u32,
//! }
//!
//! collection!(Prices = Map<String, u64>, "shop.prices");
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     // Only nodes that know the secret can join. Generate it with `smalti secret`.
//!     let secret = std::env::var("SMALTI_NETWORK_SECRET")?;
//!     let builder = Network::builder("tea-trade").with_network_secret(secret);
//!     let shop = builder.clone().build().await?;
//!     let customer = builder.with_bootstrap(shop.local().addr()).build().await?;
//!
//!     // Pub/sub: the message type identifies the stream.
//!     let mut incoming = shop.streams().consume::<Order>();
//!     let orders = customer.streams().produce::<Order>();
//!     orders.when().subscribed().await?;
//!     orders.send(Order { item: "sencha".into(), count: 2 }).await?;
//!     println!("{:?}", incoming.recv().await);
//!
//!     // Replicated state: one node writes, and the other performs a linearizable read.
//!     let writer = Prices::online_writer(&shop).await?;
//!     writer.insert("sencha".to_owned(), 310).await?;
//!     let reader = Prices::online_reader(&customer).await?;
//!     println!("{:?}", reader.strong().await?.get("sencha"));
//!
//!     customer.shutdown().await;
//!     shop.shutdown().await;
//!     Ok(())
//! }
//! ```
//!
//! # Module guide
//!
//! | Task | Start with |
//! | --- | --- |
//! | Start a node | [`Network::new`], [`Network::builder`], [`network`] |
//! | Configure a node from environment variables | [`env`](mod@env) |
//! | List the other nodes and their tags | [`Network::discovery`], [`discovery`] |
//! | Publish and subscribe | [`Network::streams`], [`streams`], [`stream!`] |
//! | Call other nodes (RPC) | [`function!`], [`functions`] |
//! | Replicate a map, set, list, queue or value | [`collections`], [`collection!`] |
//! | Replicate a message log, or consume a group's events | [`logs`] |
//! | Take locks or elect a leader | [`leases`] |
//! | Replicate your own state machine with Raft | [`Network::groups`], [`groups`] |
//! | Use a collection, a log or leases as a client | [`collections::CollectionBuilder::client`] |
//! | Use a state machine as a client | [`groups::GroupClient`] |
//! | Store local files that a simulation controls | [`Network::files`], [`files`] |
//! | Authorize peers | [`tickets`] |
//! | Handle errors | [`Error`] |
//! | Export metrics and health checks | [`Network::metrics`], [`monitoring`] |
//! | Inspect nodes, and back up or recover groups | [`Network::admin`], [`admin`] |
//! | Use timers that a simulation controls | [`Network::clock`] |
//! | Tune the QUIC transport | [`NetworkBuilder::with_tuning`] |
//! | Write a unit test | [`Network::for_test`] |
//! | Run a node without an application | [`standalone`], or the command `smalti node` |
//!
//! The [`prelude`] imports the common traits and macros. The `smalti` command is in the package
//! `smalti-cli`.
//!
//! # Guarantees
//!
//! The documentation of each module has the details.
//!
//! - **Pub/sub is ordered and at-most-once.** Each connected consumer receives a producer's
//!   messages once and in order. A consumer that misses messages learns how many, except for those
//!   that a node has buffered when it crashes.
//! - **Writes to groups and collections are linearizable.** A write that returns `Ok` is stored on
//!   a majority of the voters and is applied exactly once. It is not lost while a majority of the
//!   voters retain their memory or, with durable storage, their disks.
//! - **Reads are linearizable or local.** A [`Consistency::Strong`] read observes every write that
//!   was acknowledged before the call. A [`Consistency::Weak`] read uses the local replica and may
//!   be stale.
//! - **Logs are totally ordered.** All consumers receive the same message at the same offset, and
//!   continue at another member without a gap or a duplicate. For the events of a state machine,
//!   this requires that a command emits the same events in every version of the application.
//! - **The majority stays available.** During a partition, the side with a majority of a group's
//!   voters continues to commit writes. The minority cannot commit, and reports that it has lost
//!   quorum. However long the partition lasts, no other side creates the group again.
//! - **Connections are encrypted and authenticated** with TLS 1.3. A node's [`PeerId`] is its
//!   public key.
//!
//! A named network without a [secret](NetworkBuilder::with_network_secret) [stays on its
//! machine](NetworkBuilder::with_open_network). Smalti tolerates crashes, partitions and malformed
//! messages, but it trusts its members and is not Byzantine fault tolerant. Every member of a group
//! holds the whole replicated state in memory.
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

#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod backend;
#[cfg(feature = "dht")]
mod dht;
pub mod env;
#[doc(hidden)]
pub mod internal;
#[cfg(feature = "mdns")]
mod mdns;
#[cfg(feature = "prometheus")]
mod metrics_server;
mod os_disk;
mod quic_runtime;
mod random;
pub mod standalone;
pub mod tickets;
mod transport;

// Applications import `smalti::*`, so names in the crate root can collide with their other imports.
// Do not export the name of a common crate, such as `time` or `metrics`. Do not export the name of
// a standard library type either, except for `Error`.
pub use random::Random;
pub use smalti_core::{
    CollectionReader, CollectionWriter, Consistency, Consumer, ConsumerOf, Criteria, Datum, Digest,
    Error, ErrorKind, FunctionId, Group, GroupId, GroupKey, Network, NetworkBuilder, NetworkId,
    PeerId, Producer, ProducerOf, ReaderOf, SecretKey, StoreId, StreamConsumer, StreamId,
    StreamProducer, Tag, UniqueId, WriterOf, admin, buggify, collection, collections, declare,
    discovery, files, function, functions, groups, leases, logs, monitoring, network, primitives,
    select, spawn, stream, streams, tag, unique_id,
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
///
/// # Guarantees
/// The prelude contains no modules, and no name that the standard library uses. A glob import
/// therefore never shadows a type such as `Vec`.
pub mod prelude {
    #[doc(no_inline)]
    pub use crate::declare::{CollectionDef, FunctionDef};
    #[doc(no_inline)]
    pub use crate::env::FromEnv;
    #[doc(no_inline)]
    pub use crate::groups::{StateMachine, Stopped};
    #[doc(no_inline)]
    pub use crate::{
        CollectionReader, CollectionWriter, Consistency, Consumer, Datum, Group, GroupKey, Network,
        NetworkBuilder, NetworkId, PeerId, Producer, Random, StreamConsumer, StreamProducer,
        collection, function, stream, unique_id,
    };
}
