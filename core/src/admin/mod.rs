//! Services for operators: inspection, admin commands, remote reads and metrics.

pub(crate) mod client;
pub(crate) mod inspection;
pub mod metrics;
#[cfg(feature = "prometheus")]
mod openmetrics;
pub(crate) mod protocol;
pub(crate) mod reads;
mod server;

pub(crate) use server::start;
