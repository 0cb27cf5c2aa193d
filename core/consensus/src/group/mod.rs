//! A node's membership in a group, across the group's generations.
//!
//! | Subject | Module |
//! | --- | --- |
//! | The hello handshake and rollback detection | `peers` |
//! | Leaving permanently, and answering afterwards | `leaving`, `departed` |
//! | Options that members must share | `shared_options` |
//! | The application versions of the other members | `versions` |
//! | Detecting diverged replicas | `divergence` |
//! | Readiness and delayed events | `readiness`, `held_events` |
//! | Counting the copies of the log | `redundancy` |
//! | Strong reads of this node | `reads` |
//! | The estimate of the group's monotonic clock | `time` |
//! | Whether a reader bonds with the other readers | `leaf` |
//! | Work that the driver performs in the background | `jobs` |
//! | Message routing and the work of each turn | `machine` |
//!
//! `state` defines the state that these modules share. [`raft`](super::raft) implements consensus
//! within one generation.

mod departed;
mod divergence;
mod held_events;
pub(crate) mod jobs;
mod leaf;
mod leaving;
mod machine;
mod peers;
mod readiness;
mod reads;
mod redundancy;
mod shared_options;
pub(crate) mod state;
mod time;
mod versions;

pub use self::departed::{DepartedMember, DepartedReply};
pub use self::machine::GroupMachine;
pub use self::versions::{MemberVersion, VersionLimit};
