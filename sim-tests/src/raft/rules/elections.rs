//! The rules of elections.
//!
//! - A member grants a vote or a pre-vote only if it has none of the objections in `on_request`.
//! - A member becomes a candidate only with a quorum of pre-votes, or at its leader's request.
//! - A candidate claims neither a better log than it has, nor a transfer that was not requested.
//! - A candidate leads only with a quorum of votes for its term, in which its own vote is durable.

use std::collections::BTreeMap;

use smalti_consensus::driver::Role;
use smalti_consensus::ids::{Member, Position, Term};
use smalti_consensus::messages::{Message, Vote, VoteRequest};

use super::points::{self, ReachedPoints};
use super::senders::MessageSource;
use super::tally::{Electorate, Support};
use super::{MemberView, ReceivedMessage};

/// Identifies the request of a candidate for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BallotId {
    pub(super) member: Member,
    pub(super) term: Term,
    pub(super) pre: bool,
}

/// The state of a member when it receives a request for its vote.
pub(super) struct VoterState<'a> {
    pub(super) view: &'a MemberView,
    /// Whether the member leads, or has heard from its leader within the election timeout.
    pub(super) has_live_leader: bool,
    pub(super) distrusts_candidate: bool,
}

#[derive(Debug)]
struct GrantedVote {
    source: MessageSource,
    term: Term,
    pre: bool,
}

/// The claims that the member may make in its requests for the votes of one term.
struct Candidacy {
    last: Position,
    is_transfer: bool,
}

/// The elections in which a member has voted or campaigned.
#[derive(Default)]
pub(super) struct ElectionRules {
    /// The reason why the member must refuse each request, or `None` if it may grant it.
    objections: BTreeMap<BallotId, Option<&'static str>>,
    /// The last vote that the member has cast.
    cast: Option<BallotId>,
    /// The votes that the member has received for its current term or a later one.
    granted: Vec<GrantedVote>,
    candidacies: BTreeMap<Term, Candidacy>,
}

impl ElectionRules {
    /// Determines whether the member may grant a request.
    pub(super) fn on_request(
        &mut self,
        ballot: BallotId,
        request: &VoteRequest,
        voter: &VoterState<'_>,
        reached: &mut ReachedPoints,
    ) {
        let MemberView { term, last, .. } = *voter.view;
        let is_past = request.term < term || (ballot.pre && request.term == term);
        let is_shorter = request.last.term == last.term && request.last.index < last.index;
        let is_disruptive = voter.has_live_leader && !request.transfer;
        let is_rival = |cast: BallotId| cast.term == ballot.term && cast.member != ballot.member;
        let has_voted = !ballot.pre && self.cast.is_some_and(is_rival);
        let objections = [
            (request.last.term < last.term).then_some(points::CANDIDATE_WITH_OLDER_LOG),
            is_shorter.then_some(points::CANDIDATE_WITH_SHORTER_LOG),
            is_past.then_some(points::CANDIDATE_OF_PAST_TERM),
            is_disruptive.then_some(points::CANDIDATE_DESPITE_LEADER),
            has_voted.then_some(points::SECOND_CANDIDATE),
            voter
                .distrusts_candidate
                .then_some(points::CANDIDATE_ROLLED_BACK),
        ];
        let mut objections = objections.into_iter().flatten();
        let objection = objections.next();
        // A rule matters only if no other rule prevents the vote too.
        if let Some(only) = objection.filter(|_| objections.next().is_none()) {
            reached.add(only);
        }
        // The response to an earlier copy of the request may still be queued.
        let known = self.objections.entry(ballot).or_insert(objection);
        *known = known.and(objection);
    }

    pub(super) fn receive(
        &mut self,
        source: MessageSource,
        message: &Message,
        view: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        match *message {
            Message::Vote(Vote {
                term,
                pre,
                is_granted: true,
                ..
            }) => {
                if view.role == Role::Candidate {
                    reached.add_if(pre && term == view.term, points::LATE_PRE_VOTE);
                    reached.add_if(!pre && term < view.term, points::LATE_VOTE);
                }
                self.granted.push(GrantedVote { source, term, pre });
            }
            Message::TimeoutNow { .. } if !is_transfer(source, message, view) => {
                reached.add(points::STALE_TRANSFER);
            }
            _ => {}
        }
    }

