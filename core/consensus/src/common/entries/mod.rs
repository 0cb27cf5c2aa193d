//! Log entries, and the values that they contain.

mod admission;
pub(super) mod capabilities;
pub(super) mod commands;
pub(super) mod configuration;
pub(super) mod conflict;
pub(super) mod deletions;
pub(super) mod entry;
pub(super) mod genesis;
pub(super) mod restoring;
pub(super) mod retention;
pub(super) mod rules;
