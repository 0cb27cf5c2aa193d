//! The type-erased contents of collections, and the operations that change them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `kind` | The traits that all kinds implement, and atomic application of commands |
//! | `change` | The change events of all kinds |
//! | `probe` | Lookups among type-erased keys |
//! | `deadlines` | The TTLs of a map's keys |
//! | `map`, `vec`, `queue` | The individual kinds |
//! | `shape` | Sets and cells, which are maps with a unit value or a unit key |

mod change;
mod deadlines;
mod kind;
mod map;
mod probe;
mod queue;
mod shape;
mod vec;

pub use change::{AnyChange, AnyEntry, Inserted, MapChange, QueueChange, SetChange, VecChange};
pub(crate) use kind::ContentsKind;
pub use kind::{Contents, downcast_contents};
pub use map::{COUNT_RELEASE, Entries, Map, MapOperation};
pub use probe::{Probe, comparator, is_ordered};
pub use queue::{PRIORITY_KEY_TYPE, PriorityQueue, QueueOperation};
pub use vec::{Vec, VecOperation};
