//! The lifecycle of a member as its application sees it: readiness, events and deletion.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::stages::Goal;
use crate::group::readiness::Leadership;
use crate::{Event, Generation, Index, Output, StopReason, WriteId};

impl GroupMachine {
    // ---- Readiness ----

    /// Returns whether the member has applied every write that was already acknowledged when the
    /// member found its leader.
    pub(super) fn has_current_log(&self) -> bool {
        let (Some(readiness), Some(leadership)) = (&self.readiness, self.leadership()) else {
            return false;
        };
        // A new leader may not know yet which writes its predecessors have acknowledged.
        let is_confirmed =
            readiness.is_confirmed(leadership) || mutant!(self.group.config, OnlineBeforeCaughtUp);
        is_confirmed && self.replica.conflict_state().is_confirmed()
    }

    /// Starts the strong read of the readiness check if one is due, and returns whether it did.
    pub(super) fn check_readiness(&mut self) -> bool {
        let (now, leadership) = (self.now, self.leadership());
        let timeout = self.group.config.query_timeout;
        let readiness = self.readiness.as_mut();
        let has_started =
            readiness.is_some_and(|it| it.update(now, leadership, &mut self.reads, timeout));
        if has_started {
            self.group.raft.record_input(&self.group.ctx, now, true);
            self.group.expect_leader_response(now);
        }
        has_started
    }

    /// Returns the current leadership, unless this member cannot serve requests under any leader.
    fn leadership(&self) -> Option<Leadership> {
        let raft = &self.group.raft;
        let is_open = !self.group.is_stopped() && self.replica.conflict_state().is_open();
        if !is_open || self.catch_up.is_some() || self.is_installing() || self.is_replacing_state()
        {
            return None;
        }
        Some(Leadership {
            generation: raft.generation()?,
            term: raft.term(),
            leader: raft.leader()?.peer,
        })
    }

    // ---- Events ----

    /// Returns the events that are still delayed when the member ends. The caller guarantees that
    /// the store completes all writes up to `submitted`.
    pub fn take_held_events(&mut self, submitted: WriteId) -> Vec<Event> {
        let next = || self.held_events.as_mut()?.pop(|write| write <= submitted);
        std::iter::from_fn(next).collect()
    }

    /// Returns the next output that does not wait for a write.
    pub(super) fn next_output(&mut self) -> Option<Output> {
        let (group, Some(held)) = (&mut self.group, &mut self.held_events) else {
            return self.group.next_output();
        };
        loop {
            let is_early = mutant!(group.config, GenerationReportedBeforeDurable);
            if let Some(event) = held.pop(|write| is_early || group.ctx.disk.is_durable(write)) {
                return Some(Output::Event(event));
            }
            match group.next_output()? {
                Output::Event(event) => {
                    if let Some(event) = held.hold(event, group.ctx.disk.latest()) {
                        return Some(Output::Event(event));
                    }
                }
                output => return Some(output),
            }
        }
    }

    // ---- Deletion ----

    /// Discards this member's generation if it is one of the deleted `generations`.
    pub(super) fn deleted(&mut self, now: Instant, generations: Vec<Generation>) {
        let ours = self.group.raft.generation();
        self.group.deleted = generations;
        // A member that is leaving its generation repeats this check in the next one.
        if self.is_replacing_state() || !ours.is_some_and(|ours| self.group.deleted.contains(&ours))
        {
            return;
        }
        // A member may have missed the deletion while it was down. If it has not served the old
        // state since its restart, it continues as if it had started without stored state.
        let is_initial = self.replica.applied().index == Index::ZERO
            && !self.replica.is_lent()
            && self.unrestored.is_none();
        match self.initial_state.take() {
            Some(initial) if !is_initial => self.begin_transition(now, Goal::Reset(initial)),
            _ => self.leave_deleted(now, is_initial),
        }
    }

    /// Leaves a deleted generation if the state is the initial one, and otherwise stops.
    pub(super) fn leave_deleted(&mut self, now: Instant, is_initial: bool) {
        if is_initial {
            self.group.leave_generation(now);
            self.group.raft.end_suspension(&mut self.group.ctx);
            self.handle_left_generation();
            self.events.delete();
        } else {
            self.delete();
        }
    }

    pub(super) fn delete(&mut self) {
        self.is_deleted = true;
        self.group.stop(StopReason::Deleted);
    }
}
