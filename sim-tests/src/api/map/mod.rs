//! The world of collections, which uses one map.

pub(super) mod calls;
pub(super) mod model;
mod selections;
pub(super) mod transactions;
