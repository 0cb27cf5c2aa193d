//! The state of a node in its group: the generation that it belongs to, and how far it is with others.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::time::{Duration, Instant};

use super::certificates::Certificates;
use super::creating::Creating;
use super::leaving::Departure;
use super::regaining::Regaining;
use super::stopping::Stopping;
use super::survey::Answer;
use super::terms::Own;
use crate::keys::WriteKey;
use crate::raft::{Context, Disk, Names, Peer, Raft, State};
use crate::replica::Standing;
use crate::{
    Claim, Config, Conflict, Difference, Entry, Event, Forced, Generation, Identity, Index,
    LocalName, Member, Message, Output, Payload, Position, Recovered, RecoveryPromise, Role, Rules,
    Run, Seal, Stalled, StopReason, StorageClass, Winner,
};

/// A node in its group. Its rules lie in the files of this folder, by subject.
pub(crate) struct Group {
    pub(super) id: GroupId,
    pub(super) config: Config,
    pub(super) own: Own,
    /// The node's name, in an in-memory group.
    pub(super) name: Option<LocalName>,
    pub(super) ctx: Context,
    pub(super) stage: Stage,
    /// The member that this node is in the present generation. While there is none it has nothing and follows nobody.
    pub(super) raft: Raft,
    /// The hellos that have gone to and fro with each connected peer.
    pub(super) contacts: BTreeMap<PeerId, Contact>,
    /// Numbers what the node says of itself.
    pub(super) ping: u64,
    /// The latest run that was heard of each voter, whether or not it is connected.
    pub(super) runs: BTreeMap<Member, Run>,
    /// The generations that this run has left without a successor, the latest first.
    pub(super) left: Vec<Generation>,
    /// The generations that are known to be deleted.
    pub(super) deleted: Vec<Generation>,
    /// The claim that was last reported.
    pub(super) claim: Claim,
    /// Whether its generation goes on, as far as its log is applied.
    pub(super) standing: Standing,
    /// The rules in force, as far as the log is applied; `None` before its first entry.
    pub(super) rules: Option<Rules>,
    /// How far the log is applied, and how many commands of clients.
    pub(super) applied: Index,
    pub(super) commands: u64,
    pub(super) creating: Creating,
    pub(super) merging: Merging,
    pub(super) recovering: Recovering,
    /// The key of those that may write, where the group has one and this member knows it.
    pub(super) write_key: Option<WriteKey>,
    pub(super) regaining: Regaining,
    /// What a member that may only read can prove.
    pub(super) certificates: Certificates,
    pub(super) departure: Departure,
    /// The member waits for the leader before it first becomes ready.
    pub(super) is_starting: bool,
    pub(super) stopping: Stopping,
    /// It was a voter when that was last looked at.
    pub(super) was_voter: bool,
    pub(super) checked_commit: Cell<(Option<Generation>, Index)>,
}

/// How far a node is with its group.
pub(crate) enum Stage {
    /// It belongs to no generation yet.
    Forming,
    /// It is a member of one.
    Member,
    /// It does nothing any more.
    Stopped,
}

/// A connected peer: what it has said of generations, and which hellos have been heard.
#[derive(Clone, Debug)]
pub(crate) struct Contact {
    /// The option in which it differs from this node, if there is one.
    pub(super) difference: Option<Difference>,
    /// It belongs to a generation, whether or not it is one that this node could be in.
    pub(super) is_formed: bool,
    /// The seal under which it has left our generation, if it has.
    pub(super) left_by: Option<Seal>,
    /// The generation that its own was recovered from, where that is the one we said we belong to.
    pub(super) succeeds: Option<Generation>,
    /// The generation to which its own has lost a conflict that waits for an operator.
    pub(super) winner: Option<Winner>,
    /// The greatest number under which it has said who it is.
    pub(super) ping: u64,
    /// The greatest number of ours that it has heard in its present incarnation.
    pub(super) pong: u64,
    /// The greatest number of ours that it had heard when it last said who it is.
    pub(super) answered: u64,
    /// When it is told who we are, again, unless it has heard it by then.
    pub(super) hello_at: Instant,
    /// Our number when its store was opened for the last time: an answer to it or to a later one was
    /// given by this store or a later one.
    pub(super) booted_at_ping: u64,
    /// Our number when it first seemed that its store was rolled back while it was not connected.
    pub(super) doubted_at_ping: Option<u64>,
}

