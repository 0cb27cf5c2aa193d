//! Replication: what a leader sends, and what a follower makes of it.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::context::Context;
use super::log::Log;
use super::progress::{Pace, Progress};
use super::state::{Raft, State};
use crate::{
    Append, AppendOutcome, AppendReply, Entry, Envelope, Index, Member, Message, Output, Position,
};

/// Bytes of entries in one append, about.
const APPEND_BYTES: usize = 512 << 10;
/// Entries in one append, at most.
const APPEND_ENTRIES: usize = 4_096;
/// A follower that lacks more entries than this fetches them from all members instead of having the leader
/// send them.
const CATCH_UP_ENTRIES: u64 = 1_024;

impl Raft {
    // ---- The leader ----

    /// Sends what is due: entries to those that lack some, a heartbeat to all when its time has come,
    /// the commit index to those that get nothing else.
    /// `may_sleep`: nothing but Raft's rules would want the leader to say more.
    pub(crate) fn replicate(&mut self, ctx: &mut Context, now: Instant, may_sleep: bool) {
        let interval = self.jittered_heartbeat(ctx, now);
        let (commit, last, first_retained) = (self.commit, self.last(), self.log.first_retained());
        let is_quiet = self.is_quiet(now);
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        let leading = &mut **leading;
        if let Some(next) = interval {
            leading.heartbeat_at = next;
            leading.is_heartbeat_due = true;
        }
        // A creation that its creator forgets in a crash must not be known to others: the creator would
        // take part in another.
        if !ctx.disk.is_durable(self.silent_until) {
            return;
        }
        let is_heartbeat = std::mem::take(&mut leading.is_heartbeat_due);
        let is_round = std::mem::take(&mut leading.is_round_due);
        if is_heartbeat || is_round {
            leading.round += 1;
        }
        let (from, run, generation) = (self.me.incarnation, self.run, self.generation);
        let (term, round) = (self.term, leading.round);
        let is_idle_round = is_heartbeat && is_quiet;
        let can_wait = |progress: &Progress| {
            is_idle_round && progress.matched == commit && progress.told_commit == commit
        };
        let append = |to: &Member, previous, entries: Vec<Entry>, pace: Pace, can_wait: bool| {
            // Its answer would say what the answers to the entries say.
            let is_commit_alone =
                entries.is_empty() && pace == Pace::Replicate && !(is_heartbeat || is_round);
            let append = Append {
                term,
                previous,
                entries,
                commit,
                first_retained,
                round: if is_commit_alone {
                    Append::NO_ROUND
                } else {
                    round
                },
                can_wait,
            };
            let envelope = Envelope {
                from,
                run,
                to: Some(to.incarnation),
                generation,
                relay: None,
                message: Message::Append(append),
            };
            Output::Send(to.peer, envelope)
        };
        // One that is being removed could be all that has the entry which says so. It then refuses its vote
        // to those it left, whose logs are shorter, and does not stand itself. So it gets the entry once it is
        // committed.
        let configured_at = self.log.configured_at();
        let leaving = (configured_at > commit).then(|| {
            let before = self.log.configuration_as_of(commit);
            (configured_at.previous(), before, self.log.configuration())
        });
        let end_for = |member: &Member| match leaving {
            Some((end, before, after)) if before.is_voter(member) && !after.is_voter(member) => {
                end.min(last.index)
            }
            _ => last.index,
        };
        for (member, progress) in &mut leading.progress {
            let last = end_for(member);
            let is_here = ctx.peers.get(&member.peer).is_some_and(|peer| {
                let is_ours =
                    peer.generation == generation || mutant!(self.config, GenerationIgnored);
                peer.incarnation == Some(member.incarnation) && is_ours
            });
            if !is_here {
                continue;
            }
            if is_heartbeat {
                progress.heartbeat();
            }
            let can_wait = can_wait(progress);
            let mut is_told = false;
            while progress.may_send() && (progress.next <= last || !is_told) {
                let is_probe = matches!(progress.pace, Pace::Probe { .. });
                let has_entries = progress.next <= last;
                let is_news = progress.told_commit < commit;
                if !(has_entries || is_probe || is_heartbeat || is_round || is_news) {
                    break;
                }
                let (previous, entries) = previous_and_entries(&self.log, progress.next, last);
                progress.next = previous.index.next();
                let end = Index(previous.index.0 + entries.len() as u64);
                if is_probe || !entries.is_empty() {
                    progress.sent(end);
                }
                is_told = true;
                progress.told_commit = commit;
                ctx.outputs
                    .push_back(append(member, previous, entries, progress.pace, can_wait));
            }
            let is_news = progress.told_commit < commit;
            if !is_told && (is_heartbeat || is_round || is_news) {
                // A heartbeat also finds out whether something was lost on the way: it names the last
                // entry that was sent.
                let before = match progress.pace {
                    Pace::CatchingUp => last,
                    _ => progress.next.previous().min(last),
                };
                progress.told_commit = commit;
                let previous = position_or_base(&self.log, before);
                ctx.outputs.push_back(append(
                    member,
                    previous,
                    Vec::new(),
                    progress.pace,
                    can_wait,
                ));
            }
        }
        if is_heartbeat {
            self.sleep_if_idle(ctx, now, may_sleep);
        }
    }

