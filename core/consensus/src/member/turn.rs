//! The order in which a member processes the effects of its inputs.

use std::sync::Arc;

use smalti_base::mutant;
use smalti_base::time::{Instant, WallTime};

use super::downloads::PendingSnapshot;
use super::event_order::needs_snapshot_point;
use super::requests::UNCOMMITTED_MAX;
use super::{Exit, Goal, GroupMember, repair, rules, scope};
use crate::context::{Context, JobPurpose};
use crate::driver::{Event, Job, StopReason};
use crate::entries::{Ancestor, Genesis, Payload, Retention};
use crate::generations::RecoveryDecision;
use crate::ids::{Index, Member, Position};
use crate::limits::{DiskLevel, LIMIT_MIN, TurnRequest};
use crate::messages::Intent;
use crate::node::{LocalNode, record_deletions, storable_count};
use crate::replica::{DownloadedSnapshot, FinishedWork, RecoveryStart, StateOutcome};
use crate::snapshots::{
    CatchUp, CatchUpOutput, DownloadRoom, EventFetch, Gap, SnapshotTurn, can_store,
    download_buffer_len, may_replace_snapshot,
};
use crate::storage::{InstallError, Manifest, Snapshot};

impl GroupMember {
    /// Performs the first part of a turn, which changes the log. The node then sends its hellos.
    pub(crate) fn advance_log(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), Exit> {
        if let Some(pending) = self.downloads.take_pending() {
            self.advance_pending(now, node, pending)?;
        }
        self.advance_generation(now, node)?;
        self.advance_downloads(now, node)?;
        self.announce_space(now, node);
        loop {
            self.commit_and_apply(now, node)?;
            self.request_read_indexes(now, node);
            let last = self.raft.last();
            if self.accepts_commands(node) {
                let is_wanted = needs_snapshot_point(node, &self.raft, self.replica().effects());
                self.snapshots.request_point(
                    now,
                    &mut node.ctx,
                    &mut self.raft,
                    &self.applier,
                    is_wanted,
                );
            }
            self.tick(now, node);
            self.submit_deletion(now, node);
            self.report_missing_events(node);
            let are_pinned = self.stale.pins_voters(&node.ctx, self.confirmation);
            self.raft.pin_voters(are_pinned);
            self.raft.review_voters(&mut node.ctx, now);
            if (self.confirmation).is_due(now, &node.ctx, &self.raft, self.applied()) {
                self.raft.append_own(&mut node.ctx, Payload::Confirmed);
            }
            // If a configuration change leaves a single voter, no append response arrives to
            // trigger the commit. Repeat until no entry is appended.
            if self.raft.last() == last {
                break;
            }
        }
        self.failed_voters.update(&node.ctx, &self.raft);
        Ok(())
    }

    /// Performs the second part of a turn, which replicates, reads and compacts the log.
    pub(crate) fn use_log(&mut self, now: Instant, node: &mut LocalNode) {
        self.raft.release_early_reads();
        let may_quiesce = self.may_quiesce(node);
        self.raft.replicate(&mut node.ctx, now, may_quiesce);
        if !node.is_searching() {
            self.raft.confirm_reads(&mut node.ctx);
        }
        self.complete_reads(node);
        node.reads.expire(now, &mut node.ctx.outputs);

        let ctx = &mut node.ctx;
        let events = node.events.tracker_mut();
        self.snapshots
            .advance(now, ctx, &self.raft, &mut self.applier, events);
        self.snapshots
            .compact(now, ctx, &mut self.raft, self.applier.replica());

        if node.ctx.hard_state().is_suspended
            && self.has_current_log(node)
            && repair::is_replaced(&node.ctx, &self.raft)
        {
            node.ctx.end_suspension();
        }
        self.repairs.start_verification(&mut node.ctx, &self.raft);
        // The log has one half of the memory budget, and the state the other.
        let bytes = (node.ctx.limits.cache_bytes / 2).max(LIMIT_MIN);
        self.applier.replica_mut().set_cache_limit(bytes);
        // A switch can be undone until it is durable, and the old events are needed in that case.
        // A passive member does not know the lineage of its newest events.
        if self.downloads.pending().is_none()
            && node.ctx.is_generation_stored()
            && !node.ctx.is_passive
            && self.has_current_log(node)
        {
            node.events.tracker_mut().set_foreign_aside();
        }
    }

