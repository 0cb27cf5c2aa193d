//! The Raft state of a member in one generation, and its role transitions.
//!
//! A member that switches generations gets a new `Raft` value, so that no vote or other state is
//! carried over by mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::backoff::ElectionBackoff;
use super::context::Context;
use super::leader::LeaderState;
use super::log::Log;
use crate::{
    Config, Configuration, Deletions, Entry, Envelope, Event, Generation, Genesis, HardState,
    Index, Intent, LeadershipPreference, Manifest, Member, Message, Output, Payload, Position,
    Recovered, Run, Runs, Seal, Seals, Term, WriteId, Zone,
};

/// The election timeout multiplier of a voter that has become an observer. Such a voter only
/// campaigns if no other voter wins.
const OBSERVER_FACTOR: u32 = 3;

/// The role of a member, with its role-specific state.
pub(crate) enum RoleState {
    Follower,
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<LeaderState>),
}

/// The votes of one election or pre-vote.
#[derive(Debug)]
pub(crate) struct Ballot {
    /// The term for which the votes are requested.
    pub(super) term: Term,
    pub(super) granted: BTreeSet<Member>,
    /// The write that contains this member's own vote, which counts only once it is durable.
    pub(super) own_vote: WriteId,
    pub(super) transfer: bool,
}

/// The Raft state of the local member in one generation.
pub(crate) struct Raft {
    pub(super) config: Config,
    pub(super) preference: LeadershipPreference,
    pub(super) intent: Intent,
    pub(super) zone: Option<Zone>,
    /// See [`Hello::is_standby`](crate::Hello::is_standby).
    pub(super) is_standby: bool,
    /// Whether a leader has confirmed that the voter changes that `intent` requires are complete.
    pub(super) is_cleared: bool,
    /// See [`AppendReply::lacks_events`](crate::AppendReply::lacks_events).
    pub(super) lacks_events: bool,
    /// See [`HardState::is_suspended`].
    is_suspended: bool,
    pub(super) me: Member,
    pub(super) run: Run,
    /// The recent runs of the store, including the current one.
    runs: Runs,
    /// The seals of the generations that the member has left.
    seals: Seals,
    deletions: Deletions,
    /// The generation, or `None` while the group is forming. The member then has no leader or log.
    pub(super) generation: Option<Generation>,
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
    /// Whether the generation has ended, so that it serves no more reads or writes.
    pub(super) has_ended: bool,
    /// Whether the member has heard from or lost a leader since this flag was last taken.
    had_leader: bool,
    /// The confirmed read indexes of local reads.
    pub(super) read_indexes: Vec<(u64, Index)>,
}

impl Raft {
    /// Starts a member from its recovered state, or a new member if there is none.
    pub(crate) fn start(
        ctx: &mut Context,
        now: Instant,
        config: Config,
        (peer, preference): (PeerId, LeadershipPreference),
        recovered: Option<&Recovered>,
    ) -> Self {
        let mut hard_state = recovered.map(|recovered| recovered.hard_state);
        if let Some((recovered, hard_state)) = recovered.zip(hard_state.as_mut())
            && recovered.damage.is_some()
            && !mutant!(config, SuspendedMemberVotes)
        {
            // Safety: the member may have forgotten a vote or an acknowledgement. A new incarnation
            // has made no promises, and votes only after a quorum of the others has promoted it.
            hard_state.incarnation = Incarnation::from_rng(&mut ctx.rng);
            hard_state.vote = None;
            hard_state.is_suspended = true;
            if !mutant!(config, DamagedDataDiscarded) {
                ctx.disk.defer();
            }
            // Without a log, the member can only join again, or let an operator restore the group.
            if recovered.last() == Index::ZERO {
                (hard_state.generation, hard_state.term) = (None, Term::default());
                ctx.disk.reset();
            }
        }
        // An in-memory member loses its votes and log in a restart, so each start is a new
        // incarnation.
        let incarnation = hard_state.map_or_else(
            || Incarnation::from_rng(&mut ctx.rng),
            |hard| hard.incarnation,
        );
        let log = recovered.map_or_else(Log::default, Log::recovered);
        let run = Run {
            boot: hard_state.map_or(0, |hard| hard.boot) + u64::from(ctx.disk.is_persistent()),
            id: 0,
        };
        let mut raft = Self {
            recovered: log.last().index,
            ..Self::new(config, preference, Member { peer, incarnation }, run, log)
        };
        if let Some(hard_state) = hard_state {
            raft.runs = hard_state.runs;
            raft.seals = hard_state.seals;
            raft.deletions = hard_state.deletions;
            raft.generation = hard_state.generation;
            raft.term = hard_state.term;
            raft.vote = hard_state.vote;
            raft.is_suspended = hard_state.is_suspended;
        }
        // Safety: a member that forgot its vote could elect two leaders in one term.
        if mutant!(raft.config, ForgetVoteAtRestart) {
            raft.vote = None;
        }
        if raft.configuration().voters.iter().eq([&raft.me]) {
            // The only voter needs no other vote, and has no leader to wait for.
            raft.election_at = now;
        } else if raft.generation.is_some() {
            raft.reset_election_timer(ctx, now);
        }
        raft.run.id = ctx.random();
        raft.runs = raft.runs.then(raft.run.id);
        raft.persist_hard_state(ctx);
        raft
    }

