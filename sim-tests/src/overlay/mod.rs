//! Scenarios that run only the sans-IO discovery state machines, which allows larger networks and
//! longer runs than full nodes do.

mod bytes;
mod checks;
mod churn;
mod coverage_points;
mod gossip;
mod jobs;
mod membership;
mod network;
mod scale;
mod sessions;
mod shrinking;
mod steady;
mod watch;

pub use churn::OverlayChurn;
pub use scale::Scale;
pub use steady::Steady;