    /// Sends the new digests of the replica to the peers, and compares them with theirs.
    pub(crate) fn compare_digests(&mut self, node: &mut LocalNode) -> Result<(), StopReason> {
        let replica = self.applier.replica();
        self.digests
            .announce(&mut node.ctx, &self.raft, replica, node.events.tracker())
    }

    /// Returns whether the leader has no work outside Raft that prevents quiescence.
    fn may_quiesce(&self, node: &LocalNode) -> bool {
        self.accepts_commands(node)
            && (self.replica().applied().index == self.raft.commit() || node.ctx.is_passive)
            && node.ctx.profile.intent.stays()
    }

    // ---- Generations ----

    /// Performs the pending steps of a recovery or a switch.
    fn advance_generation(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), Exit> {
        let applied = self.applier.applied();
        node.search
            .advance(now, &node.ctx, &self.raft, applied.status);
        if let Some(decision) = self.recovery.take_decision() {
            return self.begin_recovery(node, decision);
        }
        if self.recovery.has_promised() {
            // After its promise, the member must not accept further entries of this generation.
            self.downloads.stop_catch_up();
        }
        let scope = &scope!(self, now, node);
        if self
            .stale
            .update(scope, &mut self.recovery, self.confirmation)
        {
            // A request that overtakes this member's first hello is dropped.
            self.send_due_hellos(now, node);
            self.merging.request_summaries(now, &mut node.ctx);
        }
        if self.downloads.is_switching() || node.keeps_generation() {
            return Ok(());
        }
        let is_canonical = self.replica().is_canonical();
        self.switch.select_target(
            &scope!(self, now, node),
            &mut self.merging,
            &self.recovery,
            &self.stale,
            is_canonical,
        );
        while let Some((peer, message)) = self.switch.poll_message() {
            // The source drops a request that overtakes this member's first hello. A hello waits
            // for the pending writes, so the request must wait for them too.
            self.send_due_hellos(now, node);
            node.ctx.send_durably(peer, message);
        }
        match self
            .switch
            .poll_snapshot(now, node, self.generation, &mut self.merging)?
        {
            Some(switch) => {
                self.begin_pending(now, node, PendingSnapshot::Switch(Box::new(switch)))
            }
            None => Ok(()),
        }
    }

    /// Starts to create a generation that continues from this member's entire log. Its only voter
    /// is this node, in a new incarnation.
    fn begin_recovery(&self, node: &mut LocalNode, decision: RecoveryDecision) -> Result<(), Exit> {
        let ctx = &mut node.ctx;
        let raft = &self.raft;
        // Safety: a deletion above the commit index may have been acknowledged, like any command.
        if self.has_deletion(raft.commit(), raft.last().index)
            && !mutant!(ctx.config, DeletionLostInRecovery)
        {
            record_deletions(ctx, &self.own_deletion(ctx));
            return Ok(());
        }
        let nonce = ctx.nonce();
        let creator = Member {
            peer: ctx.me().peer,
            incarnation: ctx.next_incarnation(),
        };
        let genesis = Genesis {
            retention: Retention::default(),
            group: node.group,
            nonce,
            rules: rules::recovery_rules(ctx, self.applied()),
            creator,
            parent: Some(self.generation),
            // A recovered generation starts from a snapshot, which holds its epoch and age.
            epoch: 0,
            created_at: WallTime::default(),
        };
        // Safety: a deletion names only the origin, and must also end the copies of members that
        // have missed this recovery.
        let mut generation = genesis.generation();
        if !mutant!(ctx.config, OriginNotInherited) {
            generation = generation.with_origin(self.generation.origin());
        }
        Err(Exit::Replace(Goal::Recover(Box::new(RecoveryStart {
            creator,
            generation,
            // Start above every known position of the ancestor, so that terms and indexes only
            // increase.
            position: Position {
                term: raft.term().next(),
                index: raft.last().index.next(),
            },
            ancestor: Ancestor {
                generation: self.generation,
                at: raft.last(),
                promise_digest: decision.promise_digest,
            },
            by_operator: decision.by_operator,
        }))))
    }

    /// Reacts to the status of the generation according to the applied log.
    pub(super) fn observe_status(&mut self, now: Instant, node: &mut LocalNode) {
        self.merging.observe(&mut scope!(self, now, node));
    }

    // ---- Downloads ----

