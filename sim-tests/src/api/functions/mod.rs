//! The world of calls.

pub(super) mod calls;
mod idle;
pub(super) mod model;
pub(super) mod records;
pub(super) mod steps;
