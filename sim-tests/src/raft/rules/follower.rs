//! The rules of a follower.
//!
//! - It acknowledges only durable entries that an append of that term has matched.
//! - It echoes only the rounds that the leader sent while the follower was in the leader's term.
//! - It commits only matched entries up to the leader's commit index, or an entry whose index and
//!   term another member has reported as committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_consensus::entries::Entry;
use smalti_consensus::group::GroupMachine;
use smalti_consensus::ids::{Index, Member, Position, Term};
use smalti_consensus::messages::{Append, AppendOutcome, Message, ProbeMessage};

use super::log::LogTerms;
use super::points::{self, ReachedPoints};
use super::storage::ObservedStorage;
use super::{MemberView, ReceivedMessage};

/// The messages that a member has received from the leader of one term, while it was not in a later
/// term.
#[derive(Debug)]
struct FollowedTerm {
    leader: Member,
    /// The index up to which the appends have shown the logs to match.
    matched: Index,
    /// The highest matched index that an append has announced as committed.
    commit: Index,
    /// The latest round, and the time of its first arrival.
    round: u64,
    round_arrived_at: Option<Instant>,
    /// The arrival of the latest round that the member has answered. Only the answer proves that
    /// the member has accepted a message.
    heard_at: Option<Instant>,
}

/// The messages that a member has received from leaders and from the sources of a catch-up.
#[derive(Default)]
pub(super) struct FollowerRules {
    terms: BTreeMap<Term, FollowedTerm>,
    /// The entries above the commit index that other members have reported as committed.
    reported: BTreeSet<Position>,
}

impl FollowerRules {
    /// Records a message that the member has just handled. `before` is its previous state.
    pub(super) fn receive(
        &mut self,
        now: Instant,
        machine: &GroupMachine,
        received: &ReceivedMessage,
        before: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        let leader = received.source.member;
        let mut report = |position: Position| {
            if position.index > before.commit {
                self.reported.insert(position);
            }
        };
        match &received.message {
            Message::Append(append) => {
                let followed = self.follow(now, leader, append.term, append.round);
                followed.record_append(machine, append, before, reached);
            }
            Message::Heartbeat {
                term,
                round,
                commit,
            } => {
                reached.add_if(commit.index > before.commit, points::HEARTBEAT_COMMITS);
                let could_commit = commit.index.min(before.last.index) > before.commit;
                let is_lost = machine.term_at(commit.index) != Some(commit.term);
                reached.add_if(
                    *term >= before.term && could_commit && is_lost,
                    points::HEARTBEAT_UNMATCHED,
                );
                report(*commit);
                self.follow(now, leader, *term, *round);
            }
            Message::Fetched { entries, .. } => {
                entries.iter().map(Entry::position).for_each(report);
            }
            Message::Manifest(Some(manifest)) if Some(manifest.generation) == before.generation => {
                report(manifest.position);
            }
            // A member that has left the generation reports the seal under which it has left.
            Message::Hello(hello) => hello.sealed.iter().for_each(|seal| report(seal.at)),
            Message::Recovery(probe) => {
                if let ProbeMessage::Response { surviving, .. } = &**probe {
                    surviving.sealed.iter().for_each(|seal| report(seal.at));
                }
            }
            Message::Fetch { last, .. } => {
                reached.add_if(
                    before.last.index.min(*last) > before.commit,
                    points::UNCOMMITTED_REQUESTED,
                );
            }
            _ => {}
        }
    }

    fn follow(
        &mut self,
        now: Instant,
        leader: Member,
        term: Term,
        round: u64,
    ) -> &mut FollowedTerm {
        let followed = self.terms.entry(term).or_insert(FollowedTerm {
            leader,
            matched: Index::ZERO,
            commit: Index::ZERO,
            round: Append::NO_ROUND,
            round_arrived_at: None,
            heard_at: None,
        });
        if round > followed.round {
            followed.round = round;
            followed.round_arrived_at = Some(now);
        }
        followed
    }

