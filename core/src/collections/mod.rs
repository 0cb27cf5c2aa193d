//! Collections that all nodes have in common: what one writes, all read.
//!
//! ```
//! use smalti_core::collections::{Map, OpenError, WriteError};
//! use smalti_core::Network;
//! use smalti_core::id::StoreId;
//! use smalti_core::unique_id;
//!
//! const PRICES: StoreId = unique_id!("prices");
//! type Prices = Map<String, u64>;
//!
//! async fn on_one_node(network: &Network) -> Result<(), Box<dyn std::error::Error>> {
//!     let prices = Prices::builder(network, PRICES).online_writer().await?;
//!     let written = prices.insert("bread".to_owned(), 310).await?;
//!     assert_eq!(written.output, None, "there was no price before");
//!     Ok(())
//! }
//!
//! async fn on_another(network: &Network) -> Result<(), OpenError> {
//!     let prices = Prices::builder(network, PRICES).online_reader().await?;
//!     if let Some(price) = prices.get("bread") {
//!         println!("bread costs {price}");
//!     }
//!     Ok(())
//! }
//! ```

// Replicated collections on a node: each a group whose state is the collection.
//
// | file | what it does |
// | --- | --- |
// | `builder` | opens a collection |
// | `config` | what the nodes of a collection agree on |
// | `member` | makes a collection the state machine of a group |
// | `opened` | a collection that is open, whatever its element types are |
// | `handle` | its readers and writers |
// | `shared_snapshot` | where the member and the handles meet |
// | `view` | contents at one moment |
// | `when` | conditions to wait for |
// | `changes` | change after change |
// | `generation_change` | how a node came from one generation to another, and what was discarded |
// | `export` | makes collections available to remote readers |
// | `reapply` | writes again what was discarded |
// | `roles` | what is written for all kinds alike |
// | `map`, `set`, `vec`, `queue`, `cells` | reads and writes of the kinds |
// | `declare` | collections and streams that are declared once |

mod builder;
mod cells;
mod changes;
mod config;
pub(crate) mod declare;
mod error;
pub(crate) mod export;
mod generation_change;
mod handle;
pub(crate) mod kinds;
mod map;
mod member;
mod opened;
mod queue;
mod reapply;
mod roles;
mod set;
mod shared_snapshot;
mod vec;
mod view;
mod when;

pub use builder::CollectionBuilder;
pub use cells::{CellReader, CellWriter, OnceReader, OnceWriter};
pub(crate) use changes::Follower;
pub use changes::{Changed, Changes, Lagged};
pub use config::CollectionConfig;
pub use error::{OpenError, WriteError};
pub use export::CollectionKind;
pub use generation_change::{GenerationChange, GenerationChangeCause};
pub use handle::{Exchanged, Reader, Writer, Written};
pub use map::{MapReader, MapWriter};
pub use queue::{PriorityQueueReader, PriorityQueueWriter};
pub use reapply::{Conflict, Reapplied};
pub use set::{SetReader, SetWriter};
pub use smalti_base::id::StoreId;
pub use smalti_collections::{
    ChangeKind, Collection, Inserted, Key, MapChange, OutOfBounds, QueueChange, SchemaConflict,
    SetChange, Value, VecChange,
};
pub use smalti_consensus::Version;
pub use vec::{VecReader, VecWriter};
pub(crate) use view::Seen;
pub use view::View;
pub use when::{Updated, When};

pub use self::declare::{CollectionDef, CollectionReader, CollectionWriter};
pub use self::kinds::{Batch, Cell, Map, Once, PriorityQueue, ResultIndex, Results, Set, Vec};
pub use crate::admin::reads::{JsonChange, JsonEvent, JsonReader};
pub use crate::groups::{Condition, Executed, LeaveError};
pub use crate::task::stopped::Stopped;
