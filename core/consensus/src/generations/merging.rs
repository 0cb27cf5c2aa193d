//! Merges two generations of one group.
//!
//! Each leader requests the other generation's [`Summary`]. The leader of the losing generation
//! then appends [`Payload::Sealed`], which *seals* that generation against further commands.
//! [`ConflictState`] repeats the comparison when the entry is applied, so safety depends neither on
//! the leader's view nor on these messages. The members of a sealed generation switch to the winner
//! once they have its snapshot. If no generation accepts them, the leader lifts the seal.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use crate::group::state::Group;
use crate::replica::ConflictState;
use crate::{Generation, Index, Member, Merge, Message, Payload, Position, Seal, Summary};

/// A seal is lifted after this many election timeouts without data from another generation.
const REOPEN_TIMEOUTS: u32 = 4;
/// A generation is established once it has had this many voters for [`ESTABLISHED_AFTER`].
const ESTABLISHED_VOTERS: usize = 3;
const ESTABLISHED_AFTER: Duration = Duration::from_secs(600);

/// The generation to which this member switches, and the member that provides its snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SwitchTarget {
    pub(crate) source: Member,
    pub(crate) generation: Generation,
    pub(crate) reason: SwitchReason,
}

/// The reason why a member switches to another generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(
    clippy::large_enum_variant,
    reason = "a member has at most one destination"
)]
pub(crate) enum SwitchReason {
    /// The other generation was recovered from this one.
    Recovered,
    /// This generation has been sealed.
    Sealed(Seal),
}

impl Group {
    /// Returns whether the generation is open according to the applied log.
    pub(crate) const fn is_open(&self) -> bool {
        self.generation_status.is_open()
    }

    /// Returns whether this member is the leader and has applied all appended changes of the
    /// generation's status, including those of earlier leaders. A passive member never has.
    pub(super) fn may_propose(&self) -> bool {
        let leading = self.raft.leader_state();
        leading.is_some_and(|leading| leading.transfer.is_none())
            && !self.is_passive
            && self.raft.has_committed_in_term()
            && self.merging.proposed <= self.applied
    }

    /// Appends an entry that changes the generation's status.
    pub(super) fn propose(&mut self, now: Instant, payload: Payload) {
        self.raft.record_input(&self.ctx, now, true);
        self.merging.proposed = self.append_own(payload);
    }

    /// Returns whether this member leads and accepts commands.
    pub(crate) fn accepts_commands(&self) -> bool {
        self.raft.accepts_commands()
            && self.is_open()
            && !self.is_unconfirmed()
            && !self.is_searching()
    }

    // ---- The leader ----

    /// Compares this generation with others and updates its status. Runs at each heartbeat.
    pub(crate) fn advance_merge(&mut self, now: Instant) {
        if !self.may_propose() {
            return;
        }
        if let Some(seal) = self.generation_status.seal() {
            // Lift the seal. The winner has failed or was sealed too, so the members could
            // otherwise wait forever.
            if now >= self.abandoned_at() && !mutant!(self.config, SealNeverReopened) {
                self.propose(now, Payload::Reopened { seal: seal.at });
            }
            return;
        }
        if now >= self.merging.request_at {
            self.request_summaries(now);
        }
        let since = self.merging.three_voters_since;
        let is_old = since.is_some_and(|since| now.since(since) >= ESTABLISHED_AFTER);
        if is_old && self.is_open() && !self.generation_status.is_established() {
            self.propose(now, Payload::Established);
        } else {
            self.log_shared_name(now);
        }
    }

    /// Requests a summary from one member of each other generation.
    fn request_summaries(&mut self, now: Instant) {
        let others = self.members_of_other_generations();
        if others.is_empty() {
            return;
        }
        self.merging.request_at = now + self.config.election_timeout;
        self.merging.round += 1;
        let round = self.merging.round;
        for same_generation in others.chunk_by(|(one, _), (other, _)| one == other) {
            let turn = usize::try_from(round).unwrap_or_default() % same_generation.len();
            let (_, member) = same_generation[turn];
            self.send(member.peer, Message::Merge(Merge::Request { round }));
        }
    }

