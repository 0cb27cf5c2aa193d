//! Leader election, with pre-vote and leader stickiness.

use std::collections::BTreeSet;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::leader::LeaderState;
use super::probation::InheritedProbations;
use super::progress::Progress;
use super::state::{Ballot, Raft, RoleState};
use crate::config::LeadershipPreference;
use crate::context::Context;
use crate::driver::WriteId;
use crate::entries::Payload;
use crate::ids::{Member, Position, Term};
use crate::messages::{Message, Probation, Vote, VoteRequest};

impl Raft {
    /// Notifies the voters that this member no longer leads, so that they need not wait for a
    /// timeout. This is worthwhile even if the member hears nothing from them, because its own
    /// messages may still arrive. If the group is quiescent, the learners are notified too.
    pub(super) fn resign(&self, ctx: &mut Context) {
        let message = Message::NotLeader {
            term: self.term,
            leader: None,
        };
        // Learners would not notice the absence of a quiescent leader either.
        let quiescent = self.leader_state().filter(|leading| leading.is_quiescent);
        let learners = quiescent.into_iter().flat_map(|it| it.progress.keys());
        let voters = self.configuration().voters.iter();
        let others: BTreeSet<Member> = voters.chain(learners).copied().collect();
        for other in others.into_iter().filter(|other| *other != self.me) {
            ctx.send_to(other, message.clone());
        }
    }

    /// Handles a member's resignation or departure. If it was the leader, an election starts soon.
    pub(crate) fn on_resigned(&mut self, ctx: &mut Context, now: Instant, from: Member) {
        if self.leader == Some(from) {
            let term = self.term;
            self.become_follower(ctx, now, term, None);
            // Jitter prevents the followers from starting their elections simultaneously.
            let mut soon = ctx.jittered(Duration::ZERO, self.config.heartbeat_interval);
            if matches!(
                ctx.profile.preference,
                LeadershipPreference::Reluctant { .. }
            ) {
                soon += self.config.heartbeat_interval;
            }
            self.election_at = self.election_at.min(now + soon);
        }
    }

    /// Starts an election soon, because a member that has just connected knows no leader either.
    ///
    /// After a full restart, each durable group would otherwise wait for a whole election timeout,
    /// and groups that are opened in sequence would add up these waits. The election begins with a
    /// pre-vote, so it cannot depose a leader that neither member has reached yet.
    pub(crate) fn on_peer_without_leader(&mut self, ctx: &mut Context, now: Instant) {
        let is_waiting = self.leader.is_none() && !matches!(self.state, RoleState::Candidate(_));
        if is_waiting
            && ctx.disk.is_persistent()
            && ctx.profile.preference == LeadershipPreference::Normal
        {
            let interval = self.config.heartbeat_interval;
            let soon = ctx.jittered(interval / 20, interval / 5);
            // A round that fails is repeated with a backoff, instead of after the timeout.
            self.election_attempts = Some(0);
            self.election_at = self.election_at.min(now + soon);
        }
    }

    /// Requests the votes for a leadership transfer again, because a member has just connected.
    ///
    /// In a rolling restart, the transfer target may have started moments before, and may not be
    /// connected to all voters yet. If the old leader exits without voting, the target needs the
    /// vote of a member that connects later.
    pub(crate) fn repeat_transfer_request(&mut self, ctx: &mut Context, now: Instant) {
        if matches!(&self.state, RoleState::Candidate(ballot) if ballot.transfer) {
            self.request_votes(ctx, true);
            // Retry soon, because the peer drops the request if it has not received this member's
            // hello yet.
            self.election_at = self.election_at.min(now + self.config.heartbeat_interval);
        }
    }

