//! The stages in which a member replaces its state.
//!
//! The member starts a stage only after the previous one has finished, so its driver never has to
//! delay a write.
//!
//! | Goal | Stages after the download |
//! | --- | --- |
//! | Install a snapshot of the member's generation | copy events, persist, restore |
//! | Switch to another generation | copy events, capture, back up, restore, persist |
//! | Recover from the loss of a quorum | capture, back up, restore, persist |
//! | Leave a deleted generation | restore |
//!
//! An installation stores the snapshot before it restores the state, as etcd does. The snapshot is
//! committed, and the member can then acknowledge further entries while the restore is deferred.
//!
//! The other goals end the member's incarnation. From the capture on, the member drops the messages
//! of its peers, which retry them. It must not vote or acknowledge entries in a generation that it
//! has decided to leave, because the decision depends on its log and its promises at that time.

use std::sync::Arc;

use bytes::Bytes;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::jobs::JobPurpose;
use crate::events::{EventHistory, SyncPoint};
use crate::generations::merging::SwitchTarget;
use crate::group::jobs::{Capture, StateOutcome, StateWork};
use crate::replica::{RecoveryStart, Replica, SnapshotHeader};
use crate::snapshots::EventFetch;
use crate::{
    Ancestor, Computation, Entry, Event, Index, InstallError, Job, Position, RestoreError,
    Snapshot, StopReason,
};

/// A snapshot from another member, whose chunks match its manifest.
pub(super) struct DownloadedSnapshot {
    pub(super) snapshot: Arc<Snapshot>,
    pub(super) header: SnapshotHeader,
}

impl DownloadedSnapshot {
    pub(super) fn position(&self) -> Position {
        self.snapshot.manifest.position
    }

    pub(super) fn history(&self) -> EventHistory {
        EventHistory {
            generation: Some(self.snapshot.manifest.generation),
            lineage: self.header.lineage.clone(),
            first: self.header.first_event,
            retention: self.header.limits.retention,
        }
    }
}

/// A replacement of the state that is in progress.
pub(super) struct Transition {
    goal: Goal,
    stage: Stage,
    /// The captured state, if the application must be told about it.
    captured: Option<Vec<Bytes>>,
}

pub(super) enum Goal {
    Install(Box<DownloadedSnapshot>),
    /// Holds the record of this generation, if the target was recovered from it.
    Switch(Box<(SwitchTarget, DownloadedSnapshot, Option<Ancestor>)>),
    Recover(Box<RecoveryStart>),
    Reset(Vec<Bytes>),
}

enum Stage {
    /// The member fetches the events of the snapshot.
    CopyEvents,
    /// A job encodes the old state, and applies the rest of the log.
    Capture,
    /// The backups of the old state are being written.
    BackUp(Box<Replica>),
    /// A job replaces the state.
    Restore,
    /// The snapshot is written once its events are durable. The replica is `None` if the state is
    /// restored afterwards.
    Persist(SyncPoint, Arc<Snapshot>, Option<Box<Replica>>),
}

impl Transition {
    /// Returns the snapshot that the member has downloaded for this transition.
    pub(super) fn downloaded(&self) -> Option<&DownloadedSnapshot> {
        match &self.goal {
            Goal::Install(downloaded) => Some(downloaded),
            Goal::Switch(switch) => Some(&switch.1),
            Goal::Recover(_) | Goal::Reset(_) => None,
        }
    }

    pub(super) fn switch_target(&self) -> Option<&SwitchTarget> {
        match &self.goal {
            Goal::Switch(switch) => Some(&switch.0),
            _ => None,
        }
    }
}

impl GroupMachine {
    /// Returns whether the member has decided to leave its generation, and waits for the jobs that
    /// replace its state.
    pub(super) fn is_replacing_state(&self) -> bool {
        self.transition.as_ref().is_some_and(|transition| {
            !matches!(transition.goal, Goal::Install(_))
                && !matches!(transition.stage, Stage::CopyEvents)
        })
    }