    /// When the next heartbeat comes, where one is due now: at the latest when the leader has to resign, so that nobody waits longer
    /// for the next leader than after a crash.
    fn jittered_heartbeat(&mut self, ctx: &mut Context, now: Instant) -> Option<Instant> {
        let is_due = match &self.state {
            State::Leader(leading) => now >= leading.heartbeat_at,
            _ => false,
        };
        let (interval, jitter) = (self.config.heartbeat_interval, self.config.heartbeat_jitter);
        is_due.then(|| {
            let missed_at = self.quorum_missed_at().filter(|at| *at > now);
            let next = now + ctx.jittered(interval, jitter);
            missed_at.map_or(next, |at| next.min(at))
        })
    }

    /// A member has answered an append.
    pub(crate) fn on_append_reply(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        reply: AppendReply,
    ) {
        if reply.term > self.term {
            // One that may only read could have made it up. If it is true the voters say so as well.
            let peer = ctx.peers.get(&from.peer);
            if peer.is_some_and(|peer| peer.may_write) {
                self.follow(ctx, now, reply.term, None);
            }
            return;
        }
        if reply.term < self.term {
            return;
        }
        let last = self.log.last().index;
        let State::Leader(leading) = &mut self.state else {
            return;
        };
        let Some(progress) = leading.progress.get_mut(&from) else {
            return;
        };
        progress.heard_at = now;
        // The member may have caught up with this reply.
        leading.is_review_due |= progress.kept_up_since.is_none();
        progress.round = progress.round.max(reply.round.min(leading.round));
        match reply.outcome {
            AppendOutcome::Matched(index) => {
                progress.matched(index.min(last));
            }
            AppendOutcome::Conflict {
                refused,
                hint,
                catching_up,
            } => {
                let agree = self.log.agree_at_most(hint.index, hint.term).index;
                progress.refused(refused, agree, catching_up);
            }
        }
    }

    // ---- The follower ----

    /// A leader's append. `true` where the member must catch up with the help of others.
    pub(crate) fn on_append(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        append: Append,
    ) -> bool {
        if append.term < self.term {
            let stale = AppendReply {
                term: self.term,
                round: append.round,
                outcome: AppendOutcome::Conflict {
                    refused: append.previous.index,
                    hint: Position::ZERO,
                    catching_up: false,
                },
                can_wait: false,
            };
            self.send_durably(ctx, from.peer, Message::AppendReply(stale));
            return false;
        }
        if matches!(self.state, State::Leader(_)) && append.term == self.term {
            // Nobody else leads our term. What says so is no member of ours.
            return false;
        }
        self.follow(ctx, now, append.term, Some(from));
        self.leader_heard_at = Some(now);
        self.heard_in(ctx, append.round);
        self.await_leader(ctx, now);
        let (round, can_wait) = (append.round, append.can_wait);
        // Where the logs differ at the last entry that the leader does not keep any more, it has nothing
        // that could be compared below.
        let is_gap = append.first_retained > append.previous.index
            || append.first_retained > self.last().index.next()
            || append.commit.0 > self.last().index.0.saturating_add(CATCH_UP_ENTRIES);
        let outcome = self.take(ctx, append);
        let outcome = match outcome {
            Some(AppendOutcome::Conflict { refused, hint, .. }) => AppendOutcome::Conflict {
                refused,
                hint,
                catching_up: is_gap,
            },
            Some(AppendOutcome::Matched(_)) if round == Append::NO_ROUND => return false,
            Some(AppendOutcome::Matched(index)) => AppendOutcome::Matched(index),
            None => return false,
        };
        let reply = Message::AppendReply(AppendReply {
            term: self.term,
            round,
            outcome,
            can_wait: can_wait && matches!(outcome, AppendOutcome::Matched(_)),
        });
        if mutant!(self.config, AckBeforeFsync) {
            self.send(ctx, from.peer, reply);
        } else {
            // The leader counts on it: it must outlive a crash.
            self.send_durably(ctx, from.peer, reply);
        }
        is_gap && matches!(outcome, AppendOutcome::Conflict { .. })
    }