    /// Handles the election timeout, and returns whether it has expired. `may_campaign` is `false`
    /// if this member has made a recovery promise.
    pub(crate) fn tick_election(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        may_campaign: bool,
    ) -> bool {
        if now < self.election_at || self.leader_state().is_some() {
            return false;
        }
        self.suspect_quiescent_leader(ctx);
        if let Some(rounds) = &mut self.election_attempts {
            *rounds = rounds.saturating_add(1);
        }
        // Pre-votes do not back off, so that a healed partition elects a leader quickly. A slow
        // pre-vote still succeeds, because a late reply counts for the next attempt.
        self.set_election_timer(ctx, now, 1);
        // A non-voter may become a candidate too (Ongaro 2014, section 4.2.2). This is safe because
        // it needs a majority of the voters like any other candidate, and its own vote does not
        // count. Two majorities in one term share a voter, which votes only once. Every majority
        // also includes a voter that has all committed entries and rejects a log without them.
        let campaigns = self.is_voter() || self.is_needed;
        if campaigns && may_campaign {
            self.start_pre_vote(ctx, now);
        } else {
            self.set_leader(ctx, None);
        }
        true
    }

    /// Starts a pre-vote. It changes no term, so a partitioned member does not depose the leader
    /// when it reconnects.
    fn start_pre_vote(&mut self, ctx: &mut Context, now: Instant) {
        self.set_leader(ctx, None);
        let ballot = Ballot {
            term: self.term.next(),
            granted: BTreeSet::from([self.me]),
            own_vote: WriteId(0),
            transfer: false,
            probations: InheritedProbations::default(),
        };
        self.state = RoleState::PreCandidate(ballot);
        self.request_votes(ctx, false);
        self.count_votes(ctx, now);
    }

    /// Starts an election for the next term.
    pub(crate) fn start_election(&mut self, ctx: &mut Context, now: Instant, transfer: bool) {
        self.set_leader(ctx, None);
        if !transfer && !mutant!(self.config, ElectionBackoffSkipped) {
            self.backoff.record_election(now);
        }
        self.term = self.term.next();
        self.vote = Some(self.me);
        self.persist_vote(ctx);
        let ballot = Ballot {
            term: self.term,
            granted: BTreeSet::from([self.me]),
            own_vote: ctx.disk.latest(),
            transfer,
            probations: InheritedProbations::default(),
        };
        self.state = RoleState::Candidate(ballot);
        self.reset_election_timer(ctx, now);
        self.request_votes(ctx, transfer);
        self.count_votes(ctx, now);
    }

    fn request_votes(&mut self, ctx: &mut Context, transfer: bool) {
        let (term, pre) = match &self.state {
            RoleState::PreCandidate(ballot) => (ballot.term, true),
            RoleState::Candidate(ballot) => (ballot.term, false),
            _ => return,
        };
        let request = VoteRequest {
            term,
            last: self.last(),
            transfer,
        };
        for voter in self.configuration().voters.clone() {
            if voter == self.me || !ctx.is_connected(&voter) {
                continue;
            }
            if pre {
                ctx.send(voter.peer, Message::PreVote(request));
            } else if mutant!(self.config, VoteRequestNotPersisted) {
                ctx.send(voter.peer, Message::RequestVote(request));
            } else {
                // The term must be durable first. After a crash, this member could otherwise
                // campaign in the same term with a shorter log, and count the votes that were
                // granted to this request.
                ctx.send_durably(voter.peer, Message::RequestVote(request));
            }
        }
    }

    /// Handles a vote or pre-vote request. `may_vote` is `false` if a recovery promise prevents
    /// this member from voting.
    pub(crate) fn on_vote_request(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        candidate: Member,
        request: VoteRequest,
        pre: bool,
        may_vote: bool,
    ) {
        let is_granted = may_vote && self.would_vote(ctx, now, candidate, request, pre);
        // A learner that rejects a candidate's log must be prepared to campaign itself. The
        // candidate may be the only member whose configuration lists this learner as a voter, and
        // may need its vote for a majority. If no other voter has a better log than the candidate,
        // this learner is then the only member that can be elected.
        let blocks_candidate = request.last < self.last() && !self.has_live_leader(now);
        if blocks_candidate && !mutant!(self.config, LearnerNeverStartsElection) {
            self.is_needed = true;
        }
        if is_granted && !pre {
            self.vote = Some(candidate);
            self.persist_vote(ctx);
            self.reset_election_timer(ctx, now);
        }
        if !is_granted && request.term == self.term {
            // Delay this member's own election, because the candidate may win this term without
            // this vote. An election for the next term would depose the new leader, and could then
            // fail because this member lacks the entries that the leader has appended.
            let decided_at = now + self.config.heartbeat_interval / 5;
            self.election_at = self.election_at.max(decided_at);
        }
        if is_granted && pre {
            self.yield_to_rival(ctx, candidate, request.last);
        }
        let reply = Message::Vote(Vote {
            term: request.term,
            seen: self.term,
            pre,
            is_granted,
        });
        if pre || mutant!(self.config, VoteNotPersisted) {
            ctx.send(candidate.peer, reply);
        } else {
            // A vote that is lost in a restart could be granted twice in one term, and elect two
            // leaders.
            ctx.send_durably(candidate.peer, reply);
        }
    }

