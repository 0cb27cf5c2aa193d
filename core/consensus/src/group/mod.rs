//! A node's membership in a group, across the group's generations.
//!
//! [`GroupMachine`] owns the state that lasts for a whole run (`node`), and exactly one `stage`. In
//! a generation, that stage is a `member`, which has Raft and the replica.
//!
//! | Subject | Module |
//! | --- | --- |
//! | The components, and the work of each turn | `machine` |
//! | Routing inputs and messages | `inputs` |
//! | The stages, and the changes between them | `stage`, `transitions` |
//! | The status, and the interface for clients | `status` |
//! | Starting, shutting down and leaving, and answering afterwards | `lifecycle`, `departed` |
//! | Requested leadership transfers | `transfer` |
//! | Events that wait for a write | `held_events` |

mod departed;
mod held_events;
mod inputs;
mod lifecycle;
mod machine;
mod stage;
mod status;
mod transfer;
mod transitions;

pub use self::departed::{DepartedMember, DepartedReply};
pub use self::machine::GroupMachine;
#[cfg(feature = "testing")]
pub use self::status::CountedProgress;
