//! The traits that applications implement, and their adapter to consensus.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `machine` | The traits that applications implement |
//! | `adapter`, `codec` | The encoding and the versions of commands, replies and snapshots |
//! | `guarded`, `frozen` | The wrappers that catch panics and check snapshots |
//! | `passive` | The placeholder for a state machine that the node lacks |
//! | `harness` | The test harness for the state machines of applications |

pub(super) mod adapter;
pub(super) mod codec;
pub(super) mod frozen;
pub(super) mod guarded;
pub(super) mod harness;
pub(super) mod machine;
pub(super) mod passive;