    /// Checks that a new candidate has a quorum of pre-votes, and a new leader a quorum of votes.
    pub(super) fn check_role(
        &mut self,
        before: &MemberView,
        after: &MemberView,
        cause: Option<&ReceivedMessage>,
        electorate: &Electorate<'_>,
        reached: &mut ReachedPoints,
    ) {
        let MemberView { me, term, last, .. } = *after;
        let is_new_term = term > before.term;
        if is_new_term {
            self.granted.retain(|vote| vote.term >= term);
        }
        if is_new_term && matches!(after.role, Role::Candidate | Role::Leader) {
            let is_transfer = cause.is_some_and(|it| is_transfer(it.source, &it.message, before));
            reached.add_if(is_transfer, points::TRANSFER_ACCEPTED);
            assert!(
                is_transfer || self.tally(term, true, electorate).is_quorum(),
                "{me} starts an election for term {term} without a quorum of pre-votes, or a \
                 request of its leader: {:?}",
                self.granted
            );
            self.candidacies
                .insert(term, Candidacy { last, is_transfer });
            self.cast = Some(BallotId {
                member: me,
                term,
                pre: false,
            });
        }
        // A candidate may fetch further committed entries before it repeats its request.
        if let Some(candidacy) = self.candidacies.get_mut(&term) {
            candidacy.last = candidacy.last.max(last);
        }
        if after.leads() && (is_new_term || !before.leads()) {
            let support = self.tally(term, false, electorate);
            assert!(
                support.is_quorum(),
                "{me} leads term {term} without a quorum of votes ({support:?}): {:?}",
                self.granted
            );
        }
    }

    fn tally(&self, term: Term, pre: bool, electorate: &Electorate<'_>) -> Support {
        let votes = self.granted.iter();
        let votes = votes.filter(|vote| vote.term == term && vote.pre == pre);
        let is_durable = pre || electorate.storage.has_term(term);
        electorate.tally(votes.map(|vote| &vote.source), is_durable)
    }

    pub(super) fn check_sent(&mut self, to: Member, message: &Message, view: &MemberView) {
        let me = view.me;
        match *message {
            Message::Vote(Vote {
                term,
                pre,
                is_granted: true,
                ..
            }) => {
                let ballot = BallotId {
                    member: to,
                    term,
                    pre,
                };
                let objection = self.objections.get(&ballot).copied();
                if let Some(objection) = objection.unwrap_or(Some("it was not requested")) {
                    panic!("{me} grants its vote, although {objection}: {ballot:?}");
                }
                if !pre {
                    self.cast = Some(ballot);
                }
            }
            Message::RequestVote(request) => {
                let is_true = self.candidacies.get(&request.term).is_some_and(|it| {
                    request.last <= it.last && request.transfer == it.is_transfer
                });
                assert!(is_true, "{me} makes a false claim in {request:?}: {view:?}");
            }
            _ => {}
        }
    }

    /// Reports why a candidate still lacks a quorum, and forgets the pre-votes that were requested
    /// in this step, which have all been answered.
    pub(super) fn end_step(
        &mut self,
        view: &MemberView,
        electorate: &Electorate<'_>,
        reached: &mut ReachedPoints,
    ) {
        self.objections.retain(|ballot, _| !ballot.pre);
        let support = match view.role {
            Role::PreCandidate => self.tally(view.term.next(), true, electorate),
            Role::Candidate => self.tally(view.term, false, electorate),
            _ => return,
        };
        match support {
            Support::WithRolledBack => reached.add(points::VOTES_OF_ROLLED_BACK),
            Support::WithUnsyncedWrite => reached.add(points::OWN_VOTE_UNSYNCED),
            Support::OneMajority => reached.add(points::VOTES_OF_ONE_MAJORITY),
            Support::Quorum | Support::WithLearner | Support::Minority => {}
        }
    }
}

/// Returns whether the leader of the member's current term is transferring its leadership.
fn is_transfer(source: MessageSource, message: &Message, view: &MemberView) -> bool {
    matches!(message, Message::TimeoutNow { term, .. } if *term == view.term)
        && view.leader == Some(source.member)
}
