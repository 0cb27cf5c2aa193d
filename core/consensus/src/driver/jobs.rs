//! The work that a member hands to its driver, because it can block or take arbitrarily long.
//!
//! The member starts a job only once the job may run, and the driver reports the result with
//! [`Input::JobFinished`](crate::driver::Input::JobFinished). The driver may delay any job for any
//! length of time. The member continues to vote and to replicate in the meantime. The exception is
//! a change of generation, during which the member participates in neither generation.

use bytes::Bytes;
use std::any::Any;
use std::fmt;

use crate::application::ReplicatedState;
use crate::event_log::{EventBatch, EventRange, EventWrite, EventsWritten};
use crate::ids::{Position, Version};
use crate::storage::{Damage, DownloadPart, StorageError};

/// The sequence number of a job within one state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub u64);

/// Work for the driver. Any job that uses the disk may end with [`JobResult::Failed`].
#[derive(Debug)]
pub enum Job {
    /// Call [`Computation::run`], which returns the result.
    Compute(Computation),
    /// Read a chunk of the stored snapshot at this position, after all earlier writes. The result
    /// is [`JobResult::Chunk`] or [`JobResult::ChunkDamaged`].
    ReadChunk(Position, u32),
    /// Call [`StorageEngine::write_download`](crate::storage::StorageEngine::write_download). The
    /// result is [`JobResult::DownloadWritten`] or [`JobResult::DownloadFailed`].
    WriteDownload(DownloadPart),
    /// Durably store a backup. The result is [`JobResult::BackupWritten`].
    WriteBackup(Box<Replaced>),
    /// Perform a step of the event store, after all earlier steps. The result is
    /// [`JobResult::EventsWritten`].
    WriteEvents(Box<EventWrite>),
    /// Read about one mebibyte from the start of this range. The result is [`JobResult::Events`]
    /// or [`JobResult::EventsDamaged`].
    ReadEvents(EventRange),
    /// Read all stored data of the group. The result is [`JobResult::Verified`].
    Verify,
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum JobResult {
    /// A computation has run.
    Computed(Computed),
    /// The contents of the chunk, or `None` if the store lacks it.
    Chunk(Option<Bytes>),
    /// The chunk is corrupt.
    ChunkDamaged,
    /// The chunks were replaced with handles.
    DownloadWritten(DownloadPart),
    /// The chunks could not be written, and the download must start again.
    DownloadFailed(StorageError),
    /// The backup is durable.
    BackupWritten,
    /// The step of the event store is complete.
    EventsWritten(Box<EventsWritten>),
    /// The first events of the range. The list is empty after an error that may be transient.
    Events(Vec<EventBatch>),
    /// These events cannot be read. They include the first one of the range, and can extend beyond
    /// both of its ends.
    EventsDamaged(EventRange),
    /// All stored data has been read, with this damage.
    Verified(Vec<Damage>),
    /// The disk has failed, which stops the member.
    Failed(StorageError),
}

/// A job that runs application code: it applies entries, or encodes or decodes a state.
pub struct Computation(Box<dyn ComputeWork>);

/// The work of a [`Computation`]. The methods of that type describe those of this trait.
pub(crate) trait ComputeWork: fmt::Debug + Send {
    fn cost(&self) -> u64;

    fn uses_state(&self) -> bool;

    fn state(&self) -> Option<&dyn ReplicatedState>;

    fn run(self: Box<Self>) -> Box<dyn Any + Send>;
}

impl Job {
    pub(crate) fn compute(work: impl ComputeWork + 'static) -> Self {
        Self::Compute(Computation(Box::new(work)))
    }
}

impl Computation {
    /// Returns the approximate number of bytes that the job processes, or `u64::MAX` if that number
    /// is unknown or the job can block. A driver may run a cheap job on its own task.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.0.cost()
    }

    /// Returns whether the job holds the application's state.
    #[must_use]
    pub fn uses_state(&self) -> bool {
        self.0.uses_state()
    }

    /// Returns the application's state at the member's [applied
    /// index](crate::driver::Status::applied), if the job holds it. A member emits such a job after
    /// all other outputs, so the driver can still serve reads before it runs the job.
    #[must_use]
    pub fn state(&self) -> Option<&dyn ReplicatedState> {
        self.0.state()
    }

    /// Performs the work.
    #[must_use]
    pub fn run(self) -> JobResult {
        JobResult::Computed(Computed(self.0.run()))
    }
}

impl fmt::Debug for Computation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The result of a [`Computation`].
#[derive(Debug)]
pub struct Computed(Box<dyn Any + Send>);

impl Computed {
    /// Returns the result of the work.
    ///
    /// # Panics
    ///
    /// Panics if the driver has reported the result of another kind of work.
    pub(crate) fn into_outcome<T: 'static>(self) -> T {
        let outcome = self.0.downcast();
        *outcome.expect("the driver reports each result with the id of its job")
    }
}

/// Durable state that a member is about to replace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    /// The last entry that the state includes.
    pub version: Version,
    /// The encoded timers and the offset of the next event.
    pub effects: Bytes,
    /// The state, as chunks for
    /// [`ReplicatedState::restore`](crate::application::ReplicatedState::restore).
    pub state: Vec<Bytes>,
}