impl Contact {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            difference: None,
            is_formed: false,
            left_by: None,
            succeeds: None,
            winner: None,
            ping: 0,
            pong: 0,
            answered: 0,
            hello_at: now,
            booted_at_ping: 0,
            doubted_at_ping: None,
        }
    }
}

/// The state of merging with other generations.
#[derive(Debug, Default)]
pub(crate) struct Merging {
    /// The time at which a leader next requests the summaries of other generations.
    pub(super) ask_at: Instant,
    /// The number of the last request. Each request goes to another member.
    pub(super) round: u64,
    /// The index of the last entry that this leader has proposed to change the standing.
    pub(super) proposed: Index,
    /// The time since which this member has seen at least three voters.
    pub(super) three_voters_since: Option<Instant>,
    /// The conflict at the end of the last turn.
    pub(super) conflict: Option<Conflict>,
    /// When the generation was sealed, as far as the member knows.
    pub(super) sealed_at: Instant,
    /// When another generation has last given something of its state since.
    pub(super) helped_at: Instant,
    /// When the next member of another generation is asked for its state.
    pub(super) attempt_at: Instant,
    /// Counts the members that were asked in vain.
    pub(super) attempts: usize,
}

impl Merging {
    /// Another generation gives its state: there is one that takes us in.
    pub(super) const fn helped(&mut self, now: Instant) {
        self.helped_at = now;
    }

    /// The member that was asked has no state for us: another one is asked at `next`.
    pub(super) const fn refused(&mut self, next: Instant) {
        self.attempts = self.attempts.wrapping_add(1);
        self.attempt_at = next;
    }
}

/// The state of a member that knows of no leader.
#[derive(Debug)]
pub(crate) struct Recovering {
    /// Since when it knows of none.
    pub(super) since: Instant,
    /// When it asks next.
    pub(super) ask_at: Instant,
    pub(super) attempt: Option<Round>,
    /// The members that were named in the last round.
    pub(super) known: BTreeSet<Member>,
    /// The entry that is asked about: the greatest that a participant knew to be committed.
    pub(super) floor: Position,
    /// Rounds in which another was found to be the one to go on, one after the other.
    pub(super) rounds: u32,
    /// What was reported, and when.
    pub(super) stalled: Option<(Stalled, Instant)>,
    /// The peers that were reported as missing in any round, and are still named.
    pub(super) sought: BTreeSet<PeerId>,
    /// It is to recover without proof.
    pub(super) order: Option<Order>,
    /// The member only reads, and none that may write was left in its generation when it last looked.
    pub(super) is_deserted: bool,
    /// It has agreed to leave the generation for one that was recovered from it.
    pub(super) agrees: bool,
    pub(super) promised: Option<RecoveryPromise>,
    /// It is to go on alone now.
    pub(super) decided: Option<Decision>,
}

/// To form a generation that goes on from the present one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Decision {
    /// The digest of those by whose word that is proved to be right; `None` where it is not.
    pub(super) word: Option<Digest>,
    pub(super) by_operator: bool,
}

/// An order to recover without proof.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    pub(super) until: Instant,
    /// It was given here. Others pass on none that was passed on to them: else none would ever end.
    pub(super) is_own: bool,
    pub(super) cause: Forced,
}

/// A round of questions.
#[derive(Debug)]
pub(crate) struct Round {
    pub(super) round: u64,
    pub(super) asked: BTreeSet<PeerId>,
    pub(super) answers: BTreeMap<PeerId, Answer>,
    pub(super) until: Instant,
    pub(super) promise: Option<RecoveryPromise>,
}

