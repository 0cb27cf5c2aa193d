//! Tests Raft groups on whole nodes under simulated faults.

#![expect(
    clippy::disallowed_methods,
    reason = "applications use tokio's clock, which is simulated"
)]

mod administration;
mod authorization;
mod backups;
mod bonds;
mod by_address;
mod conflicts;
mod crash_loop;
mod diverging;
mod failover;
mod forming;
mod health;
mod idle;
mod journal;
mod leadership;
mod leaving;
mod logging;
mod logs;
mod many;
mod membership;
mod operators;
mod overload;
mod partitions;
mod placement;
mod recovering;
mod slow_links;
mod split_brain;
mod successors;
mod upgrades;
#[cfg(feature = "long")]
mod values;
mod voters;
mod wide_area;
