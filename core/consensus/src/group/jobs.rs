//! The work that a member hands to its driver, because it can block or take arbitrarily long.
//!
//! The member starts a job only once the job may run, and the driver reports the result with
//! [`Input::JobFinished`](crate::Input::JobFinished). The driver may delay any job for any length
//! of time. The member continues to vote and to replicate in the meantime. The exception is a
//! change of generation, during which the member participates in neither generation.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::events::{EventBatch, EventRange, EventWrite, EventsWritten};
use crate::replica::{Applied, RecoveryStart, Replica};
use crate::snapshots::{EncodeStep, EncodedPart};
use crate::{
    Damage, DownloadPart, Entry, InstallError, Position, Replaced, ReplicatedState, Snapshot,
    StorageError,
};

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
    /// Call [`StorageEngine::write_download`](crate::StorageEngine::write_download). The result is
    /// [`JobResult::DownloadWritten`].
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
    /// The backup is durable.
    BackupWritten,
    /// The step of the event store is complete.
    EventsWritten(Box<EventsWritten>),
    /// The first events of the range. The list is empty after an error that may be transient.
    Events(Vec<EventBatch>),
    /// The events from the start of the range up to this offset cannot be read.
    EventsDamaged(u64),
    /// All stored data has been read, with this damage.
    Verified(Vec<Damage>),
    /// The disk has failed, which stops the member.
    Failed(StorageError),
}

/// A job that runs application code: it applies entries, or encodes or decodes a state.
pub struct Computation {
    cost: u64,
    work: Box<ComputeWork>,
}

enum ComputeWork {
    Encode(EncodeStep),
    State {
        replica: Box<Replica>,
        work: StateWork,
        /// Whether the state is still the one that the member's status describes.
        is_current: bool,
    },
}

/// Work that requires the application's state. Only one such job runs at a time.
pub(crate) enum StateWork {
    /// Applies committed entries.
    Apply(Vec<Entry>),
    /// Replaces the state with a snapshot.
    Restore(Arc<Snapshot>),
    /// Replaces the state with the initial one.
    Reset(Vec<Bytes>),
    /// Preserves the state before the member leaves its generation.
    Capture(Capture),
    /// Turns the state into the first snapshot of a recovered generation.
    Recover(Box<RecoveryStart>),
}

/// The parts of a state to preserve, in the order in which they are taken.
pub(crate) struct Capture {
    /// Whether to encode the applied state for the application.
    pub(crate) reports_state: bool,
    /// The remaining entries to apply, including those that are not known to be committed.
    pub(crate) entries: Vec<Entry>,
    /// Whether to back up the resulting state if it has durable writes.
    pub(crate) backs_up: bool,
}

/// The result of a [`Computation`].
pub struct Computed(pub(crate) Box<ComputeOutcome>);

pub(crate) enum ComputeOutcome {
    Encoded(EncodedPart),
    State(Box<Replica>, StateOutcome),
}

pub(crate) enum StateOutcome {
    Applied(Vec<Applied>),
    Restored(Arc<Snapshot>, Result<(), InstallError>),
    /// Holds whether the initial state was restored.
    Reset(bool),
    Captured {
        state: Option<Vec<Bytes>>,
        /// Whether a required backup could not be encoded.
        lacks_backup: bool,
    },
    /// Holds the snapshot, unless the state could not be restored from it.
    Recovered(Option<Snapshot>),
}

impl Computation {
    /// Creates a step of an encoding. Its cost is unknown, because the first step of some
    /// applications' snapshots encodes the whole state.
    pub(crate) fn encode(step: EncodeStep) -> Self {
        Self {
            cost: u64::MAX,
            work: Box::new(ComputeWork::Encode(step)),
        }
    }

    pub(crate) fn on_state(replica: Box<Replica>, work: StateWork, is_current: bool) -> Self {
        let cost = match &work {
            StateWork::Restore(snapshot) => snapshot.decoding_cost(),
            StateWork::Reset(chunks) => chunks.iter().map(|chunk| chunk.len() as u64).sum(),
            // The member has already applied the entries that are known to be cheap.
            StateWork::Apply(_) | StateWork::Capture(_) | StateWork::Recover(_) => u64::MAX,
        };
        let work = Box::new(ComputeWork::State {
            replica,
            work,
            is_current,
        });
        Self { cost, work }
    }

    /// Returns the approximate number of bytes that the job processes, or `u64::MAX` if that number
    /// is unknown or the job can block. A driver may run a cheap job on its own task.
    #[must_use]
    pub const fn cost(&self) -> u64 {
        self.cost
    }

    /// Returns whether the job holds the application's state.
    #[must_use]
    pub fn uses_state(&self) -> bool {
        matches!(*self.work, ComputeWork::State { .. })
    }

    /// Returns the application's state at the member's [applied index](crate::Status::applied), if
    /// the job holds it. A member emits such a job after all other outputs, so the driver can still
    /// serve reads before it runs the job.
    #[must_use]
    pub fn state(&self) -> Option<&dyn ReplicatedState> {
        match &*self.work {
            ComputeWork::State {
                replica,
                is_current: true,
                ..
            } => Some(replica.state()),
            _ => None,
        }
    }

    /// Performs the work.
    #[must_use]
    pub fn run(self) -> JobResult {
        let outcome = match *self.work {
            ComputeWork::Encode(step) => ComputeOutcome::Encoded(step.run()),
            ComputeWork::State {
                mut replica, work, ..
            } => {
                replica.state().prepare_for_job();
                let outcome = work.run(&mut replica);
                ComputeOutcome::State(replica, outcome)
            }
        };
        JobResult::Computed(Computed(Box::new(outcome)))
    }
}

impl StateWork {
    fn run(self, replica: &mut Replica) -> StateOutcome {
        match self {
            Self::Apply(entries) => {
                let mut reports = Vec::new();
                for entry in entries {
                    replica.apply(&entry, &mut |applied| reports.push(applied));
                    if replica.effects().is_full() {
                        break;
                    }
                }
                StateOutcome::Applied(reports)
            }
            Self::Restore(snapshot) => {
                let result = replica.install(&snapshot);
                StateOutcome::Restored(snapshot, result)
            }
            Self::Reset(initial) => StateOutcome::Reset(replica.reset(&initial).is_ok()),
            Self::Capture(capture) => {
                let state = capture.reports_state.then(|| replica.chunks());
                for entry in &capture.entries {
                    replica.apply(entry, &mut |_| {});
                }
                let lacks_backup = capture.backs_up && !replica.back_up();
                StateOutcome::Captured {
                    state,
                    lacks_backup,
                }
            }
            Self::Recover(start) => StateOutcome::Recovered(replica.recover(&start)),
        }
    }
}

impl fmt::Debug for Computation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &*self.work {
            ComputeWork::Encode(_) => "Encode",
            ComputeWork::State { work, .. } => match work {
                StateWork::Apply(_) => "Apply",
                StateWork::Restore(_) => "Restore",
                StateWork::Reset(_) => "Reset",
                StateWork::Capture(_) => "Capture",
                StateWork::Recover(_) => "Recover",
            },
        })
    }
}

impl fmt::Debug for Computed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Computed").finish_non_exhaustive()
    }
}
