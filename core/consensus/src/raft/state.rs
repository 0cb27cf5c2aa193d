//! A member of one generation: what Raft's rules share, and how its role changes.
//!
//! A member that goes over to another generation is another value: nothing of what it has promised or known is carried
//! over by mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use smalti_base::backoff::Backoff;
use smalti_base::id::{Incarnation, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::catch_up::LogView;
use super::context::Context;
use super::leading::Leading;
use super::log::Log;
use crate::common::access;
use crate::{
    Config, Configuration, Entry, Envelope, Event, Generation, Genesis, HardState, Index, Intent,
    LeadershipPreference, Manifest, Member, Message, Output, Payload, Position, Recovered, Run,
    Runs, Seal, Seals, Term, WriteId,
};

/// A voter that only observes by now leaves standing for election to the others, unless none of them can win.
const OBSERVER_FACTOR: u32 = 3;

/// The role of a member, with what belongs to it.
pub(crate) enum State {
    Follower,
    PreCandidate(Ballot),
    Candidate(Ballot),
    Leader(Box<Leading>),
}

/// The votes for one request.
#[derive(Debug)]
pub(crate) struct Ballot {
    /// The term that is asked for.
    pub(super) term: Term,
    pub(super) granted: BTreeSet<Member>,
    /// The write that holds our own vote: it counts once it is durable, like anybody's.
    pub(super) own_vote: WriteId,
    pub(super) transfer: bool,
}

/// The member that a node is, in one generation.
pub(crate) struct Raft {
    pub(super) config: Config,
    pub(super) preference: LeadershipPreference,
    pub(super) intent: Intent,
    /// A leader has confirmed that the voters no longer have to change for the intent.
    pub(super) is_cleared: bool,
    /// Whether it may write; if not, it neither votes nor leads, whatever its log says of it.
    pub(super) may_write: bool,
    pub(super) me: Member,
    pub(super) run: Run,
    /// The runs of its store, the present one among them.
    runs: Runs,
    /// The generations that it has left because they had ended.
    seals: Seals,
    /// `None` while the group is formed: the member follows nobody then, and has nothing.
    pub(super) generation: Option<Generation>,
    /// Where its log ended when this run began.
    recovered: Index,

    pub(super) term: Term,
    pub(super) vote: Option<Member>,
    pub(super) log: Log,
    pub(super) commit: Index,
    pub(super) state: State,
    pub(super) leader: Option<Member>,
    /// When the leader was last heard.
    pub(super) leader_heard_at: Option<Instant>,
    /// The shortest time without a sign of the present leader after which it counts as gone.
    pub(super) leader_timeout: Duration,
    /// It has said in this round that it leaves out heartbeats.
    pub(super) leader_sleeps: Option<u64>,
    /// Its node has fallen silent, or it was waited for in vain while it slept: how often the member has asked the others since.
    pub(super) rounds: Option<u32>,
    /// It has slept, and is to answer something.
    pub(super) is_awaited: bool,
    /// When the member stands for election, or asks again.
    pub(super) election_at: Instant,

    /// Voters whose store was rolled back: they have forgotten votes and acknowledgements, so that none of theirs
    /// counts until they are demoted. Each with how often its peer had been by then.
    pub(super) rolled_back: BTreeMap<Member, u32>,
    /// The creator of a generation sends nothing before this write is durable.
    pub(super) silent_until: WriteId,
    /// Another member stands for election, needs the vote of this one, and has a log that ends earlier.
    pub(super) is_needed: bool,
    /// It has left an election to a rival since there was a leader.
    pub(super) has_given_way: bool,
    /// The generation has ended: nothing is read or changed in it any more.
    pub(super) has_ended: bool,
    /// A leader was heard, or there was none any more, since that was last asked.
    had_leader: bool,
    /// Indexes found for reads of this node.
    pub(super) read_indexes: Vec<(u64, Index)>,
}

impl Raft {
    /// The member that goes on from what its store gave back, or a new one.
    pub(crate) fn start(
        ctx: &mut Context,
        now: Instant,
        config: Config,
        (peer, preference): (PeerId, LeadershipPreference),
        recovered: Option<&Recovered>,
    ) -> Self {
        let hard_state = recovered.map(|recovered| recovered.hard_state);
        // In memory nothing is remembered, so nothing may be taken for remembered: each start is another member.
        let incarnation = hard_state.map_or_else(
            || Incarnation::from_rng(&mut ctx.rng),
            |hard| hard.incarnation,
        );
        let log = recovered.map_or_else(Log::default, Log::recovered);
        let run = Run {
            boot: hard_state.map_or(0, |hard| hard.boot) + u64::from(ctx.disk.is_kept()),
            id: 0,
        };
        let mut raft = Self {
            recovered: log.last().index,
            ..Self::new(config, preference, Member { peer, incarnation }, run, log)
        };
        if let Some(hard_state) = hard_state {
            raft.runs = hard_state.runs;
            raft.seals = hard_state.seals;
            raft.generation = hard_state.generation;
            raft.term = hard_state.term;
            raft.vote = hard_state.vote;
        }
        if mutant!(raft.config, ForgetVoteAtRestart) {
            raft.vote = None;
        }
        if raft.generation.is_some() {
            raft.await_leader(ctx, now);
        }
        raft.run.id = ctx.random();
        raft.runs = raft.runs.then(raft.run.id);
        raft.persist_hard_state(ctx);
        raft
    }

    /// The next member of this node, once it has left the present generation: one which has promised nothing and
    /// has what `snapshot` covers, or nothing of no generation.
    pub(crate) fn next(&self, incarnation: Incarnation, snapshot: Option<&Manifest>) -> Self {
        let log = snapshot.map_or_else(Log::default, Log::after);
        let me = Member {
            peer: self.me.peer,
            incarnation,
        };
        Self {
            may_write: self.may_write,
            intent: self.intent,
            runs: self.runs,
            seals: self.seals,
            generation: snapshot.map(|manifest| manifest.generation),
            ..Self::new(self.config.clone(), self.preference, me, self.run, log)
        }
    }

    /// A member with this log, which has promised nothing and knows of nobody.
    fn new(
        config: Config,
        preference: LeadershipPreference,
        me: Member,
        run: Run,
        log: Log,
    ) -> Self {
        Self {
            leader_timeout: config.election_timeout,
            leader_sleeps: None,
            rounds: None,
            is_awaited: false,
            config,
            preference,
            intent: Intent::Running,
            is_cleared: false,
            may_write: true,
            me,
            run,
            runs: Runs::NONE,
            seals: Seals::default(),
            generation: None,
            recovered: Index::ZERO,
            term: log.base().term,
            vote: None,
            commit: log.base().index,
            log,
            state: State::Follower,
            leader: None,
            leader_heard_at: None,
            election_at: Instant::FAR_FUTURE,
            rolled_back: BTreeMap::new(),
            silent_until: WriteId(0),
            is_needed: false,
            has_given_way: false,
            has_ended: false,
            had_leader: false,
            read_indexes: Vec::new(),
        }
    }

    /// The same as a member that may only read.
    pub(crate) const fn only_read(&mut self) {
        self.may_write = false;
        self.preference = LeadershipPreference::Observer;
    }

    // ---- What others may know ----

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

    pub(crate) const fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    pub(crate) const fn may_write(&self) -> bool {
        self.may_write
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

    pub(crate) const fn state(&self) -> &State {
        &self.state
    }

    pub(crate) const fn leader(&self) -> Option<Member> {
        self.leader
    }

    /// The state of a leader, while it leads.
    pub(crate) fn leading(&self) -> Option<&Leading> {
        match &self.state {
            State::Leader(leading) => Some(leading),
            _ => None,
        }
    }

    pub(crate) fn leading_mut(&mut self) -> Option<&mut Leading> {
        match &mut self.state {
            State::Leader(leading) => Some(leading),
            _ => None,
        }
    }

    pub(crate) const fn is_observer(&self) -> bool {
        matches!(self.preference, LeadershipPreference::Observer)
    }

    /// Where the log ends, as elections compare it.
    pub(crate) fn last(&self) -> Position {
        self.log.last()
    }

    /// The voters in force. Those of the last entry, committed or not: a majority of the ones before
    /// could be found without any of those that have the new entry.
    pub(crate) fn configuration(&self) -> &Arc<Configuration> {
        if mutant!(self.config, ConfigurationInForceOnCommit) {
            return self.log.configuration_as_of(self.commit);
        }
        self.log.configuration()
    }

    /// Returns the configuration whose quorum decides. During a change, the old voters count too,
    /// because they may not know of the change and could elect another leader.
    pub(super) fn counted(&self, ignores_old_voters: bool) -> Arc<Configuration> {
        let configuration = self.configuration();
        if ignores_old_voters {
            return Arc::new(configuration.completed());
        }
        configuration.clone()
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.configuration().is_voter(&self.me)
    }

    /// Whether the leader has committed an entry of its own term: only then does it know how far the log
    /// is committed (Ongaro and Ousterhout 2014, section 8).
    pub(crate) fn has_committed_in_term(&self) -> bool {
        self.log.term_at(self.commit) == Some(self.term)
    }

    /// Whether there is a leader that was heard within the shortest election timeout.
    pub(crate) fn hears_leader(&self, now: Instant) -> bool {
        match (&self.state, self.leader, self.leader_heard_at) {
            (State::Leader(_), ..) => true,
            (_, Some(_), Some(heard_at)) => now.since(heard_at) < self.leader_timeout,
            _ => false,
        }
    }

    /// The shortest time without a sign of the present leader after which it counts as gone.
    pub(crate) const fn leader_timeout(&self) -> Duration {
        self.leader_timeout
    }

    /// The leader, where it can be sent to, or is the member itself.
    pub(crate) fn reachable_leader(&self, ctx: &Context) -> Option<Member> {
        self.leader
            .filter(|leader| *leader == self.me || ctx.is_connected(leader))
    }

    /// Whether a leader was heard, or there was none any more, since this was last asked.
    pub(crate) const fn take_had_leader(&mut self) -> bool {
        std::mem::replace(&mut self.had_leader, false)
    }

    /// The indexes that were found for reads of this node.
    pub(crate) fn take_read_indexes(&mut self) -> Vec<(u64, Index)> {
        std::mem::take(&mut self.read_indexes)
    }

    // ---- What the group decides ----

    /// The entry at `position` is committed, as a member has said that has left for that reason.
    pub(crate) fn note_committed(&mut self, position: Position) {
        if self.log.has(position) {
            self.commit = self.commit.max(position.index);
        }
    }

    /// Takes note whether the generation has ended, as far as its log is applied.
    pub(crate) const fn set_ended(&mut self, has_ended: bool) {
        self.has_ended = has_ended;
    }

    /// Remembers that it leaves its generation under `seal`.
    pub(crate) fn note_left(&mut self, seal: Seal) {
        self.seals.rotate_right(1);
        self.seals[0] = Some(seal);
    }

    /// The seal under which this node has left `generation`.
    pub(crate) fn seal_of(&self, generation: &Generation) -> Option<Seal> {
        let mut all = self.seals.iter().flatten();
        all.find(|seal| seal.generation() == *generation).copied()
    }

    /// Returns the generations that this node has most recently left because they were sealed.
    pub(crate) fn left(&self) -> impl Iterator<Item = Generation> {
        self.seals.iter().flatten().map(Seal::generation)
    }

    /// Becomes a learner of a generation.
    pub(crate) fn join(&mut self, ctx: &mut Context, now: Instant, generation: Generation) {
        self.generation = Some(generation);
        self.persist_hard_state(ctx);
        self.await_leader(ctx, now);
    }

    /// Writes the genesis entry and this member's vote for term 1.
    pub(crate) fn create(&mut self, ctx: &mut Context, now: Instant, genesis: Genesis) {
        self.generation = Some(genesis.generation());
        self.term = Term(1);
        self.vote = Some(self.me);
        self.persist_hard_state(ctx);
        let entry = Entry {
            term: Term(1),
            index: Index(1),
            payload: Payload::Genesis(Box::new(genesis)),
        };
        ctx.disk.append(&entry);
        self.log.append(entry);
        self.state = State::Follower;
        self.await_leader(ctx, now);
    }

    /// Leads the generation that it has formed, in this run alone. It says nothing of it before that is durable: else it
    /// could forget it, and take part in another (schedule A-v).
    pub(crate) fn lead_as_creator(&mut self, ctx: &mut Context, now: Instant) {
        self.silent_until = ctx.disk.latest();
        self.lead(ctx, now);
    }

    /// Votes for itself in the present term, which nobody else knows of.
    pub(crate) fn vote_for_itself(&mut self, ctx: &mut Context) {
        self.vote = Some(self.me);
        self.persist_hard_state(ctx);
    }

    /// Puts a snapshot in place of the log that it covers. Whether what followed in the log still does.
    pub(crate) fn install(&mut self, ctx: &mut Context, now: Instant, manifest: &Manifest) -> bool {
        let position = manifest.position;
        if position.term > self.term {
            self.follow(ctx, now, position.term, None);
        }
        // What follows an entry that both have is the same up to it and may be acknowledged already.
        let keeps_log = self.log.has(position);
        if keeps_log {
            self.log.compact_through(position.index);
        } else {
            self.log = Log::after(manifest);
        }
        self.commit = position.index;
        keeps_log
    }

    /// Drops the log up to `index`, which a snapshot covers.
    pub(crate) fn compact_through(&mut self, ctx: &mut Context, index: Index) {
        self.log.compact_through(index);
        ctx.disk.compact_through(self.log.base().index);
    }

    // ---- How the role changes ----

    /// Follows in `term`, which is at least the present one: `leader`, or nobody yet.
    pub(crate) fn follow(
        &mut self,
        ctx: &mut Context,
        now: Instant,
        term: Term,
        leader: Option<Member>,
    ) {
        if self.leading().is_some_and(|leading| leading.is_asleep) {
            // Nobody would miss it.
            self.resign(ctx);
        }
        if term > self.term {
            self.term = term;
            self.vote = None;
            self.persist_hard_state(ctx);
        }
        if leader.is_some() || matches!(self.state, State::Leader(_)) {
            self.note_leader();
        }
        if !matches!(self.state, State::Follower) {
            self.state = State::Follower;
            self.await_leader(ctx, now);
        }
        self.set_leader(ctx, leader);
    }

    /// The generation has a leader, or had one until now.
    pub(super) const fn note_leader(&mut self) {
        self.had_leader = true;
        self.is_needed = false;
        self.has_given_way = false;
    }

    pub(super) fn set_leader(&mut self, ctx: &mut Context, leader: Option<Member>) {
        if self.leader != leader {
            self.leader = leader;
            self.leader_sleeps = None;
            self.is_awaited = false;
            if leader.is_some() {
                self.rounds = None;
            }
            self.leader_timeout = self.usual_patience(ctx);
            ctx.event(Event::Leader(self.term, leader));
        }
    }

    /// The shortest time without a heartbeat after which the present leader counts as gone, where it is awake.
    pub(super) fn usual_patience(&self, ctx: &Context) -> Duration {
        let peer = self.leader.and_then(|leader| ctx.peers.get(&leader.peer));
        // The leader may have other settings, and send heartbeats less often than this member would.
        let patience = peer.map_or(Duration::ZERO, |peer| peer.patience);
        self.config.election_timeout.max(patience)
    }

    /// A new wait for a leader begins.
    pub(crate) fn await_leader(&mut self, ctx: &mut Context, now: Instant) {
        let (mut base, mut jitter) = (self.leader_timeout, self.config.election_timeout_jitter);
        // The node of the leader is silent, and another one is to lead soon. The others may not have missed it yet, or have voted for one
        // another. Longer each time: answers may take their time.
        let soon = self.config.heartbeat_interval / 2;
        if let Some(rounds) = self.rounds
            && let soon = Backoff::exponential(soon, base).nth(rounds)
            && soon < base
        {
            (base, jitter) = (soon, soon);
        }
        let factor = match self.preference {
            LeadershipPreference::Reluctant { factor } => factor.max(1),
            LeadershipPreference::Observer => OBSERVER_FACTOR,
            LeadershipPreference::Normal => 1,
        };
        self.election_at = now + ctx.jittered(base, jitter).saturating_mul(factor);
    }

    // ---- What is written and sent ----

    pub(crate) fn persist_hard_state(&self, ctx: &mut Context) {
        let hard_state = HardState {
            incarnation: self.me.incarnation,
            boot: self.run.boot,
            runs: self.runs,
            generation: self.generation,
            term: self.term,
            vote: self.vote,
            seals: self.seals,
        };
        ctx.disk.hard_state(hard_state);
    }

    /// Adds an entry of ours to the log, which we lead.
    pub(crate) fn append_own(&mut self, ctx: &mut Context, payload: Payload) -> Index {
        let entry = Entry {
            term: self.term,
            index: self.log.last().index.next(),
            payload,
        };
        let index = entry.index;
        if let State::Leader(leading) = &mut self.state {
            leading.backlog.appended(index, entry.size());
        }
        ctx.disk.append(&entry);
        self.log.append(entry);
        index
    }

    /// A message to `peer`, in its present incarnation; `None` where that is not known, and where it is not for this
    /// member to say.
    fn envelope(&self, ctx: &Context, peer: PeerId, message: Message) -> Option<Envelope> {
        if !self.may_write && !access::may_say(&message) {
            return None;
        }
        let to = ctx.peers.get(&peer)?.incarnation?;
        Some(Envelope {
            from: self.me.incarnation,
            run: self.run,
            to: Some(to),
            generation: self.generation,
            relay: None,
            message,
        })
    }

    /// Sends at once. For what promises nothing, and for appends of a leader.
    pub(crate) fn send(&self, ctx: &mut Context, peer: PeerId, message: Message) {
        if let Some(envelope) = self.envelope(ctx, peer, message) {
            ctx.outputs.push_back(Output::Send(peer, envelope));
        }
    }

    /// Sends once all that has been written so far is durable. For what promises something: a vote, an
    /// acknowledgement, the generation that the member belongs to.
    pub(crate) fn send_durably(&self, ctx: &mut Context, peer: PeerId, message: Message) {
        if let Some(envelope) = self.envelope(ctx, peer, message) {
            ctx.disk.send_durably(peer, envelope, &mut ctx.outputs);
        }
    }

    /// Sends to one incarnation of a peer, at once; not at all where it has begun another.
    pub(crate) fn send_to(&self, ctx: &mut Context, member: Member, message: Message) {
        if ctx.is_connected(&member) {
            self.send(ctx, member.peer, message);
        }
    }

    pub(crate) fn is_heartbeat_due(&self, now: Instant) -> bool {
        matches!(&self.state, State::Leader(leading) if leading.heartbeat_at <= now)
    }

    /// All that is due at some time, and why.
    pub(crate) fn timeouts(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        let leading = self.leading();
        let transfer = leading.and_then(|leading| leading.transfer);
        let held = leading.and_then(|leading| leading.held);
        let waits = self.generation.is_some() && leading.is_none();
        let all = [
            (leading.map(|leading| leading.heartbeat_at), "heartbeat"),
            (transfer.map(|transfer| transfer.until), "transfer"),
            (held.map(|(_, until)| until), "learners"),
            (waits.then_some(self.election_at), "election"),
        ];
        all.into_iter().filter_map(|(at, why)| Some((at?, why)))
    }

    /// Panics where an invariant does not hold. Looks at all of the log where `fully`.
    pub(crate) fn check(&self, fully: bool) {
        self.log.check(fully);
        assert!(
            self.commit <= self.last().index,
            "committed up to {}, and the log ends at {}",
            self.commit,
            self.last()
        );
        assert!(
            self.last().term <= self.term,
            "the log ends at {} in term {}",
            self.last(),
            self.term
        );
        if let State::Leader(leading) = &self.state {
            assert_eq!(leading.term, self.term, "a leader leads its own term");
            assert_eq!(self.leader, Some(self.me), "a leader follows itself");
        }
    }
}

impl LogView for Raft {
    fn entry(&self, index: Index) -> Option<&Entry> {
        self.log.entry(index)
    }

    fn first_retained(&self) -> Index {
        self.log.first_retained()
    }

    fn last_index(&self) -> Index {
        self.last().index
    }

    fn commit(&self) -> Index {
        self.commit
    }
}
