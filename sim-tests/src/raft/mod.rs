//! Simulates groups of sans-IO consensus state machines, and checks their safety and liveness under
//! faults.

mod chaos;
mod clients;
mod cluster;
mod disk;
mod driven;
mod evidence;
mod history;
mod jobs;
mod network;
mod peers;
mod plan;
mod rare;
mod recoveries;
mod rollbacks;
mod script;
mod settings;
mod settle;
mod sparse;
mod trials;
mod watch;

pub use chaos::{Meetings, RaftChaos, RolledBack, Small};
