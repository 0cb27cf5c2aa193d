//! Log replication, on the leader and on followers.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::log::Log;
use super::progress::{Progress, ProgressState};
use super::state::{Raft, RoleState};
use crate::config::ReplicationLimits;
use crate::context::Context;
use crate::driver::Output;
use crate::entries::Entry;
use crate::ids::{Index, Member, Position, Term};
use crate::messages::{Append, AppendOutcome, AppendReply, Envelope, Message};

impl Raft {
    // ---- The leader ----

    /// Sends missing entries, due heartbeats and the new commit index to the followers.
    ///
    /// `may_quiesce` is set if nothing outside Raft prevents the group from quiescing.
    pub(crate) fn replicate(&mut self, ctx: &mut Context, now: Instant, may_quiesce: bool) {
        let interval = self.jittered_heartbeat(ctx, now);
        let commit = self.commit;
        let last = self.last();
        let first_retained = self.log.first_retained();
        let is_quiet = self.is_quiet(now);
        let limits = &self.config.replication;
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        let leading = &mut **leading;
        if let Some(next) = interval {
            leading.heartbeat_at = next;
            leading.is_heartbeat_due = true;
        }
        // Other members must not learn of a generation that its creator could lose in a crash,
        // because the creator could then join another one.
        if !ctx.disk.is_durable(self.creation_write) {
            return;
        }
        let is_heartbeat = std::mem::take(&mut leading.is_heartbeat_due);
        let is_round = std::mem::take(&mut leading.is_round_due);
        if is_heartbeat || is_round {
            leading.round += 1;
        }
        let from = self.me.incarnation;
        let run = ctx.run();
        let generation = ctx.generation();
        let term = self.term;
        let round = leading.round;
        let is_idle_round = is_heartbeat && is_quiet;
        let can_wait = |progress: &Progress| {
            is_idle_round && progress.matched == commit && progress.sent_commit == commit
        };
        let send = |to: &Member, message| {
            let envelope = Envelope {
                from,
                run,
                to: Some(to.incarnation),
                generation,
                message,
            };
            Output::Send(to.peer, envelope)
        };
        // Safety: followers apply the entries up to the announced index.
        let announced = if mutant!(self.config, UncommittedIndexAnnounced) {
            last.index
        } else {
            commit
        };
        let append =
            |to: &Member, previous, entries: Vec<Entry>, pace: ProgressState, can_wait: bool| {
                // An append that only announces the commit index needs no reply, because the
                // member's replies to the entries carry the same information.
                let is_commit_alone = entries.is_empty()
                    && pace == ProgressState::Replicate
                    && !(is_heartbeat || is_round);
                let append = Append {
                    term,
                    previous,
                    entries,
                    commit: announced,
                    first_retained,
                    round: if is_commit_alone {
                        Append::NO_ROUND
                    } else {
                        round
                    },
                    can_wait,
                };
                send(to, Message::Append(append))
            };
        // An outgoing voter receives the entry that removes it only after that entry has committed.
        // Otherwise, it could become the only member that has the entry. It would then refuse to
        // vote for the remaining voters, whose logs are shorter, and would not campaign itself.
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
            let is_connected = ctx.peers.get(&member.peer).is_some_and(|peer| {
                let is_ours =
                    peer.generation == generation || mutant!(self.config, GenerationIgnored);
                peer.incarnation == Some(member.incarnation) && is_ours
            });
            if !is_connected {
                continue;
            }
            let was_congested = progress.may_be_congested(limits);
            let first_output = ctx.outputs.len();
            if is_heartbeat {
                progress.heartbeat(round);
            }
            let can_wait = can_wait(progress);
            let mut is_sent = false;
            while progress.may_send(limits) && (progress.next <= last || !is_sent) {
                let is_probe = matches!(progress.state, ProgressState::Probe { .. });
                let has_entries = progress.next <= last;
                let has_new_commit = progress.sent_commit < commit;
                if !(has_entries || is_probe || is_heartbeat || is_round || has_new_commit) {
                    break;
                }
                let (previous, mut entries) =
                    previous_and_entries(&self.log, progress.next, last, limits);
                let bytes = entries.iter().map(Entry::size).sum();
                if is_probe && bytes > limits.probe_bytes {
                    ctx.reached_limits.empty_probe = true;
                    entries.clear();
                }
                progress.next = previous.index.next();
                let end = Index(previous.index.0 + entries.len() as u64);
                ctx.reached_limits.split_append |= !entries.is_empty() && end < last;
                if is_probe || !entries.is_empty() {
                    progress.sent(end, bytes);
                }
                is_sent = true;
                progress.sent_commit = commit;
                ctx.outputs
                    .push_back(append(member, previous, entries, progress.state, can_wait));
            }
            ctx.reached_limits.full_window |=
                progress.state == ProgressState::Replicate && progress.next <= last;
            // A backlog that begins in this turn also delays the reply, for example if a large
            // command wakes a quiescent group. The heartbeat must then precede the appends.
            let needs_reply = is_heartbeat || is_round;
            let acknowledged = commit.min(progress.matched);
            let has_news = needs_reply || acknowledged > progress.announced_commit;
            progress.announced_commit = acknowledged;
            // Liveness: an unanswered heartbeat may mean that short messages saturate the link, so
            // it must not double the messages of every read and commit.
            if (is_heartbeat && was_congested) || (has_news && progress.has_backlog(limits)) {
                ctx.reached_limits.backlog |= progress.has_backlog(limits);
                let heartbeat = Message::Heartbeat {
                    term,
                    round: if needs_reply { round } else { Append::NO_ROUND },
                    commit: position_at(&self.log, acknowledged).unwrap_or(Position::ZERO),
                };
                ctx.outputs.insert(first_output, send(member, heartbeat));
            }
            let has_new_commit = progress.sent_commit < commit;
            if !is_sent && (is_heartbeat || is_round || has_new_commit) {
                // A heartbeat refers to the last entry that was sent, so it also detects lost
                // appends.
                let before = match progress.state {
                    ProgressState::CatchingUp => last,
                    _ => progress.next.previous().min(last),
                };
                progress.sent_commit = commit;
                let previous = position_or_base(&self.log, before);
                ctx.outputs.push_back(append(
                    member,
                    previous,
                    Vec::new(),
                    progress.state,
                    can_wait,
                ));
            }
        }
        if is_heartbeat {
            self.quiesce_if_idle(ctx, now, may_quiesce);
        }
    }

    /// Returns the time of the next heartbeat if one is due now. The leader checks its quorum at
    /// each heartbeat, so the time is capped at the moment when it would have to step down.
    /// Failover is then no slower than after a crash.
    fn jittered_heartbeat(&mut self, ctx: &mut Context, now: Instant) -> Option<Instant> {
        let is_due = match &self.state {
            RoleState::Leader(leading) => now >= leading.heartbeat_at,
            _ => false,
        };
        let interval = self.config.heartbeat_interval;
        let jitter = self.config.heartbeat_jitter;
        is_due.then(|| {
            let missed_at = self.quorum_missed_at().filter(|at| *at > now);
            let next = now + ctx.jittered(interval, jitter);
            missed_at.map_or(next, |at| next.min(at))
        })
    }

    /// Handles the end of a member's bond or incarnation.
    pub(crate) fn on_lost(&mut self, member: Member) {
        let last = self.last().index;
        if let Some(leading) = self.leader_state_mut() {
            leading.lost(member, last);
        }
    }

    /// Handles the reply to an append.
    pub(crate) fn on_append_reply(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        reply: AppendReply,
    ) {
        if reply.term > self.term {
            self.become_follower(ctx, now, reply.term, None);
            return;
        }
        // Safety: the reply refers to the log and the rounds of an earlier term.
        if reply.term < self.term && !mutant!(self.config, StaleAckCounted) {
            return;
        }
        let last = self.log.last().index;
        let RoleState::Leader(leading) = &mut self.state else {
            return;
        };
        let Some(progress) = leading.progress.get_mut(&from) else {
            return;
        };
        progress.last_contact = now;
        progress.lacks_events = reply.lacks_events;
        progress.is_fast = reply.is_fast;
        // The member may have caught up with this reply.
        leading.is_review_due |= progress.caught_up_since.is_none();
        progress.round = progress.round.max(reply.round.min(leading.round));
        match reply.outcome {
            AppendOutcome::Matched(index) => {
                progress.matched(index.min(last));
            }
            AppendOutcome::Conflict {
                rejected: refused,
                hint,
                catching_up,
            } => {
                let agree = self.log.find_conflict_by_term(hint.index, hint.term).index;
                progress.rejected(refused, agree, catching_up);
            }
        }
    }

    /// Handles the reply to a [`Message::Heartbeat`].
    pub(crate) fn on_heartbeat_reply(
        &mut self,
        now: Instant,
        from: Member,
        term: Term,
        round: u64,
    ) {
        // Rounds are numbered per term, so a round of another term confirms nothing.
        if let Some(leading) = self.leader_state_mut().filter(|it| it.term == term)
            && let Some(progress) = leading.progress.get_mut(&from)
        {
            progress.last_contact = now;
            progress.round = progress.round.max(round.min(leading.round));
        }
    }

    // ---- The follower ----

    /// Handles a [`Message::Heartbeat`]. A deposed leader gets no reply, because it learns the new
    /// term from the replies to its appends.
    pub(crate) fn on_heartbeat(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        term: Term,
        round: u64,
        commit: Position,
    ) {
        // Safety: a reply would confirm the reads of a deposed leader.
        let is_stale = term < self.term && !mutant!(self.config, StaleHeartbeatAnswered);
        if is_stale || !self.follow(ctx, now, from, term, round) {
            return;
        }
        // Safety: a member whose store was rolled back may have another entry at an index that it
        // has acknowledged. If the term matches too, all earlier entries equal the leader's.
        if self.log.has(commit) || mutant!(self.config, HeartbeatCommitUnchecked) {
            self.commit = self.commit.max(commit.index.min(self.last().index));
        }
        if round != Append::NO_ROUND {
            // The reply waits for the disk like an acknowledgement. Otherwise, the leader would
            // never replace a voter whose disk is stuck.
            ctx.send_durably(from.peer, Message::HeartbeatReply { term, round });
        }
    }

    /// Counts a part of a long message from `peer` as a heartbeat if `peer` is the leader.
    pub(crate) fn on_receiving(&mut self, ctx: &mut Context, now: Instant, peer: PeerId) {
        if self.leader.is_some_and(|it| it.peer == peer) && self.has_live_leader(now) {
            self.last_leader_contact = Some(now);
            self.reset_election_timer(ctx, now);
        }
    }

    /// Records a message from the leader of `term`, which is at least the current term. Returns
    /// `false` if this member leads that term.
    fn follow(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        term: Term,
        round: u64,
    ) -> bool {
        if matches!(self.state, RoleState::Leader(_)) && term == self.term {
            // Each term has only one leader, so the sender cannot be a legitimate member.
            return false;
        }
        self.become_follower(ctx, now, term, Some(from));
        self.last_leader_contact = Some(now);
        self.on_leader_round(ctx, round);
        self.reset_election_timer(ctx, now);
        true
    }

    /// Returns an index at which this member and the sender of `append` have committed different
    /// entries. That is possible only if voters have lost data without noticing it.
    pub(crate) fn contradiction(&self, append: &Append) -> Option<Index> {
        let base = self.log.base();
        let committed = self.commit.min(append.commit);
        let entries = append.entries.iter().map(Entry::position);
        let positions = std::iter::once(append.previous).chain(entries);
        let mut committed = positions.take_while(|theirs| theirs.index <= committed);
        let contradicted = committed.find(|theirs| match self.log.term_at(theirs.index) {
            Some(ours) => ours != theirs.term,
            // Terms never decrease along a log.
            None => theirs.term > base.term,
        });
        contradicted.map(|theirs| theirs.index)
    }

    /// Handles an append. Returns `true` if this member must catch up from other members.
    pub(crate) fn on_append(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: Member,
        append: Append,
    ) -> bool {
        // Safety: a deposed leader could overwrite entries that its successor has committed.
        if append.term < self.term && !mutant!(self.config, StaleAppendAccepted) {
            let stale = AppendReply {
                lacks_events: ctx.profile.lacks_events,
                is_fast: ctx.slowness.is_fast(&self.config, now),
                term: self.term,
                // Do not echo the round of this stale append. The sender may lead the current term
                // by now, and could mistake the old round for the confirmation of a read.
                round: if mutant!(self.config, StaleRoundEchoed) {
                    append.round
                } else {
                    Append::NO_ROUND
                },
                outcome: AppendOutcome::Conflict {
                    rejected: append.previous.index,
                    hint: Position::ZERO,
                    catching_up: false,
                },
                can_wait: false,
            };
            ctx.send_durably(from.peer, Message::AppendReply(stale));
            return false;
        }
        if !self.follow(ctx, now, from, append.term, append.round) {
            return false;
        }
        let round = append.round;
        let can_wait = append.can_wait;
        let lag = append.commit.0.saturating_sub(self.last().index.0);
        // Liveness: fetching leaves a member a few round trips behind, which can be any number of
        // entries. The leader therefore sends those that were committed during a catch-up.
        let is_far_behind = lag > self.config.replication.catch_up_entries && !self.has_fetched;
        // Catch up from other members if the log is far behind, or if the leader has compacted the
        // missing entries. That includes a conflict at the leader's last compacted entry, because
        // the leader cannot probe any earlier entry.
        let is_gap = append.first_retained > append.previous.index
            || append.first_retained > self.last().index.next()
            || is_far_behind;
        let outcome = self.accept_append(ctx, append);
        self.has_fetched &= !matches!(outcome, Some(AppendOutcome::Matched(_)));
        let outcome = match outcome {
            Some(AppendOutcome::Conflict {
                rejected: refused,
                hint,
                ..
            }) => AppendOutcome::Conflict {
                rejected: refused,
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
            lacks_events: ctx.profile.lacks_events,
            is_fast: ctx.slowness.is_fast(&self.config, now),
        });
        if mutant!(self.config, AckBeforeFsync) {
            ctx.send(from.peer, reply);
        } else {
            // The leader counts this acknowledgement towards a quorum, so the entries must survive
            // a crash.
            ctx.send_durably(from.peer, reply);
        }
        let must_catch_up = is_gap && matches!(outcome, AppendOutcome::Conflict { .. });
        ctx.reached_limits.far_behind |= must_catch_up && is_far_behind;
        must_catch_up
    }

    pub(crate) const fn record_catch_up(&mut self) {
        self.has_fetched = true;
    }

    /// Runs the consistency check and appends the entries from the current leader. Returns `None`
    /// if the append is malformed or conflicts with a committed entry.
    fn accept_append(&mut self, ctx: &mut Context, append: Append) -> Option<AppendOutcome> {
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
            // Compacted entries are committed, and the leader of a later term has all committed
            // entries, so the logs normally match up to the base. However, the base may have been
            // fetched from members that already follow a newer leader. A deposed leader may have a
            // different entry at that index, and its following entries must then be rejected.
            let below = (base.index.0 - previous.index.0) as usize;
            let at_base = entries.get(below - 1).map(Entry::position);
            if at_base.is_some_and(|at_base| at_base != base) {
                return None;
            }
            entries.drain(..below.min(entries.len()));
            agrees = true;
        }
        // By the Log Matching Property, two logs that share an entry's index and term are identical
        // up to that entry (Ongaro and Ousterhout 2014, section 5.3).
        if mutant!(self.config, NoPreviousTermCheck) && self.log.term_at(previous.index).is_some() {
            agrees = true;
        }
        if !agrees {
            let hint = self
                .log
                .find_conflict_by_term(previous.index.previous(), previous.term);
            return Some(AppendOutcome::Conflict {
                rejected: previous.index,
                hint,
                catching_up: false,
            });
        }
        if !self.append_entries(ctx, entries) {
            return None;
        }
        if mutant!(self.config, TruncateBelowCommit) && end < self.last().index && end >= base.index
        {
            // The bug assumes that the leader's log ends with this append.
            self.log.truncate_from(end.next());
            self.commit = self.commit.min(end);
        }
        // The logs are only known to match up to the end of this append. Later entries may come
        // from an older leader.
        let matched = if mutant!(self.config, CommitBeyondAppend) {
            self.last().index
        } else {
            end
        };
        self.commit = self.commit.max(commit.min(matched));
        if mutant!(self.config, FetchedAcknowledged) {
            return Some(AppendOutcome::Matched(self.last().index));
        }
        Some(AppendOutcome::Matched(end))
    }

    /// Appends fetched committed entries that directly follow the commit index.
    ///
    /// The entries are committed regardless of their source. They do not establish a match with the
    /// leader's log, however, which requires the leader's own consistency check.
    pub(crate) fn append_committed(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        mut entries: Vec<Entry>,
    ) {
        // Accept the entries only if they directly follow the commit index. Local entries above
        // that index may come from a leader that never commits them, and may differ from the
        // entries that precede the fetched ones at their source.
        entries.retain(|entry| entry.index > self.commit);
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return;
        };
        let first = first.index;
        let last = last.position();
        if first != self.commit.next() {
            return;
        }
        // An entry that was committed in a later term proves that this term exists.
        if last.term > self.term {
            self.become_follower(ctx, now, last.term, None);
        }
        if self.append_entries(ctx, entries) {
            self.commit = self.commit.max(last.index);
        }
    }

    /// Appends entries that follow an entry in the log, truncating any conflicting suffix. Returns
    /// `false` without changing the log if a committed entry would be truncated.
    pub(crate) fn append_entries(&mut self, ctx: &mut Context, entries: Vec<Entry>) -> bool {
        for entry in entries {
            // Safety: a delayed append must not remove the later entries, which this member may
            // have acknowledged.
            let is_replaced =
                entry.index > self.commit && mutant!(self.config, MatchingEntriesTruncated);
            if self.log.has(entry.position()) && !is_replaced {
                continue;
            }
            if entry.index <= self.last().index {
                // Committed entries never change, so the sender cannot be a legitimate leader.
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

/// Returns the position of the entry at `index`, or the base if that entry was compacted.
fn position_or_base(log: &Log, index: Index) -> Position {
    position_at(log, index).unwrap_or(log.base())
}

fn position_at(log: &Log, index: Index) -> Option<Position> {
    log.term_at(index).map(|term| Position { term, index })
}

/// Returns the position before `next`, and the entries from `next` to `last` that fit in one
/// append. Returns the base and no entries if the previous entry was compacted.
fn previous_and_entries(
    log: &Log,
    next: Index,
    last: Index,
    limits: &ReplicationLimits,
) -> (Position, Vec<Entry>) {
    let previous = position_or_base(log, next.previous());
    let entries = if previous.index == next.previous() {
        let count = last.next().0.saturating_sub(next.0);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        log.slice(next, limits.append_bytes, count.min(limits.append_entries))
    } else {
        Vec::new()
    };
    (previous, entries)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entries::Payload;
    use crate::raft::test_samples as samples;

    #[cfg(feature = "testing")]
    fn heartbeat_commits_only_a_matching_entry(mutant: Option<smalti_base::Mutant>) {
        let entry = Entry {
            term: Term(2),
            index: Index(2),
            payload: Payload::Blank,
        };
        let (mut ctx, mut raft) = samples::member(&[entry]);
        raft.config.mutant = mutant;
        raft.commit = Index(1);
        let leader = Member {
            peer: PeerId::from_bytes([99; 32]),
            ..raft.me
        };
        for [term, index, expected] in [[3, 2, 1], [2, 3, 1], [2, 2, 2], [0, 0, 2]] {
            let commit = Position {
                term: Term(term),
                index: Index(index),
            };
            raft.on_heartbeat(&mut ctx, Instant::ZERO, leader, Term(3), 1, commit);
            assert_eq!(
                raft.commit,
                Index(expected),
                "wrong commit after {commit:?}"
            );
        }
    }

    #[cfg(feature = "testing")]
    #[test]
    fn a_heartbeat_commits_only_a_matching_entry() {
        heartbeat_commits_only_a_matching_entry(None);
    }

    #[cfg(feature = "testing")]
    #[test]
    #[should_panic(expected = "wrong commit")]
    fn an_unchecked_commit_of_a_heartbeat_is_detected() {
        let mutant = smalti_base::Mutant::HeartbeatCommitUnchecked;
        heartbeat_commits_only_a_matching_entry(Some(mutant));
    }

    #[test]
    fn fetched_entries_must_follow_the_commit_index() {
        let blank = |index, term| Entry {
            term: Term(term),
            index: Index(index),
            payload: Payload::Blank,
        };
        let (mut ctx, mut raft) = samples::member(&[blank(2, 2), blank(3, 2)]);
        raft.term = Term(2);
        raft.commit = Index(1);
        let mut fetched = |entries: &[Entry], raft: &mut Raft| {
            raft.append_committed(&mut ctx, Instant::ZERO, entries.to_vec());
            raft.commit
        };
        // The source has a different entry at index 2.
        assert_eq!(fetched(&[blank(3, 2)], &mut raft), Index(1));
        let both = [blank(2, 1), blank(3, 2)];
        assert_eq!(fetched(&both, &mut raft), Index(3));
        assert_eq!(raft.log.term_at(Index(2)), Some(Term(1)));
        // Compacted entries in a response do not prevent the later ones from being appended.
        raft.log.compact_through(Index(3));
        let all = [blank(2, 1), blank(3, 2), blank(4, 2)];
        assert_eq!(fetched(&all, &mut raft), Index(4));
    }
}
