//! Tests of whole nodes under simulated faults.

mod cancel;
mod collections;
mod groups;
mod log;
mod nodes;
