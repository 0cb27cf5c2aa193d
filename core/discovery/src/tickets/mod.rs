//! Tickets: what a node shows to be let in by those that ask for proof of who it is.
//!
//! The catalog names the classes of a node's tickets, and for each a [`Mark`] that changes with them. The tickets themselves are not in it, where
//! others could copy them. A *gate* lets peers in by their tickets. Each producer, consumer, group, function handler and function caller that requires tickets has one.
//! The gate asks the holder over a connection on which the holder has proved its key. So a ticket that names its holder is of no use to others.
//!
//! [`Machine`] keeps in mind whom the gates of this node judge, asks for tickets when their mark changes, and ends what has expired. A gate that was
//! asked about a peer has decided on it or not: undecided is a state of its own, in which the peer is neither let in nor turned away.
//!
//! ```text
//!               the mark is another                 the answer, judged
//!   Undecided ---------------------> asked for it ----------------------> Admitted or Refused
//!                                          ^                                   |
//!                                          +----- the mark is another ---------+   what was decided stands meanwhile,
//!                                                                                  until it expires
//! ```

mod machine;
mod ticket;

#[cfg(test)]
mod tests;

use bytes::Bytes;
pub use machine::{Decision, GateId, Input, Machine, Output, Shown};
use serde::{Deserialize, Serialize};
use smalti_base::wire::Alpn;
pub use ticket::{Expiration, Mark, Marks, Ticket, TicketClass};

/// The protocol by which tickets are shown.
pub const TICKETS_ALPN: Alpn = Alpn::new("/smalti/tickets/1");
/// The most tickets of one class that a node shows, and the most classes.
pub const TICKETS_MAX: usize = 32;
/// The most bytes that the tickets of one class have together.
pub const TICKET_BYTES_MAX: usize = 64 << 10;
/// The longest message, in bytes: all tickets of a class, with their lengths.
pub const MESSAGE_LEN_MAX: usize = TICKET_BYTES_MAX + 256;

/// The question, and the answer. Each comes once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Show the tickets of this class.
    Ask(TicketClass),
    /// These. None where the holder has none for whoever asks.
    Show(Vec<Bytes>),
}
