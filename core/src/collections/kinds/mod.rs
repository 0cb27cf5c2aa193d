//! Typed views of a collection's contents, and typed batches of operations.

mod batch;
mod cell;
mod leases;
mod map;
mod once;
mod queue;
mod set;
#[cfg(test)]
mod tests;
mod typed;
mod vec;

pub use self::batch::{Batch, ResultIndex, Results};
pub use self::cell::Cell;
pub(crate) use self::leases::TypedLeases;
pub use self::map::Map;
pub use self::once::Once;
pub use self::queue::PriorityQueue;
pub use self::set::Set;
pub use self::vec::Vec;
