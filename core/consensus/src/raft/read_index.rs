//! Linearizable reads using the read index protocol (Ongaro 2014, section 6.4).

use smalti_base::mutant;

use super::leader::ReadIndexOrigin;
use super::state::{Raft, RoleState};
use crate::context::Context;
use crate::ids::Index;
use crate::messages::Message;

/// The maximum number of pending reads at a leader. Further reads are dropped, and their senders
/// retry them.
const WAITING_MAX: usize = 65_536;

impl Raft {
    /// Handles a read index request. The response covers all writes that were acknowledged before
    /// the request.
    pub(crate) fn read_index(&mut self, ctx: &mut Context, reader: ReadIndexOrigin) {
        // Safety: any committed entry may have been acknowledged before the request.
        let commit = if mutant!(self.config, ReadIndexBelowCommit) {
            self.commit.previous()
        } else {
            self.commit
        };
        // Safety: until a new leader has committed an entry, its commit index may lack writes that
        // its predecessor has acknowledged.
        let is_ready =
            self.has_committed_in_term() || mutant!(self.config, ReadBeforeOwnTermCommitted);
        let serves_stale = mutant!(self.config, StaleLeaderServesReads);
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        if leading.reads.early.len() + leading.reads.waiting.len() >= WAITING_MAX {
            return;
        }
        if serves_stale {
            self.respond_to_read(ctx, reader, commit);
            return;
        }
        // A new leader may not know yet which entries its predecessors have committed.
        if !is_ready {
            leading.reads.early.push(reader);
            return;
        }
        // Only a round that starts after the read has arrived proves that there was no other leader
        // at that time. A reply that is already in flight may be older.
        leading.is_round_due = true;
        leading
            .reads
            .waiting
            .push_back((leading.round + 1, commit, reader));
    }

    /// Starts a round for the deferred reads once the leader has committed an entry of its term.
    pub(crate) fn release_early_reads(&mut self) {
        let has_early = self
            .leader_state()
            .is_some_and(|it| !it.reads.early.is_empty());
        let is_due = has_early && self.has_committed_in_term();
        if is_due && let RoleState::Leader(leading) = &mut self.state {
            let round = leading.round + 1;
            let commit = self.commit;
            leading.is_round_due = true;
            let early = std::mem::take(&mut leading.reads.early);
            let waiting = early.into_iter().map(|reader| (round, commit, reader));
            leading.reads.waiting.extend(waiting);
        }
    }

    /// Responds to the reads whose round a quorum has confirmed.
    pub(crate) fn confirm_reads(&mut self, ctx: &mut Context) {
        let me = self.me;
        let configuration = self.quorum_configuration(mutant!(self.config, JointReadByNewVoters));
        let unconfirmed = mutant!(self.config, ReadIndexWithoutConfirmation);
        // A generation that has ended is stale, because another one has replaced it.
        if self.has_ended && !mutant!(self.config, ReadWhileSealed) {
            return;
        }
        let Some(leading) = self.leader_state() else {
            return;
        };
        // A generation cannot serve reads while its creator could still lose it in a crash.
        if leading.reads.is_empty() || !ctx.disk.is_durable(self.creation_write) {
            return;
        }
        let ours = leading.round;
        let mut confirmed = configuration.reached_by_quorum(|voter| {
            if *voter == me {
                return ours;
            }
            self.counted(voter).map_or(0, |it| it.round)
        });
        // Safety: the voters can elect another leader without any learner.
        if mutant!(self.config, LearnerConfirmsRead) {
            let learners = leading
                .progress
                .iter()
                .filter(|(it, _)| !configuration.is_voter(it));
            confirmed = learners.map(|(_, it)| it.round).fold(confirmed, u64::max);
        }
        if unconfirmed && confirmed > 0 {
            confirmed += 1;
        }
        let mut answered = Vec::new();
        while let Some(leading) = self.leader_state_mut()
            && let Some((round, index, reader)) = leading.reads.waiting.front()
            && *round <= confirmed
        {
            answered.push((*reader, *index));
            leading.reads.waiting.pop_front();
        }
        for (reader, index) in answered {
            self.respond_to_read(ctx, reader, index);
        }
    }

    fn respond_to_read(&mut self, ctx: &mut Context, reader: ReadIndexOrigin, index: Index) {
        match reader {
            ReadIndexOrigin::Local(id) => self.read_indexes.push((id, index)),
            ReadIndexOrigin::Remote(member, id) => {
                ctx.send_to(member, Message::ReadIndexReply { id, index });
            }
        }
    }
}
