//! Linearizable reads using the read index protocol (Ongaro 2014, section 6.4).

use smalti_base::mutant;

use super::context::Context;
use super::leading::Reader;
use super::state::{Raft, State};
use crate::{Index, Message};

/// The maximum number of pending reads at a leader. Further reads are dropped, and their senders
/// retry them.
const WAITING_MAX: usize = 65_536;
/// The maximum number of pending reads from read-only members, so that they cannot starve the other
/// members.
const OF_READERS_MAX: usize = WAITING_MAX / 2;

impl Raft {
    /// Handles a read index request. The response covers all writes that were acknowledged before
    /// the request.
    pub(crate) fn read_index(&mut self, ctx: &mut Context, reader: Reader) {
        let commit = self.commit;
        let is_ready =
            self.has_committed_in_term() || mutant!(self.config, ReadBeforeOwnTermCommitted);
        let serves_stale = mutant!(self.config, StaleLeaderServesReads);
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        let of_reader = matches!(reader, Reader::Unproved(..));
        if leading.reads.early.len() + leading.reads.waiting.len() >= WAITING_MAX
            || (of_reader && leading.reads.of_readers >= OF_READERS_MAX)
        {
            return;
        }
        if serves_stale {
            self.answer(ctx, reader, commit);
            return;
        }
        leading.reads.of_readers += usize::from(of_reader);
        // A new leader may not know yet which entries its predecessors have committed.
        if !is_ready {
            leading.reads.early.push(reader);
            return;
        }
        // Only a round that starts after the read has arrived proves that there was no other leader
        // at that time. A reply that is already in flight may be older (schedule H21).
        leading.is_round_due = true;
        leading
            .reads
            .waiting
            .push_back((leading.round + 1, commit, reader));
    }

    /// Starts a round for the deferred reads once the leader has committed an entry of its term.
    pub(crate) fn take_up_early_reads(&mut self) {
        let has_early = self.leading().is_some_and(|it| !it.reads.early.is_empty());
        let is_due = has_early && self.has_committed_in_term();
        if is_due && let State::Leader(leading) = &mut self.state {
            let (round, commit) = (leading.round + 1, self.commit);
            leading.is_round_due = true;
            let early = std::mem::take(&mut leading.reads.early);
            let waiting = early.into_iter().map(|reader| (round, commit, reader));
            leading.reads.waiting.extend(waiting);
        }
    }

    /// Responds to the reads whose round a quorum has confirmed.
    pub(crate) fn confirm_reads(&mut self, ctx: &mut Context) {
        let me = self.me;
        let configuration = self.counted(mutant!(self.config, JointReadByNewVoters));
        let unconfirmed = mutant!(self.config, ReadIndexWithoutConfirmation);
        // A generation that has ended is stale, because another one has replaced it.
        if self.has_ended && !mutant!(self.config, ReadWhileSealed) {
            return;
        }
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        // A generation cannot serve reads while its creator could still lose it in a crash.
        if leading.reads.is_empty() || !ctx.disk.is_durable(self.silent_until) {
            return;
        }
        let ours = leading.round;
        let mut confirmed = configuration.reached_by_quorum(|voter| {
            if *voter == me {
                return ours;
            }
            let progress = leading.progress.get(voter);
            progress.map_or(0, |progress| {
                if progress.is_suspect {
                    0
                } else {
                    progress.round
                }
            })
        });
        if unconfirmed && confirmed > 0 {
            confirmed += 1;
        }
        let mut answered = Vec::new();
        while let Some((round, index, reader)) = leading.reads.waiting.front()
            && *round <= confirmed
        {
            if let Reader::Unproved(..) = reader {
                leading.reads.of_readers -= 1;
            }
            answered.push((*reader, *index));
            leading.reads.waiting.pop_front();
        }
        for (reader, index) in answered {
            self.answer(ctx, reader, index);
        }
    }

    fn answer(&mut self, ctx: &mut Context, reader: Reader, index: Index) {
        match reader {
            Reader::Local(id) => self.read_indexes.push((id, index)),
            Reader::Remote(member, id) | Reader::Unproved(member, id) => {
                self.send_to(ctx, member, Message::ReadIndexReply { id, index });
            }
        }
    }
}
