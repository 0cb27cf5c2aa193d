//! Sans-IO state machines for gossip discovery, tickets and path selection.
//!
//! Each node signs an entry with its addresses and the services that it offers. [`Discovery`]
//! gossips the entry over a self-repairing overlay and stores the entries of other nodes in a
//! [`Catalog`]. [`tickets`] decides which peers are admitted, [`relays`] selects the node's relays,
//! [`paths`] selects direct or relayed paths, and [`connections`] opens and closes connections.
//!
//! This is an internal crate. Applications depend on `smalti`.

mod bootstrap_peer;
mod catalog;
mod clock;
mod config;
pub mod connections;
mod context;
mod entry;
mod io;
mod machine;
mod messages;
mod overlay;
mod own;
pub mod paths;
mod range;
mod records;
pub mod relays;
mod rtt;
mod selection;
mod sync;
#[cfg(feature = "testing")]
pub mod testing;
pub mod tickets;
mod uptime;

pub use bootstrap_peer::BootstrapPeer;
pub use catalog::{Catalog, PeerInfo, SyncState};
pub use config::{BOOTSTRAP_MAX, Config, ConfigBuilder, Many, One, OneOrMany};
pub use entry::{
    ENTRY_BYTES_MAX, EXTENSIONS_MAX, EntryVersion, FUNCTIONS_EXTENSION, FUNCTIONS_MAX, GROUPS_MAX,
    GroupInfo, PROTOCOL_VERSION, PeerEntry, STREAMS_MAX, SignedPeerEntry, Status, StreamInfo,
    TAGS_MAX, VerifiedEntry,
};
pub use io::{
    Command, EntryRefusal, Event, Identity, Input, ListingChange, LocalChange, Output,
    RequestError, RequestId, SessionId, SyncFailure,
};
pub use machine::Discovery;
pub use messages::{
    Aged, EntryId, LIST_MAX, MESSAGE_BYTES_MAX, MESSAGE_BYTES_TARGET, Message, MessageError,
    Priority, SHUFFLE_MAX, SyncMessage, WALK_MAX,
};
pub use range::{Fingerprint, Range};
pub use selection::Selection;
pub use uptime::LONG_LIVED;

#[cfg(test)]
mod tests;