    /// Stores the entries and snapshots that were fetched, and sends the next requests.
    fn advance_downloads(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), Exit> {
        if self.raft.is_leader() {
            // A leader has all committed entries.
            self.downloads.stop_catch_up();
        }
        // Apply backpressure, so that a stalled disk does not cause entries to fill the memory.
        let is_disk_behind =
            self.raft.last().index.0 - node.ctx.disk.durable_last().0 >= UNCOMMITTED_MAX;
        while !is_disk_behind
            && !self.applier.is_backlogged(&node.ctx)
            && let Some(fetched) = self.downloads.catch_up_mut().and_then(CatchUp::poll_output)
        {
            match fetched {
                CatchUpOutput::Entries(it) if self.refuse(node, &it) => {
                    self.downloads.stop_catch_up();
                }
                CatchUpOutput::Entries(mut it) => {
                    let rest = it.split_off(storable_count(&node.ctx, &self.raft, &it));
                    if let Some(catch_up) = self.downloads.catch_up_mut() {
                        catch_up.postpone(rest);
                    }
                    if it.is_empty() {
                        break;
                    }
                    self.raft.append_committed(&mut node.ctx, now, it);
                }
                CatchUpOutput::Snapshot(snapshot) => self.begin_install(now, node, snapshot)?,
            }
        }
        if self.downloads.may_refresh(now) && self.wants_snapshot(&node.ctx) {
            self.start_refresh(now, node);
        }
        if let Some(snapshot) = self.downloads.poll_refresh(&mut node.ctx) {
            self.begin_install(now, node, snapshot)?;
        }
        self.limit_downloads(now, &node.ctx);
        self.write_download(&mut node.ctx);
        self.downloads.send_requests(&mut node.ctx, &mut self.raft);
        Ok(())
    }

    /// Passes the free space and the turn to the downloads.
    pub(crate) fn limit_downloads(&mut self, now: Instant, ctx: &Context) {
        if self.active_downloads().next().is_some() && !mutant!(ctx.config, DownloadSpaceUnchecked)
        {
            let room = self.download_room(ctx);
            // A refresh needs the log, and a switch needs the stored state until its backup exists.
            let is_catch_up =
                self.downloads.catch_up().is_some() && self.switch.download().is_none();
            let may_erase = room.may_erase && is_catch_up;
            self.active_downloads()
                .for_each(|download| download.set_room(now, DownloadRoom { may_erase, ..room }));
        }
    }

    fn download_room(&self, ctx: &Context) -> DownloadRoom {
        self.snapshots.download_room(ctx, &self.raft, &self.applier)
    }

    /// Returns the download in this generation, and that of a switch.
    pub(super) fn active_downloads(&mut self) -> impl Iterator<Item = &mut CatchUp> {
        let own = self.downloads.active_mut();
        own.into_iter().chain(self.switch.download_mut())
    }

    /// Moves the next downloaded chunks from memory to the store.
    fn write_download(&mut self, ctx: &mut Context) {
        if ctx.jobs.is_running(JobPurpose::WriteDownload) {
            return;
        }
        let Some(part) = self.active_downloads().find_map(|it| it.unwritten_part()) else {
            return;
        };
        ctx.start_job(JobPurpose::WriteDownload, Job::WriteDownload(part));
    }

    /// Returns whether this member needs another member's snapshot, although it has the entries.
    /// The snapshot replaces a damaged one, or lets a passive member compact its log.
    pub(super) fn wants_snapshot(&self, ctx: &Context) -> bool {
        if !ctx.is_passive || self.applier.unrestored().is_some() {
            return self.applier.damage().is_some();
        }
        let commit = self.raft.commit();
        let is_repairing = self.snapshots.is_repairing();
        let is_long = self.applier.backlog() >= self.snapshots.distance(ctx)
            || commit.0.saturating_sub(self.applied().index.0) >= ctx.config.snapshot_interval;
        let has_grown = is_long && self.downloads.has_grown_since_refresh(commit);
        (is_repairing || self.applier.is_backlogged(ctx) || has_grown)
            && (is_repairing || ctx.members().any(|(_, peer)| !peer.is_standby))
            && ctx.limits.disk.level != DiskLevel::Exhausted
    }

    /// Returns whether this member installs snapshots at or below its commit index, because it
    /// cannot take one itself.
    pub(super) const fn refreshes(&self, ctx: &Context) -> bool {
        ctx.is_passive || self.applier.damage().is_some()
    }

