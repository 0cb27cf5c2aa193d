//! Tickets on a node: the gates that check the tickets of its peers.
//!
//! | file | what it does |
//! | --- | --- |
//! | `validator` | the application's part: whether a ticket is good |
//! | `gate` | says whether a peer is let in |
//! | `worker` | runs the [machine](smalti_discovery::tickets), asks peers for their tickets, and has them judged |

mod gate;
mod validator;
mod worker;

pub(crate) use gate::{Decisions, Gate, Gates, Validators, changes};
pub use validator::{Holder, InvalidTicket, TicketValidator};
pub(crate) use worker::start;