    /// Returns the connected members of other generations, sorted by generation.
    fn members_of_other_generations(&self) -> Vec<(Generation, Member)> {
        let peers = self.ctx.peers.iter();
        let elsewhere = peers.filter_map(|(id, peer)| {
            let theirs = peer
                .generation
                .filter(|of| Some(*of) != self.raft.generation())?;
            let incarnation = peer.incarnation?;
            let member = Member {
                peer: *id,
                incarnation,
            };
            Some((theirs, member))
        });
        let mut elsewhere: Vec<_> = elsewhere.collect();
        elsewhere.sort_unstable();
        elsewhere
    }

    /// Handles the summary of another generation.
    pub(crate) fn on_summary(&mut self, now: Instant, round: u64, target: Box<Summary>) {
        let Some(ours) = self.raft.generation() else {
            return;
        };
        let is_current = round == self.merging.round
            && self.may_propose()
            && !self.raft.deletions().contains(&target.generation);
        if is_current
            && self
                .generation_status
                .yields_to(&self.config, ours, &target)
        {
            self.propose(now, Payload::Sealed { target });
        }
    }

    /// Records the result of the entries that were applied.
    pub(crate) fn record_applied(
        &mut self,
        now: Instant,
        conflict_state: &ConflictState,
        (applied, commands): (Index, u64),
    ) {
        (self.applied, self.commands) = (applied, commands);
        let has_enough = self.raft.configuration().voters.len() >= ESTABLISHED_VOTERS;
        let since = &mut self.merging.three_voters_since;
        *since = has_enough.then(|| since.unwrap_or(now));
        if self.generation_status == *conflict_state {
            return;
        }
        if self.generation_status.seal().is_none() && conflict_state.seal().is_some() {
            self.merging.sealed_at = now;
            self.merging.progress_at = now;
            self.merging.attempt_at = now;
        }
        if self.generation_status.winner() != conflict_state.winner() {
            self.broadcast_new_hello(now);
        }
        self.set_generation_status(conflict_state);
    }

    pub(super) fn set_generation_status(&mut self, conflict_state: &ConflictState) {
        self.generation_status.clone_from(conflict_state);
        // A generation that waits for an operator still replaces voters and transfers leadership.
        self.raft.set_ended(conflict_state.seal().is_some());
        if self.ctx.names.shared != *conflict_state.shared_names() {
            self.ctx
                .names
                .shared
                .clone_from(conflict_state.shared_names());
        }
    }

    // ---- Members of a sealed generation ----

    /// Records that `peer` has left this member's generation under the committed `seal`.
    pub(crate) fn on_seal_reported(&mut self, peer: PeerId, seal: Seal) {
        if self.raft.generation() != Some(seal.generation()) {
            return;
        }
        if let Some(handshake) = self.handshakes.get_mut(&peer) {
            handshake.left_by = Some(seal);
        }
        self.raft.record_committed(seal.at);
    }

    /// Returns the seal that allows this member to leave its generation. The seal was either
    /// applied locally or reported by a member that has left.
    pub(super) fn seal_to_leave_by(&self, now: Instant) -> Option<Seal> {
        let ours = self.raft.generation()?;
        // Safety: until the seal is committed, the generation may still count on this member.
        if mutant!(self.config, LeavesBeforeCommit) {
            return self.uncommitted_seal(ours);
        }
        if let Some(seal) = self.generation_status.seal() {
            return self.is_final(seal).then_some(*seal);
        }
        // Ignore seals that peers have reported while this member has a live leader. The member
        // then learns the status of the generation from the log.
        if self.raft.has_live_leader(now) {
            return None;
        }
        let reported = self.handshakes.values().filter_map(|it| it.left_by);
        let reported = reported.filter(|seal| seal.generation() == ours);
        let latest = reported.max_by_key(|seal| seal.at.index)?;
        self.is_final(&latest).then_some(latest)
    }