    /// Returns whether the member votes and replicates. A member that is replacing its state would
    /// discard the votes and entries that it acknowledged in the meantime.
    pub(super) fn participates(&self) -> bool {
        !self.is_replacing_state() || mutant!(self.group.config, ParticipatesWhileReplacing)
    }

    /// Returns whether the member has downloaded a snapshot of another generation.
    pub(super) fn is_switching(&self) -> bool {
        let transition = self.transition.as_ref();
        transition.and_then(Transition::switch_target).is_some()
    }

    /// Returns whether the state waits for a downloaded snapshot of the member's generation.
    pub(super) fn is_installing(&self) -> bool {
        let goal = self.transition.as_ref().map(|transition| &transition.goal);
        matches!(goal, Some(Goal::Install(_))) || self.unrestored.is_some()
    }

    /// Decodes the header of a downloaded snapshot. Stops the member if it cannot use the snapshot.
    pub(super) fn check_download(&mut self, snapshot: Snapshot) -> Option<DownloadedSnapshot> {
        let own = self.group.capabilities;
        let header = SnapshotHeader::of(&snapshot).and_then(|header| {
            match header.rules.difference(own.machine, own.supported_release) {
                Some(difference) => Err(RestoreError(difference.to_string()).into()),
                None => Ok(header),
            }
        });
        let header = header.map_err(|error| self.group.stop(error.into())).ok()?;
        let snapshot = Arc::new(snapshot);
        Some(DownloadedSnapshot { snapshot, header })
    }

    /// Starts a transition. It replaces any transition that the member may still abandon.
    pub(super) fn begin_transition(&mut self, now: Instant, goal: Goal) {
        debug_assert!(!self.is_replacing_state());
        let stage = match goal {
            Goal::Install(_) | Goal::Switch(_) => Stage::CopyEvents,
            Goal::Recover(_) => Stage::Capture,
            Goal::Reset(_) => Stage::Restore,
        };
        self.transition = Some(Transition {
            goal,
            stage,
            captured: None,
        });
        self.update_event_target();
        self.advance_transition(now);
    }

    /// Starts the stages whose predecessors have finished.
    pub(super) fn advance_transition(&mut self, now: Instant) {
        if self.transition.is_none() {
            return;
        }
        if !self.is_replacing_state() {
            self.fetch_events(now);
        }
        let is_wanted = self.is_replacing_state() || self.is_transition_wanted(now);
        let Some(mut transition) = self.transition.take().filter(|_| is_wanted) else {
            return self.update_event_target();
        };
        if matches!(transition.stage, Stage::CopyEvents) && self.has_copied_events() {
            if let Goal::Install(downloaded) = &transition.goal {
                let snapshot = downloaded.snapshot.clone();
                transition.stage = Stage::Persist(self.events.request_sync(), snapshot, None);
            } else if !self.replica.is_lent() && self.unrestored.is_none() {
                transition.stage = Stage::Capture;
            }
        }
        transition.stage = match transition.stage {
            Stage::BackUp(replica) if self.has_backups() => {
                self.start_restore(&transition.goal, replica);
                Stage::Restore
            }
            Stage::Persist(point, snapshot, replica) if self.may_replace_snapshot(point) => {
                if let Some(replica) = replica {
                    let left = (transition.goal, transition.captured);
                    self.change_generation(now, left, &snapshot, replica);
                } else if let Goal::Install(downloaded) = transition.goal {
                    self.install(now, *downloaded);
                }
                return;
            }
            stage => stage,
        };
        self.transition = Some(transition);
    }

    /// Returns whether the member still needs the snapshot that it has downloaded.
    fn is_transition_wanted(&self, now: Instant) -> bool {
        let group = &self.group;
        match self.transition.as_ref().map(|transition| &transition.goal) {
            Some(Goal::Install(downloaded)) => {
                let generation = downloaded.snapshot.manifest.generation;
                // An older snapshot would undo entries that are already committed locally.
                let is_newer = downloaded.position().index > group.raft.commit()
                    || self.is_refresh(downloaded.position().index)
                    || mutant!(group.config, SnapshotOverNewerLog);
                // After its promise, the member must not accept further entries of this generation.
                group.raft.generation() == Some(generation)
                    && is_newer
                    && !group.recovering.has_promised()
            }
            Some(Goal::Switch(switch)) => group.is_valid_switch_target(now, &switch.0),
            _ => true,
        }
    }