    /// Returns the members that may have a newer snapshot. A passive member never takes one.
    pub(super) fn refresh_sources(&self, node: &LocalNode) -> Vec<(Member, Index)> {
        let is_used = |member| node.ctx.peer(member).is_some_and(|it| !it.is_standby);
        let sources = self.sources(node);
        let usable = sources
            .iter()
            .filter(|(member, _)| is_used(member) || self.snapshots.is_repairing());
        usable.copied().collect()
    }

    fn start_refresh(&mut self, now: Instant, node: &LocalNode) {
        // A damaged snapshot can be replaced by another member's snapshot at the same index.
        let stored = self.applied().index.0;
        let have = Index(stored.saturating_sub(self.snapshots.is_repairing().into()));
        let gap = Gap {
            generation: self.generation,
            have,
            target: have.next(),
            is_canonical: false,
            buffer_len: download_buffer_len(&node.ctx),
        };
        let config = &node.ctx.config;
        let sources = self.refresh_sources(node);
        let leader = self.leader_peer().unwrap_or(node.ctx.me().peer);
        let download = CatchUp::of_snapshot(now, config, &gap, &sources, leader);
        self.downloads
            .start_refresh(now, config, self.raft.commit(), download);
    }

    // ---- Downloaded snapshots ----

    fn begin_install(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        snapshot: Snapshot,
    ) -> Result<(), Exit> {
        let downloaded =
            DownloadedSnapshot::check(snapshot, node.ctx.capabilities).map_err(StopReason::from)?;
        let pending = PendingSnapshot::Install(Box::new(downloaded), None);
        self.begin_pending(now, node, pending)
    }

    /// Starts to copy the events of `pending`, which replaces any other pending snapshot.
    fn begin_pending(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        pending: PendingSnapshot,
    ) -> Result<(), Exit> {
        self.downloads.take_pending();
        self.downloads.reset_stall();
        node.events.set_target(Some(pending.downloaded().history()));
        // The snapshot itself may fit only after this has freed some space.
        node.events.trim_if_exhausted(&node.ctx);
        self.advance_pending(now, node, pending)
    }

    /// Uses `pending` if its events have been copied, and otherwise holds it for the next turn.
    fn advance_pending(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        pending: PendingSnapshot,
    ) -> Result<(), Exit> {
        node.fetch_events(now, self.raft.leader());
        let is_wanted = match &pending {
            PendingSnapshot::Install(it, _) => {
                let Manifest { position, len, .. } = it.snapshot.manifest;
                // Liveness: a full member copies no events. Only a newer snapshot can tell it that
                // the group no longer retains them, or those that fill its disk.
                let is_blocked = node.ctx.limits.disk.level == DiskLevel::Exhausted
                    && !node.events.has_copied(&node.ctx.config);
                !self.downloads.has_stalled(now, is_blocked)
                    && self.wants_install(node, position.index)
                    && (can_store(&node.ctx, &it.snapshot)
                        || (position.index > self.raft.commit()
                            && it.snapshot.chunks.iter().all(|it| it.in_memory().is_some())
                            && self.download_room(&node.ctx).fits_after_erasure(len)))
            }
            PendingSnapshot::Switch(it) => {
                it.target
                    .is_valid(&scope!(self, now, node), &self.recovery, &self.stale)
            }
        };
        if !is_wanted {
            self.update_event_target(node);
            return Ok(());
        }
        let has_events = node.events.has_copied(&node.ctx.config);
        match pending {
            PendingSnapshot::Install(downloaded, _)
                if !can_store(&node.ctx, &downloaded.snapshot) =>
            {
                // Safety: a quorum may depend on this member's vote and its acknowledged entries
                // until a committed configuration has removed it.
                let is_removed = self.raft.is_cleared(&node.ctx, Intent::Leaving)
                    || mutant!(node.ctx.config, LastCopyDeleted);
                if has_events && is_removed {
                    return Err(Exit::Replace(Goal::Rejoin(downloaded.snapshot)));
                }
                self.downloads
                    .hold(PendingSnapshot::Install(downloaded, None));
            }
            PendingSnapshot::Install(downloaded, synced) => {
                let events = node.events.tracker_mut();
                let synced = synced.or_else(|| has_events.then(|| events.request_sync()));
                if synced.is_some_and(|point| may_replace_snapshot(&node.ctx, events, point))
                    && SnapshotTurn::of(&node.ctx)
                        .permits(TurnRequest::local(downloaded.position().index))
                {
                    self.install(now, node, *downloaded);
                } else {
                    self.downloads
                        .hold(PendingSnapshot::Install(downloaded, synced));
                }
            }
            PendingSnapshot::Switch(switch) if has_events && self.applier.can_leave() => {
                return Err(Exit::Replace(Goal::Switch(switch)));
            }
            PendingSnapshot::Switch(_) => self.downloads.hold(pending),
        }
        Ok(())
    }

