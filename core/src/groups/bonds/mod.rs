//! The bonds with the members of all groups, which share one connection for each peer.

pub(super) mod links;
pub(super) mod multiplexer;
mod pairing;
pub(super) mod peers;
