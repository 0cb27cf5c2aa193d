//! Numbers the running jobs, and remembers why each one was started.

use std::collections::BTreeMap;

use smalti_base::id::{Incarnation, PeerId};

use crate::driver::JobId;
use crate::event_log::EventRange;
use crate::ids::{Generation, Position};

/// The reason for which a job was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JobPurpose {
    /// Encodes a part of a snapshot. The result is useless to any later incarnation.
    Encode(Incarnation),
    /// Applies entries, or restores a snapshot of the member's generation.
    AdvanceState,
    /// Performs a step of a change of generation.
    ReplaceState,
    ServeChunk(PeerId, Position, u32),
    ServeEvents(PeerId, Generation, EventRange),
    WriteDownload,
    WriteBackup,
    WriteEvents,
    Verify,
}

/// The running jobs.
#[derive(Default)]
pub(crate) struct JobTable {
    running: BTreeMap<JobId, JobPurpose>,
    last: JobId,
}

impl JobTable {
    pub(super) fn insert(&mut self, purpose: JobPurpose) -> JobId {
        self.last.0 += 1;
        self.running.insert(self.last, purpose);
        self.last
    }

    pub(crate) fn remove(&mut self, id: JobId) -> Option<JobPurpose> {
        self.running.remove(&id)
    }

    /// Returns the number of running jobs that satisfy `is_counted`.
    pub(crate) fn count(&self, is_counted: impl Fn(&JobPurpose) -> bool) -> usize {
        self.running.values().filter(|job| is_counted(job)).count()
    }

    pub(crate) fn is_running(&self, purpose: JobPurpose) -> bool {
        self.running.values().any(|running| *running == purpose)
    }
}
