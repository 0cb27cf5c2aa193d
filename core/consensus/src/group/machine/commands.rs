//! Accepts this node's commands, and reports their outcomes.

use std::collections::BTreeSet;

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GroupMachine;
use crate::{
    Batch, CallId, Commands, Configuration, Member, Message, Outcome, Output, Rejection, Term,
};

/// The size of commands, in bytes, that may take a noticeable time to cross a slow link.
const BULK_BYTES: usize = 32 << 10;

/// The number of election timeouts for which commands wait for the minimum number of voters. The
/// wait covers the time in which other nodes join a new group.
const VOTER_WAIT_TIMEOUTS: u32 = 2;

/// The pending calls that are bound to a term. They may be appended only while this member leads
/// that term.
#[derive(Debug, Default)]
pub(super) struct TermBound {
    /// The member and the term to which `calls` are bound. The member is included because the same
    /// term number can recur in another generation, where the member has a different incarnation.
    leadership: Option<(Member, Term)>,
    calls: BTreeSet<CallId>,
    /// The calls that were cancelled because their term has ended, and whose outcome is not known
    /// yet.
    fenced: BTreeSet<CallId>,
}

impl TermBound {
    /// Forgets the calls that have ended, and returns the outcome to report for them.
    fn ended(&mut self, first: CallId, outcome: Outcome) -> Outcome {
        if self.calls.is_empty() && self.fenced.is_empty() {
            return outcome;
        }
        let is_fenced = self.fenced.contains(&first);
        for call in (first.0..).take(outcome.count()).map(CallId) {
            self.calls.remove(&call);
            self.fenced.remove(&call);
        }
        match outcome {
            Outcome::Cancelled if is_fenced => Outcome::Rejected(Rejection::NotLeader),
            outcome => outcome,
        }
    }
}

impl GroupMachine {
    pub(super) fn execute(&mut self, call: CallId, command: &[u8]) {
        if let Err(rejection) = self.client.execute(call, command) {
            self.reject(call, 1, &rejection);
        } else {
            self.expect_leader_response();
        }
    }

    pub(super) fn execute_many(&mut self, first: CallId, commands: Commands) {
        let count = commands.count();
        if self.lacks_space_for(&commands) {
            self.reject(first, count, &Rejection::DiskFull);
        } else if let Err(rejection) = self.client.execute_many(first, commands) {
            self.reject(first, count, &rejection);
        } else {
            self.expect_leader_response();
        }
    }

    /// Returns whether a command that is appended now could be committed by fewer than
    /// [`min_voters`](crate::Config::min_voters) voters.
    ///
    /// The committed configuration alone does not decide this. If a change is in progress, its new
    /// voters may commit the command without the old ones.
    pub(super) fn lacks_voters(&self) -> bool {
        let (min, raft) = (self.group.config.min_voters as usize, &self.group.raft);
        let is_too_small =
            |it: &Configuration| it.old_voters().count().min(it.new_voters().count()) < min;
        min > 1
            && (is_too_small(raft.log().configuration_as_of(raft.commit()))
                || is_too_small(raft.log().configuration()))
    }

    /// Resends the commands that the leader has dropped for lack of voters once there are enough,
    /// or withdraws them if the wait expires first.
    pub(super) fn wait_for_voters(&mut self, now: Instant) {
        if !self.lacks_voters() {
            if self.voter_wait.take().is_some() {
                self.client.resend();
            }
            return;
        }
        // The wait starts only once this member's configuration is likely to be the group's.
        let is_current = self.group.raft.leader().is_some()
            && self.group.raft.has_committed_in_term()
            && self.catch_up.is_none()
            && !self.is_installing();
        let until = self.voter_wait.get_or_insert(Instant::FAR_FUTURE);
        *until = match is_current {
            true => (*until).min(now + VOTER_WAIT_TIMEOUTS * self.group.config.election_timeout),
            false => Instant::FAR_FUTURE,
        };
        if *until <= now {
            self.client.withdraw();
            self.complete_calls();
        }
    }

    /// Returns the end of the wait for voters, if that wait is running.
    pub(super) fn voters_due_at(&self) -> Option<Instant> {
        self.voter_wait
            .filter(|until| self.now < *until && *until < Instant::FAR_FUTURE)
    }

    /// Starts to wait for a quiescent leader, which wakes when the new commands arrive.
    fn expect_leader_response(&mut self) {
        // A quiescent leader wakes only once the commands have arrived, and sending large ones can
        // take longer than the election timeout. Send a hello first to wake the leader in time.
        if self.group.raft.follows_quiescent_leader() && self.client.pending_bytes() >= BULK_BYTES {
            self.group.probe_quiescent_leader(self.now);
        } else {
            self.group.expect_leader_response(self.now);
        }
    }

    /// Sends `batches` to the leader. A large batch ends its message, so that the leader can
    /// replicate the batch while the next one is in transit.
    pub(super) fn forward(&mut self, leader: Member, batches: &[Batch]) {
        for batches in batches.split_inclusive(|batch| batch.commands.len_bytes() >= BULK_BYTES) {
            let batches = batches.to_vec();
            self.group.send_to(leader, Message::Forward { batches });
        }
    }

    pub(super) fn execute_in_term(&mut self, term: Term, first: CallId, commands: Commands) {
        self.fence_calls();
        let count = commands.count();
        if self.term_bound.leadership != Some((self.group.raft.me(), term)) {
            self.reject(first, count, &Rejection::NotLeader);
        } else if let Err(rejection) = self.client.execute_many(first, commands) {
            self.reject(first, count, &rejection);
        } else {
            let calls = (first.0..).take(count as usize).map(CallId);
            self.term_bound.calls.extend(calls);
        }
    }

    /// Cancels the term-bound calls if this member no longer leads their term. This method must run
    /// before any command is sent.
    ///
    /// Without the cancellation, the session would resend these calls to the next leader. They
    /// could then be applied after commands that the caller has not seen. The session resends a
    /// cancelled call as an empty placeholder instead. If the original entry survives the leader
    /// change, it is applied and the call completes normally. Otherwise, the placeholder is applied
    /// and the call fails with `NotLeader`. In both cases, the caller learns whether the command
    /// took effect.
    pub(super) fn fence_calls(&mut self) {
        let (raft, bound) = (&self.group.raft, &mut self.term_bound);
        let leadership = raft.leader_state().map(|it| (raft.me(), it.term));
        let has_changed = std::mem::replace(&mut bound.leadership, leadership) != leadership;
        if !has_changed || mutant!(self.group.config, CommandRetriedInLaterTerm) {
            return;
        }
        for call in std::mem::take(&mut bound.calls) {
            bound.fenced.insert(call);
            self.client.cancel(call);
        }
        self.complete_calls();
    }

    pub(super) fn complete_calls(&mut self) {
        while let Some((first, outcome)) = self.client.poll_ended() {
            let outcome = self.term_bound.ended(first, outcome);
            let outputs = &mut self.group.ctx.outputs;
            outputs.push_back(Output::Ended(first, outcome));
        }
    }

    fn reject(&mut self, first: CallId, count: u32, reason: &Rejection) {
        for call in (first.0..).take(count as usize) {
            let outcome = Outcome::Rejected(reason.clone());
            let outputs = &mut self.group.ctx.outputs;
            outputs.push_back(Output::Ended(CallId(call), outcome));
        }
    }
}
