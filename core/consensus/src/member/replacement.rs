//! The stages in which a node replaces its state when it leaves a generation or an incarnation.
//!
//! The node starts a stage only after the previous one has finished, so its driver never has to
//! delay a write.
//!
//! | Goal | Stages |
//! | --- | --- |
//! | Switch to another generation | capture, back up, restore, persist |
//! | Recover from the loss of a quorum | capture, back up, restore, persist |
//! | Leave a deleted generation | restore |
//! | Rejoin with a snapshot that fits only instead of the stored copy | restore, erase, persist |
//!
//! The node must not vote or acknowledge entries in a generation that it has decided to leave,
//! because the decision depends on its log and its promises at that time. A [`Replacement`]
//! therefore takes the member, and never lets its Raft state change. The node drops the messages of
//! its peers in the meantime, which retry them. It cannot download anything either, so it restores
//! the new snapshot from memory.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::mutant;
use smalti_base::time::{Instant, WallTime};

use super::{GroupMember, rules};
use crate::context::{Context, JobPurpose};
use crate::driver::{Discarded, Event, ReadError, Recovery, Status, StopReason};
use crate::entries::{Ancestor, Entry, Genesis, Retention};
use crate::events::SyncPoint;
use crate::generations::{
    DownloadedSwitch, GenerationConfirmation, RecoveryDecision, SwitchReason,
};
use crate::ids::{Generation, Index, Member, Position, Term, Version};
use crate::limits::TurnRequest;
use crate::node::LocalNode;
use crate::raft::{Log, Raft};
use crate::replica::{
    AppliedLog, Capture, FinishedWork, RecoveryStart, Replica, StateOutcome, StateWork,
};
use crate::snapshots::{SnapshotTurn, can_store, may_replace_snapshot, stage_snapshot};
use crate::storage::Snapshot;

/// The state that replaces the member's.
pub(crate) enum Goal {
    Switch(Box<DownloadedSwitch>),
    Recover(Box<RecoveryStart>),
    /// A newer snapshot of the same generation, from which the leader has removed the member.
    Rejoin(Arc<Snapshot>),
    /// The application's initial state.
    Reset(Vec<Bytes>),
}

impl Goal {
    /// Returns the goal of a generation that continues from the entire log of `parent`. Its only
    /// voter is this node, in a new incarnation.
    pub(super) fn recovery(
        node: &mut LocalNode,
        parent: Generation,
        raft: &Raft,
        applied: AppliedLog<'_>,
        decision: RecoveryDecision,
    ) -> Self {
        let ctx = &mut node.ctx;
        let nonce = ctx.nonce();
        let creator = Member {
            peer: ctx.me().peer,
            incarnation: ctx.next_incarnation(),
        };
        let genesis = Genesis {
            retention: Retention::default(),
            group: node.group,
            nonce,
            rules: rules::recovery_rules(ctx, applied),
            creator,
            parent: Some(parent),
            // A recovered generation starts from a snapshot, which holds its epoch and age.
            epoch: 0,
            created_at: WallTime::default(),
        };
        // Safety: a deletion names only the origin, and must also end the copies of members that
        // have missed this recovery.
        let mut generation = genesis.generation();
        if !mutant!(ctx.config, OriginNotInherited) {
            generation = generation.with_origin(parent.origin());
        }
        Self::Recover(Box::new(RecoveryStart {
            creator,
            generation,
            // Start above every known position of the ancestor, so that terms and indexes only
            // increase.
            position: Position {
                term: raft.term().next(),
                index: raft.last().index.next(),
            },
            ancestor: Ancestor {
                generation: parent,
                at: raft.last(),
                promise_digest: decision.promise_digest,
            },
            by_operator: decision.by_operator,
        }))
    }
}

enum ReplacementStage {
    /// An earlier job may still hold the state.
    Waiting,
    /// A job holds the state for this replacement.
    Running,
    /// The new state is restored once the backups of the old one are durable.
    BackUp(Box<Replica>),
    /// The snapshot is written once its events are durable, and it has the turn and the space.
    Persist(SyncPoint, Arc<Snapshot>, Box<Replica>),
}

/// The end of a replacement by the initial state.
pub(crate) enum ReplacementEnd {
    /// The node continues without a generation, with this replica.
    Reset(Box<Replica>),
    /// The initial state could not be restored.
    NotReset,
}

