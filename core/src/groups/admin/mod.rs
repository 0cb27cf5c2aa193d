//! The operations of administrators: their handle, credentials and commands, backups and metrics.

pub(super) mod authorization;
pub(super) mod backup;
pub(super) mod handle;
pub(crate) mod metrics;
pub(super) mod operation;
pub(super) mod skipped;