    /// Returns the member that this node becomes after leaving its generation. The new member has
    /// not voted. It starts from `snapshot`, or without a generation if that is `None`.
    pub(crate) fn next(&self, incarnation: Incarnation, snapshot: Option<&Manifest>) -> Self {
        let log = snapshot.map_or_else(Log::default, Log::after);
        let me = Member {
            peer: self.me.peer,
            incarnation,
        };
        let mut next = Self {
            intent: self.intent,
            zone: self.zone,
            is_standby: self.is_standby,
            runs: self.runs,
            seals: self.seals,
            deletions: self.deletions,
            is_suspended: self.is_suspended && snapshot.is_none(),
            ..Self::new(self.config.clone(), self.preference, me, self.run, log)
        };
        if let Some(manifest) = snapshot {
            next.enter(manifest.generation);
        }
        next
    }

    /// Creates a member with this log that has not voted and knows no leader.
    fn new(
        config: Config,
        preference: LeadershipPreference,
        me: Member,
        run: Run,
        log: Log,
    ) -> Self {
        Self {
            leader_timeout: config.election_timeout,
            leader_quiesced_in: None,
            election_attempts: None,
            is_awaited: false,
            config,
            preference,
            intent: Intent::Running,
            zone: None,
            is_standby: false,
            is_cleared: false,
            lacks_events: false,
            is_suspended: false,
            me,
            run,
            runs: Runs::NONE,
            seals: Seals::default(),
            deletions: Deletions::NONE,
            generation: None,
            recovered: Index::ZERO,
            term: log.base().term,
            vote: None,
            commit: log.base().index,
            log,
            state: RoleState::Follower,
            leader: None,
            last_leader_contact: None,
            election_at: Instant::FAR_FUTURE,
            backoff: ElectionBackoff::default(),
            rolled_back: BTreeMap::new(),
            creation_write: WriteId(0),
            is_needed: false,
            has_yielded: false,
            has_ended: false,
            had_leader: false,
            read_indexes: Vec::new(),
        }
    }

    pub(crate) const fn set_zone(&mut self, zone: Option<Zone>) {
        self.zone = zone;
    }

    /// Sets whether the member is on standby. Returns whether that has changed.
    pub(crate) fn set_standby(&mut self, is_standby: bool) -> bool {
        self.review_soon();
        std::mem::replace(&mut self.is_standby, is_standby) != is_standby
    }

    pub(crate) const fn set_lacks_events(&mut self, lacks_events: bool) {
        self.lacks_events = lacks_events;
    }

    /// Records that the damage which the member has found at its start no longer matters.
    pub(crate) fn end_suspension(&mut self, ctx: &mut Context) {
        if std::mem::take(&mut self.is_suspended) {
            self.persist_hard_state(ctx);
        }
    }

    // ---- Accessors ----

    pub(crate) const fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    pub(crate) const fn me(&self) -> Member {
        self.me
    }

    pub(crate) const fn run(&self) -> Run {
        self.run
    }

