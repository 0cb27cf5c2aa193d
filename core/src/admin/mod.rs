//! Services for operators: inspection, admin commands and metrics.

pub(crate) mod inspection;
pub mod metrics;
pub(crate) mod operations;
