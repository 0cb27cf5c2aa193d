//! The interface between a group's state machine and its driver.
//!
//! The driver performs all I/O for a [`GroupMachine`](crate::group::GroupMachine). It passes each
//! [`Input`] to the state machine, executes each [`Output`], and runs work that can block as a
//! [`Job`]. [`Status`] describes the current state of the member.

mod creation;
mod io;
mod jobs;
mod status;

pub use self::creation::{Claim, Creation, Registration, Unconfirmed};
pub use self::io::{
    CallId, Discarded, Event, Input, LeaveRefusal, Outcome, Output, ReadError, ReadId, Recovery,
    Rejection, StopReason, TransferError, WriteId,
};
pub(crate) use self::jobs::ComputeWork;
pub use self::jobs::{Computation, Computed, Job, JobId, JobResult, Replaced};
pub use self::status::{
    Identity, MemberFlags, MemberOptions, NewGeneration, Redundancy, Role, Status,
};