/// Deletes the stored log and snapshot. After a crash, the node continues like a new member.
fn erase_copy(ctx: &mut Context) {
    ctx.event(Event::CopyErased);
    ctx.disk.reset();
    // Safety: a stale configuration may list the old incarnation, which must not vote without its
    // log.
    let incarnation = ctx.next_incarnation();
    ctx.persist(|hard| {
        hard.incarnation = incarnation;
        hard.vote = None;
    });
}

/// A replacement of the state that is in progress.
pub(crate) struct Replacement {
    former: Box<GroupMember>,
    goal: Goal,
    stage: ReplacementStage,
    /// The captured state, if the application must be told about it.
    captured: Option<Vec<Bytes>>,
}

impl Replacement {
    pub(crate) fn new(node: &mut LocalNode, mut former: Box<GroupMember>, goal: Goal) -> Self {
        if !matches!(goal, Goal::Switch(_) | Goal::Rejoin(_)) {
            former.downloads.discard_pending(node, &former.applier);
        }
        Self {
            former,
            goal,
            stage: ReplacementStage::Waiting,
            captured: None,
        }
    }

    /// Returns the member that has left, which still describes the node's log and status.
    pub(crate) fn former(&self) -> &GroupMember {
        &self.former
    }

    /// Replaces the needs of the former member's snapshots in `status` with those of the new state.
    pub(crate) fn describe(&self, ctx: &Context, status: &mut Status<'_>) {
        status.saving = None;
        status.oversized_download = None;
        if let ReplacementStage::Persist(_, snapshot, _) = &self.stage
            && ctx.disk.is_persistent()
        {
            if can_store(ctx, snapshot) {
                status.saving = Some(TurnRequest::local(snapshot.manifest.position.index));
            } else {
                status.oversized_download = Some(snapshot.manifest.len);
                status.flags.is_left_behind = true;
            }
        }
    }

