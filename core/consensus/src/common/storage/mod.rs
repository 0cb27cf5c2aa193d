//! The interface to durable storage, and the stored formats.

pub(super) mod chunk;
pub(super) mod error;
pub(super) mod store;
pub mod stored;
