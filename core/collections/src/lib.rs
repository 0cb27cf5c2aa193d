//! Replicated collections as deterministic state machines.
//!
//! A collection is a Raft group whose commands are [batches](Command) of operations. Every member
//! applies the same batches in the same order, so all members have the same contents and results.
//!
//! Keys have the same type on all members, but value types may differ between versions of an
//! application. The replicated state therefore never depends on a member's own types. Each value is
//! stored as its writer encoded it.
//!
//! This crate works on type-erased elements, so that it is compiled only once. The typed views,
//! such as `Map<K, V>`, are in `smalti-core`, because their constructors take a running node.
//!
//! This is an internal crate. Applications depend on `smalti`.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `collection` | The [`Collection`] trait, which the six kinds implement |
//! | `contents` | The type-erased contents and operations of each kind |
//! | `leases` | The replicated lease table, and the client of each node |
//! | `log` | The named producers and the consumer groups of a log |
//! | `element` | Type-erased elements |
//! | `value` | Values together with their writer's bytes |
//! | `keys` | Checks that all nodes decode and order keys alike |
//! | `codec` | Encoding and decoding with type-erased elements |
//! | `machine` | The state machine, which applies commands and records changes |
//! | `command` | Batches of operations, and their outcomes |
//! | `cost` | Estimates the cost of a command before it is applied |
//! | `operations` | Builds commands from a writer's operations |
//! | `unknown_fields` | Protects the fields that a writer's type does not know |
//! | `caller` | Per-command state about the writer |
//! | `reply` | Decodes the results of operations |
//! | `history` | A bounded buffer of recent changes |
//! | `export` | Contents and changes for readers that do not know the types |
//! | `remote` | The reads of clients, and the checks of their commands |
//! | `select` | Reads several keys and ranges of a map at one version |
//! | `transaction` | The reads, the revalidation and the command of a transaction |
//! | `watches` | Finds the watches that a change concerns |
//! | `snapshot` | Converts contents to and from snapshot chunks |

mod caller;
pub mod codec;
pub mod collection;
pub mod command;
pub mod contents;
mod cost;
pub mod element;
mod export;
mod history;
mod keys;
pub mod leases;
pub mod log;
mod machine;
mod operations;
pub mod remote;
pub mod reply;
pub mod select;
pub mod sessions;
mod snapshot;
pub mod transaction;
mod unknown_fields;
pub mod value;
mod watches;

pub use codec::{Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder};
pub use collection::{Collection, Key, OutOfBounds, Reply, Value};
pub use command::{COMMAND_ITEMS_MAX, Command, Outcome, RESULTS_LEN_MAX, Response};
pub use contents::{
    AnyChange, AnyEntry, Contents, Inserted, MapChange, MapOperation, QueueChange, QueueOperation,
    SetChange, VecChange, VecOperation,
};
pub use element::AnyKey;
pub use export::{ALL_KEYS, ChangeKind, KeyRange, Row};
pub use history::{ChangeCollector, History, HistoryEntry};
pub use machine::CollectionMachine;
pub use operations::{ConditionError, Operations};
pub use snapshot::{FrozenContents, collection};
pub use unknown_fields::{OnUnknownFields, UnknownFields};
pub use value::{AnyValue, ExpectedValue, UndecodableValue};
pub use watches::{Published, WatchId, WatchItem, WatchTable, WatcherId, WatcherKind};