    /// Records that the failure detector suspects `peer`, so that the member may vote against it.
    pub(super) fn suspect(&mut self, peer: &PeerId) {
        for followed in self.terms.values_mut().filter(|it| it.leader.peer == *peer) {
            followed.round_arrived_at = None;
            followed.heard_at = None;
        }
    }

    /// Returns whether the member follows a leader from which it has heard within `timeout`.
    pub(super) fn has_heard(&self, view: &MemberView, now: Instant, timeout: Duration) -> bool {
        let followed = self.terms.get(&view.term);
        let heard_at = followed
            .filter(|it| view.leader == Some(it.leader))
            .and_then(|it| it.heard_at);
        heard_at.is_some_and(|at| now.since(at) < timeout)
    }

    /// Returns whether another member has reported the entry at the commit index as committed.
    pub(super) fn was_reported(&self, view: &MemberView, log: &LogTerms) -> bool {
        let index = view.commit;
        let is_reported = |term| self.reported.contains(&Position { term, index });
        self.terms
            .get(&view.term)
            .is_some_and(|it| index <= it.commit)
            || log.term_at(index).is_some_and(is_reported)
    }

    pub(super) fn forget_reports(&mut self, commit: Index) {
        self.reported.retain(|position| position.index > commit);
    }

    /// Checks the reply to an append or to a heartbeat.
    pub(super) fn check_reply(
        &mut self,
        to: Member,
        reply: &Message,
        view: &MemberView,
        log: &LogTerms,
        storage: &ObservedStorage,
    ) {
        let me = view.me;
        let (term, round, outcome) = match *reply {
            Message::AppendReply(reply) => (reply.term, reply.round, Some(reply.outcome)),
            Message::HeartbeatReply { term, round } => (term, round, None),
            _ => return,
        };
        let followed = self.terms.get_mut(&term).filter(|it| it.leader == to);
        assert!(
            round <= followed.as_ref().map_or(Append::NO_ROUND, |it| it.round),
            "{me} confirms round {round} of term {term} to {to}, but has not received that round \
             in that term: {followed:?}"
        );
        if let Some(AppendOutcome::Matched(index)) = outcome {
            assert!(
                followed.as_ref().is_some_and(|it| index <= it.matched),
                "{me} acknowledges {index} in term {term}, which no append has matched: \
                 {followed:?}"
            );
            // A later term may have replaced the entry since, and a snapshot a committed one.
            let is_relevant = term == view.term && index > view.commit;
            let entry_term = log.term_at(index).filter(|_| is_relevant);
            assert!(
                storage.has_term(term)
                    && entry_term.is_none_or(|term| storage.has_entry(Position { term, index })),
                "{me} acknowledges {index} in term {term} before the entry and the term are durable"
            );
        }
        if let Some(followed) = followed.filter(|it| it.round == round) {
            followed.heard_at = followed.round_arrived_at;
        }
    }
}

impl FollowedTerm {
    fn record_append(
        &mut self,
        machine: &GroupMachine,
        append: &Append,
        before: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        // Compacted entries are committed, so any leader that can still commit has them too.
        let has =
            |it: Position| it.index < before.base || machine.term_at(it.index) == Some(it.term);
        let previous = append.previous;
        let end = append.entries.last().map_or(previous, Entry::position);
        if !has(previous) {
            reached.add_if(
                previous.index <= before.last.index,
                points::PREVIOUS_TERM_DIFFERS,
            );
        } else if has(end) {
            self.matched = self.matched.max(end.index);
            self.commit = self.commit.max(append.commit.min(self.matched));
            let has_tail = end.index < before.last.index && has(before.last);
            let is_repeated = end.index > previous.index.max(before.commit);
            reached.add_if(has_tail && is_repeated, points::APPEND_ENDS_EARLY);
            let is_beyond = self.matched < before.last.index.min(append.commit);
            reached.add_if(has_tail && is_beyond, points::COMMIT_BEYOND_MATCH);
        }
    }
}