    /// Puts the entries of an append of the present leader into the log; nothing where it contradicts what
    /// is committed.
    fn take(&mut self, ctx: &mut Context, append: Append) -> Option<AppendOutcome> {
        let Append {
            previous,
            mut entries,
            commit,
            ..
        } = append;
        let end = Index(previous.index.0.checked_add(entries.len() as u64)?);
        let is_contiguous = entries.iter().zip(1..).all(|(entry, offset)| {
            entry.index.0 == previous.index.0 + offset && entry.term <= append.term
        });
        if !is_contiguous || previous.term > append.term {
            return None;
        }
        let base = self.log.base();
        let mut agrees = self.log.has(previous);
        if previous.index < base.index {
            // All that is not kept any more is committed, and the leader of a later term has all that is
            // committed: the logs agree up to the base. But the base may have been fetched of members that follow a
            // later leader already. One that leads no more may have another entry there, and what follows on that
            // follows on nothing here.
            let below = (base.index.0 - previous.index.0) as usize;
            let at_base = entries.get(below - 1).map(Entry::position);
            if at_base.is_some_and(|at_base| at_base != base) {
                return None;
            }
            entries.drain(..below.min(entries.len()));
            agrees = true;
        }
        // Two logs that have an entry of one index and term agree up to it (Ongaro and Ousterhout 2014,
        // section 5.3): it is what makes the entries that follow mean the same here.
        if mutant!(self.config, NoPreviousTermCheck) && self.log.term_at(previous.index).is_some() {
            agrees = true;
        }
        if !agrees {
            let hint = self
                .log
                .agree_at_most(previous.index.previous(), previous.term);
            return Some(AppendOutcome::Conflict {
                refused: previous.index,
                hint,
                catching_up: false,
            });
        }
        if !self.put(ctx, entries) {
            return None;
        }
        if mutant!(self.config, TruncateBelowCommit) && end < self.last().index && end >= base.index
        {
            // As if what this append does not have were not in the leader's log either.
            self.log.truncate_from(end.next());
            self.commit = self.commit.min(end);
        }
        // Up to the end of this append the leader has the same; above may lie entries of an older leader.
        self.commit = self.commit.max(commit.min(end));
        if mutant!(self.config, FetchedAcknowledged) {
            return Some(AppendOutcome::Matched(self.last().index));
        }
        Some(AppendOutcome::Matched(end))
    }

    /// Takes committed entries that other members had, which go on from what is committed here. They are committed whoever
    /// has them; but they say nothing of where our log agrees with the leader's, which only its own check does (schedule H9).
    pub(crate) fn take_committed(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        mut entries: Vec<Entry>,
    ) {
        // Above what is committed the log may have entries of a leader that never commits them. Those that follow on
        // them here need not be the ones that they follow on where they come from.
        entries.retain(|entry| entry.index > self.commit);
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        let (first, last) = (first.index, last.position());
        if first != self.commit.next() {
            return;
        }
        // What was committed in a later term shows that there is one.
        if last.term > self.term {
            self.follow(ctx, now, last.term, None);
        }
        if self.put(ctx, entries) {
            self.commit = self.commit.max(last.index);
        }
    }

    /// Puts entries that go on from one in the log to their places, and drops what contradicts them.
    /// `false`, and nothing done, where that would be something committed.
    pub(crate) fn put(&mut self, ctx: &mut Context, entries: Vec<Entry>) -> bool {
        for entry in entries {
            if self.log.has(entry.position()) {
                continue;
            }
            if entry.index <= self.last().index {
                // Committed entries never change: a member that says otherwise leads no log of ours.
                if entry.index <= self.commit {
                    return false;
                }
                self.log.truncate_from(entry.index);
            }
            ctx.disk.append(&entry);
            self.log.append(entry);
        }
        true
    }
}

/// The entry at `index`; where it is not kept any more, the base.
fn position_or_base(log: &Log, index: Index) -> Position {
    log.term_at(index)
        .map_or(log.base(), |term| Position { term, index })
}

/// The entry before `next` and those from it on to `last`, as many as one append takes. Where the entry before is
/// not kept any more: the base, and nothing.
fn previous_and_entries(log: &Log, next: Index, last: Index) -> (Position, Vec<Entry>) {
    let previous = position_or_base(log, next.previous());
    let entries = if previous.index == next.previous() {
        let count = last.next().0.saturating_sub(next.0);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        log.slice(next, APPEND_BYTES, count.min(APPEND_ENTRIES))
    } else {
        Vec::new()
    };
    (previous, entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::test_samples as samples;
    use crate::{Payload, Term};

    #[test]
    fn what_was_fetched_follows_on_what_is_committed() {
        let blank = |index, term| Entry {
            term: Term(term),
            index: Index(index),
            payload: Payload::Blank,
        };
        let (mut ctx, mut raft) = samples::member(&[blank(2, 2), blank(3, 2)]);
        (raft.term, raft.commit) = (Term(2), Index(1));
        let mut fetched = |entries: &[Entry], raft: &mut Raft| {
            raft.take_committed(&mut ctx, Instant::ZERO, entries.to_vec());
            raft.commit
        };
        // Entry 2 is another one where this comes from.
        assert_eq!(fetched(&[blank(3, 2)], &mut raft), Index(1));
        let both = [blank(2, 1), blank(3, 2)];
        assert_eq!(fetched(&both, &mut raft), Index(3));
        assert_eq!(raft.log.term_at(Index(2)), Some(Term(1)));
        // What is not kept any more is no reason to take nothing of what follows.
        raft.log.compact_through(Index(3));
        let all = [blank(2, 1), blank(3, 2), blank(4, 2)];
        assert_eq!(fetched(&all, &mut raft), Index(4));
    }
}
