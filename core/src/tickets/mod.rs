//! Tickets, the credentials that nodes present to be admitted, and their validators.
//!
//! A producer, consumer, function, group or collection that [requires a
//! ticket](crate::streams::ProducerBuilder::require_ticket) admits only nodes with a ticket that
//! its [`TicketValidator`] accepts. A node presents the tickets that were
//! [added](crate::discovery::Discovery::add_ticket) to it only to peers that request them.
//!
//! # Examples
//! ```no_run
//! use smalti::tickets::{Ticket, TicketClass, TicketPredicate};
//!
//! # use smalti::Network;
//! # fn example(server: Network, client: Network) -> Result<(), Box<dyn std::error::Error>> {
//! let class = TicketClass::from("invitation");
//! let invited = TicketPredicate::new(class, |ticket, _holder| ticket == b"open sesame");
//! let orders = server.streams().producer::<String>().require_ticket(invited).build()?;
//!
//! client.discovery().add_ticket(Ticket::new(class, "open sesame"))?;
//! # Ok(()) }
//! ```
//!
//! # Guarantees
//! - Tickets are not gossiped. They are sent only over connections on which both nodes have proved
//!   their keys.
//! - A ticket stops admitting its holder when it expires, even if the holder is unreachable.
//! - A rejected peer does not learn the reason for the rejection.

// This module contains the gates that validate the tickets of a node's peers.
//
// | File | Purpose |
// | --- | --- |
// | `validator` | The trait with which the application validates a ticket |
// | `gate` | The handle that reports whether a peer is admitted |
// | `worker` | Drives the ticket state machine, and fetches and validates tickets |

mod gate;
mod validator;
mod worker;

pub(crate) use gate::{Decisions, Gate, Gates, Validators, changes, while_admitted};
pub use smalti_discovery::tickets::{
    Expiration, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass,
};
pub use validator::{Holder, InvalidTicket, TicketPredicate, TicketValidator};
pub(crate) use worker::start;
