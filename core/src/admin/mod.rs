//! Services for operators: inspection, admin commands and metrics.

pub(crate) mod client;
pub(crate) mod inspection;
pub mod metrics;
#[cfg(feature = "prometheus")]
mod openmetrics;
pub(crate) mod protocol;
mod server;

pub(crate) use server::start;
