//! Authenticated sessions between group members, multiplexed over one link for each peer.
//!
//! A node has one [`Bonds`] state machine for all its groups, and one link to each peer with which
//! it shares any group. A *bond* exists once two nodes have proved to each other on their current
//! link that they know a group's keys. The group's messages flow only over a bond. Heartbeats
//! belong to the link and are shared by all its bonds. A link has [two streams](LinkStream), so
//! that short messages do not wait for bulk data.
//!
//! Messages are lost if their link fails or its send queue overflows. On one link, a group's
//! messages arrive at most once, and in order except that
//! [control](crate::messages::Priority::Control) messages overtake a backlog. The book's page on
//! bonds describes the handshake and the data to which a proof is bound.

mod config;
mod io;
mod link;
mod machine;
mod messages;
mod ordering;
mod outbox;
mod peer;
mod ping_sync;
mod proof;
mod reassembly;
mod throughput;
mod transmitter;
mod window;

pub use config::{Config, InternalBondSettings};
pub use io::{BondInfo, BondRefusal, BondState, Event, Input, LinkId, Output, Stats, UnbondReason};
pub use machine::Bonds;
#[cfg(feature = "testing")]
pub(crate) use messages::ItemHeader;
pub use messages::{
    Ack, FRAME_LEN_MAX, Fragment, Frame, GROUPS_ALPN, ITEMS_MAX, Item, ItemError, LinkStream,
    Offsets, PAYLOAD_LEN_MAX, StreamHeader, decode,
};

#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
