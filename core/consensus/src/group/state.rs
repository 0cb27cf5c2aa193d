//! The state of a node in its group, including its generation and its handshakes with peers.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand_chacha::ChaCha8Rng;
use smalti_base::id::{Digest, GroupId, PeerId};
use smalti_base::time::{Duration, Instant};

use super::leaf::Topology;
use super::leaving::Departure;
use super::peers::first_ping;
use super::shared_options::Capabilities;
use crate::generations::creating::CreationState;
use crate::generations::recovery_probe::ProbeAnswer;
use crate::generations::search::GenerationSearch;
use crate::raft::{Context, DiskWriter, Names, Raft, RaftPeer, RoleState};
use crate::replica::ConflictState;
use crate::{
    Claim, Config, Conflict, Difference, Entry, Event, ForceReason, Generation, Identity, Index,
    LocalName, Member, Message, Output, Payload, Position, QuorumLoss, Recovered, RecoveryPromise,
    Role, Rules, Run, Seal, StopReason, Storage, Winner,
};

/// A node's state in its group. The other modules of this directory implement its methods.
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) config: Config,
    pub(super) capabilities: Capabilities,
    /// The node's name, in an in-memory group.
    pub(crate) name: Option<LocalName>,
    pub(crate) ctx: Context,
    pub(crate) stage: GroupStage,
    /// The Raft state in the current generation. Without a generation, the log is empty and there
    /// is no leader.
    pub(crate) raft: Raft,
    /// The state of the hello handshake with each connected peer.
    pub(crate) handshakes: BTreeMap<PeerId, Handshake>,
    /// The number of this node's current hello.
    pub(super) ping: u64,
    /// The latest known run of each voter, even if the voter is disconnected.
    pub(super) runs: BTreeMap<Member, Run>,
    /// The generations that this run has left without a successor, the latest first.
    pub(crate) left: Vec<Generation>,
    /// See [`MemberOptions::is_passive`](crate::MemberOptions::is_passive).
    pub(crate) is_passive: bool,
    /// Whether the member was started as a [reader](crate::MemberOptions::is_reader).
    pub(super) is_reader: bool,
    pub(super) topology: Topology,
    pub(crate) search: GenerationSearch,
    /// The claim that was last reported.
    pub(crate) claim: Claim,
    /// The status of the generation according to the applied log.
    pub(crate) generation_status: ConflictState,
    /// The active rules according to the applied log, or `None` before the first entry is applied.
    pub(crate) rules: Option<Rules>,
    /// The applied index. `commands` counts the client commands up to this index.
    pub(crate) applied: Index,
    pub(crate) commands: u64,
    pub(crate) creating: CreationState,
    pub(crate) merging: MergeState,
    pub(crate) recovering: RecoveryState,
    pub(crate) departure: Departure,
    /// The retention limits of a group that this member creates.
    pub(crate) initial_retention: crate::Retention,
    pub(super) time: super::time::TimeEstimate,
    /// Whether the member still waits for the leader before it first becomes ready.
    pub(super) is_starting: bool,
    /// Whether the member was demoted while it was running, and waits for the leader again.
    pub(super) is_rejoining: bool,
    /// The number of this node's demotions at the last check, if readiness is checked.
    pub(super) demotions: Option<u32>,
    /// The number of voters before a failure reduced it, until that many replicas exist again.
    pub(crate) voters_before_failure: usize,
    /// Whether the member was a voter at the last check.
    pub(super) was_voter: bool,
    pub(super) checked_commit: Cell<(Option<Generation>, Index)>,
}

/// The lifecycle stage of a node in its group.
pub(crate) enum GroupStage {
    /// The node belongs to no generation yet.
    Forming,
    /// The node is a member of a generation.
    Member,
    /// The node has stopped.
    Stopped,
}

/// The handshake state of a connected peer, and the peer's reports about generations.
#[derive(Clone, Debug)]
pub(crate) struct Handshake {
    /// The shared option in which the peer differs from this node, if any.
    pub(crate) difference: Option<Difference>,
    /// Whether the peer belongs to a generation, even one that is incompatible with this node.
    pub(super) is_formed: bool,
    /// The seal under which the peer has left this node's generation, if any.
    pub(crate) left_by: Option<Seal>,
    /// Set if the peer reports that its generation was recovered from this node's generation. Holds
    /// the generation that this node had announced to the peer.
    pub(crate) succeeds: Option<Generation>,
    /// The winner of a conflict that the peer's generation has lost. It is set while the conflict
    /// waits for an operator.
    pub(crate) winner: Option<Winner>,
    /// The highest hello number received from the peer.
    pub(super) ping: u64,
    /// The number of the latest hello that the peer's current incarnation has acknowledged.
    pub(crate) pong: u64,
    /// The acknowledgement in the peer's latest hello.
    pub(super) last_pong: u64,
    /// The time at which the next hello is sent to the peer.
    pub(super) hello_at: Instant,
    /// The number of the first hello that this node sent after it noticed the peer's latest
    /// restart. An acknowledgement of this or a higher number comes from the restarted run or a
    /// later one.
    pub(super) booted_at_ping: u64,
    /// The number of the first hello that this node sent after it began to suspect that the peer's
    /// store was rolled back while the peer was disconnected.
    pub(super) suspected_at_ping: Option<u64>,
}

