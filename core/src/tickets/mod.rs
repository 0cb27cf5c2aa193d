//! Tickets, the credentials that nodes present to be admitted, and their validators.
//!
//! A producer, consumer, function, group or collection that
//! [requires a ticket](crate::streams::ProducerBuilder::require_ticket) admits only nodes with a
//! ticket that its [`TicketValidator`] accepts. A node presents the tickets that were
//! [added](crate::discovery::Discovery::add_ticket) to it only to peers that request them.

// Tickets on a node: the gates that check the tickets of its peers.
//
// | file | what it does |
// | --- | --- |
// | `validator` | the application's part: whether a ticket is good |
// | `gate` | says whether a peer is let in |
// | `worker` | runs the [machine](smalti_discovery::tickets), asks peers for their tickets, and has them judged |

mod gate;
mod validator;
mod worker;

pub(crate) use gate::{Decisions, Gate, Gates, Validators, changes, while_admitted};
pub use smalti_discovery::tickets::{
    Expiration, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass,
};
pub use validator::{Holder, InvalidTicket, TicketPredicate, TicketValidator};
pub(crate) use worker::start;

pub use crate::discovery::RenewalError;
