//! Leases as two sans-IO state machines.
//!
//! The replicated [`LeaseTable`] has a FIFO queue of *claims* for each key, and the first claim
//! holds the key. Every claim belongs to the [*session*](crate::sessions) of a node. A node
//! renews its session instead of each key, and the expiry of a session removes all its claims. A
//! renewal or an expiry therefore has a constant size.
//!
//! Each node runs a [`Client`], which submits the node's requests, renews its session and decides
//! when the node's leases are lost. The writers of the group expire sessions.
//!
//! # Safety argument
//! A client considers its leases valid until one TTL after it *sent* its last successful renewal.
//! Other nodes expire the session 1.25 TTL after they *observed* that renewal, which cannot be
//! before it was sent. The table ignores the expiry if the session has been renewed since. The
//! holder therefore stops using a lease before the key passes to another node, unless one clock
//! runs 25 % faster than another (Gray and Cheriton, *Leases*, 1989).
//!
//! A revocation moves a claim to a session that no node renews. The reply to each later update of
//! the original session reports the revocation, so only earlier renewals have extended the lease.
//! The holder's release confirms the loss, and frees the key before that session expires.

mod client;
mod codec;
mod table;
#[cfg(test)]
mod tests;

pub use crate::sessions::Moment;
pub use client::{Client, Event, Failure, Settings};
pub(crate) use codec::REVOKE;
pub use table::{
    ClaimId, Holder, LeaseOperation, LeaseRequest, LeaseTable, Update, UpdateOutcome, UpdateReply,
    WAITING_CLAIMS_MAX,
};
