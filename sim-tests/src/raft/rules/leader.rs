//! The rules of a leader.
//!
//! - It credits a member only with the replies of the leader's term, and not with those that the
//!   member has sent after a known rollback.
//! - It commits an entry only once a quorum has acknowledged it in the leader's term.
//! - It sends entries only once its term is durable, and announces only committed entries.
//! - It answers a read only once a quorum has echoed a round that began after the read arrived. The
//!   read index covers the commit index at that arrival, and the first entry of the leader's term.
//! - It transfers its leadership to a member, or announces quiescence to it, only once that member
//!   has acknowledged the whole log.

use std::collections::BTreeMap;

use smalti_consensus::group::{CountedProgress, GroupMachine};
use smalti_consensus::ids::{Index, Member, Position, Term};
use smalti_consensus::messages::{AppendOutcome, Message};

use super::MemberView;
use super::log::{LogTerms, ObservedLog};
use super::points::{self, ReachedPoints};
use super::senders::{KnownSenders, MessageSource};
use super::tally::{Electorate, Support};

/// The highest index and the latest round that one run of a member has acknowledged.
#[derive(Debug)]
struct Acknowledgement {
    source: MessageSource,
    matched: Index,
    round: u64,
}

/// The state of a leader when a read arrives.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadArrival {
    /// The latest round that the leader had sent. Replies to this round may predate the read.
    round: u64,
    /// The lowest read index that covers all acknowledged writes.
    pub(super) index_min: Index,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ForwardedRead {
    reader: Member,
    id: u64,
}

/// The messages that a member has exchanged as the leader of one term.
pub(super) struct LeaderRules {
    term: Term,
    /// The index of the first entry of the term.
    first: Index,
    /// The last index at the start of the current step.
    last_before_step: Index,
    /// The latest round that the leader has sent.
    round: u64,
    /// The round in which the leader has last announced its quiescence.
    quiesced_in: Option<u64>,
    acknowledgements: Vec<Acknowledgement>,
    /// The first arrival of each request for a read index.
    forwarded: BTreeMap<ForwardedRead, ReadArrival>,
    /// The newest read, until a quorum has confirmed it.
    waiting: Option<ReadArrival>,
}

impl std::fmt::Debug for LeaderRules {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.acknowledgements.fmt(f)
    }
}

impl LeaderRules {
    pub(super) fn new(view: &MemberView, log: &LogTerms) -> Self {
        Self {
            term: view.term,
            first: log.first_of(view.term),
            last_before_step: view.last.index,
            round: 0,
            quiesced_in: None,
            acknowledgements: Vec::new(),
            forwarded: BTreeMap::new(),
            waiting: None,
        }
    }

    pub(super) fn read_arrived(
        &mut self,
        view: &MemberView,
        reached: &mut ReachedPoints,
    ) -> ReadArrival {
        reached.add_if(view.commit < self.first, points::READ_BEFORE_FIRST_COMMIT);
        reached.add_if(
            self.quiesced_in == Some(self.round),
            points::READ_WHILE_QUIESCENT,
        );
        *self.waiting.insert(ReadArrival {
            round: self.round,
            index_min: view.commit.max(self.first),
        })
    }

    pub(super) fn receive(
        &mut self,
        source: MessageSource,
        message: &Message,
        view: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        let (term, round, outcome) = match *message {
            Message::AppendReply(reply) => (reply.term, reply.round, Some(reply.outcome)),
            Message::HeartbeatReply { term, round } => (term, round, None),
            Message::ReadIndex { id } => {
                let arrival = self.read_arrived(view, reached);
                let reader = source.member;
                self.forwarded
                    .entry(ForwardedRead { reader, id })
                    .or_insert(arrival);
                return;
            }
            _ => return,
        };
        if term != self.term {
            return reached.add_if(term < self.term, points::STALE_REPLY);
        }
        let predates_read = self.waiting.is_some_and(|read| round <= read.round);
        reached.add_if(predates_read, points::REPLY_PREDATES_READ);
        let matched = match outcome {
            Some(AppendOutcome::Matched(index)) => index,
            Some(AppendOutcome::Conflict { .. }) | None => Index::ZERO,
        };
        match self
            .acknowledgements
            .iter_mut()
            .find(|it| it.source == source)
        {
            Some(known) => {
                known.matched = known.matched.max(matched);
                known.round = known.round.max(round);
            }
            None => self.acknowledgements.push(Acknowledgement {
                source,
                matched,
                round,
            }),
        }
    }

    /// Checks the leader's record of a member from which it has just received a message. A wrong
    /// record decides a commit or a read only if the other members happen to be slower.
    pub(super) fn check_progress(
        &self,
        machine: &GroupMachine,
        member: Member,
        view: &MemberView,
        senders: &KnownSenders,
    ) {
        let Some(counted) = machine.counted_progress(&member) else {
            return;
        };
        let mut proved = CountedProgress::default();
        let of_member = self
            .acknowledgements
            .iter()
            .filter(|it| it.source.member == member);
        for acknowledgement in of_member.filter(|it| !senders.is_rolled_back(&it.source)) {
            proved.matched = proved.matched.max(acknowledgement.matched);
            proved.round = proved.round.max(acknowledgement.round);
        }
        assert!(
            counted.matched <= proved.matched && counted.round <= proved.round,
            "{} credits {member} with {counted:?}, but the replies that count in term {} prove \
             only {proved:?}",
            view.me,
            self.term
        );
    }

