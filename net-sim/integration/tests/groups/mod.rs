//! Tests Raft groups on whole nodes under simulated faults.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, which is simulated"
)]

mod backups;
mod client_processes;
mod creation;
mod default_storage;
mod forming;
mod journal;
mod leaving;
mod logs;
mod membership;
mod operators;

#[cfg(feature = "long")]
mod administration;
#[cfg(feature = "long")]
mod authorization;
#[cfg(feature = "long")]
mod bonds;
#[cfg(feature = "long")]
mod by_address;
#[cfg(feature = "long")]
mod conflicts;
#[cfg(feature = "long")]
mod crash_loop;
#[cfg(feature = "long")]
mod diverging;
#[cfg(feature = "long")]
mod failover;
#[cfg(feature = "long")]
mod fingerprints;
#[cfg(feature = "long")]
mod health;
#[cfg(feature = "long")]
mod idle;
#[cfg(feature = "long")]
mod leadership;
#[cfg(feature = "long")]
mod logging;
#[cfg(feature = "long")]
mod many;
#[cfg(feature = "long")]
mod overload;
#[cfg(feature = "long")]
mod partitions;
#[cfg(feature = "long")]
#[cfg(feature = "long")]
mod recovering;
#[cfg(feature = "long")]
mod slow_links;
#[cfg(feature = "long")]
mod split_brain;
#[cfg(feature = "long")]
mod successors;
#[cfg(feature = "long")]
mod upgrades;
#[cfg(feature = "long")]
mod values;
#[cfg(feature = "long")]
mod voters;
#[cfg(feature = "long")]
mod wide_area;
