//! Distributed locks, leader election and presence, with fencing tokens.
//!
//! [`Leases`] is a set of keys. A node that acquires a key holds a [`Lease`], which is renewed in
//! the background. If the node crashes or is partitioned, the key passes to the next waiter after
//! 1.25 times the [TTL](crate::collections::CollectionBuilder::with_time_to_live). Leases are
//! stored in a Raft group, so a majority of its voters must be available. Open the leases on at
//! least three nodes.
//!
//! # Examples
//! ```
//! use smalti::Network;
//! use smalti::leases::Leases;
//!
//! /// Writes the report on one node at a time.
//! async fn reports(network: &Network) -> Result<(), Box<dyn std::error::Error>> {
//!     let locks = Leases::<String>::builder(network, "shop.locks").online_writer().await?;
//!     let lock = locks.lock("report".to_owned()).await?;
//!     while lock.is_held() {
//!         write_next_page(lock.token()).await;
//!     }
//!     lock.release().await;
//!     Ok(())
//! }
//! # async fn write_next_page(token: u64) {}
//! ```
//!
//! # Guarantees
//! - **Mutual exclusion.** At most one lease for a key [is held](Lease::is_held) at a time, unless
//!   one clock runs 25 % faster than another.
//! - **Fairness.** Waiters receive a key in the order in which the group committed their requests,
//!   unless they are unreachable for longer than the TTL.
//! - **Fencing.** Each holder of a key has a higher [token](Lease::token) than all earlier holders.
//!   A process can be paused between checking `is_held` and writing, so pass the token with each
//!   write and let the storage system reject lower ones.
//!
//! These guarantees hold within one [generation](crate::groups::Generation) of the group. A forced
//! recovery or a split brain creates another generation, which may grant a key that is still held
//! in the first. Across generations, the order of tokens depends on the leaders' wall clocks. A
//! restart of all members of an in-memory set also creates a generation, so clients can acquire
//! only durable leases.
//!
//! A recovery can lose acknowledged acquisitions and releases. Each holder then loses its leases at
//! its next renewal, and the keys become free one TTL later. When the generations of a split brain
//! meet, an in-memory loser switches to the winner without an operator, and its holders lose their
//! leases.
//!
//! A deletion does not wait for the holders. If a set with the same name is created, it can grant a
//! key before the previous holder has noticed its loss.
//!
//! Restoring a backup into a running group changes no holder and never lowers a token. If all state
//! has been lost, new tokens start at the wall clock in microseconds, or at the [configured
//! minimum](crate::collections::CollectionBuilder::with_min_token).

mod driver;
mod handle;
mod lease;
#[cfg(test)]
mod tests;

pub use handle::Leases;
pub use lease::Lease;

pub use crate::task::stopped::Stopped;
