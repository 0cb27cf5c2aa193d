//! The jobs that borrow the application's state. Only one of them runs at a time.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use super::apply::{Applied, RecoveryStart, Replica};
use crate::application::ReplicatedState;
use crate::driver::{ComputeWork, Job};
use crate::entries::Entry;
use crate::event_log::EventBatch;
use crate::storage::{InstallError, Snapshot};

/// Work that requires the application's state.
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

/// The result of a job, which returns the replica that the job has borrowed.
pub(crate) struct FinishedWork {
    pub(crate) replica: Box<Replica>,
    pub(crate) outcome: StateOutcome,
}

pub(crate) enum StateOutcome {
    Applied(Vec<Applied>),
    Restored(Arc<Snapshot>, Result<(), InstallError>),
    /// The initial state was restored.
    Reset,
    /// The initial state could not be restored.
    NotReset,
    Captured {
        state: Option<Vec<Bytes>>,
        /// Whether a required backup could not be encoded.
        lacks_backup: bool,
    },
    /// Holds the snapshot, unless the state could not be restored from it, and the events of the
    /// captured entries.
    Recovered(Option<Snapshot>, Vec<EventBatch>),
}

struct StateJob {
    replica: Box<Replica>,
    work: StateWork,
    is_current: bool,
}

impl StateWork {
    /// Returns the job. `is_current` specifies whether `replica` is still the one that the member's
    /// status describes.
    pub(crate) fn into_job(self, replica: Box<Replica>, is_current: bool) -> Job {
        Job::compute(StateJob {
            replica,
            work: self,
            is_current,
        })
    }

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
            Self::Reset(initial) => match replica.restore_state(&initial) {
                Ok(_) => StateOutcome::Reset,
                Err(_) => StateOutcome::NotReset,
            },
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
            Self::Recover(start) => {
                let events = replica.effects().take_batches();
                StateOutcome::Recovered(replica.start_generation(&start), events)
            }
        }
    }
}

impl ComputeWork for StateJob {
    fn cost(&self) -> u64 {
        match &self.work {
            StateWork::Restore(snapshot) => snapshot.decoding_cost(),
            StateWork::Reset(chunks) => chunks.iter().map(|chunk| chunk.len() as u64).sum(),
            // The member has already applied the entries that are known to be cheap.
            StateWork::Apply(_) | StateWork::Capture(_) | StateWork::Recover(_) => u64::MAX,
        }
    }

    fn uses_state(&self) -> bool {
        true
    }

    fn state(&self) -> Option<&dyn ReplicatedState> {
        self.is_current.then(|| self.replica.state())
    }

    fn run(mut self: Box<Self>) -> Box<dyn Any + Send> {
        self.replica.state().prepare_for_job();
        let outcome = self.work.run(&mut self.replica);
        Box::new(FinishedWork {
            replica: self.replica,
            outcome,
        })
    }
}

impl fmt::Debug for StateJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.work {
            StateWork::Apply(_) => "Apply",
            StateWork::Restore(_) => "Restore",
            StateWork::Reset(_) => "Reset",
            StateWork::Capture(_) => "Capture",
            StateWork::Recover(_) => "Recover",
        })
    }
}
