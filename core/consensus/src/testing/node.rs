//! The start parameters of a node, and the state that surrounds its `GroupMachine`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Instant;

use super::{Disk, EventDisk, Image, LastStatus, ReadFloor};
use crate::application::ReplicatedState;
use crate::config::{Config, LeadershipPreference};
use crate::driver::{
    CallId, Claim, Identity, Job, JobId, MemberOptions, Outcome, ReadId, StopReason,
};
use crate::group::{DepartedMember, GroupMachine};
use crate::ids::{Generation, Version};
use crate::replica::SnapshotHeader;
use crate::storage::{Recovered, RestoreError};

/// The parameters for one start of a node.
pub struct Boot<S> {
    /// The group, the peer id and the leadership preference.
    pub identity: Identity,
    /// The group configuration.
    pub config: Config,
    /// The initial application state.
    pub state: S,
    /// The source of randomness. It must differ from that of every earlier start of the node.
    pub rng: ChaCha8Rng,
    /// The options of the member.
    pub options: MemberOptions,
}

impl<S: ReplicatedState> Boot<S> {
    /// Creates the parameters for an ordinary member of the current release.
    #[must_use]
    pub fn new(group: GroupId, peer: PeerId, config: Config, state: S, rng: ChaCha8Rng) -> Self {
        Self {
            identity: Identity {
                group,
                peer,
                preference: LeadershipPreference::Normal,
                name: None,
            },
            config,
            state,
            rng,
            options: MemberOptions::default(),
        }
    }

    /// Creates the state machine.
    ///
    /// # Errors
    /// Fails if `recovered` is inconsistent, or incompatible with the state or the release.
    pub fn build(
        self,
        now: Instant,
        recovered: Option<Recovered>,
    ) -> Result<GroupMachine, RestoreError> {
        let identity = self.identity;
        let state = Box::new(self.state);
        let machine = GroupMachine::new(
            now,
            identity,
            self.config,
            self.options,
            recovered,
            state,
            self.rng,
        );
        Ok(machine?)
    }
}

/// The state of a node outside its `GroupMachine`: the disk, pending requests and last status.
#[derive(Debug, Default)]
pub struct Node {
    /// The disk, which survives crashes.
    pub disk: Disk,
    /// The stored events, which survive the crashes of a durable node.
    pub events: EventDisk,
    /// The jobs that have not run yet.
    pub(super) jobs: BTreeMap<JobId, Job>,
    /// The header of the snapshot that the node is writing.
    pub(super) staged: Option<SnapshotHeader>,
    pub(super) chunk_fault: super::jobs::ChunkFault,
    /// The last error that a test has injected into the read of a chunk.
    pub(super) chunk_error: Option<crate::storage::StorageError>,
    /// The status after the last step.
    pub seen: LastStatus,
    /// If set, the node has left the group, and this responder handles its messages.
    pub departed: Option<DepartedMember>,
    pub(super) claim: Claim,
    /// The bonded peers.
    pub(super) bonds: BTreeSet<PeerId>,
    pub(super) starts: u32,
    pub(super) is_durable: bool,
    /// Whether the node has been an observer in this run, or has received a `resolve`.
    pub(super) may_discard_copy: bool,
    /// The generation of the last backup that the node has written.
    pub(super) backed_up: Option<Generation>,
    pub(super) stopped: Option<StopReason>,
    pub(super) calls: BTreeMap<CallId, Bytes>,
    /// Pending reads, each with the acknowledgements that preceded the request.
    pub(super) reads: BTreeMap<ReadId, ReadFloor>,
    /// Results of the current step. The ledger can only check them after it has seen the step.
    pub(super) ended: Vec<(Bytes, Outcome)>,
    pub(super) ready: Vec<(ReadId, Version, ReadFloor)>,
}

impl Node {
    /// Returns how often the node has been started.
    #[must_use]
    pub const fn starts(&self) -> u32 {
        self.starts
    }

    /// Returns whether the state machine of the current run has stopped.
    #[must_use]
    pub const fn is_stopped(&self) -> bool {
        self.stopped.is_some()
    }

    /// Returns whether the node claims that it can create the group.
    #[must_use]
    pub const fn is_candidate(&self) -> bool {
        matches!(self.claim, Claim::Candidate) && !self.is_stopped()
    }

    /// Returns the generation for which the node waits to be confirmed.
    #[must_use]
    pub fn unconfirmed(&self) -> Option<Generation> {
        match &self.claim {
            Claim::Member(it) if !self.is_stopped() => it.unconfirmed.map(|_| it.generation),
            _ => None,
        }
    }

    /// Returns whether the node has left the group in its current run.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.stopped == Some(StopReason::Left)
    }

    /// Returns the durable contents of the disk, or `None` if the node uses volatile storage.
    #[must_use]
    pub fn durable(&self) -> Option<&Image> {
        self.is_durable.then_some(&self.disk.image)
    }

    /// Returns the jobs that have not run yet, oldest first.
    pub fn jobs(&self) -> impl Iterator<Item = (JobId, &Job)> {
        self.jobs.iter().map(|(id, job)| (*id, job))
    }

    /// Returns the state at the applied index, even if a queued job holds it. Returns `None` while
    /// the member replaces its state.
    #[must_use]
    pub fn state<'a>(&'a self, machine: &'a GroupMachine) -> Option<&'a dyn ReplicatedState> {
        let of_job = |job: &'a Job| match job {
            Job::Compute(computation) => computation.state(),
            _ => None,
        };
        machine
            .state()
            .or_else(|| self.jobs.values().find_map(of_job))
    }

    /// Returns the calls that have not completed, in ascending order.
    pub fn pending_calls(&self) -> impl ExactSizeIterator<Item = CallId> {
        self.calls.keys().copied()
    }
}
