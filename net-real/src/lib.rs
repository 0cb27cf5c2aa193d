//! Distributed applications without servers beside them: processes find each other, send typed messages, agree on commands,
//! and share maps and queues.
//!
//! ```no_run
//! use smalti::Network;
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), smalti::network::Error> {
//! let network = Network::new("my-app").await?;
//! println!("join me through {}", network.local().addr());
//! network.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Where things are
//!
//! | you want | begin with |
//! | --- | --- |
//! | a node | [`Network::new`], [`Network::builder`] |
//! | the other nodes: who is there, with which tags | [`Network::discovery`], [`discovery`] |
//! | messages to whoever wants them | [`Network::streams`], [`streams`], [`stream!`] |
//! | calls to other nodes, and jobs for them | [`function!`], [`functions`] |
//! | shared data: a map, set, list, queue or single value | [`collections`], [`collection!`] |
//! | to let in only nodes that prove who they are | [`tickets`] |
//! | locks, a leader, keys that vanish with their node | [`leases`] |
//! | a state machine of your own, replicated | [`Network::groups`], [`groups`] |
//! | one name for the same thing on all nodes | [`unique_id!`], [`primitives`] |
//! | counters and durations, served to Prometheus | [`NetworkBuilder::with_prometheus_addr`], [`Network::metrics`] |
//! | time and randomness that a simulation controls | [`Network::clock`] |
//! | a node without an application | [`standalone`], or the command `smalti node` |
//!
//! Tests run the same application in a simulated cluster: see the crate `smalti-sim`.
//!
//! # Cargo features
//!
//! | Feature | Default | Provides |
//! | --- | --- | --- |
//! | `mdns` | on | Discovery in the local network using multicast DNS |
//! | `dht` | off | Discovery using the Mainline DHT: [`NetworkBuilder::with_dht`] |
//! | `prometheus` | off | The metrics server: [`NetworkBuilder::with_prometheus_addr`] |
//! | `tdx` | off | Tickets that are backed by Intel TDX attestation |
//! | `tdx-software` | off | A software TDX platform for tests |
//!
//! If a node is configured to use the DHT or the metrics server and the feature is disabled,
//! [`NetworkBuilder::build`] returns an error that names the feature. Without `mdns`, a node that
//! would have used local discovery logs a warning and starts.
//!
//! The `smalti` command is in the package `smalti-cli`.
//!
//! # The production backend
//!
//! Nodes run on [`QuicRuntime`] by default. It implements the [`runtime`] traits with QUIC
//! ([`transport`]), the operating system's randomness ([`Random`]) and a data directory
//! ([`storage`]).

#[cfg(feature = "dht")]
mod directory;
pub mod env;
#[cfg(feature = "prometheus")]
#[doc(hidden)]
pub mod http;
#[cfg(feature = "prometheus")]
mod monitoring;
#[cfg(feature = "mdns")]
mod nearby;
mod quic_runtime;
mod random;
pub mod standalone;
pub mod storage;
pub mod tickets;
pub mod transport;

pub use quic_runtime::QuicRuntime;
pub use random::Random;
pub use smalti_core::{
    Bytes, CollectionDef, CollectionReader, CollectionWriter, Consistency, Consumer, ConsumerOf,
    Criteria, Datum, Digest, FunctionId, Group, GroupId, GroupKey, Network, NetworkBuilder,
    NetworkId, PeerId, Producer, ProducerOf, Raw, ReaderDef, ReaderOf, SecretKey, StoreId,
    StreamConsumer, StreamDef, StreamId, StreamProducer, Strong, Tag, UniqueId, Weak, WriterDef,
    WriterOf, buggify, collection, collections, declare, discovery, function, functions, groups,
    id, leases, metrics, network, primitives, runtime, select, stream, streams, tag, time,
    unique_id, watch,
};
