//! The credentials, commands and files of administrators.

pub(super) mod authorization;
pub(crate) mod backup;
pub(crate) mod operation;
pub(super) mod skipped;
