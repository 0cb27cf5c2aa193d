//! Tickets, the credentials that a node presents to peers that require authorization.
//!
//! The catalog lists the classes of a node's tickets, each with a [`TicketVersionTag`] that changes
//! whenever the tickets do. The catalog does not contain the tickets themselves, because other
//! nodes could copy them.
//!
//! A *gate* admits peers based on their tickets. Each producer, consumer, group, function handler
//! and function caller has a gate if it requires tickets. The gate requests the tickets over a
//! connection on which the holder has proved its key. A ticket that names its holder is therefore
//! useless to other nodes.
//!
//! [`Machine`] tracks the peers of this node's gates, fetches tickets when their version changes,
//! and revokes expired admissions. `Undecided` is a separate state, in which the peer is neither
//! admitted nor rejected. A decision remains in effect during a fetch, until it expires.
//!
//! ```text
//!              version changes             tickets validated
//!   Undecided -----------------> fetching -------------------> Admitted or Refused
//!                                   ^                                   |
//!                                   +--------- version changes ---------+
//! ```

mod machine;
mod ticket;

#[cfg(test)]
mod tests;

use bytes::Bytes;
pub use machine::{Decision, GateId, Input, Machine, Output, PresentedTickets};
use serde::{Deserialize, Serialize};
use smalti_base::wire::{Alpn, bounded_list};
pub use ticket::{Expiration, Ticket, TicketClass, TicketVersionTag, TicketVersionTags};

/// The protocol for requesting a peer's tickets.
pub const TICKETS_ALPN: Alpn = Alpn::new("/smalti/tickets/1");
/// The maximum number of tickets per class, and the maximum number of classes per node.
pub const TICKETS_MAX: usize = 32;
/// The maximum total size of a node's tickets of one class, in bytes.
pub const TICKET_BYTES_MAX: usize = 64 << 10;
/// The maximum size of a message in bytes, which fits all tickets of a class and their lengths.
pub const MESSAGE_LEN_MAX: usize = TICKET_BYTES_MAX + 256;

/// A message of the ticket protocol. Each link carries one request and one response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TicketMessage {
    /// A request for the tickets of a class.
    Request(TicketClass),
    /// The requested tickets. The list is empty if the holder has none for the requester.
    Response(#[serde(deserialize_with = "bounded_list::vec::<_, _, TICKETS_MAX>")] Vec<Bytes>),
}
