//! Simulates groups of sans-IO consensus state machines, and checks their safety and liveness under
//! faults.

mod causes;
mod chaos;
mod clients;
mod cluster;
mod disk;
mod driven;
mod excuses;
mod history;
mod jobs;
mod moments;
mod network;
mod peers;
mod plan;
mod rare;
mod recoveries;
mod rollbacks;
mod rules;
mod schedule;
mod settings;
mod settle;
mod sparse;
mod trials;
mod watch;

pub use chaos::RaftChaos;
pub use schedule::{RaftSchedule, Small};
