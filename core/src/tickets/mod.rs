//! Tickets, which nodes show to be let in, and the validators that judge them.
//!
//! A producer, a consumer, a function, a group or a collection that [requires a ticket](crate::streams::ProducerBuilder::require_ticket) lets in only the nodes that have one which its [`TicketValidator`](tickets::TicketValidator)
//! takes. The tickets of a node are [added](crate::discovery::Discovery::add_ticket) to it, and shown only to those that ask it.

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

pub(crate) use gate::{Decisions, Gate, Gates, Validators, changes};
pub use smalti_discovery::tickets::{
    Expiration, TICKET_BYTES_MAX, TICKETS_MAX, Ticket, TicketClass,
};
pub use validator::{Holder, InvalidTicket, TicketValidator};
pub(crate) use worker::start;

pub use crate::discovery::RenewalError;