    /// Abandons a snapshot beyond the leader's `commit` index if no source has its events.
    ///
    /// The member that sent the snapshot is then disconnected. The leader emits those events only
    /// after it has committed their entries, for which it may need this member to catch up.
    pub(super) fn abandon_stalled_install(&mut self, commit: Index) {
        let is_ahead = |transition: &mut Transition| match &transition.goal {
            Goal::Install(downloaded) => downloaded.position().index > commit,
            _ => false,
        };
        let fetch = self.event_fetch.as_ref();
        if fetch.is_some_and(EventFetch::is_stalled) && self.transition.take_if(is_ahead).is_some()
        {
            self.update_event_target();
        }
    }

    /// Serves the local requests of a member that is replacing its state.
    pub(super) fn wait_for_stage(&mut self, now: Instant) {
        let retry = self.group.config.query_timeout;
        self.reads
            .outgoing(now, None, self.group.raft.term(), retry);
        self.reads.expire(now, &mut self.group.ctx.outputs);
        self.complete_calls();
        self.end_transfer(now);
        self.write_events();
        self.group.ctx.disk.flush(&mut self.group.ctx.outputs);
        // Leaving earlier could remove the only copy of the state that the member is recovering.
        if self.group.departure.due_at().is_some_and(|at| at <= now) {
            self.advance_departure(now);
        }
    }

    // ---- Installation ----

    /// Replaces the log up to the snapshot's index with the snapshot, whose state a job restores.
    fn install(&mut self, now: Instant, downloaded: DownloadedSnapshot) {
        let DownloadedSnapshot { snapshot, header } = &downloaded;
        let group = &mut self.group;
        // A passive member compacts its log only once the snapshot is durable.
        let is_refresh = group.is_passive && downloaded.position().index <= group.raft.commit();
        let keeps_log = is_refresh || group.raft.install(&mut group.ctx, now, &snapshot.manifest);
        // The member must know of a seal in the compacted entries before it could lead.
        group.rules = Some(header.rules);
        let progress = (snapshot.manifest.position.index, header.commands);
        group.record_applied(now, &header.conflict_state, progress);
        self.save_snapshot(now, snapshot, !keeps_log);
        self.unrestored = Some(downloaded);
    }

    /// Completes an installation, after the replica has restored `snapshot` with `result`.
    pub(super) fn restored(
        &mut self,
        now: Instant,
        snapshot: &Arc<Snapshot>,
        result: Result<(), InstallError>,
    ) {
        if let Err(error) = result {
            return self.group.stop(error.into());
        }
        // The member may have installed a newer snapshot in the meantime.
        self.unrestored
            .take_if(|installed| Arc::ptr_eq(&installed.snapshot, snapshot));
        self.record_restored(snapshot);
        self.update_event_target();
        let manifest = &snapshot.manifest;
        self.group.event(Event::Restored(manifest.position.index));
        let sessions = self.replica.sessions();
        self.client.restored(now, manifest.generation, sessions);
        self.complete_calls();
    }

    // ---- Generation changes ----

