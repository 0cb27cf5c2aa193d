//! The world of streams.

mod audit;
pub(super) mod calls;
mod delays;
pub(super) mod losses;
pub(super) mod records;
pub(super) mod steps;
