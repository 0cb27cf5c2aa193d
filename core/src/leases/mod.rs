//! Keys that belong to one node at a time, for as long as that node is there: locks, a leader, who is present.
//!
//! [`Leases`] are a replicated map whose entries expire. A node that acquires a key holds a [`Lease`], which renews the entry in the
//! background. Where its node dies or is cut off, the key is free again after the [time to live](LeaseConfig::with_time_to_live) and
//! a quarter of it.
//!
//! As with every collection, a majority of the nodes that have the leases open must be up: open them on three nodes or more, or nobody takes
//! over from a node that was killed.
//!
//! ```
//! use smalti_core::leases::{LeaseError, Leases};
//! use smalti_core::Network;
//! use smalti_core::id::StoreId;
//! use smalti_core::unique_id;
//!
//! const LOCKS: StoreId = unique_id!("shop.locks");
//!
//! /// One node at a time writes the report.
//! async fn reports(network: &Network) -> Result<(), Box<dyn std::error::Error>> {
//!     let locks: Leases<String> = Leases::open(network, LOCKS).await?;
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
//! # What a lock cannot do
//!
//! A process may be paused between the look at `is_held` and the write that depends on it, for longer than its lease lasts. No lock
//! service can prevent that. So give the lease's [token](Lease::token) along with each write, and let what is written to refuse a
//! token that is lower than one it has seen: each holder of a key has a higher one than all before it.
//!
//! | file | what it does |
//! | --- | --- |
//! | `handle` | acquires keys |
//! | `lease` | a key that is held, and its renewal |
//! | `expiry` | finds out which keys nobody renews |
//! | `slot` | what the map has for a key |

mod expiry;
mod handle;
mod lease;
mod slot;
#[cfg(test)]
mod tests;

pub use handle::{LeaseConfig, LeaseError, Leases};
pub use lease::Lease;

pub use crate::task::stopped::Stopped;