impl Recovering {
    /// A leader was heard, or the member belongs to another generation.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            ask_at: now,
            attempt: None,
            known: BTreeSet::new(),
            floor: Position::ZERO,
            rounds: 0,
            stalled: None,
            sought: BTreeSet::new(),
            order: None,
            is_deserted: false,
            agrees: false,
            promised: None,
            decided: None,
        }
    }

    pub(super) fn stalled(&self) -> Option<&Stalled> {
        self.stalled.as_ref().map(|(stalled, _)| stalled)
    }

    /// Whether it has given its word to do nothing more for the generation.
    pub(super) const fn has_promised(&self) -> bool {
        self.promised.is_some()
    }

    /// Gives the word no longer, nor goes on alone by it in this turn.
    pub(super) fn take_word_back(&mut self) {
        self.promised = None;
        self.decided = None;
    }

    /// Whether this incarnation is known to be over.
    pub(super) fn is_gone(&self, member: &Member) -> bool {
        let promised = self.promised.as_ref();
        promised.is_some_and(|promise| promise.gone.contains(member))
    }

    /// The digest of all that it has given its word with.
    pub(super) fn word(&self) -> Option<Digest> {
        self.promised.as_ref().map(RecoveryPromise::word)
    }

    /// Takes the decision to go on alone, once.
    pub(super) const fn take_decision(&mut self) -> Option<Decision> {
        self.decided.take()
    }
}

impl Group {
    pub(super) fn new(
        now: Instant,
        identity: Identity,
        config: Config,
        own: Own,
        recovered: Option<&Recovered>,
        rng: ChaCha8Rng,
    ) -> Self {
        let is_durable = config.storage == StorageClass::Durable;
        let last = recovered.map_or(Index::ZERO, Recovered::last);
        // A durable node keeps its key. Another key under its name only means another disk, and the
        // old disk may still return.
        let uses_name = !is_durable || smalti_base::mutant!(config, DurableSuccessorByName);
        let name = identity.name.filter(|_| uses_name);
        let mut ctx = Context {
            rng,
            disk: Disk::new(is_durable, last),
            peers: BTreeMap::new(),
            relayed: BTreeMap::new(),
            outputs: VecDeque::new(),
            departed: BTreeSet::new(),
            names: Names::new(identity.peer, name),
        };
        let who = (identity.peer, identity.preference);
        let raft = Raft::start(&mut ctx, now, config.clone(), who, recovered);
        let stage = match raft.generation() {
            Some(_) => Stage::Member,
            None => Stage::Forming,
        };
        Self {
            id: identity.group,
            config,
            own,
            name,
            ctx,
            stage,
            raft,
            contacts: BTreeMap::new(),
            ping: 1,
            runs: BTreeMap::new(),
            left: Vec::new(),
            deleted: Vec::new(),
            claim: Claim::None,
            standing: Standing::default(),
            rules: None,
            applied: Index::ZERO,
            commands: 0,
            creating: Creating::default(),
            merging: Merging::default(),
            recovering: Recovering::new(now),
            write_key: None,
            regaining: Regaining::default(),
            certificates: Certificates::default(),
            departure: Departure::default(),
            is_starting: false,
            stopping: Stopping::default(),
            was_voter: false,
            checked_commit: Cell::default(),
        }
    }

    pub(super) const fn is_stopped(&self) -> bool {
        matches!(self.stage, Stage::Stopped)
    }

    pub(super) const fn role(&self) -> Role {
        match (&self.stage, self.raft.state()) {
            (Stage::Forming, _) => Role::Forming,
            (Stage::Stopped, _) => Role::Stopped,
            (Stage::Member, State::Follower) => Role::Follower,
            (Stage::Member, State::PreCandidate(_)) => Role::PreCandidate,
            (Stage::Member, State::Candidate(_)) => Role::Candidate,
            (Stage::Member, State::Leader(_)) => Role::Leader,
        }
    }

    /// Whether it belongs to a generation and does not lead it.
    pub(super) const fn waits_for_leader(&self) -> bool {
        matches!(self.stage, Stage::Member) && !matches!(self.raft.state(), State::Leader(_))
    }

    pub(super) fn stop(&mut self, reason: StopReason) {
        self.stage = Stage::Stopped;
        self.ctx.outputs.push_back(Output::Stopped(reason));
    }

    /// Tells whether the member votes, where that has changed.
    pub(super) fn note_voting(&mut self) {
        let is_voter = self.raft.is_voter();
        if is_voter != self.was_voter {
            self.was_voter = is_voter;
            self.event(Event::Voting(is_voter));
        }
    }

    /// Forgets what it did while there was no leader, once there is one, or was one until now.
    pub(super) fn note_leader(&mut self, now: Instant) {
        if self.raft.take_had_leader() {
            self.recovering = Recovering::new(now);
        }
    }

