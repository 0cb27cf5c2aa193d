//! The contents of collections of any element types, and how commands change them.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `kind` | what the kinds have in common, and how each applies commands |
//! | `change` | the changes of all kinds |
//! | `probe` | places among keys of unknown types |
//! | `map`, `set`, `vec`, `queue`, `cell`, `once` | the kinds |

mod cell;
mod change;
mod kind;
mod map;
mod once;
mod probe;
mod queue;
mod set;
mod vec;

pub use cell::{Cell, CellOperation};
pub use change::{AnyChange, AnyEntry, Inserted, MapChange, QueueChange, SetChange, VecChange};
pub(crate) use kind::Kind;
pub use kind::{By, Contents, PutError, shared};
pub use map::{Entries, Map, MapOperation};
pub use once::{Once, OnceOperation};
pub use probe::{Probe, beside, is_ordered};
pub use queue::{PRIORITIES, PriorityQueue, QueueOperation};
pub use set::{Set, SetOperation};
pub use vec::{Vec, VecOperation};
