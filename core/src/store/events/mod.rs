//! The files in which a group stores its events, with their writer and their readers.

pub(crate) mod budget;
pub(crate) mod file;
pub(crate) mod files;
pub(crate) mod memory_disk;
pub(crate) mod reader;
pub(crate) mod writer;