impl Handshake {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            difference: None,
            is_formed: false,
            left_by: None,
            succeeds: None,
            winner: None,
            ping: 0,
            pong: 0,
            last_pong: 0,
            hello_at: now,
            booted_at_ping: 0,
            suspected_at_ping: None,
        }
    }
}

/// The state of merging with other generations.
#[derive(Debug, Default)]
pub(crate) struct MergeState {
    /// The time at which a leader next requests the summaries of other generations.
    pub(crate) request_at: Instant,
    /// The number of the last request. Each request goes to another member.
    pub(crate) round: u64,
    /// The index of the last entry that this leader has proposed to change the generation's status.
    pub(crate) proposed: Index,
    /// The time since which this member has seen at least three voters.
    pub(crate) three_voters_since: Option<Instant>,
    /// The conflict at the end of the last turn.
    pub(crate) conflict: Option<Conflict>,
    /// The time at which this member learned that the generation is sealed.
    pub(crate) sealed_at: Instant,
    /// The time at which another generation last sent a part of its snapshot, or else the time of
    /// the seal.
    pub(crate) progress_at: Instant,
    /// The time of the next snapshot request to another generation.
    pub(crate) attempt_at: Instant,
    /// The number of failed snapshot requests.
    pub(crate) attempts: usize,
}

impl MergeState {
    /// Records that another generation is sending its snapshot, and therefore accepts this member.
    pub(super) const fn record_progress(&mut self, now: Instant) {
        self.progress_at = now;
    }

    /// Records a failed snapshot request, and schedules a request to another member at `next`.
    pub(super) const fn record_failure(&mut self, next: Instant) {
        self.attempts = self.attempts.wrapping_add(1);
        self.attempt_at = next;
    }
}

/// The recovery state of a member that has no leader.
#[derive(Debug)]
pub(crate) struct RecoveryState {
    /// The time since which the member has had no leader.
    pub(crate) since: Instant,
    /// The time of the next probe.
    pub(crate) request_at: Instant,
    pub(crate) attempt: Option<ProbeRound>,
    /// The members that were named in the last round.
    pub(crate) known: BTreeSet<Member>,
    /// The position that probes query, which is the highest commit position of any participant.
    pub(crate) floor: Position,
    /// The number of consecutive rounds that selected another member as the candidate.
    pub(crate) rounds: u32,
    /// The reported quorum loss, and the time of the first report.
    pub(crate) quorum_loss: Option<(QuorumLoss, Instant)>,
    /// The peers that were missing in any round, and that the answers still name as members.
    pub(crate) missing_peers: BTreeSet<PeerId>,
    /// The pending request for a forced recovery.
    pub(crate) forced: Option<ForcedRecovery>,
    /// Whether this member has agreed to switch to a generation that was recovered from its own.
    pub(crate) may_switch: bool,
    pub(crate) promised: Option<RecoveryPromise>,
    /// Whether this passive member has the best log, and was therefore selected to recover.
    pub(crate) needs_state_machine: bool,
    /// The decision to create the next generation in this turn.
    pub(crate) decided: Option<RecoveryDecision>,
}

/// A decision to create a generation that continues the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecoveryDecision {
    /// The digest of the promise that proves the recovery safe, or `None` for a forced recovery.
    pub(crate) promise_digest: Option<Digest>,
    pub(crate) by_operator: bool,
}

/// A request to recover without proof.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ForcedRecovery {
    pub(crate) until: Instant,
    /// Whether the request originated on this member. Members do not forward a request that they
    /// received from a peer, because the request would then never expire.
    pub(crate) is_own: bool,
    pub(crate) cause: ForceReason,
}

/// One round of recovery probes.
#[derive(Debug)]
pub(crate) struct ProbeRound {
    pub(crate) round: u64,
    pub(crate) probed: BTreeSet<PeerId>,
    pub(crate) answers: BTreeMap<PeerId, ProbeAnswer>,
    pub(crate) until: Instant,
    pub(crate) promise: Option<RecoveryPromise>,
}

