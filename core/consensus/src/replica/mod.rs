//! The replicated state: each command of a client is applied exactly once.
//!
//! | what | where |
//! | --- | --- |
//! | the state machine, and its snapshots | `apply` |
//! | which commands were applied, by the session they came in | `sessions` |
//! | the commands of this node, until they have ended | `calls` |
//! | whether the generation goes on, by its log | `standing` |
//! | a backup that is put back, until all of it has come | `restoring` |
//!
//! It applies what [`raft`](super::raft) has committed, and knows nothing of [`group`](super::group).

mod apply;
mod calls;
mod restoring;
mod sessions;
mod standing;

#[cfg(test)]
pub(crate) use self::apply::testing;
pub(crate) use self::apply::{Origin, Replica};
pub(crate) use self::calls::Client;
pub(crate) use self::standing::Standing;
