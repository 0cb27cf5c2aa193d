//! Deployment operations under write load, for the fixed sequences of the lifecycle tests.
//!
//! Each [`Operation`] states which writes it may lose, how long it may pause writes, and whether it
//! may require an operator. The [`DeploymentChecker`] checks these limits and acts as the operator.

mod app;
mod cluster;
mod operations;
mod operator;
mod setup;

pub use self::cluster::{DeploymentChecker, Limit, Limits, Measurement};
pub use self::operations::Operation;
pub use self::operator::Remedy;
pub use self::setup::{DeploymentSetup, Layout};
