//! Creates a new generation after quorum loss. This runs on the member with the best log.

use std::sync::Arc;

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use super::stages::Goal;
use crate::group::state::RecoveryDecision;
use crate::replica::RecoveryStart;
use crate::{Ancestor, Index, Position, SessionOwner, Snapshot};

impl GroupMachine {
    /// Performs the pending recovery steps, after all inputs of the turn have been handled.
    pub(crate) fn advance_recovery(&mut self, now: Instant) {
        if let Some(decision) = self.group.recovering.take_decision() {
            return self.begin_recovery(now, decision);
        }
        if self.group.recovering.has_promised() {
            // After its promise, the member must not accept further entries of this generation.
            self.catch_up = None;
        }
        self.advance_generation_switch(now);
    }

    /// Starts to create a generation that continues from this member's entire log.
    fn begin_recovery(&mut self, now: Instant, decision: RecoveryDecision) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        // Safety: a deletion above the commit index may have been acknowledged, like any command.
        let raft = &self.group.raft;
        if self.has_deletion(raft.commit(), raft.last().index)
            && !mutant!(self.group.config, DeletionLostInRecovery)
        {
            return self.record_own_deletion();
        }
        let genesis = self.group.recovery_genesis(parent);
        let raft = &self.group.raft;
        let start = RecoveryStart {
            owner: SessionOwner {
                member: genesis.creator,
                run: raft.run(),
                is_client: false,
            },
            generation: genesis.generation(),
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
        };
        self.begin_transition(now, Goal::Recover(Box::new(start)));
    }

    /// Enters the recovered generation, and becomes its leader. `known` is the highest index that
    /// this member has applied in the ancestor.
    pub(super) fn finish_recovery(
        &mut self,
        now: Instant,
        start: &RecoveryStart,
        snapshot: &Arc<Snapshot>,
        known: Index,
    ) {
        self.client.reset_as(start.owner);
        self.complete_calls();
        self.reads.generation_left();
        self.enter(now, snapshot, start.owner);
        // The member leads only in this run, and sends nothing until the new generation is durable.
        // Otherwise, a crash could erase a generation to which other members have already switched.
        self.group.raft.vote_for_self(&mut self.group.ctx);
        self.report_recovery(known, &start.ancestor, None);
        self.group.raft.lead_as_creator(&mut self.group.ctx, now);
        self.group.reset_recovery_if_led(now);
        self.group.report_voting_change();
        // A forced recovery needs no confirmation, because the operator has asserted (directly or
        // through `recover_after`) that the other members have failed.
        if start.ancestor.promise_digest.is_some() {
            self.group.await_confirmation();
        }
    }
}