impl RecoveryState {
    /// Returns the initial state, for a member that has just had a leader or entered a generation.
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            request_at: now,
            attempt: None,
            known: BTreeSet::new(),
            floor: Position::ZERO,
            rounds: 0,
            quorum_loss: None,
            missing_peers: BTreeSet::new(),
            forced: None,
            may_switch: false,
            promised: None,
            needs_state_machine: false,
            decided: None,
        }
    }

    pub(crate) fn quorum_loss(&self) -> Option<&QuorumLoss> {
        self.quorum_loss
            .as_ref()
            .map(|(quorum_loss, _)| quorum_loss)
    }

    /// Returns whether this member has promised to stop participating in the generation.
    pub(crate) const fn has_promised(&self) -> bool {
        self.promised.is_some()
    }

    /// Revokes the promise, and any decision to recover in this turn.
    pub(crate) fn revoke_promise(&mut self) {
        self.promised = None;
        self.decided = None;
    }

    /// Returns whether the incarnation of `member` is known to have ended.
    pub(crate) fn has_ended(&self, member: &Member) -> bool {
        let promised = self.promised.as_ref();
        promised.is_some_and(|promise| promise.ended.contains(member))
    }

    /// Returns the digest of this member's promise.
    pub(crate) fn promise_digest(&self) -> Option<Digest> {
        self.promised.as_ref().map(RecoveryPromise::digest)
    }

    /// Takes the pending decision to create the next generation.
    pub(super) const fn take_decision(&mut self) -> Option<RecoveryDecision> {
        self.decided.take()
    }
}

impl Group {
    pub(crate) fn new(
        now: Instant,
        identity: Identity,
        config: Config,
        capabilities: Capabilities,
        recovered: Option<&Recovered>,
        rng: ChaCha8Rng,
    ) -> Self {
        let is_durable = config.storage == Storage::Durable;
        let last = recovered.map_or(Index::ZERO, Recovered::last);
        // Only in-memory groups use names as proof that a member has failed. A durable node stores
        // its key on disk, so a new key under the same name only indicates another disk. The old
        // disk may still return.
        let uses_name = !is_durable || smalti_base::mutant!(config, DurableSuccessorByName);
        let name = identity.name.filter(|_| uses_name);
        let mut ctx = Context {
            rng,
            disk: DiskWriter::new(is_durable, last),
            limits: crate::NodeLimits::default(),
            peers: BTreeMap::new(),
            absent_voters: BTreeMap::new(),
            outputs: VecDeque::new(),
            departed: BTreeSet::new(),
            names: Names::new(identity.peer, name),
        };
        let local = (identity.peer, identity.preference);
        let raft = Raft::start(&mut ctx, now, config.clone(), local, recovered);
        let ping = first_ping(&config, raft.run());
        let stage = match raft.generation() {
            Some(_) => GroupStage::Member,
            None => GroupStage::Forming,
        };
        Self {
            id: identity.group,
            config,
            capabilities,
            name,
            ctx,
            stage,
            raft,
            handshakes: BTreeMap::new(),
            ping,
            runs: BTreeMap::new(),
            left: Vec::new(),
            is_passive: false,
            is_reader: false,
            topology: Topology::Mesh,
            search: GenerationSearch::Complete,
            claim: Claim::None,
            generation_status: ConflictState::default(),
            rules: None,
            applied: Index::ZERO,
            commands: 0,
            creating: CreationState::default(),
            merging: MergeState::default(),
            recovering: RecoveryState::new(now),
            departure: Departure::default(),
            initial_retention: crate::Retention::default(),
            time: super::time::TimeEstimate::default(),
            is_starting: false,
            is_rejoining: false,
            demotions: None,
            voters_before_failure: 0,
            was_voter: false,
            checked_commit: Cell::default(),
        }
    }

    pub(super) const fn is_stopped(&self) -> bool {
        matches!(self.stage, GroupStage::Stopped)
    }

    pub(super) const fn role(&self) -> Role {
        match (&self.stage, self.raft.state()) {
            (GroupStage::Forming, _) => Role::Forming,
            (GroupStage::Stopped, _) => Role::Stopped,
            (GroupStage::Member, RoleState::Follower) => Role::Follower,
            (GroupStage::Member, RoleState::PreCandidate(_)) => Role::PreCandidate,
            (GroupStage::Member, RoleState::Candidate(_)) => Role::Candidate,
            (GroupStage::Member, RoleState::Leader(_)) => Role::Leader,
        }
    }

    /// Returns whether this node belongs to a generation and is not its leader.
    pub(crate) const fn waits_for_leader(&self) -> bool {
        matches!(self.stage, GroupStage::Member)
            && !matches!(self.raft.state(), RoleState::Leader(_))
    }

