//! Creates a new generation after quorum loss. This runs on the member with the best log.

use smalti_base::time::Instant;

use super::GroupMachine;
use super::slow_steps::SlowStep;
use crate::group::state::RecoveryDecision;
use crate::{Ancestor, Genesis, Index, Position, SessionOwner, StopReason, Term};

impl GroupMachine {
    /// Performs the pending recovery steps, after all inputs of the turn have been handled.
    pub(crate) fn advance_recovery(&mut self, now: Instant) {
        if self.is_paused() {
            return;
        }
        if let Some(decision) = self.group.recovering.take_decision() {
            self.run_step(now, SlowStep::Recover(decision), self.is_either_large(None));
        }
        if self.has_slow_step() {
            return;
        }
        if self.group.recovering.has_promised() {
            // After its promise, the member must not accept further entries of this generation.
            self.catch_up = None;
        }
        self.advance_generation_switch(now);
    }

    /// Creates a generation that continues from this member's entire log. Entries above the commit
    /// index are included, because they may have been acknowledged.
    pub(super) fn recover(&mut self, now: Instant, decision: RecoveryDecision) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        let (applied, at) = (self.replica.applied().index, self.group.raft.last());
        let genesis = self.group.recovery_genesis(parent);
        if let Err(reason) = self.apply_remaining_log() {
            self.group.stop(reason);
            return;
        }
        let ancestor = Ancestor {
            generation: parent,
            at,
            promise_digest: decision.promise_digest,
        };
        let term = self.group.raft.term();
        self.start_recovered_generation(
            now,
            &genesis,
            (ancestor, decision.by_operator),
            term,
            applied,
        );
    }

    /// Applies the rest of the log before this member leaves its generation, including entries that
    /// are not known to be committed.
    pub(super) fn apply_remaining_log(&mut self) -> Result<(), StopReason> {
        let indexes = self.replica.applied().index.next().0..=self.group.raft.last().index.0;
        for entry in indexes.map_while(|index| self.group.raft.log().entry(Index(index))) {
            if let Some(difference) = self.group.capabilities.difference_from(entry) {
                return Err(StopReason::Differs(difference));
            }
            self.replica.apply(entry, &mut |_| {});
        }
        self.back_up_restored();
        Ok(())
    }

    /// Starts the generation of `genesis` from the final state of `ancestor`, and becomes its
    /// leader.
    ///
    /// `term` is the last term of the ancestor. `known` is the highest index that this member knew
    /// to be committed in the ancestor.
    pub(crate) fn start_recovered_generation(
        &mut self,
        now: Instant,
        genesis: &Genesis,
        (ancestor, by_operator): (Ancestor, bool),
        term: Term,
        known: Index,
    ) {
        let owner = SessionOwner {
            member: genesis.creator,
            run: self.group.raft.run(),
        };
        self.client.reset_as(owner);
        self.complete_calls();
        self.reads.generation_left();
        // Start above every known position of the ancestor, so that terms and indexes only
        // increase.
        let position = Position {
            term: term.next(),
            index: ancestor.at.index.next(),
        };
        let generation = genesis.generation();
        let snapshot = self
            .replica
            .recover(owner, generation, position, (ancestor, by_operator));
        let Some(snapshot) = snapshot else {
            let reason = "failed to restore the state from the snapshot that starts the recovered \
                 generation";
            self.group.stop(StopReason::Snapshot(reason.to_owned()));
            return;
        };
        self.enter(now, &snapshot, genesis.creator.incarnation);
        // The member leads only in this run, and sends nothing until the new generation is durable.
        // Otherwise, a crash could erase a generation to which other members have already switched.
        self.group.raft.vote_for_self(&mut self.group.ctx);
        self.report_recovery(ancestor.generation, known, &ancestor, None);
        self.group.raft.lead_as_creator(&mut self.group.ctx, now);
        self.group.reset_recovery_if_led(now);
        self.group.report_voting_change();
        // A forced recovery needs no confirmation, because the operator has asserted (directly or
        // through `recover_after`) that the other members have failed.
        if ancestor.promise_digest.is_some() {
            self.group.await_confirmation();
        }
    }
}