    /// Counts the members that have the leader's entry at `index`.
    pub(super) fn tally_entry(&self, index: Index, electorate: &Electorate<'_>) -> Support {
        let holders = self
            .acknowledgements
            .iter()
            .filter(|it| it.matched >= index);
        // The leader's own write of its term includes the entries of earlier terms.
        let term = self.term;
        let is_durable =
            index < self.first || electorate.storage.has_entry(Position { term, index });
        electorate.tally(holders.map(|it| &it.source), is_durable)
    }

    /// Counts the members that have confirmed the leadership since a read arrived.
    pub(super) fn tally_read(&self, read: ReadArrival, electorate: &Electorate<'_>) -> Support {
        let followers = self
            .acknowledgements
            .iter()
            .filter(|it| it.round > read.round);
        let is_durable = electorate.storage.has_term(self.term);
        electorate.tally(followers.map(|it| &it.source), is_durable)
    }

    pub(super) fn check_sent(
        &mut self,
        machine: &GroupMachine,
        to: Member,
        message: &Message,
        view: &MemberView,
        electorate: &Electorate<'_>,
    ) {
        let me = view.me;
        let (round, commit) = match *message {
            Message::Append(ref append) => (append.round, append.commit),
            Message::Heartbeat { round, commit, .. } => (round, commit.index),
            Message::ReadIndexReply { id, index } => {
                let phase = machine.status().phase;
                assert!(
                    phase.seal().is_none(),
                    "{me} sends a read index while its generation is {phase:?}"
                );
                return self.check_read_index(
                    &ForwardedRead { reader: to, id },
                    index,
                    me,
                    electorate,
                );
            }
            Message::TimeoutNow { .. } => return self.check_caught_up(me, to, message),
            Message::Quiesce { round, .. } => {
                self.quiesced_in = Some(round);
                return self.check_caught_up(me, to, message);
            }
            _ => return,
        };
        self.round = self.round.max(round);
        assert!(
            electorate.storage.has_term(self.term),
            "{me} acts as the leader of term {} before that term is durable",
            self.term
        );
        assert!(
            commit <= view.commit,
            "{me} announces {commit} as committed, but has committed only {}",
            view.commit
        );
    }

    fn check_read_index(
        &self,
        read: &ForwardedRead,
        index: Index,
        me: Member,
        electorate: &Electorate<'_>,
    ) {
        let Some(&arrival) = self.forwarded.get(read) else {
            panic!(
                "{me} answers {read:?}, which has not arrived in term {}",
                self.term
            );
        };
        let support = self.tally_read(arrival, electorate);
        assert!(
            support.is_quorum(),
            "{me} answers {read:?}, which arrived after round {}, but no quorum has confirmed a \
             later round ({support:?}): {self:?}",
            arrival.round
        );
        assert!(
            index >= arrival.index_min,
            "{me} answers {read:?} with the read index {index}, but {} may have been acknowledged",
            arrival.index_min
        );
    }

    fn check_caught_up(&self, me: Member, to: Member, message: &Message) {
        // Later inputs of the step may have extended the log since the message was queued.
        let last = self.last_before_step;
        let has_all = |it: &Acknowledgement| it.source.member == to && it.matched >= last;
        assert!(
            self.acknowledgements.iter().any(has_all),
            "{me} sends {message:?} to {to}, which has not acknowledged {last}: {self:?}"
        );
    }

    /// Reports why the next commit and the newest read are still waiting.
    pub(super) fn end_step(
        &mut self,
        view: &MemberView,
        log: &ObservedLog,
        electorate: &Electorate<'_>,
        reached: &mut ReachedPoints,
    ) {
        self.last_before_step = view.last.index;
        let next = view.commit.next();
        if next < self.first {
            let is_on_quorum = self.tally_entry(next, electorate).is_quorum();
            reached.add_if(is_on_quorum, points::OLD_ENTRY_ON_QUORUM);
            let is_inherited = log.configuration().is_joint();
            reached.add_if(is_inherited, points::CHANGE_INHERITED);
        } else if next <= view.last.index {
            reached.add_if(log.has_pending_change(view.commit), points::CHANGE_PENDING);
            match self.tally_entry(next, electorate) {
                Support::WithRolledBack => reached.add(points::ENTRY_ON_ROLLED_BACK),
                Support::WithUnsyncedWrite => reached.add(points::OWN_ENTRY_UNSYNCED),
                Support::OneMajority => reached.add(points::ENTRY_ON_ONE_MAJORITY),
                Support::WithLearner => reached.add(points::ENTRY_ON_LEARNER),
                Support::Quorum | Support::Minority => {}
            }
        }
        match self.waiting.map(|read| self.tally_read(read, electorate)) {
            Some(Support::Quorum) => self.waiting = None,
            Some(Support::WithRolledBack) => reached.add(points::READ_ON_ROLLED_BACK),
            Some(Support::OneMajority) => reached.add(points::READ_ON_ONE_MAJORITY),
            Some(Support::WithLearner) => reached.add(points::READ_ON_LEARNER),
            Some(Support::WithUnsyncedWrite | Support::Minority) | None => {}
        }
    }
}
