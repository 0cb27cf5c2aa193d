//! The type-erased contents of collections, and the operations that change them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `kind` | The traits that all kinds implement, and atomic application of commands |
//! | `change` | The change events of all kinds |
//! | `probe` | Lookups among type-erased keys |
//! | `deadlines` | The TTLs of a map's keys |
//! | `map`, `set`, `vec`, `queue`, `cell`, `once` | The individual kinds |

mod cell;
mod change;
mod deadlines;
mod kind;
mod map;
mod once;
mod probe;
mod queue;
mod set;
mod vec;

pub use cell::{Cell, CellOperation};
pub use change::{AnyChange, AnyEntry, Inserted, MapChange, QueueChange, SetChange, VecChange};
pub(crate) use kind::ContentsKind;
pub use kind::{Contents, downcast_contents};
pub use map::{Entries, Map, MapOperation};
pub use once::{Once, OnceOperation};
pub use probe::{Probe, comparator, is_ordered};
pub use queue::{PRIORITY_KEY_TYPE, PriorityQueue, QueueOperation};
pub use set::{Set, SetOperation};
pub use vec::{Vec, VecOperation};
