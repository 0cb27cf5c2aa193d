//! The credentials, commands and files of administrators.

pub(super) mod authorization;
pub(super) mod backup;
pub(super) mod operation;
pub(super) mod skipped;
