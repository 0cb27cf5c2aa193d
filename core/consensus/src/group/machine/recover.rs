//! Recovering from a lost majority: the member with the best log forms a generation that continues the present one.

use smalti_base::time::Instant;

use super::GroupMachine;
use crate::group::state::Decision;
use crate::{Ancestor, Genesis, Index, Owner, Position, StateMachine, StopReason, Term};

impl<S: StateMachine> GroupMachine<S> {
    /// Does what is due of recovering, at the end of what was handled in this turn.
    pub(crate) fn go_on_recovering(&mut self, now: Instant) {
        if let Some(decision) = self.group.recovering.take_decision() {
            self.recover(now, decision);
        }
        if let Some((genesis, regained)) = self.group.regaining.take_begun() {
            self.begin_with(now, &genesis, regained);
        }
        if self.group.recovering.has_promised() {
            // What others have is no news any more.
            self.catch_up = None;
        }
        self.go_on_following(now);
    }

    /// Creates the generation that goes on from what this member has: all of its log, whether or not it was known to be
    /// committed. What of it was acknowledged is not known.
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

    /// Begins the generation of `genesis` and leads it, with the state that `ancestor` came to, in
    /// which `term` was the last. `known`: how far this member knew the generation before to be
    /// committed.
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
        // Above all that was seen of the one before, so that terms and indexes only ever rise.
        let position = Position {
            term: term.next(),
            index: ancestor.at.index.next(),
        };
        let generation = genesis.generation();
        let snapshot = self
            .replica
            .recover(owner, generation, position, (ancestor, by_operator));
        let Some(snapshot) = snapshot else {
            let why = "the state cannot be read back from a snapshot, with which another generation would begin";
            self.group.stop(StopReason::Snapshot(why.to_owned()));
            return;
        };
        self.enter(now, &snapshot, genesis.creator.incarnation);
        // It leads in this run alone, and says nothing before all of it is durable: else it could forget it while
        // others have gone over.
        self.group.raft.vote_for_itself(&mut self.group.ctx);
        self.tell_recovered(ancestor.generation, known, &ancestor, None);
        self.group.raft.lead_as_creator(&mut self.group.ctx, now);
        self.group.note_leader(now);
        self.group.note_voting();
        // An operator knows that the others are gone.
        if ancestor.word.is_some() {
            self.group.await_confirmation();
        }
    }
}
