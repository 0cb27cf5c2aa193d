//! Scenarios that run only the sans-IO discovery state machines, which allows larger networks and
//! longer runs than full nodes do.

mod bytes;
mod checks;
mod churn;
mod gossip;
mod membership;
mod network;
mod rare;
mod reduced;
mod scale;
mod sessions;
mod steady;
mod watch;

pub use churn::Churn;
pub use scale::Scale;
pub use steady::Steady;