    /// Abandons this member's pre-vote if `rival` ranks higher, to avoid a split vote between two
    /// simultaneous pre-candidates. Both members compute the same ranking. The rival may be unable
    /// to reach a majority, so a member yields only once until it has a leader again.
    fn yield_to_rival(&mut self, ctx: &Context, rival: Member, last: Position) {
        if self.has_yielded || !matches!(self.state, RoleState::PreCandidate(_)) {
            return;
        }
        let is_willing = |preference| preference == LeadershipPreference::Normal;
        let peer = ctx.peers.get(&rival.peer);
        let is_rival_willing = peer.is_some_and(|peer| is_willing(peer.preference));
        if (last, is_rival_willing, rival)
            > (self.last(), is_willing(ctx.profile.preference), self.me)
        {
            self.has_yielded = true;
            self.state = RoleState::Follower;
        }
    }

    fn would_vote(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        candidate: Member,
        request: VoteRequest,
        pre: bool,
    ) -> bool {
        // Never vote for a rolled-back candidate. It may have lost entries that it helped to
        // commit, and this member may never have received them. Its own vote and this member's vote
        // could then elect a leader that lacks committed entries.
        if self.is_rolled_back(&candidate) && !mutant!(self.config, VoteForRolledBack) {
            return false;
        }
        // A member votes even if its own configuration does not list it, because its vote may be
        // needed before it learns of its promotion. An observer is never promoted, so it normally
        // refuses. The exception is an observer that may still be a voter from before it became an
        // observer. The other voters may need its vote to elect the leader that replaces it.
        if ctx.profile.is_observer() && !self.is_voter() && request.last <= self.last() {
            return false;
        }
        if mutant!(self.config, PromotedLearnerRefusesVote) && !self.is_voter() {
            return false;
        }
        // A member with a live leader neither votes nor adopts the candidate's term (Ongaro 2014,
        // section 4.2.3), except during a leadership transfer.
        if !request.transfer
            && self.has_live_leader(now)
            && !mutant!(self.config, VoteDespiteLeader)
        {
            return false;
        }
        // Only the logs are compared. A member that lags behind the candidate must vote for it too.
        // Otherwise, no candidate could win after a leader fails with unreplicated entries.
        if mutant!(self.config, AbstainWhenBehind) && self.last() < request.last {
            return false;
        }
        // Safety: a leader with a less up-to-date log would overwrite committed entries.
        let is_up_to_date = request.last >= self.last() || mutant!(self.config, VoteForShorterLog);
        if pre {
            return request.term > self.term && is_up_to_date;
        }
        if request.term < self.term {
            return false;
        }
        if request.term > self.term {
            if !request.transfer && !mutant!(self.config, ElectionBackoffSkipped) {
                self.backoff.record_election(now);
            }
            self.become_follower(ctx, now, request.term, None);
        }
        // Safety: two candidates could otherwise each win the same term.
        let is_free = self.vote.is_none_or(|vote| vote == candidate)
            || mutant!(self.config, SecondVoteGranted);
        is_free && is_up_to_date && !matches!(self.state, RoleState::Leader(_))
    }

