//! The Raft state of a member in one generation, and its role transitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::backoff::ElectionBackoff;
use super::leader::LeaderState;
use super::log::Log;
use super::probation::InheritedProbations;
use super::progress::Progress;
use crate::config::{Config, LeadershipPreference};
use crate::context::Context;
use crate::driver::{Event, Role, WriteId};
use crate::entries::{Configuration, Entry, Genesis, Payload};
use crate::ids::{Index, Member, Position, Term};
use crate::messages::Intent;
use crate::storage::Manifest;

/// The election timeout multiplier of a voter that has become an observer. Such a voter only
/// campaigns if no other voter wins.
const OBSERVER_FACTOR: u32 = 3;

/// The role of a member, with its role-specific state.
pub(super) enum RoleState {
    Follower,
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<LeaderState>),
}

/// The votes of one election or pre-vote.
#[derive(Debug)]
pub(super) struct Ballot {
    /// The term for which the votes are requested.
    pub(super) term: Term,
    pub(super) granted: BTreeSet<Member>,
    /// The write that contains this member's own vote, which counts only once it is durable.
    pub(super) own_vote: WriteId,
    pub(super) transfer: bool,
    /// The probations that the previous leader has transferred.
    pub(super) probations: InheritedProbations,
}

/// The Raft state of the local member in one generation.
pub(crate) struct Raft {
    pub(super) config: Config,
    /// The intent for which a leader has confirmed that the required voter changes are complete.
    pub(super) cleared: Option<Intent>,
    /// The index of a committed configuration without this member, which a leader has reported.
    pub(super) removed_at: Option<Index>,
    pub(super) me: Member,
    /// The last log index at the start of this run.
    recovered: Index,

    pub(super) term: Term,
    pub(super) vote: Option<Member>,
    pub(super) log: Log,
    pub(super) commit: Index,
    pub(super) state: RoleState,
    pub(super) leader: Option<Member>,
    /// The time of the leader's last message.
    pub(super) last_leader_contact: Option<Instant>,
    /// The minimum time without a message after which the current leader is presumed to have
    /// failed.
    pub(super) leader_timeout: Duration,
    /// The round in which the leader has quiesced, if it is quiescent.
    pub(super) leader_quiesced_in: Option<u64>,
    /// The number of election attempts since the leader became unreachable or timed out during
    /// quiescence.
    pub(super) election_attempts: Option<u32>,
    /// Whether a request is waiting for a leader that was quiescent.
    pub(super) is_awaited: bool,
    /// The time at which the member starts or retries an election.
    pub(super) election_at: Instant,
    pub(super) backoff: ElectionBackoff,

    /// The rolled-back voters, each with its peer's demotion count at the time of detection. They
    /// have lost votes and acknowledgements, so they do not count until they have been demoted.
    pub(super) rolled_back: BTreeMap<Member, u32>,
    /// The creator of a generation sends nothing before this write is durable.
    pub(super) creation_write: WriteId,
    /// Whether a candidate with a less up-to-date log needs this member's vote.
    pub(super) is_needed: bool,
    /// Whether the member has yielded to a rival pre-candidate since it last had a leader.
    pub(super) has_yielded: bool,
    /// Whether the member has completed a catch-up since its log last matched a leader's.
    pub(super) has_fetched: bool,
    /// Whether the generation has ended, so that it serves no more reads or writes.
    pub(super) has_ended: bool,
    /// Whether a leader must postpone changes of the voters.
    pub(super) are_voters_pinned: bool,
    /// Whether the member has heard from or lost a leader since this flag was last taken.
    had_leader: bool,
    /// The confirmed read indexes of local reads.
    pub(super) read_indexes: Vec<(u64, Index)>,
}

impl Raft {
    /// Starts a follower with `log`, and with the term and the vote of the node's hard state.
    pub(crate) fn new(ctx: &mut Context, now: Instant, log: Log) -> Self {
        let mut raft = Self {
            config: ctx.config.clone(),
            cleared: None,
            removed_at: None,
            me: ctx.me(),
            recovered: log.last().index,
            term: ctx.hard_state().term,
            vote: ctx.hard_state().vote,
            commit: log.base().index,
            log,
            state: RoleState::Follower,
            leader: None,
            last_leader_contact: None,
            leader_timeout: ctx.config.election_timeout,
            leader_quiesced_in: None,
            election_attempts: None,
            is_awaited: false,
            election_at: now,
            backoff: ElectionBackoff::default(),
            rolled_back: BTreeMap::new(),
            creation_write: WriteId(0),
            is_needed: false,
            has_yielded: false,
            has_fetched: false,
            has_ended: false,
            are_voters_pinned: false,
            had_leader: false,
            read_indexes: Vec::new(),
        };
        // The only voter needs no other vote, and has no leader to wait for.
        if !raft.configuration().voters.iter().eq([&raft.me]) {
            raft.reset_election_timer(ctx, now);
        }
        raft
    }

