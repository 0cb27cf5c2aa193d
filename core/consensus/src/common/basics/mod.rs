//! Identifiers, counters, settings and limits.

pub(super) mod config;
pub(super) mod flow_control;
pub(super) mod limits;
pub(super) mod name;
pub(crate) mod throughput;
pub(super) mod types;
pub(super) mod version_limit;
