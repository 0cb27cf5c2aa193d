//! The interface between a group's state machine and its driver.

pub(super) mod creation;
pub(super) mod io;
pub(super) mod jobs;
pub(super) mod status;
