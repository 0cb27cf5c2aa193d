//! Creating a group safely: one node keeps the first creation that it is given, and tells it to all who ask.
//!
//! Nodes that start at the same moment, or cannot see each other for a while, would each create the group, and the writes of
//! one side would be lost when they meet. So each node has a *decider*: its first bootstrap peer, or itself if it has none.
//! A node that finds no member of the group [proposes](Standing::Candidate) a creation to its decider, which takes it only if
//! every voter of the creations before is [gone](Record). Once the group exists it needs the decider no more, but to add voters:
//! its leader tells the decider of them first.
//!
//! | what | where |
//! | --- | --- |
//! | which node decides | `chain` |
//! | what nodes and their decider say to each other | [`Statement`], [`Answer`] |
//! | what the decider keeps of one group, and when it takes a creation | `record` |
//! | how that is kept on a disk | `stored` |
//! | the decider itself: who has said what, and who is told | `decider` |
//!
//! Nothing here is told apart by messages that arrive once or in order: a node says all that it stands for whenever that has
//! changed and whenever its link is new, and so does the decider. `core/consensus/tests/models/creating` looks at every order of events in a
//! small cluster, with the real [`Record`].

mod chain;
mod decider;
mod record;
mod stored;
#[cfg(test)]
mod tests;

pub use chain::{Chain, Step};
pub use decider::{Decider, Input, Output, Speaker};
pub use record::Record;

#[cfg(doc)]
use crate::Answer;
#[cfg(doc)]
use crate::Standing;
#[cfg(doc)]
use crate::Statement;
