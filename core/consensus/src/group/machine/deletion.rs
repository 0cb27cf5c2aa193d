//! Deletes a group.
//!
//! A deletion is a log entry, so only a member that the voters admit can delete their data. The
//! members erase their logs once the entry is committed. A member that has missed the entry can
//! therefore learn of it only from the [record](Deletions) that the others retain, or from a
//! tombstone that its driver has verified.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::stages::Goal;
use crate::{Deletions, Index, Message, Output, Payload, StopReason};

#[derive(Default)]
pub(super) struct DeletionState {
    /// The time of this node's next request to delete the group, and the deadline of the requests.
    request: Option<(Instant, Instant)>,
    /// The index up to which the committed log has no deletion.
    pub(super) checked: Index,
    /// Whether the member has erased its state and stopped.
    pub(super) is_complete: bool,
}

impl DeletionState {
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.request.map(|(next, _)| next)
    }
}

impl GroupMachine {
    // ---- Requests ----

    pub(super) const fn request_deletion(&mut self, now: Instant, deadline: Instant) {
        self.deletion.request = Some((now, deadline));
    }

    /// Sends the pending request to the leader, if it is due.
    pub(super) fn submit_deletion(&mut self, now: Instant) {
        let Some((_, deadline)) = self.deletion.request.take_if(|(next, _)| *next <= now) else {
            return;
        };
        if now >= deadline {
            return;
        }
        self.deletion.request = Some((now + self.group.config.heartbeat_interval, deadline));
        self.group.expect_leader_response(now);
        match self.group.raft.leader() {
            Some(leader) if leader == self.group.raft.me() => self.append_deletion(),
            Some(leader) => self.group.send_to(leader, Message::Delete),
            None => {}
        }
    }

    pub(super) fn append_deletion(&mut self) {
        let raft = &self.group.raft;
        if self.group.accepts_commands() && !self.has_deletion(raft.commit(), raft.last().index) {
            self.group.append_own(Payload::Deleted);
        }
    }

    /// Returns whether the log has a deletion after the index `after`, and up to `last`.
    pub(super) fn has_deletion(&self, after: Index, last: Index) -> bool {
        let log = self.group.raft.log();
        let indexes = after.next().max(log.first_retained()).0..=last.0;
        let mut entries = indexes.filter_map(|index| log.entry(Index(index)));
        entries.any(|entry| matches!(entry.payload, Payload::Deleted))
    }

    // ---- The record ----

    pub(super) fn record_deletions(&mut self, deletions: &Deletions) {
        let group = &mut self.group;
        if group.raft.record_deletions(&mut group.ctx, deletions) {
            self.report_deletions();
        }
    }

    /// Records the deletion of this member's generation. Its latest ancestors are included, because
    /// a member may have missed a recovery too.
    pub(super) fn record_own_deletion(&mut self) {
        let Some(ours) = self.group.raft.generation() else {
            return;
        };
        let mut generations: Vec<_> = self.replica.conflict_state().ancestors().collect();
        generations.push(ours);
        let known = self.group.raft.deletions();
        self.record_deletions(&known.with(self.group.epoch(), generations.into_iter().rev()));
    }

    pub(super) fn report_deletions(&mut self) {
        let deletions = self.group.raft.deletions();
        if !deletions.is_empty() {
            let output = Output::Deleted(Box::new(*deletions));
            self.group.ctx.outputs.push_back(output);
        }
    }

    pub(super) fn send_deletions(&mut self, peer: PeerId) {
        let raft = &self.group.raft;
        if !raft.deletions().is_empty() {
            self.send_unaddressed(peer, Message::Deleted(Box::new(*raft.deletions())));
        }
    }

    // ---- Erasing ----

    /// Ends the member's generation if it was deleted. Returns whether it did.
    pub(super) fn check_deletion(&mut self) -> bool {
        // A member that is leaving its generation repeats this check in the next one.
        if self.group.is_stopped() || self.is_replacing_state() {
            return false;
        }
        let raft = &self.group.raft;
        let Some(ours) = raft.generation() else {
            // Without a log, a passive member has nothing to preserve.
            if self.group.is_passive {
                self.abandon();
            }
            return self.group.is_stopped();
        };
        let commit = match mutant!(self.group.config, DeletedBeforeCommit) {
            true => raft.last().index,
            false => raft.commit(),
        };
        let checked = std::mem::replace(&mut self.deletion.checked, commit);
        let deletions = self.group.raft.deletions();
        let mut lineage = self.replica.conflict_state().ancestors().chain([ours]);
        let is_recorded = !deletions.is_empty() && lineage.any(|it| deletions.contains(&it));
        drop(lineage);
        if !is_recorded && !self.has_deletion(checked, commit) {
            return false;
        }
        self.announce_deletion();
        // A member may have missed the deletion while it was down. If it has not served the old
        // state since its restart, it continues as if it had started without stored state.
        let must_stop = self.group.is_passive || self.deletion.request.is_some();
        let is_initial = self.replica.applied().index == Index::ZERO
            && !self.replica.is_lent()
            && self.unrestored.is_none();
        match self.initial_state.take() {
            Some(initial) if !is_initial && !must_stop => {
                self.begin_transition(self.now, Goal::Reset(initial));
            }
            _ => self.leave_deleted(self.now, is_initial && !must_stop),
        }
        true
    }

    /// Notifies the connected members, because they cannot learn the commit index from a member
    /// that has erased its log.
    fn announce_deletion(&mut self) {
        self.record_own_deletion();
        for peer in self.bonded_peers() {
            self.send_deletions(peer);
        }
    }

    /// Leaves a deleted generation if the state is the initial one, and otherwise stops.
    pub(super) fn leave_deleted(&mut self, now: Instant, is_initial: bool) {
        if !is_initial {
            return self.stop_deleted();
        }
        self.group.leave_generation(now);
        self.group.raft.end_suspension(&mut self.group.ctx);
        self.handle_left_generation();
        self.events.delete();
    }

    /// Deletes the member's generation, if it has one, and stops.
    pub(super) fn erase(&mut self) {
        if self.group.raft.generation().is_some() {
            self.announce_deletion();
        }
        self.stop_deleted();
    }

    fn stop_deleted(&mut self) {
        let group = &mut self.group;
        let incarnation = group.next_incarnation();
        group.raft.erase(&mut group.ctx, incarnation);
        group.stop(StopReason::Deleted);
        self.deletion.is_complete = true;
    }
}