    pub(crate) const fn runs(&self) -> Runs {
        self.runs
    }

    pub(crate) const fn preference(&self) -> LeadershipPreference {
        self.preference
    }

    pub(crate) const fn intent(&self) -> Intent {
        self.intent
    }

    pub(crate) const fn zone(&self) -> Option<Zone> {
        self.zone
    }

    pub(crate) const fn is_standby(&self) -> bool {
        self.is_standby
    }

    pub(crate) const fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    pub(crate) const fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    pub(crate) const fn generation(&self) -> Option<Generation> {
        self.generation
    }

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

    pub(crate) const fn state(&self) -> &RoleState {
        &self.state
    }

    pub(crate) const fn leader(&self) -> Option<Member> {
        self.leader
    }

    /// Returns the leader state, if this member leads.
    pub(crate) fn leader_state(&self) -> Option<&LeaderState> {
        match &self.state {
            RoleState::Leader(leader_state) => Some(leader_state),
            _ => None,
        }
    }

    pub(crate) fn leader_state_mut(&mut self) -> Option<&mut LeaderState> {
        match &mut self.state {
            RoleState::Leader(leader_state) => Some(leader_state),
            _ => None,
        }
    }

    pub(crate) const fn is_observer(&self) -> bool {
        matches!(self.preference, LeadershipPreference::Observer)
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

    // ---- Generation changes ----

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

    /// Records that the member leaves its generation under `seal`.
    pub(crate) fn record_left(&mut self, seal: Seal) {
        self.seals.rotate_right(1);
        self.seals[0] = Some(seal);
    }

    /// Adds deleted generations to the hard state. Returns whether any of them was unknown.
    pub(crate) fn record_deletions(&mut self, ctx: &mut Context, deletions: &Deletions) -> bool {
        let has_changed = self.deletions.merge(deletions);
        if has_changed {
            self.persist_hard_state(ctx);
        }
        has_changed
    }

    /// Replaces the stored state of a member that stops with the record of the deletions, in one
    /// write. The node's next start uses `incarnation`, because this member's votes are erased.
    pub(crate) fn erase(&self, ctx: &mut Context, incarnation: Incarnation) {
        let erased = Self {
            is_suspended: false,
            ..self.next(incarnation, None)
        };
        ctx.disk.reset();
        erased.persist_hard_state(ctx);
        ctx.disk.flush(&mut ctx.outputs);
    }

    /// Returns the seal of `generation`, if this node has left it because it was sealed.
    pub(crate) fn seal_of(&self, generation: &Generation) -> Option<Seal> {
        let mut all = self.seals.iter().flatten();
        all.find(|seal| seal.generation() == *generation).copied()
    }

    /// Returns the generations that this node has most recently left because they were sealed.
    pub(crate) fn left(&self) -> impl Iterator<Item = Generation> {
        self.seals.iter().flatten().map(Seal::generation)
    }

    /// Sets the member's generation, and forgets the seal under which the node once left it.
    ///
    /// The node may become a voter again. If it still reported the seal, the other members would
    /// count that voter as having left. They could conclude that the generation was never reopened,
    /// and discard the writes that it has acknowledged since.
    fn enter(&mut self, generation: Generation) {
        self.generation = Some(generation);
        if !mutant!(self.config, SealReportedAfterReturn) {
            for seal in &mut self.seals {
                seal.take_if(|seal| seal.generation() == generation);
            }
        }
    }

    /// Becomes a learner of a generation.
    pub(crate) fn join(&mut self, ctx: &mut Context, now: Instant, generation: Generation) {
        self.enter(generation);
        self.persist_hard_state(ctx);
        self.reset_election_timer(ctx, now);
    }

    /// Writes the genesis entry and this member's vote for term 1.
    pub(crate) fn create(&mut self, ctx: &mut Context, now: Instant, genesis: Genesis) {
        self.generation = Some(genesis.generation());
        self.term = Term(1);
        self.vote = Some(self.me);
        self.is_suspended = false;
        self.persist_hard_state(ctx);
        let entry = Entry {
            term: Term(1),
            index: Index(1),
            payload: Payload::Genesis(Box::new(genesis)),
        };
        ctx.disk.append(&entry);
        self.log.append(entry);
        self.state = RoleState::Follower;
        self.reset_election_timer(ctx, now);
    }

    /// Becomes the leader of the generation that this run has created.
    ///
    /// The leader sends nothing until the generation is durable. Otherwise, it could announce the
    /// generation, lose it in a crash and then join another one.
    pub(crate) fn lead_as_creator(&mut self, ctx: &mut Context, now: Instant) {
        self.creation_write = ctx.disk.latest();
        self.become_leader(ctx, now);
    }

    /// Votes for this member in the current term, which no other member knows yet.
    pub(crate) fn vote_for_self(&mut self, ctx: &mut Context) {
        self.vote = Some(self.me);
        self.persist_hard_state(ctx);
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
        let keeps_log = self.log.has(position);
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
        if self.vote.is_none() && !self.is_suspended {
            self.vote = leader.filter(|it| !self.configuration().voters.contains(it));
        }
        if (self.term, self.vote) != before {
            self.persist_hard_state(ctx);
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
        let (mut base, mut jitter) = (self.leader_timeout, self.config.election_timeout_jitter);
        // The leader is unreachable, so a failed election is retried soon. The other voters may not
        // have detected the failure yet, or may have split their votes. The backoff allows for slow
        // replies.
        let soon = self.config.heartbeat_interval / 2;
        if let Some(election_attempts) = self.election_attempts
            && let soon = Backoff::exponential(soon, base).nth(election_attempts)
            && soon < base
        {
            (base, jitter) = (soon, soon);
        }
        let factor = match self.preference {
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

    // ---- Persistence and messaging ----

    pub(crate) fn persist_hard_state(&self, ctx: &mut Context) {
        let hard_state = HardState {
            incarnation: self.me.incarnation,
            boot: self.run.boot,
            runs: self.runs,
            generation: self.generation,
            term: self.term,
            vote: self.vote,
            seals: self.seals,
            is_suspended: self.is_suspended,
            deletions: match mutant!(self.config, DeletionNotRecorded) {
                true => Deletions::NONE,
                false => self.deletions,
            },
        };
        ctx.disk.hard_state(hard_state);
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

    /// Addresses a message to the current incarnation of `peer`. Returns `None` if that incarnation
    /// is unknown.
    fn envelope(&self, ctx: &Context, peer: PeerId, message: Message) -> Option<Envelope> {
        let to = ctx.peers.get(&peer)?.incarnation?;
        Some(Envelope {
            from: self.me.incarnation,
            run: self.run,
            to: Some(to),
            generation: self.generation,
            message,
        })
    }

    /// Sends a message immediately. Use this for a leader's appends and for messages that promise
    /// nothing.
    pub(crate) fn send(&self, ctx: &mut Context, peer: PeerId, message: Message) {
        if let Some(envelope) = self.envelope(ctx, peer, message) {
            ctx.outputs.push_back(Output::Send(peer, envelope));
        }
    }

    /// Sends a message once all previous writes are durable. Use this for promises, such as a vote,
    /// an acknowledgement or the member's generation.
    pub(crate) fn send_durably(&self, ctx: &mut Context, peer: PeerId, message: Message) {
        if let Some(envelope) = self.envelope(ctx, peer, message) {
            ctx.disk.send_durably(peer, envelope, &mut ctx.outputs);
        }
    }

    /// Sends a message immediately, unless the peer now runs another incarnation.
    pub(crate) fn send_to(&self, ctx: &mut Context, member: Member, message: Message) {
        if ctx.is_connected(&member) {
            self.send(ctx, member.peer, message);
        }
    }

    pub(crate) fn is_heartbeat_due(&self, now: Instant) -> bool {
        matches!(&self.state, RoleState::Leader(leader_state) if leader_state.heartbeat_at <= now)
    }

    /// Returns all pending deadlines with their names.
    pub(crate) fn timeouts(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        let leader_state = self.leader_state();
        let transfer = leader_state.and_then(|leader_state| leader_state.transfer);
        let held = leader_state.and_then(|leader_state| leader_state.held);
        let waits = self.generation.is_some() && leader_state.is_none();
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