    /// Returns when a failed restore of the former member's snapshot is repeated.
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.former.applier.poll_timeout()
    }

    /// Lends the state to the next job, if no job holds it. Returns whether it did.
    pub(crate) fn start_state_job(
        &mut self,
        now: Instant,
        ctx: &mut Context,
    ) -> Result<bool, StopReason> {
        if self.former.applier.start_restore(now, ctx) {
            return Ok(true);
        }
        if !matches!(self.stage, ReplacementStage::Waiting) || !self.former.applier.can_leave() {
            return Ok(false);
        }
        let work = self.first_work(ctx)?;
        let job = work.into_job(self.former.applier.replica_mut().lend(), true);
        ctx.start_job(JobPurpose::ReplaceState, job);
        self.stage = ReplacementStage::Running;
        Ok(true)
    }

    fn first_work(&self, ctx: &Context) -> Result<StateWork, StopReason> {
        let is_durable = ctx.disk.is_persistent();
        let (reports_state, applies_rest, backs_up) = match &self.goal {
            Goal::Reset(initial) => return Ok(StateWork::Reset(initial.clone())),
            Goal::Rejoin(snapshot) => return Ok(StateWork::Restore(snapshot.clone())),
            // A recovery includes the entries above the commit index, because they may have been
            // acknowledged.
            Goal::Recover(_) => (false, true, false),
            // So does a backup. A member that has restarted and has no leader does not know which
            // of its entries are committed.
            Goal::Switch(switch) => (
                !(switch.ancestor).is_some_and(|ancestor| self.is_included_in(ctx, &ancestor)),
                is_durable && !mutant!(ctx.config, BackupLacksUnappliedEntries),
                is_durable,
            ),
        };
        // Safety: the capture would lack the writes of the corrupt snapshot and of the later log,
        // and this member may have their last copy.
        if let Some(damage) = self.former.applier.damage() {
            return Err(StopReason::Storage(damage.clone()));
        }
        let remaining = self.former.applied().remaining(self.former.raft.log());
        let entries: Vec<Entry> = remaining.filter(|_| applies_rest).cloned().collect();
        let mut differences = entries.iter();
        match differences.find_map(|entry| ctx.capabilities.difference_from(entry)) {
            Some(difference) => Err(StopReason::Differs(difference)),
            None => Ok(StateWork::Capture(Capture {
                reports_state,
                entries,
                backs_up,
            })),
        }
    }

    /// Returns whether a generation that was recovered from `ancestor` certainly contains every
    /// entry that this member knows to be committed.
    ///
    /// This holds if this member made its promise for the recovery attempt that created the
    /// generation, which the digests show. Having made a promise is not enough. It may belong to an
    /// earlier attempt that failed, and a generation from a later attempt, forced or not, may lack
    /// those entries.
    fn is_included_in(&self, ctx: &Context, ancestor: &Ancestor) -> bool {
        let promise_digest = self.former.recovery.promise_digest();
        let is_ours = promise_digest == ancestor.promise_digest
            || mutant!(ctx.config, PromiseDigestNotChecked);
        self.former.applied().index == Index::ZERO || (promise_digest.is_some() && is_ours)
    }

    /// Handles the result of a job that has brought the former member's state up to date.
    pub(crate) fn state_advanced(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        work: FinishedWork,
    ) -> Result<(), StopReason> {
        self.former.take_back_state(now, node, work)
    }

    /// Handles the result of a stage. The former member does not take the state back, because the
    /// state includes entries that are not committed.
    pub(crate) fn stage_finished(
        &mut self,
        node: &mut LocalNode,
        FinishedWork {
            mut replica,
            outcome,
        }: FinishedWork,
    ) -> Result<Option<ReplacementEnd>, StopReason> {
        let failure = |reason: &str| Err(StopReason::Snapshot(reason.to_owned()));
        let restored = match outcome {
            StateOutcome::Applied(_) => unreachable!("a replacement applies entries in a capture"),
            StateOutcome::Reset => {
                let initial = Box::new(replica.take_initial());
                return Ok(Some(ReplacementEnd::Reset(initial)));
            }
            StateOutcome::NotReset => {
                self.former.applier.replica_mut().take_back(replica);
                return Ok(Some(ReplacementEnd::NotReset));
            }
            StateOutcome::Captured {
                state,
                lacks_backup: false,
            } => {
                node.ctx.write_backups(replica.take_replaced());
                self.captured = state;
                self.stage = ReplacementStage::BackUp(replica);
                return Ok(None);
            }
            StateOutcome::Captured { .. } => {
                failure("the local state cannot be backed up before another generation replaces it")
            }
            StateOutcome::Restored(snapshot, result) => {
                // The download has already written most chunks.
                let stored = match &self.goal {
                    Goal::Switch(switch) => switch.downloaded.snapshot.clone(),
                    _ => snapshot,
                };
                result.map(|()| stored).map_err(StopReason::from)
            }
            StateOutcome::Recovered(Some(snapshot), events) => {
                node.events.tracker_mut().store_emitted(&events);
                Ok(Arc::new(snapshot))
            }
            StateOutcome::Recovered(None, _) => failure(
                "failed to restore the state from the snapshot that starts the recovered generation",
            ),
        };
        match restored {
            Ok(snapshot) => {
                if matches!(self.goal, Goal::Rejoin(_)) {
                    erase_copy(&mut node.ctx);
                }
                let point = node.events.tracker_mut().request_sync();
                self.stage = ReplacementStage::Persist(point, snapshot, replica);
                Ok(None)
            }
            Err(reason) => {
                // The driver learns from the state whether the application has panicked.
                self.former.applier.replica_mut().take_back(replica);
                Err(reason)
            }
        }
    }

    /// Starts the stage whose predecessor has finished. After the last one, returns the node's
    /// member in the next generation, and whether that member may continue.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
    ) -> Option<(Box<GroupMember>, Result<(), StopReason>)> {
        match std::mem::replace(&mut self.stage, ReplacementStage::Running) {
            ReplacementStage::BackUp(replica) if node.ctx.has_backups() => {
                let work = match &self.goal {
                    Goal::Switch(switch) => StateWork::Restore(switch.in_memory.clone()),
                    Goal::Recover(start) => StateWork::Recover(start.clone()),
                    Goal::Rejoin(_) | Goal::Reset(_) => unreachable!("the goal captures no state"),
                };
                let job = work.into_job(replica, false);
                node.ctx.start_job(JobPurpose::ReplaceState, job);
            }
            ReplacementStage::Persist(point, snapshot, replica)
                if may_replace_snapshot(&node.ctx, node.events.tracker(), point)
                    && can_store(&node.ctx, &snapshot)
                    && SnapshotTurn::of(&node.ctx)
                        .permits(TurnRequest::local(snapshot.manifest.position.index)) =>
            {
                let mut member = self.enter(now, node, &snapshot, *replica);
                let result = member.record_events(node);
                self.report(now, node, &mut member);
                return Some((member, result));
            }
            stage => self.stage = stage,
        }
        None
    }

    /// Starts a new incarnation in the generation of `snapshot`, which is all that the node stores
    /// afterwards.
    fn enter(
        &self,
        now: Instant,
        node: &mut LocalNode,
        snapshot: &Snapshot,
        replica: Replica,
    ) -> Box<GroupMember> {
        let manifest = &snapshot.manifest;
        let ctx = &mut node.ctx;
        if self.former.raft.leader().is_some() {
            ctx.event(Event::Leader(Term::ZERO, None));
        }
        stage_snapshot(ctx, snapshot);
        // The hard state must be a part of this write, which discards the log.
        ctx.disk.snapshot(manifest, true, &mut ctx.outputs);
        let incarnation = match &self.goal {
            Goal::Recover(start) => start.creator.incarnation,
            Goal::Switch(_) | Goal::Rejoin(_) => ctx.next_incarnation(),
            Goal::Reset(_) => unreachable!("a reset enters no generation"),
        };
        node.begin_incarnation(now, incarnation);
        let ctx = &mut node.ctx;
        // The creator votes for itself in a term that no other member knows yet.
        let vote = matches!(self.goal, Goal::Recover(_)).then(|| ctx.me());
        ctx.persist(|hard| {
            hard.term = manifest.position.term;
            hard.vote = vote;
            hard.is_suspended = false;
            if let Goal::Switch(switch) = &self.goal
                && let SwitchReason::Sealed(seal) = switch.target.reason
            {
                hard.record_seal(seal);
            }
        });
        ctx.set_generation(manifest.generation);
        let raft = Raft::new(ctx, now, Log::after(manifest));
        GroupMember::new(
            now,
            node,
            manifest.generation,
            raft,
            replica,
            Some(snapshot),
        )
    }

    /// Ends the requests of the former member, and reports the new state.
    fn report(&mut self, now: Instant, node: &mut LocalNode, member: &mut GroupMember) {
        let into = member.generation;
        let former = self.former.replica();
        let parent = Version {
            generation: self.former.generation,
            index: former.applied().index,
        };
        let owner = node.session_owner();
        let state = self.captured.take();
        let (ancestor, reason) = match &self.goal {
            Goal::Switch(switch) => (switch.ancestor, Some(switch.target.reason)),
            Goal::Recover(start) => (Some(start.ancestor), None),
            Goal::Rejoin(snapshot) => {
                node.calls.client_mut().continue_as(owner);
                node.calls.complete(&mut node.ctx);
                node.ctx
                    .event(Event::Restored(snapshot.manifest.position.index));
                return node.report_voting(member.raft.is_voter());
            }
            Goal::Reset(_) => unreachable!("a reset enters no generation"),
        };
        let event = if let Some(ancestor) = ancestor {
            node.calls.client_mut().continue_as(owner);
            node.calls.complete(&mut node.ctx);
            Event::Recovered(Box::new(Recovery {
                parent,
                generation: into,
                at: ancestor.at,
                is_proved: ancestor.promise_digest.is_some(),
                state,
            }))
        } else {
            node.calls
                .client_mut()
                .discard(owner, parent.generation, into);
            node.calls.complete(&mut node.ctx);
            node.reads
                .fail_all(ReadError::Discarded, &mut node.ctx.outputs);
            let commands = former.commands();
            Event::Discarded(Box::new(Discarded {
                version: parent,
                into,
                commands,
                total_commands: match reason {
                    Some(SwitchReason::Sealed(seal)) => seal.commands.max(commands),
                    _ => commands,
                },
                state: state.unwrap_or_default(),
            }))
        };
        node.ctx.event(event);
        node.ctx.event(Event::Joined(into));
        if let Goal::Recover(start) = &self.goal {
            // A forced recovery needs no confirmation, because the operator has asserted (directly
            // or through `recover_after`) that the other members have failed.
            let is_automatic = start.ancestor.promise_digest.is_some();
            let confirmation = if is_automatic && !mutant!(node.ctx.config, RecoveryUnconfirmed) {
                GenerationConfirmation::AwaitedForRecovery
            } else {
                GenerationConfirmation::Awaited
            };
            member.lead_as_creator(now, &mut node.ctx, confirmation);
        }
        node.report_voting(member.raft.is_voter());
    }
}