    /// Returns whether the member still needs the downloaded snapshot at `index`.
    fn wants_install(&self, node: &LocalNode, index: Index) -> bool {
        let ctx = &node.ctx;
        // Safety: the log of a passive member is the only means to emit the snapshot's events
        // again, so it must remain unless the member can copy all of them.
        let has_failed = |fetch: &EventFetch| fetch.is_exhausted() || fetch.is_stalled();
        let lacks_events = node.events.pending_fetch().is_some_and(has_failed)
            && !mutant!(ctx.config, PassiveCompactsWithoutEvents);
        let is_refresh = self.refreshes(ctx) && self.snapshots.should_save(index) && !lacks_events;
        // An older snapshot would undo entries that are already committed locally.
        let is_newer = index > self.raft.commit() || mutant!(ctx.config, SnapshotOverNewerLog);
        // After its promise, the member must not accept further entries of this generation.
        (is_newer || is_refresh) && !self.recovery.has_promised()
    }

    /// Selects the history whose events are fetched, after the pending snapshots have changed.
    pub(super) fn update_event_target(&self, node: &mut LocalNode) {
        let pending = self.downloads.pending().map(PendingSnapshot::downloaded);
        let snapshot = pending.or(self.applier.unrestored());
        node.events
            .set_target(snapshot.map(DownloadedSnapshot::history));
    }

    /// Sets the flag with which acknowledgements tell the leader not to rely on this member's copy.
    pub(super) fn report_missing_events(&self, node: &mut LocalNode) {
        let ctx = &mut node.ctx;
        let is_incomplete = !node.events.tracker().is_complete() || self.is_repairing(ctx);
        ctx.profile.lacks_events = is_incomplete && !mutant!(ctx.config, MissingEventsNotReported);
    }

    /// Replaces the log up to the snapshot's index with the snapshot, whose state a job restores.
    ///
    /// The member stores the snapshot before it restores the state, as etcd does. The snapshot is
    /// committed, and the member can then acknowledge further entries while the restore waits.
    fn install(&mut self, now: Instant, node: &mut LocalNode, downloaded: DownloadedSnapshot) {
        let ctx = &mut node.ctx;
        let snapshot = Arc::clone(&downloaded.snapshot);
        // A passive member compacts its log only once the snapshot is durable.
        let is_refresh = self.refreshes(ctx) && downloaded.position().index <= self.raft.commit();
        let keeps_log = is_refresh || self.raft.install(ctx, now, &snapshot.manifest);
        self.snapshots
            .save_download(now, ctx, &snapshot, !keeps_log);
        self.applier.install(downloaded);
        self.observe_status(now, node);
    }

    // ---- Applying entries ----

    fn commit_and_apply(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), StopReason> {
        loop {
            self.raft.advance_commit(&node.ctx, now);
            self.apply(now, node)?;
            self.observe_status(now, node);
            if let Some(conflict) = self.merging.update_conflict(&scope!(self, now, node)) {
                Self::reject_requests(node, conflict);
            }
            self.submit_calls(now, node);
            // A single in-memory voter commits an entry as soon as it appends the entry.
            let before = self.raft.commit();
            self.raft.advance_commit(&node.ctx, now);
            if self.raft.commit() == before {
                return Ok(());
            }
        }
    }

