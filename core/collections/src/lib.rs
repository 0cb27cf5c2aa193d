//! Replicated collections as deterministic state machines.
//!
//! A collection is a Raft group whose commands are [batches](Command) of operations. Every member
//! applies the same batches in the same order, so all members have the same contents and results.
//!
//! Keys have the same type on all members, but value types may differ between versions of an
//! application. The replicated state therefore never depends on a member's own types. Each value is
//! stored as its writer encoded it, together with the writer's schema.
//!
//! This crate works on type-erased elements, so that it is compiled only once. The typed views,
//! such as `Map<K, V>`, are in `smalti-core`, because their constructors take a running node.
//!
//! This is an internal crate. Applications depend on `smalti`.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `collection` | what the six kinds have in common: [`Collection`] |
//! | `contents` | what the kinds hold whatever the types are, and what commands do to it |
//! | `leases` | the replicated lease table, and the client of each node |
//! | `element` | elements of any type |
//! | `value` | values, by whichever schema they are written |
//! | `order` | whether keys can be compared |
//! | `codec` | what is made of such elements, to bytes and back |
//! | `machine` | applies commands to a collection, and keeps what `changes()` tells |
//! | `command` | batches of operations, and what came of them |
//! | `operations` | what a writer asks for, on its way to a command |
//! | `caller` | what members know of the writer of a command |
//! | `types` | the element types of this build |
//! | `schemas` | what a collection is written by |
//! | `fingerprint` | tells schemas apart |
//! | `history` | the latest changes, within bounds |
//! | `export` | contents and changes for readers that do not know the types |
//! | `snapshot` | contents as chunks and back |

mod caller;
pub mod codec;
pub mod collection;
pub mod command;
pub mod contents;
pub mod element;
mod export;
mod fingerprint;
mod history;
pub mod leases;
mod machine;
mod operations;
mod order;
mod schemas;
mod snapshot;
pub mod types;
pub mod value;

pub use codec::{Decode, Decoder, Encode, Encoder, Unreadable, Unwritable};
pub use collection::{Collection, Key, OutOfBounds, Reply, Value};
pub use command::{Command, Outcome, RESULTS_LEN_MAX};
pub use contents::{
    AnyChange, AnyEntry, CellOperation, Contents, Inserted, MapChange, MapOperation, OnceOperation,
    PutError, QueueChange, QueueOperation, SetChange, SetOperation, VecChange, VecOperation,
};
pub use element::AnyKey;
pub use export::{ChangeKind, Exporter, Row, RowSchemas};
pub use fingerprint::Fingerprint;
pub use history::{Entry, History, Noted};
pub use machine::Machine;
pub use operations::{Operations, Request};
pub use schemas::{Schemas, Written};
pub use snapshot::{Frozen, collection};
pub use types::{SchemaConflict, Types};
pub use value::{AnyValue, Expected};