    /// Returns whether this member may still leave under `seal`. A later entry may have reopened
    /// the generation.
    ///
    /// The member must stay once its log contains the entry that reopens the generation, even if it
    /// does not know that entry to be committed. The member has acknowledged the entry, so the
    /// generation may have reopened and may rely on this member for the quorum of later commands.
    /// There is one exception. If so many voters have left under the seal that the remaining voters
    /// form no quorum, the entry cannot have been committed, and the member may leave.
    fn is_final(&self, seal: &Seal) -> bool {
        let reopens = |index| {
            let payload = self
                .raft
                .log()
                .entry(Index(index))
                .map(|entry| &entry.payload);
            matches!(payload, Some(Payload::Reopened { seal: of }) if *of == seal.at)
        };
        if mutant!(self.config, LeavesAfterReopening) {
            return true;
        }
        // This member has applied the reopening, so the entry is committed.
        if self.generation_status.seal().is_none() && self.applied > seal.at.index {
            return false;
        }
        let mut later_indexes = seal.at.index.0 + 1..=self.raft.last().index.0;
        if !later_indexes.any(reopens) {
            return true;
        }
        let configuration = self.raft.configuration();
        let has_left = |voter: &Member| {
            let handshake = self.handshakes.get(&voter.peer);
            let left_by = handshake.and_then(|it| it.left_by);
            left_by.is_some_and(|by| {
                by.generation() == seal.generation() && by.at.index <= seal.at.index
            })
        };
        !configuration.is_quorum(|voter| !has_left(voter))
    }

    /// Returns the seal that would result if the whole log were committed. Only a deliberate bug
    /// uses this.
    fn uncommitted_seal(&self, ours: Generation) -> Option<Seal> {
        let mut conflict_state = self.generation_status.clone();
        for entry in self.unapplied_entries() {
            conflict_state.apply(&self.config, ours, self.commands, entry);
        }
        conflict_state.seal().copied()
    }

    /// Returns the next member from which to request a snapshot, if this member must leave its
    /// sealed generation.
    pub(crate) fn next_switch_target(&mut self, now: Instant) -> Option<SwitchTarget> {
        if now < self.merging.attempt_at {
            return None;
        }
        self.merging.attempt_at = now + self.config.heartbeat_interval;
        let seal = self.seal_to_leave_by(now)?;
        // A leader first waits until its followers know that the seal is committed. They could also
        // learn this from the members that have left, but that takes longer.
        let deadline = self.merging.sealed_at + self.config.election_timeout;
        if now < deadline && !self.is_commit_announced(seal.at) {
            return None;
        }
        // Any winning generation is acceptable, because the generation that the seal names may have
        // been sealed too.
        let elsewhere = self.members_of_other_generations().into_iter();
        let (named, others): (Vec<_>, Vec<_>) =
            elsewhere.partition(|(generation, _)| *generation == seal.into);
        let all: Vec<_> = named.into_iter().chain(others).collect();
        let turn = self.merging.attempts.checked_rem(all.len())?;
        let (generation, source) = all[turn];
        Some(SwitchTarget {
            source,
            generation,
            reason: SwitchReason::Sealed(seal),
        })
    }

    /// Returns whether all connected members have been notified that the entry at `at` is
    /// committed. Always returns `true` on a member that does not lead.
    fn is_commit_announced(&self, at: Position) -> bool {
        let Some(leading) = self.raft.leader_state() else {
            return true;
        };
        let mut members = self.members();
        members.all(|(member, _)| {
            let progress = leading.progress.get(&member);
            progress.is_some_and(|it| it.matched.min(it.sent_commit) >= at.index)
        })
    }

    /// Returns when this member next requests another generation's snapshot, if its own generation
    /// is sealed.
    pub(crate) fn switch_due_at(&self) -> Option<Instant> {
        let is_left_behind = || {
            self.raft.leader().is_none() && self.handshakes.values().any(|it| it.left_by.is_some())
        };
        let waits = self.generation_status.seal().is_some() || is_left_behind();
        (waits && !self.keeps_generation()).then_some(self.merging.attempt_at)
    }

    /// Returns when a sealed generation counts as abandoned, because no other generation accepts
    /// its members.
    pub(super) fn abandoned_at(&self) -> Instant {
        if self.generation_status.seal().is_none() {
            return Instant::ZERO;
        }
        self.merging.progress_at + REOPEN_TIMEOUTS * self.config.election_timeout
    }
}
