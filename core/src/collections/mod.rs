//! Replicated collections: maps, sets, vectors, priority queues and registers.
//!
//! Each collection is a Raft group, and every node that opens it has a full replica. A [`Writer`]
//! modifies the collection and may vote. A [`Reader`] follows it without voting. A
//! [`CollectionClient`] reads and writes without a replica. The kinds are
//! [`Map`], [`Set`], [`Vec`], [`PriorityQueue`], [`Cell`] and [`Once`].
//!
//! # Examples
//! ```
//! use smalti::Network;
//! use smalti::collections::Map;
//!
//! type Prices = Map<String, u64>;
//!
//! async fn on_one_node(network: &Network) -> Result<(), Box<dyn std::error::Error>> {
//!     let prices = Prices::builder(network, "prices").online_writer().await?;
//!     let written = prices.insert("bread".to_owned(), 310).await?;
//!     assert_eq!(written.output, None, "there was no previous price");
//!     Ok(())
//! }
//!
//! async fn on_another_node(network: &Network) -> Result<(), smalti::Error> {
//!     let prices = Prices::builder(network, "prices").online_reader().await?;
//!     if let Some(price) = prices.get("bread") {
//!         println!("bread costs {price}");
//!     }
//!     Ok(())
//! }
//! ```
//!
//! # Guarantees
//! - **Linearizable writes.** Each write or [`Batch`] is applied atomically and at most once, in
//!   the same order on all nodes. Writes require a majority of the voters.
//! - **Strictly serializable transactions.** [`Writer::transact`] reads and writes several keys and
//!   ranges of a map as if no other write ran at the same time.
//! - **Local reads.** Reads use the local replica and may be stale, but they see this node's
//!   completed writes, unless the node cannot decode a value. [`Reader::strong`] performs a
//!   linearizable read.
//! - **Durability.** By [default](CollectionConfig::with_storage), a collection is durable on a
//!   node with a data directory, and in memory otherwise. A forced recovery or a split brain can
//!   discard acknowledged writes, which is reported as a
//!   [`GenerationChange`](crate::groups::GenerationChange).

// | Module | Purpose |
// | --- | --- |
// | `builder` | Opens a collection |
// | `config` | The configuration of a collection |
// | `member` | Adapts a collection to the `ReplicatedState` trait |
// | `opened` | The type-erased implementation of an open collection |
// | `handle` | The reader and writer handles |
// | `shared_snapshot` | Shares the contents between the member and the handles |
// | `view` | Snapshots of the contents |
// | `when` | Conditions to wait for |
// | `watch` | The watches of members and clients |
// | `keys` | Ranges and prefixes of keys |
// | `access` | The type-erased writes and queries that members and clients share |
// | `client`, `raw` | The reads of clients, with and without types |
// | `service`, `gateway_watches` | A member's answers to the queries and watches of clients |
// | `collection_kind` | Identifies the kind of a collection whose types are unknown |
// | `update` | Combines the updates of one key |
// | `transaction` | The transactions of a map |
// | `lease_expiry` | Expires the sessions of leases |
// | `roles` | Macros that generate the methods of all kinds |
// | `map`, `set`, `vec`, `queue`, `cells` | The read and write methods of each kind |
// | `declare` | Collections and streams that are declared once |

mod access;
mod builder;
mod cells;
mod client;
pub(crate) mod collection_kind;
mod config;
pub(crate) mod declare;
mod deferred_drop;
mod error;
mod feature;
mod gateway_watches;
mod handle;
mod keys;
pub(crate) mod kinds;
mod lease_expiry;
mod map;
mod name;
mod opened;
mod queue;
pub(crate) mod raw;
mod replica;
mod roles;
mod service;
mod set;
mod shared_snapshot;
mod transaction;
mod update;
mod vec;
mod view;
mod watch;
mod when;

pub(crate) use access::{CollectionAccess, QueryReplies};
pub use builder::{CollectionBuilder, Replicated};
pub use cells::{CellClient, CellReader, CellWriter, OnceClient, OnceReader, OnceWriter};
pub use client::CollectionClient;
pub(crate) use collection_kind::CollectionKind;
pub use config::CollectionConfig;
pub(crate) use config::LOG_KIND;
pub use error::WriteError;
pub(crate) use feature::CollectionFeature;
pub use handle::{Reader, Writer};
pub(crate) use keys::erased;
pub use keys::{KeyBounds, Prefix};
pub use map::{MapClient, MapReader, MapWriter};
pub use name::CollectionName;
pub(crate) use opened::{CollectionType, wait_until_joined};
pub use queue::{PriorityQueueClient, PriorityQueueReader, PriorityQueueWriter};
pub use set::{SetClient, SetReader, SetWriter};
pub use smalti_base::id::StoreId;
pub use smalti_collections::{
    Collection, Inserted, Key, MapChange, OutOfBounds, QueueChange, SetChange, UndecodableValue,
    UnknownFields, Value, VecChange,
};
pub use smalti_consensus::ids::Version;
pub use transaction::Transaction;
pub use vec::{VecClient, VecReader, VecWriter};
pub use view::CollectionView;
pub use watch::{Changed, Lagged, Watch};
pub use when::CollectionConditions;

pub use self::declare::{CollectionDef, CollectionReader, CollectionWriter};
pub use self::kinds::{Batch, Cell, Map, Once, PriorityQueue, ResultIndex, Results, Set, Vec};
pub use crate::groups::{Condition, Executed};
pub use crate::task::stopped::Stopped;
