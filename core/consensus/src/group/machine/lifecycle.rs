//! The lifecycle of a member as its application sees it: readiness, events and use.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::readiness::Leadership;
use crate::{Event, Output, StopReason, WriteId};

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
        is_confirmed
            && (self.replica.conflict_state().is_confirmed()
                || (self.group.is_passive && self.group.is_confirmation_logged()))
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
            return self.group.ctx.outputs.pop_front();
        };
        loop {
            // Safety: a crash must not undo a change on which the application has acted.
            let is_early = mutant!(group.config, GenerationReportedBeforeDurable);
            if let Some(event) = held.pop(|write| is_early || group.ctx.disk.is_durable(write)) {
                return Some(Output::Event(event));
            }
            match group.ctx.outputs.pop_front()? {
                Output::Event(event) => {
                    if let Some(event) = held.hold(event, group.ctx.disk.latest()) {
                        return Some(Output::Event(event));
                    }
                }
                output => return Some(output),
            }
        }
    }

    // ---- Use by the application ----

    pub(super) fn set_standby(&mut self, now: Instant, is_standby: bool) {
        let is_standby = is_standby || self.group.is_passive;
        if self.group.raft.set_standby(is_standby) {
            self.group.broadcast_new_hello(now);
        }
    }

    /// Stops like a crash, which requires no change of the voters and no reply from any member.
    pub(super) fn stop_for_restart(&mut self) {
        self.group.stop(StopReason::ShutDown);
        self.write_last_events();
    }

    /// Ends a member that stores no data. The record of any deletions remains.
    pub(super) fn abandon(&mut self) {
        let raft = &self.group.raft;
        if raft.generation().is_some() || raft.is_suspended() {
            return;
        }
        match raft.deletions().is_empty() {
            true => self.group.depart(),
            false => self.erase(),
        }
    }
}
