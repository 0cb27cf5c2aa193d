//! The files in which a group stores its events.

pub(crate) mod file;
pub(crate) mod files;
pub(crate) mod memory_disk;
pub(crate) mod retention;
