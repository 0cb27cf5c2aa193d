//! The order in which a member processes the effects of its inputs.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::downloads::PendingSnapshot;
use super::event_order::needs_snapshot_point;
use super::{Exit, Goal, GroupMember, download_scope, repair, scope};
use crate::context::Context;
use crate::driver::{Event, StopReason};
use crate::entries::Payload;
use crate::generations::RecoveryDecision;
use crate::limits::LIMIT_MIN;
use crate::node::{LocalNode, record_deletions};

impl GroupMember {
    /// Performs the first part of a turn, which changes the log. The node then sends its hellos.
    pub(crate) fn advance_log(&mut self, now: Instant, node: &mut LocalNode) -> Result<(), Exit> {
        self.downloads
            .resume_pending(now, node, &mut download_scope!(self))?;
        self.advance_generation(now, node)?;
        self.downloads
            .advance(now, node, &mut download_scope!(self))?;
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

    /// Appends a tick if one is due.
    fn tick(&mut self, now: Instant, node: &mut LocalNode) {
        self.observe_time(now, node);
        if self.tick_due_at(now, node).is_some_and(|due| due <= now) {
            self.clock
                .append_tick(now, node, &mut self.raft, self.applier.replica());
        }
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
                let pending = PendingSnapshot::Switch(Box::new(switch));
                self.downloads
                    .begin_pending(now, node, &mut download_scope!(self), pending)
            }
            None => Ok(()),
        }
    }

    /// Starts to create a generation that continues from this member's entire log.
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
        let goal = Goal::recovery(node, self.generation, raft, self.applied(), decision);
        Err(Exit::Replace(goal))
    }

    /// Reacts to the status of the generation according to the applied log.
    pub(super) fn observe_status(&mut self, now: Instant, node: &mut LocalNode) {
        self.merging.observe(&mut scope!(self, now, node));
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

    /// Reports the effects of the applied entries.
    pub(super) fn finish_applying(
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
}