    // ---- Accessors ----

    pub(crate) const fn recovered(&self) -> Index {
        self.recovered
    }

    pub(crate) const fn term(&self) -> Term {
        self.term
    }

    pub(crate) const fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) const fn commit(&self) -> Index {
        self.commit
    }

    pub(crate) const fn leader(&self) -> Option<Member> {
        self.leader
    }

    pub(crate) const fn role(&self) -> Role {
        match self.state {
            RoleState::Follower => Role::Follower,
            RoleState::PreCandidate(_) => Role::PreCandidate,
            RoleState::Candidate(_) => Role::Candidate,
            RoleState::Leader(_) => Role::Leader,
        }
    }

    pub(crate) const fn is_leader(&self) -> bool {
        matches!(self.state, RoleState::Leader(_))
    }

    /// Returns the progress of all other members, if this member leads.
    pub(crate) fn followers(&self) -> impl Iterator<Item = (&Member, &Progress)> {
        self.leader_state().into_iter().flat_map(|it| &it.progress)
    }

    pub(crate) fn progress_of(&self, member: &Member) -> Option<&Progress> {
        self.leader_state()?.progress.get(member)
    }

    /// Returns the size in bytes of a leader's entries that are not both committed and durable.
    pub(crate) fn unsettled_bytes(&self) -> u64 {
        self.leader_state()
            .map_or(0, |it| it.backlog.bytes() as u64)
    }

    /// Returns the leader state, if this member leads.
    pub(super) fn leader_state(&self) -> Option<&LeaderState> {
        match &self.state {
            RoleState::Leader(leader_state) => Some(leader_state),
            _ => None,
        }
    }

    pub(super) fn leader_state_mut(&mut self) -> Option<&mut LeaderState> {
        match &mut self.state {
            RoleState::Leader(leader_state) => Some(leader_state),
            _ => None,
        }
    }

    /// Returns the position of the last log entry.
    pub(crate) fn last(&self) -> Position {
        self.log.last()
    }

    /// Returns the latest configuration in the log, whether or not it is committed. A configuration
    /// must take effect when it is appended. Otherwise, the previous voters could form a majority
    /// in which no member has the new configuration's entry.
    pub(crate) fn configuration(&self) -> &Arc<Configuration> {
        if mutant!(self.config, ConfigurationInForceOnCommit) {
            return self.log.configuration_as_of(self.commit);
        }
        self.log.configuration()
    }

    /// Returns the configuration whose quorum decides. During a change, the old voters count too,
    /// because they may not know of the change and could elect another leader.
    pub(super) fn quorum_configuration(&self, ignores_old_voters: bool) -> Arc<Configuration> {
        let configuration = self.configuration();
        if ignores_old_voters {
            return Arc::new(configuration.completed());
        }
        configuration.clone()
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.configuration().is_voter(&self.me)
    }

    /// Returns whether an entry of the current term is committed. Only then does a leader know the
    /// true commit index (Ongaro and Ousterhout 2014, section 8).
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.log.term_at(self.commit) == Some(self.term)
    }

    /// Returns whether this member leads, or has heard from its leader within the minimum election
    /// timeout.
    pub(crate) fn has_live_leader(&self, now: Instant) -> bool {
        match (&self.state, self.leader, self.last_leader_contact) {
            (RoleState::Leader(_), ..) => true,
            (_, Some(_), Some(last_contact)) => now.since(last_contact) < self.leader_timeout,
            _ => false,
        }
    }

    /// Returns the leader if it is connected or is this member.
    pub(crate) fn reachable_leader(&self, ctx: &Context) -> Option<Member> {
        self.leader
            .filter(|leader| *leader == self.me || ctx.is_connected(leader))
    }

    /// Returns whether the member has heard from or lost a leader since the last call.
    pub(crate) const fn take_had_leader(&mut self) -> bool {
        std::mem::replace(&mut self.had_leader, false)
    }

    /// Takes the confirmed read indexes of local reads.
    pub(crate) fn take_read_indexes(&mut self) -> Vec<(u64, Index)> {
        std::mem::take(&mut self.read_indexes)
    }

    // ---- The start and the end of the log ----

    /// Commits the entry at `position` if the log contains it. Another member has reported that it
    /// left the generation because that entry was committed.
    pub(crate) fn record_committed(&mut self, position: Position) {
        if self.log.has(position) {
            self.commit = self.commit.max(position.index);
        }
    }

    /// Records whether the generation has ended, according to the applied log.
    pub(crate) const fn set_ended(&mut self, has_ended: bool) {
        self.has_ended = has_ended;
    }

    /// Sets whether a leader must postpone changes of the voters.
    pub(crate) const fn pin_voters(&mut self, are_pinned: bool) {
        self.are_voters_pinned = are_pinned;
    }

    /// Starts an empty log with the genesis entry, and votes for this member in term 1.
    pub(crate) fn append_genesis(&mut self, ctx: &mut Context, genesis: Genesis) {
        self.term = Term(1);
        self.vote = Some(self.me);
        self.persist_vote(ctx);
        self.append_own(ctx, Payload::Genesis(Box::new(genesis)));
    }

    /// Becomes the leader of the generation that this run has created.
    ///
    /// The leader sends nothing until the generation is durable. Otherwise, it could announce the
    /// generation, lose it in a crash and then join another one.
    pub(crate) fn lead_as_creator(&mut self, ctx: &mut Context, now: Instant) {
        self.creation_write = ctx.disk.latest();
        self.become_leader(ctx, now);
    }

    /// Replaces the log prefix that a snapshot covers. Returns whether the rest of the log was
    /// retained.
    pub(crate) fn install(&mut self, ctx: &mut Context, now: Instant, manifest: &Manifest) -> bool {
        let position = manifest.position;
        if position.term > self.term {
            self.become_follower(ctx, now, position.term, None);
        }
        // If the log contains the snapshot's last entry, the later entries are valid and may
        // already have been acknowledged.
        let keeps_log = self.log.has(position) && !mutant!(self.config, SnapshotDropsMatchingLog);
        if keeps_log {
            self.log.compact_through(position.index);
        } else {
            self.log = Log::after(manifest);
        }
        self.commit = position.index;
        keeps_log
    }

    /// Compacts the log through `index`, which a snapshot must cover.
    pub(crate) fn compact_through(&mut self, ctx: &mut Context, index: Index) {
        self.log.compact_through(index);
        ctx.disk.compact_through(self.log.base().index);
    }

    // ---- Role transitions ----

    /// Becomes a follower in `term`, which is at least the current term. `leader` is `None` if the
    /// leader is unknown.
    pub(crate) fn become_follower(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        term: Term,
        leader: Option<Member>,
    ) {
        if self
            .leader_state()
            .is_some_and(|leader_state| leader_state.is_quiescent)
        {
            // Quiescent followers would not notice that the leader has stepped down.
            self.resign(ctx);
        }
        let before = (self.term, self.vote);
        if term > self.term {
            self.term = term;
            self.vote = None;
        }
        // Store an unknown leader as the vote, for `newer_voter`. The leader has won the term, so
        // the vote decides nothing. A suspended member must not overwrite its damaged files yet.
        if self.vote.is_none() && !ctx.hard_state().is_suspended {
            self.vote = leader.filter(|it| !self.configuration().voters.contains(it));
        }
        if (self.term, self.vote) != before {
            self.persist_vote(ctx);
        }
        if leader.is_some() || matches!(self.state, RoleState::Leader(_)) {
            self.record_leader();
        }
        if !matches!(self.state, RoleState::Follower) {
            self.state = RoleState::Follower;
            self.reset_election_timer(ctx, now);
        }
        self.set_leader(ctx, leader);
    }

    /// Returns the leader or candidate of the current term, if this member has voted for it and has
    /// no entry of that term. It may be a voter in a configuration that this member still lacks.
    pub(crate) fn newer_voter(&self) -> Option<Member> {
        self.vote.filter(|_| self.last().term < self.term)
    }

    /// Records that the generation has a leader, or had one until now.
    pub(super) const fn record_leader(&mut self) {
        self.had_leader = true;
        self.is_needed = false;
        self.has_yielded = false;
    }

    pub(super) fn set_leader(&mut self, ctx: &mut Context, leader: Option<Member>) {
        if self.leader != leader {
            self.leader = leader;
            self.leader_quiesced_in = None;
            self.is_awaited = false;
            if leader.is_some() {
                self.election_attempts = None;
            }
            self.leader_timeout = self.active_leader_timeout(ctx);
            ctx.event(Event::Leader(self.term, leader));
        }
    }

    /// Returns the minimum time without a heartbeat after which an active leader is presumed to
    /// have failed.
    pub(super) fn active_leader_timeout(&self, ctx: &Context) -> Duration {
        let peer = self.leader.and_then(|leader| ctx.peers.get(&leader.peer));
        // The leader may be configured with a longer heartbeat interval than this member.
        let announced = peer.map_or(Duration::ZERO, |peer| peer.leader_timeout);
        self.config.election_timeout.max(announced)
    }

    /// Resets the election timer.
    pub(crate) fn reset_election_timer(&mut self, ctx: &mut Context, now: Instant) {
        // The timeout for a quiescent leader is long enough without a backoff.
        let backoff = match self.leader_quiesced_in {
            Some(_) => 1,
            None => self.backoff.factor(),
        };
        self.set_election_timer(ctx, now, backoff);
    }

    /// Sets the election timer to `backoff` times the normal timeout.
    pub(super) fn set_election_timer(&mut self, ctx: &mut Context, now: Instant, backoff: u32) {
        let mut base = self.leader_timeout;
        let mut jitter = self.config.election_timeout_jitter;
        // The leader is unreachable, so a failed election is retried soon. The other voters may not
        // have detected the failure yet, or may have split their votes. The backoff allows for slow
        // replies.
        let soon = self.config.heartbeat_interval / 2;
        if let Some(election_attempts) = self.election_attempts
            && let soon = Backoff::exponential(soon, base).nth(election_attempts)
            && soon < base
        {
            base = soon;
            jitter = soon;
        }
        let factor = match ctx.profile.preference {
            LeadershipPreference::Reluctant { factor } => factor.max(1),
            LeadershipPreference::Observer => OBSERVER_FACTOR,
            LeadershipPreference::Normal => 1,
        };
        if backoff > 1 {
            // Votes split repeatedly if the jitter is shorter than the slow round trips.
            jitter = jitter.max(base);
        }
        let factor = factor.saturating_mul(backoff);
        self.election_at = now + ctx.jittered(base, jitter).saturating_mul(factor);
    }

    // ---- Persistence and timers ----

    pub(super) fn persist_vote(&self, ctx: &mut Context) {
        ctx.persist(|hard| {
            hard.term = self.term;
            hard.vote = self.vote;
        });
    }

    /// Appends an entry to the leader's own log.
    pub(crate) fn append_own(&mut self, ctx: &mut Context, payload: Payload) -> Index {
        let entry = Entry {
            term: self.term,
            index: self.log.last().index.next(),
            payload,
        };
        let index = entry.index;
        if let RoleState::Leader(leader_state) = &mut self.state {
            leader_state.backlog.appended(index, entry.size());
        }
        ctx.disk.append(&entry);
        self.log.append(entry);
        index
    }

    pub(crate) fn is_heartbeat_due(&self, now: Instant) -> bool {
        matches!(&self.state, RoleState::Leader(leader_state) if leader_state.heartbeat_at <= now)
    }

    /// Returns all pending deadlines with their names.
    pub(crate) fn timeouts(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        let leader_state = self.leader_state();
        let transfer = leader_state.and_then(|leader_state| leader_state.transfer);
        let held = leader_state.and_then(|leader_state| leader_state.held);
        let waits = leader_state.is_none();
        let all = [
            (
                leader_state.map(|leader_state| leader_state.heartbeat_at),
                "heartbeat",
            ),
            (transfer.map(|transfer| transfer.until), "transfer"),
            (held.map(|(_, until)| until), "learners"),
            (waits.then_some(self.election_at), "election"),
        ];
        all.into_iter().filter_map(|(at, label)| Some((at?, label)))
    }

    /// Asserts the invariants. Checks the whole log if `fully` is set.
    pub(crate) fn check(&self, fully: bool) {
        self.log.check(fully);
        assert!(
            self.commit <= self.last().index,
            "the commit index is {}, but the log ends at {}",
            self.commit,
            self.last()
        );
        assert!(
            self.last().term <= self.term,
            "the log ends at {} in term {}",
            self.last(),
            self.term
        );
        if let RoleState::Leader(leader_state) = &self.state {
            assert_eq!(
                leader_state.term, self.term,
                "the leader state belongs to the current term"
            );
            assert_eq!(
                self.leader,
                Some(self.me),
                "a leader records itself as the leader"
            );
        }
    }
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use smalti_base::Mutant;

    use super::*;
    use crate::raft::test_samples as samples;

    fn snapshot_retains_later_entries(mutant: Option<Mutant>) {
        let (mut ctx, mut raft) = samples::member(&samples::entries(2..=5, 1));
        raft.config.mutant = mutant;
        raft.install(&mut ctx, Instant::ZERO, &samples::manifest(3, 1));
        assert_eq!(raft.log.base().index, Index(3));
        assert_eq!(raft.last().index, Index(5), "entries were dropped");
    }

    #[test]
    fn a_snapshot_retains_the_entries_that_continue_it() {
        snapshot_retains_later_entries(None);
    }

    #[test]
    #[should_panic(expected = "entries were dropped")]
    fn a_snapshot_that_drops_a_matching_log_is_detected() {
        snapshot_retains_later_entries(Some(Mutant::SnapshotDropsMatchingLog));
    }
}
