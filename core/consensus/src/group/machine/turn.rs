//! The order in which a member processes the effects of its inputs.

use smalti_base::time::Instant;

use super::GroupMachine;

impl GroupMachine {
    /// Processes the effects of all inputs and timeouts since the last turn.
    pub(super) fn turn(&mut self) {
        let now = self.now;
        if !self.group.is_stopped() {
            self.advance_transition(now);
        }
        // Each step can stop the member, or make it leave its generation.
        for step in [
            Self::advance_generations,
            Self::advance_catch_up,
            Self::advance_log,
            |machine: &mut Self, now| machine.group.update_topology(now),
        ] {
            if !self.group.is_stopped() && self.participates() {
                step(self, now);
            }
        }
        if !self.group.is_stopped() && self.is_replacing_state() {
            self.wait_for_stage(now);
        }
        if self.group.is_stopped() {
            self.fail_pending();
        }
    }

    fn advance_generations(&mut self, now: Instant) {
        self.handle_left_generation();
        self.group.log_confirmation();
        self.group.advance_search(now);
        self.advance_recovery(now);
    }

    /// Commits, applies and replicates entries, and performs the work that follows from them.
    fn advance_log(&mut self, now: Instant) {
        loop {
            self.commit_and_apply(now);
            self.request_read_indexes(now);
            let last = self.group.raft.last();
            self.request_snapshot_point(now);
            self.tick(now);
            self.submit_deletion(now);
            self.group.raft.review_voters(&mut self.group.ctx, now);
            if self.group.is_stopped() {
                return;
            }
            // If a configuration change leaves a single voter, no append response arrives to
            // trigger the commit. Repeat until no entry is appended.
            if self.group.raft.last() == last {
                break;
            }
        }
        self.group.track_failed_voters();
        self.group.advance_start(now);
        self.group.send_due_hellos(now);
        self.group.update_claim();
        self.group.raft.release_early_reads();
        let may_quiesce = self.may_quiesce();
        self.group
            .raft
            .replicate(&mut self.group.ctx, now, may_quiesce);
        if !self.group.is_searching() {
            self.group.raft.confirm_reads(&mut self.group.ctx);
        }
        self.complete_reads(now);
        self.advance_compaction(now);
        self.advance_repairs();
        self.limit_state_cache();
        self.advance_events(now);
        self.group.ctx.disk.flush(&mut self.group.ctx.outputs);
        if !self.group.is_stopped() {
            self.update_replica();
        }
        if self.initial_state.is_some() && self.has_current_log() {
            self.initial_state = None;
        }
        self.end_transfer(now);
        self.advance_departure(now);
    }

    pub(super) fn advance_departure(&mut self, now: Instant) {
        let was_stopped = self.group.is_stopped();
        self.group.advance_departure(now);
        if !was_stopped && self.group.is_stopped() && !self.status().ends_permanently {
            self.write_last_events();
        }
    }

    fn commit_and_apply(&mut self, now: Instant) {
        loop {
            self.group.raft.advance_commit(&self.group.ctx, now);
            self.apply(now);
            if self.group.is_stopped() {
                return;
            }
            self.sync_generation_status(now);
            self.update_conflict();
            self.submit_calls(now);
            // A single in-memory voter commits an entry as soon as it appends the entry.
            let before = self.group.raft.commit();
            self.group.raft.advance_commit(&self.group.ctx, now);
            if self.group.raft.commit() == before {
                break;
            }
        }
    }

    /// Returns whether the leader has no work outside Raft that prevents quiescence.
    fn may_quiesce(&self) -> bool {
        self.group.accepts_commands()
            && (self.replica.applied().index == self.group.raft.commit() || self.group.is_passive)
            && self.group.raft.intent().stays()
    }

    pub(super) fn sync_generation_status(&mut self, now: Instant) {
        // If the member has just left its generation, the replica still belongs to the old one. An
        // installed snapshot is newer than the replica.
        if self.replica.generation() == self.group.raft.generation() && self.unrestored.is_none() {
            self.group.rules = Some(self.replica.rules());
            let progress = (self.replica.applied().index, self.replica.commands());
            self.group
                .record_applied(now, self.replica.conflict_state(), progress);
        }
    }
}