    /// Returns the work with which the transition takes the state.
    pub(super) fn first_work_of_transition(&mut self) -> Option<StateWork> {
        let is_durable = self.group.ctx.disk.is_persistent();
        let (reports_state, applies_rest, backs_up) = match &self.transition.as_ref()?.goal {
            Goal::Install(_) => return None,
            Goal::Reset(initial) => return Some(StateWork::Reset(initial.clone())),
            // A recovery includes the entries above the commit index, because they may have been
            // acknowledged.
            Goal::Recover(_) => (false, true, false),
            // So does a backup. A member that has restarted and has no leader does not know which
            // of its entries are committed.
            Goal::Switch(switch) => (
                !switch
                    .2
                    .is_some_and(|ancestor| self.is_included_in(&ancestor)),
                is_durable && !mutant!(self.group.config, BackupLacksUnappliedEntries),
                is_durable,
            ),
        };
        let (raft, own) = (&self.group.raft, self.group.capabilities);
        let indexes = self.replica.applied().index.next().0..=raft.last().index.0;
        let entries = indexes.map_while(|index| raft.log().entry(Index(index)));
        let entries: Vec<Entry> = entries.filter(|_| applies_rest).cloned().collect();
        if let Some(difference) = entries.iter().find_map(|entry| own.difference_from(entry)) {
            self.group.stop(StopReason::Differs(difference));
            self.is_turn_open = true;
            return None;
        }
        Some(StateWork::Capture(Capture {
            reports_state,
            entries,
            backs_up,
        }))
    }

    fn start_restore(&mut self, goal: &Goal, replica: Box<Replica>) {
        let work = match goal {
            Goal::Switch(switch) => StateWork::Restore(switch.1.snapshot.clone()),
            Goal::Recover(start) => StateWork::Recover(start.clone()),
            Goal::Install(_) | Goal::Reset(_) => unreachable!("the goal captures no state"),
        };
        let computation = Computation::on_state(replica, work, false);
        self.start_job(JobPurpose::Compute, Job::Compute(computation));
    }

    /// Handles the result of a job that belongs to the transition. The member's own replica does
    /// not take the state back yet, because the state includes entries that are not committed.
    pub(super) fn stage_finished(
        &mut self,
        now: Instant,
        mut replica: Box<Replica>,
        outcome: StateOutcome,
    ) {
        let failure = |reason: &str| Err(StopReason::Snapshot(reason.to_owned()));
        let restored = match outcome {
            StateOutcome::Applied(_) => unreachable!("a transition applies entries in a capture"),
            StateOutcome::Captured {
                state,
                lacks_backup: false,
            } => {
                self.write_backups(replica.take_replaced());
                if let Some(transition) = &mut self.transition {
                    transition.captured = state;
                    transition.stage = Stage::BackUp(replica);
                }
                return;
            }
            StateOutcome::Reset(is_reset) => {
                self.replica.take_back(replica);
                self.transition = None;
                return self.leave_deleted(now, is_reset);
            }
            StateOutcome::Captured { .. } => {
                failure("the local state cannot be backed up before another generation replaces it")
            }
            StateOutcome::Restored(snapshot, result) => {
                result.map(|()| snapshot).map_err(StopReason::from)
            }
            StateOutcome::Recovered(Some(snapshot)) => Ok(Arc::new(snapshot)),
            StateOutcome::Recovered(None) => failure(
                "failed to restore the state from the snapshot that starts the recovered generation",
            ),
        };
        match (restored, &mut self.transition) {
            (Ok(snapshot), Some(transition)) => {
                self.events.store_emitted(&replica.effects().take_batches());
                let point = self.events.request_sync();
                transition.stage = Stage::Persist(point, snapshot, Some(replica));
            }
            (Ok(_), None) => debug_assert!(false, "a job has finished without its transition"),
            (Err(reason), _) => {
                // The driver learns from the state whether the application has panicked.
                self.replica.take_back(replica);
                self.group.stop(reason);
            }
        }
    }

    /// Enters the generation of `snapshot`, from which `replica` has been restored.
    fn change_generation(
        &mut self,
        now: Instant,
        (goal, captured): (Goal, Option<Vec<Bytes>>),
        snapshot: &Arc<Snapshot>,
        replica: Box<Replica>,
    ) {
        let left = (self.replica.applied().index, self.replica.commands());
        self.replica.take_back(replica);
        match goal {
            Goal::Switch(switch) => {
                let (target, _, ancestor) = *switch;
                self.finish_switch(now, (target, ancestor), snapshot, left, captured);
            }
            Goal::Recover(start) => self.finish_recovery(now, &start, snapshot, left.0),
            Goal::Install(_) | Goal::Reset(_) => unreachable!("the goal enters no generation"),
        }
    }
}