    pub(crate) fn stop(&mut self, reason: StopReason) {
        self.stage = GroupStage::Stopped;
        self.ctx.outputs.push_back(Output::Stopped(reason));
    }

    /// Emits [`Event::Voting`] if this member has gained or lost its vote.
    pub(super) fn report_voting_change(&mut self) {
        let is_voter = self.raft.is_voter();
        if is_voter != self.was_voter {
            self.was_voter = is_voter;
            self.event(Event::Voting(is_voter));
        }
    }

    /// Resets the recovery state if this member has had a leader since the last call.
    pub(crate) fn reset_recovery_if_led(&mut self, now: Instant) {
        if self.raft.take_had_leader() {
            self.recovering = RecoveryState::new(now);
        }
    }

    /// Expects a response from the leader from now on, even if the leader was quiescent.
    pub(super) fn expect_leader_response(&mut self, now: Instant) {
        self.raft.expect_response(&mut self.ctx, now);
        self.reset_recovery_if_led(now);
    }

    /// Probes a quiescent leader after a peer has reported losing contact with it. If the leader
    /// does not respond, this member soon stops following it too.
    pub(super) fn probe_quiescent_leader(&mut self, now: Instant) {
        self.expect_leader_response(now);
        self.resend_hello_to_voters(now);
    }

    /// Returns the connected members of this generation.
    pub(crate) fn members(&self) -> impl Iterator<Item = (Member, &RaftPeer)> {
        self.ctx.members_of(self.raft.generation())
    }

    /// Returns whether the member must not replace its state. A recovery and a switch apply the
    /// rest of the log and back up the result, which requires the state machine.
    pub(crate) fn keeps_generation(&self) -> bool {
        self.is_passive && !smalti_base::mutant!(self.config, PassiveRecovers)
    }

    /// Returns the entries of the log that are not applied yet.
    pub(crate) fn unapplied_entries(&self) -> impl Iterator<Item = &Entry> {
        let indexes = self.applied.0 + 1..=self.raft.last().index.0;
        indexes.filter_map(|index| self.raft.log().entry(Index(index)))
    }

    // ---- Shorthands for Raft and its context ----

    pub(crate) fn event(&mut self, event: Event) {
        self.ctx.event(event);
    }

    pub(crate) fn jittered(&mut self, base: Duration, jitter: Duration) -> Duration {
        self.ctx.jittered(base, jitter)
    }

    pub(crate) fn send(&mut self, peer: PeerId, message: Message) {
        self.raft.send(&mut self.ctx, peer, message);
    }

    pub(crate) fn send_durably(&mut self, peer: PeerId, message: Message) {
        self.raft.send_durably(&mut self.ctx, peer, message);
    }

    pub(crate) fn send_to(&mut self, member: Member, message: Message) {
        self.raft.send_to(&mut self.ctx, member, message);
    }

    pub(crate) fn append_own(&mut self, payload: Payload) -> Index {
        self.raft.append_own(&mut self.ctx, payload)
    }

    // ---- Timers ----

    /// Returns all pending deadlines, each with a label.
    pub(crate) fn timeouts(&self) -> impl Iterator<Item = (Instant, &'static str)> {
        let hello = self
            .handshakes
            .values()
            .map(|contact| contact.hello_at)
            .min();
        let all = [
            (hello.filter(|at| *at < Instant::FAR_FUTURE), "hello"),
            (self.recovery_due_at(), "recovering"),
            (self.topology_due_at(), "bonds between readers"),
            (self.search.due_at(), "generation search"),
        ];
        let all = all.into_iter().filter_map(|(at, label)| Some((at?, label)));
        all.chain(self.raft.timeouts())
    }

    /// Handles Raft's election and heartbeat timeouts.
    pub(super) fn handle_raft_timeouts(&mut self, now: Instant) {
        let may_campaign = !self.recovering.has_promised();
        let has_timed_out = self.raft.tick_election(&mut self.ctx, now, may_campaign);
        if has_timed_out && self.raft.leader_may_be_alive() {
            self.resend_hello_to_voters(now);
        }
        if self.raft.is_heartbeat_due(now) {
            self.raft.check_quorum(&mut self.ctx, now);
            self.update_rules();
            self.advance_merge(now);
        }
        self.reset_recovery_if_led(now);
    }

    /// Panics if an invariant is violated. Scans the whole log if `fully` is set.
    pub(super) fn check(&self, fully: bool) {
        self.raft.check(fully);
        let now = (self.raft.generation(), self.raft.commit());
        let (generation, commit) = self.checked_commit.replace(now);
        assert!(
            generation != now.0 || commit <= now.1,
            "the commit index decreased from {commit} to {}",
            now.1
        );
    }
}
