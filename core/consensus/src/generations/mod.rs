//! The rules by which a node creates, joins, recovers and merges the generations of a group.
//!
//! A new generation starts when a group is created or recovers from quorum loss. Members also
//! switch generations when two generations of one group meet. Each generation has its own log and
//! voters. A node enters each generation as a new member, which has cast no vote and acknowledged
//! no entry.
//!
//! | Subject | Module |
//! | --- | --- |
//! | Creating a generation | `creating` |
//! | Joining and leaving generations | `forming` |
//! | Merging two generations | `merging` |
//! | Conflicts that need an operator | `conflicts` |
//! | Recovering from quorum loss | `recovery`, `recovery_probe` |
//! | Looking for a newer generation after a restart | `search` |
//! | Recognizing a restarted node by its name | `successors` |
//!
//! These modules make the decisions. `group::machine::stages` then replaces the member's state.

mod conflicts;
pub(crate) mod creating;
mod forming;
pub(crate) mod merging;
mod recovery;
pub(crate) mod recovery_probe;
pub(crate) mod search;
mod successors;