    /// Applies the committed entries, or leaves them to a job.
    fn apply(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), StopReason> {
        self.applier.count_backlog(&self.raft);
        if node.ctx.is_passive {
            return Ok(());
        }
        let is_blocked = node.events.tracker().is_backlogged();
        // A backlogged leader accepts no commands, but its heartbeats prevent an election.
        if self.applier.is_backlogged(&node.ctx)
            && self.applier.is_stuck(now, &node.ctx.config, is_blocked)
        {
            self.raft.step_down(&mut node.ctx, now);
        }
        let before = self.replica().applied().index;
        let generation = self.generation;
        let mut report = |applied| {
            node.gateway.applied(generation, &applied);
            node.calls.client_mut().applied(now, generation, applied);
        };
        if let Err(difference) = self
            .applier
            .apply(&node.ctx, &self.raft, is_blocked, &mut report)
        {
            node.calls.complete(&mut node.ctx);
            return Err(StopReason::Differs(difference));
        }
        self.finish_applying(now, node, self.replica().applied().index > before)
    }

    fn finish_applying(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        has_advanced: bool,
    ) -> Result<(), StopReason> {
        node.ctx
            .write_backups(self.applier.replica_mut().take_replaced());
        // A caller that receives an outcome must find the events of its command.
        self.record_events(node)?;
        if has_advanced {
            self.applier.record_progress(now, &self.raft);
            let applied = self.replica().applied().index;
            node.ctx.event(Event::Committed(applied));
            node.report_voting(self.raft.is_voter());
        }
        node.calls.complete(&mut node.ctx);
        Ok(())
    }

    /// Queues and publishes the events of the applied entries.
    pub(crate) fn record_events(&self, node: &mut LocalNode) -> Result<(), StopReason> {
        node.events
            .record(&mut node.ctx, self.replica(), self.raft.log())
    }

    /// Lends the state to the next job that needs it. Returns whether there was such a job.
    pub(crate) fn start_state_job(&mut self, now: Instant, ctx: &mut Context) -> bool {
        self.applier.start_restore(now, ctx) || self.applier.start_apply(now, ctx, &self.raft)
    }

    /// Handles the result of a job that has applied entries or restored an installed snapshot.
    pub(crate) fn state_advanced(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        work: FinishedWork,
    ) -> Result<(), StopReason> {
        self.take_back_state(now, node, work)?;
        self.observe_status(now, node);
        Ok(())
    }

    /// Takes the state back from such a job, and reports the effects. Raft is not involved.
    pub(super) fn take_back_state(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        FinishedWork { replica, outcome }: FinishedWork,
    ) -> Result<(), StopReason> {
        self.applier.replica_mut().take_back(replica);
        match outcome {
            StateOutcome::Applied(reports) => {
                for applied in reports {
                    node.gateway.applied(self.generation, &applied);
                    node.calls
                        .client_mut()
                        .applied(now, self.generation, applied);
                }
                self.finish_applying(now, node, true)
            }
            StateOutcome::Restored(snapshot, Err(InstallError::Storage(error))) => {
                self.applier
                    .read_failed(now, &mut node.ctx, &snapshot, error);
                if self.applier.damage().is_some() {
                    self.snapshots.record_damage(&node.ctx);
                }
                Ok(())
            }
            StateOutcome::Restored(snapshot, result) => {
                result?;
                self.applier.restored(&snapshot);
                self.snapshots
                    .record_restored(self.applier.replica(), &snapshot);
                self.record_events(node)?;
                self.update_event_target(node);
                node.ctx
                    .event(Event::Restored(snapshot.manifest.position.index));
                let sessions = self.replica().sessions();
                node.calls
                    .client_mut()
                    .restored(now, self.generation, sessions);
                node.calls.complete(&mut node.ctx);
                Ok(())
            }
            _ => unreachable!("only a replacement captures, recovers or resets the state"),
        }
    }

    // ---- The clock ----

    /// Reads the new times in the log.
    pub(crate) fn observe_time(&mut self, now: Instant, node: &LocalNode) {
        self.clock.observe(now, self.raft.log(), &self.applier);
        if self.accepts_commands(node) {
            self.clock.assume_leadership(now, node);
        }
    }

    /// Returns when this member must append the next tick.
    pub(super) fn tick_due_at(&self, now: Instant, node: &LocalNode) -> Option<Instant> {
        if !self.accepts_commands(node) {
            return None;
        }
        let due_at = self
            .clock
            .tick_due_at(now, node, self.raft.log(), self.replica());
        due_at.filter(|_| !self.is_full(&node.ctx))
    }

    fn tick(&mut self, now: Instant, node: &mut LocalNode) {
        self.observe_time(now, node);
        if self.tick_due_at(now, node).is_some_and(|due| due <= now) {
            self.clock
                .append_tick(now, node, &mut self.raft, self.applier.replica());
        }
    }
}
