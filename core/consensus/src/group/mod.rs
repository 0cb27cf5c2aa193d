//! A node in its group: which generation it belongs to, and the machine that runs it.
//!
//! A group is formed, meets another generation of itself, or loses its quorum. Each time its members go over to another
//! generation, with a log and voters of its own. A node is another member there: it has promised nothing.
//!
//! | what | where |
//! | --- | --- |
//! | creating a generation | `creating` |
//! | joining and leaving generations | `forming` |
//! | two generations that meet become one | `merging` |
//! | conflicts that need an operator | `conflicts` |
//! | going on after the quorum is lost | `recovery`, and by what: `survey` |
//! | recognizing a restarted node by its name | `successors` |
//! | who a peer is, and who it was | `peers` |
//! | getting back what members have kept that may only read | `regaining`, by `certificates` |
//! | leaving for good | `leaving`, and what the node answers from then on: `former` |
//! | whether a node may be stopped now | `stopping` |
//! | options that members must share | `terms` |
//! | the command types of the other members | `schemas` |
//! | detecting diverged replicas | `divergence` |
//! | readiness, shutdown, and delayed events | `readiness`, `shutdown`, `held_events` |
//! | strong reads of this node | `reads` |
//! | reaching a leader that is not connected | `relay` |
//! | the way of a message, and what is done each turn | `machine` |
//!
//! `state` has what these share. Agreement within a generation is [`raft`](super::raft)'s.

mod certificates;
mod conflicts;
mod creating;
mod divergence;
mod former;
mod forming;
mod held_events;
mod leaving;
mod machine;
mod merging;
mod peers;
mod readiness;
mod reads;
mod recovery;
mod regaining;
mod relay;
mod schemas;
mod state;
mod stopping;
mod successors;
mod survey;
mod terms;

pub use self::former::{Former, Reply};
pub use self::machine::GroupMachine;
pub use self::schemas::{CommandType, Decoders};

#[cfg(test)]
mod tests;