    /// Handles the response to a vote or pre-vote request.
    pub(crate) fn on_vote(&mut self, ctx: &mut Context, now: Instant, voter: Member, vote: Vote) {
        if vote.seen > self.term {
            self.become_follower(ctx, now, vote.seen, None);
            return;
        }
        // A rolled-back voter may have forgotten a vote for another candidate in this term.
        if self.is_rolled_back(&voter) && !mutant!(self.config, RolledBackVoteCounted) {
            return;
        }
        let any_term = mutant!(self.config, StaleVotesCounted);
        // A pre-vote promises nothing, so its sender may still vote for another candidate.
        let is_candidate = matches!(self.state, RoleState::Candidate(_));
        let pre = vote.pre && !(is_candidate && mutant!(self.config, PreVoteCountedAsVote));
        let ((RoleState::PreCandidate(ballot), true) | (RoleState::Candidate(ballot), false)) =
            (&mut self.state, pre)
        else {
            return;
        };
        // A vote only counts for the request that it responds to.
        if (vote.term == ballot.term || any_term) && vote.is_granted {
            ballot.granted.insert(voter);
            self.count_votes(ctx, now);
        }
    }

    /// Advances the election if a quorum of this member's configuration has granted its votes.
    pub(crate) fn count_votes(&mut self, ctx: &mut Context, now: Instant) {
        let (RoleState::PreCandidate(ballot) | RoleState::Candidate(ballot)) = &self.state else {
            return;
        };
        // Safety: a joint configuration needs both majorities, or the old and the new voters could
        // each elect a leader.
        let configuration =
            self.quorum_configuration(mutant!(self.config, JointElectionByNewVoters));
        // Two incarnations of one peer are different members. A vote only counts for the
        // incarnation that granted it.
        if !configuration.is_quorum(|voter| ballot.granted.contains(voter)) {
            return;
        }
        match &self.state {
            RoleState::PreCandidate(_) => {
                let transfer = ballot.transfer;
                self.start_election(ctx, now, transfer);
            }
            // Like any other vote, the candidate's own vote counts only once it is durable.
            RoleState::Candidate(_) if ctx.disk.is_durable(ballot.own_vote) => {
                self.become_leader(ctx, now);
            }
            _ => {}
        }
    }

    /// Becomes the leader of the current term.
    pub(crate) fn become_leader(&mut self, ctx: &mut Context, now: Instant) {
        self.record_leader();
        self.prune_rolled_back();
        let mut leading = LeaderState::new(now, self.term);
        if let RoleState::Candidate(ballot) = &mut self.state {
            leading.probations = std::mem::take(&mut ballot.probations);
        }
        let last = self.last().index;
        let bonded = ctx.members();
        let bonded: Vec<_> = bonded
            .map(|(member, peer)| (member, Some(peer.run)))
            .collect();
        let voters = self.configuration().voters.iter();
        for (member, run) in voters.map(|voter| (*voter, None)).chain(bonded) {
            if member != self.me {
                let mut progress = Progress::new(now, last);
                progress.run = run;
                progress.is_suspect = self.is_rolled_back(&member);
                leading.progress.insert(member, progress);
            }
        }
        self.state = RoleState::Leader(Box::new(leading));
        self.set_leader(ctx, Some(self.me));
        // Entries of earlier terms only commit together with an entry of this term. Without a no-op
        // entry, they and all strong reads would wait for the next command.
        if !mutant!(self.config, NoBlankOnElection) && self.last().term != self.term {
            self.append_own(ctx, Payload::Blank);
        }
    }

    /// Starts an election if the current leader is transferring its leadership to this member.
    pub(crate) fn on_timeout_now(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        from: PeerId,
        term: Term,
        probations: &[Probation],
    ) {
        let is_from_leader = self.leader.is_some_and(|leader| leader.peer == from);
        // A delayed message would depose a leader that has been elected since.
        let is_current =
            (term == self.term && is_from_leader) || mutant!(self.config, StaleTransferAccepted);
        if is_current && self.is_voter() && !ctx.profile.is_observer() {
            self.start_election(ctx, now, true);
            let inherited = InheritedProbations::new(now, probations);
            match &mut self.state {
                RoleState::Candidate(ballot) => ballot.probations = inherited,
                // A sole voter can win immediately.
                RoleState::Leader(leading) => leading.probations = inherited,
                _ => {}
            }
        }
    }
}
