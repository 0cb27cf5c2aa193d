//! Creates a recovered generation on the member with the best log after quorum loss.

use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::state::Decision;
use crate::{Ancestor, Genesis, Index, Owner, Position, StateMachine, StopReason, Term};

impl<S: StateMachine> GroupMachine<S> {
    /// Performs the pending recovery steps, after all inputs of the turn have been handled.
    pub(crate) fn go_on_recovering(&mut self, now: Instant) {
        if let Some(decision) = self.group.recovering.take_decision() {
            self.recover(now, decision);
        }
        if let Some((genesis, regained)) = self.group.regaining.take_begun() {
            self.begin_with(now, &genesis, regained);
        }
        if self.group.recovering.has_promised() {
            // After its promise, the member must not accept further entries of this generation.
            self.catch_up = None;
        }
        self.go_on_following(now);
    }

    /// Creates a generation that continues from this member's entire log. Entries above the commit
    /// index are included, because they may have been acknowledged.
    fn recover(&mut self, now: Instant, decision: Decision) {
        let Some(parent) = self.group.raft.generation() else {
            return;
        };
        let (applied, at) = (self.replica.applied().index, self.group.raft.last());
        let genesis = self.group.genesis_of_recovery(parent);
        if let Err(reason) = self.apply_remaining_log() {
            self.group.stop(reason);
            return;
        }
        let ancestor = Ancestor {
            generation: parent,
            at,
            word: decision.word,
        };
        let term = self.group.raft.term();
        self.continue_alone(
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
            if let Some(difference) = self.group.own.difference_from(entry) {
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
    pub(crate) fn continue_alone(
        &mut self,
        now: Instant,
        genesis: &Genesis,
        (ancestor, by_operator): (Ancestor, bool),
        term: Term,
        known: Index,
    ) {
        let owner = Owner {
            member: genesis.creator,
            run: self.group.raft.run(),
        };
        self.client.begin_anew(owner);
        self.complete_calls();
        self.asking.generation_left();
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
            let why = "failed to restore the state from the snapshot that starts the recovered \
                 generation";
            self.group.stop(StopReason::Snapshot(why.to_owned()));
            return;
        };
        self.enter(now, &snapshot, genesis.creator.incarnation);
        // The member leads only in this run, and sends nothing until the new generation is durable.
        // Otherwise, a crash could erase a generation to which other members have already switched.
        self.group.raft.vote_for_itself(&mut self.group.ctx);
        self.tell_recovered(ancestor.generation, known, &ancestor, None);
        self.group.raft.lead_as_creator(&mut self.group.ctx, now);
        self.group.note_leader(now);
        self.group.note_voting();
        // A forced recovery needs no confirmation, because the operator has asserted (directly or
        // through `recover_after`) that the other members have failed.
        if ancestor.word.is_some() {
            self.group.await_confirmation();
        }
    }
}