    /// The leader has something to answer from now on, also where it has slept until now.
    pub(super) fn await_answer(&mut self, now: Instant) {
        self.raft.expect_answer(&mut self.ctx, now);
        self.note_leader(now);
    }

    /// Somebody misses the leader, which sleeps as far as this member knows: it is to say whether it lives, or be missed here soon as well.
    pub(super) fn doubt_sleeper(&mut self, now: Instant) {
        self.await_answer(now);
        self.greet_voters(now);
    }

    /// The connected members of our generation.
    pub(super) fn members(&self) -> impl Iterator<Item = (Member, &Peer)> {
        self.ctx.members_of(self.raft.generation())
    }

    /// Those of them that may write: all others that anything rests on.
    pub(super) fn writers(&self) -> impl Iterator<Item = (Member, &Peer)> {
        self.members().filter(|(_, peer)| peer.may_write)
    }

    /// Whether anything may rest on what a connected peer has promised in this incarnation. On one that may only read
    /// nothing does, unless it was a voter before: nothing is to be found out about it, and nobody else to be asked for
    /// its sake, which it could have done without end.
    pub(super) fn may_have_promised(&self, member: &Member) -> bool {
        let peer = self.ctx.peers.get(&member.peer);
        peer.is_some_and(|peer| peer.may_write) || self.raft.configuration().is_voter(member)
    }

    /// Returns the entries of the log that are not applied yet.
    pub(super) fn unapplied_entries(&self) -> impl Iterator<Item = &Entry> {
        let indexes = self.applied.0 + 1..=self.raft.last().index.0;
        indexes.filter_map(|index| self.raft.log().entry(Index(index)))
    }

    // ---- What is lent to Raft's rules ----

    pub(super) fn event(&mut self, event: Event) {
        self.ctx.event(event);
    }

    pub(super) fn jittered(&mut self, base: Duration, jitter: Duration) -> Duration {
        self.ctx.jittered(base, jitter)
    }

    pub(super) fn send(&mut self, peer: PeerId, message: Message) {
        self.raft.send(&mut self.ctx, peer, message);
    }

    pub(super) fn send_durably(&mut self, peer: PeerId, message: Message) {
        self.raft.send_durably(&mut self.ctx, peer, message);
    }

    pub(super) fn send_to(&mut self, member: Member, message: Message) {
        self.raft.send_to(&mut self.ctx, member, message);
    }

    pub(super) fn append_own(&mut self, payload: Payload) -> Index {
        self.raft.append_own(&mut self.ctx, payload)
    }

    // ---- Time ----

    /// All that is due at some time, and why.
    pub(super) fn timeouts(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        let hello = self.contacts.values().map(|contact| contact.hello_at).min();
        let all = [
            (hello.filter(|at| *at < Instant::FAR_FUTURE), "hello"),
            (self.departure.due_at(), "departure"),
            (self.recovery_due_at(), "recovering"),
            (self.regaining.due_at(), "regaining"),
            (self.stopping_due_at(), "stopping"),
        ];
        let all = all.into_iter().filter_map(|(at, why)| Some((at?, why)));
        all.chain(self.raft.timeouts())
    }

    /// Does what Raft's rules want done by now.
    pub(super) fn raft_due(&mut self, now: Instant) {
        let may_stand = self.raft.may_write() && !self.recovering.has_promised();
        if self.raft.election_due(&mut self.ctx, now, may_stand) {
            self.seek_leader(now);
            if self.raft.may_be_missed_unawares() {
                self.greet_voters(now);
            }
        }
        if self.raft.is_heartbeat_due(now) {
            self.raft.look_at_members(&mut self.ctx, now);
            self.settle_rules();
            self.go_on_merging(now);
        }
        self.note_leader(now);
    }

    /// Panics where an invariant does not hold. Looks at all of the log where `fully`.
    pub(super) fn check(&self, fully: bool) {
        self.raft.check(fully);
        let now = (self.raft.generation(), self.raft.commit());
        let (generation, commit) = self.checked_commit.replace(now);
        assert!(
            generation != now.0 || commit <= now.1,
            "the commit index has fallen from {commit} to {}",
            now.1
        );
    }
}
