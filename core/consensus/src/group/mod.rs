//! A node's membership in a group, across the group's generations.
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
//! | Recognizing a restarted node by its name | `successors` |
//! | The hello handshake and rollback detection | `peers` |
//! | Leaving permanently, and answering afterwards | `leaving`, `departed` |
//! | Permission to stop during a rolling restart | `stopping` |
//! | Options that members must share | `shared_options` |
//! | The application versions of the other members | `versions` |
//! | Detecting diverged replicas | `divergence` |
//! | Readiness and delayed events | `readiness`, `held_events` |
//! | Strong reads of this node | `reads` |
//! | Reaching a leader through another member | `relay` |
//! | Work that the driver performs in the background | `jobs` |
//! | Message routing and the work of each turn | `machine` |
//!
//! `state` defines the state that these modules share. [`raft`](super::raft) implements consensus
//! within one generation.

mod conflicts;
mod creating;
mod departed;
mod divergence;
mod forming;
mod held_events;
pub(crate) mod jobs;
mod leaving;
mod machine;
mod merging;
mod peers;
mod readiness;
mod reads;
mod recovery;
mod recovery_probe;
mod relay;
mod shared_options;
mod state;
mod stopping;
mod successors;
mod versions;

pub use self::departed::{DepartedMember, DepartedReply};
pub use self::machine::GroupMachine;
pub use self::versions::{MemberVersion, VersionLimit};

#[cfg(test)]
mod tests;
