//! Recovers a group that has permanently lost its quorum.
//!
//! A member that has had no leader for a long time probes all bonded peers for the surviving state
//! of the generation. If the answers prove that no leader can ever be elected, the member with the
//! most up-to-date log creates a new generation from its state, as the only voter. The other
//! members fetch that state and join as learners. A durable group does so only at an operator's
//! request. The book's page on consensus describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::GenerationScope;
use super::recovery_probe::{ProbeAnswer, ProbeOutcome, RecoveryProbe, Survivors};
use super::seals::on_seal_reported;
use super::successors::{known_successors, successors};
use super::switching::{SwitchReason, SwitchTarget};
use crate::config::{Config, Storage};
use crate::context::{Context, RaftPeer, ReportedVoters};
use crate::driver::Event;
use crate::ids::{Generation, Index, Member, Position};
use crate::messages::{
    ForceReason, Message, NAMED_MAX, ProbeMessage, QuorumLoss, RecoveryPromise, SurvivingLog,
    SurvivingState,
};
use crate::node::LocalNode;
use crate::raft::Raft;

/// A member starts probing after this many maximum election timeouts without a leader.
const PROBE_AFTER_TIMEOUTS: u32 = 3;
/// A request for a forced recovery expires after this many election timeouts.
const FORCED_RECOVERY_TIMEOUTS: u32 = 8;
/// Quorum loss is reported if the selected candidate has not recovered the group after this many
/// probe rounds.
const ROUNDS_MAX: u32 = 5;

/// The recovery state of a member that has no leader. The member replaces it with a new one
/// whenever it has had a leader.
#[derive(Debug, Default)]
pub(crate) struct RecoveryState {
    /// The time since which the member has had no leader.
    since: Instant,
    /// The earliest time of the next probe.
    request_at: Instant,
    attempt: Option<ProbeRound>,
    /// The members that were named in the last round.
    known: BTreeSet<Member>,
    /// The position that probes query, which is the highest commit position of any participant.
    floor: Position,
    /// The number of consecutive rounds that selected another member as the candidate.
    rounds: u32,
    /// The reported quorum loss, and the time of the first report.
    quorum_loss: Option<(QuorumLoss, Instant)>,
    /// The peers that were missing in any round, and that the answers still name as members.
    missing_peers: BTreeSet<PeerId>,
    /// The pending request for a forced recovery.
    forced: Option<ForcedRecovery>,
    /// Whether this member has agreed to switch to a generation that was recovered from its own.
    may_switch: bool,
    promised: Option<RecoveryPromise>,
    /// Whether this passive member has the best log, and was therefore selected to recover.
    needs_state_machine: bool,
    /// The decision to create the next generation in this turn.
    decided: Option<RecoveryDecision>,
    /// Whether the last round has proved that the loss of the quorum is permanent.
    is_proved: bool,
    hold: RecoveryHold,
}

/// The reason why a member with a possibly [stale copy](super::stale_copy) does not recover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RecoveryHold {
    #[default]
    None,
    /// An unrelated generation is connected, and may have a quorum.
    AwaitingSummary,
    /// An unrelated generation has a quorum and writes. Only an operator can force a recovery.
    Replaced,
}

/// A decision to create a generation that continues the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecoveryDecision {
    /// The digest of the promise that proves the recovery safe, or `None` for a forced recovery.
    pub(crate) promise_digest: Option<Digest>,
    pub(crate) by_operator: bool,
}

/// The member must leave its generation, which has lost its quorum while the member's log is empty.
///
/// The member has acknowledged nothing, so its departure is equivalent to a crash. Without this
/// rule, a node that joined a dying generation would wait forever.
pub(crate) struct EmptyLog;

/// A request to recover without proof.
#[derive(Clone, Copy, Debug)]
struct ForcedRecovery {
    until: Instant,
    /// Whether the request originated on this member. Members do not forward a request that they
    /// received from a peer, because the request would then never expire.
    is_own: bool,
    cause: ForceReason,
}

/// One round of recovery probes.
#[derive(Debug)]
struct ProbeRound {
    round: u64,
    probed: BTreeSet<PeerId>,
    answers: BTreeMap<PeerId, ProbeAnswer>,
    until: Instant,
    promise: Option<RecoveryPromise>,
}

/// Returns whether the group may be recovered without an operator.
///
/// Safety: a recovery can lose acknowledged writes. Even if it is proved that the voters have lost
/// those writes, an operator may have a backup or a disk that contains them.
fn recovers_automatically(config: &Config) -> bool {
    config.storage == Storage::InMemory || mutant!(config, DurableRecoveryWithoutOperator)
}

/// Returns the time without a leader after which a member starts to probe.
fn probe_delay(ctx: &Context, raft: &Raft) -> Duration {
    let configuration = raft.configuration();
    let surviving = |voter: &Member| !ctx.departed.contains(voter);
    if !configuration.voters.iter().all(surviving) && !configuration.is_quorum(surviving) {
        // The remaining voters form no quorum, so no leader can ever be elected.
        return Duration::ZERO;
    }
    PROBE_AFTER_TIMEOUTS * ctx.config.max_election_timeout()
}

impl RecoveryState {
    /// Returns the initial state, for a member that has just had a leader or entered a generation.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            since: now,
            request_at: now,
            ..Self::default()
        }
    }

    pub(crate) fn quorum_loss(&self) -> Option<&QuorumLoss> {
        self.quorum_loss.as_ref().map(|(loss, _)| loss)
    }

    pub(crate) const fn missing_peers(&self) -> &BTreeSet<PeerId> {
        &self.missing_peers
    }

    pub(crate) const fn needs_state_machine(&self) -> bool {
        self.needs_state_machine
    }

    /// Returns whether the loss of the quorum is proved, or `recover_after` or an operator has
    /// declared it permanent.
    pub(super) const fn is_loss_final(&self) -> bool {
        self.is_proved || self.forced.is_some()
    }

    pub(super) const fn set_hold(&mut self, hold: RecoveryHold) {
        self.hold = hold;
    }

    /// Takes the pending decision to create the next generation.
    pub(crate) const fn take_decision(&mut self) -> Option<RecoveryDecision> {
        self.decided.take()
    }

    // ---- Timers ----

    /// Returns when the absence of a leader exceeds a normal election, or when probing starts if
    /// that is earlier. Returns `None` if no heartbeat is expected.
    pub(crate) fn leaderless_at(&self, ctx: &Context, raft: &Raft) -> Option<Instant> {
        let delay = || probe_delay(ctx, raft).min(ctx.config.max_election_timeout());
        raft.expects_heartbeats().then(|| self.since + delay())
    }

    /// Returns the next deadline. Only a forced recovery starts before `not_before`.
    pub(crate) fn poll_timeout(
        &self,
        node: &LocalNode,
        raft: &Raft,
        not_before: Instant,
    ) -> Option<Instant> {
        if !raft.expects_heartbeats() {
            return None;
        }
        if let Some(attempt) = &self.attempt {
            return Some(attempt.until);
        }
        if node.topology.awaits_bonds(&node.ctx.config) {
            return None;
        }
        if self.forced.is_some() {
            return Some(self.request_at);
        }
        let stalled_at = self.since + probe_delay(&node.ctx, raft);
        Some(self.request_at.max(stalled_at).max(not_before))
    }

    /// Concludes an expired probe round, and starts the next round if it is due.
    pub(crate) fn handle_timeout(
        &mut self,
        scope: &mut GenerationScope<'_>,
        not_before: Instant,
    ) -> Result<(), EmptyLog> {
        let now = scope.now;
        let is_due = |recovery: &Self, scope: &GenerationScope<'_>| {
            let due_at = recovery.poll_timeout(scope.node, scope.raft, not_before);
            due_at.is_some_and(|at| at <= now)
        };
        if !is_due(self, scope) {
            return Ok(());
        }
        self.conclude_probe(scope)?;
        if self.attempt.is_some() || self.decided.is_some() {
            return Ok(());
        }
        self.forced.take_if(|it| it.until <= now);
        let reported_at = self.quorum_loss.as_ref().map(|(_, at)| *at);
        let timeout = scope.node.ctx.config.recover_after.zip(reported_at);
        if timeout.is_some_and(|(delay, at)| now.since(at) >= delay) {
            self.force(scope, ForceReason::Timeout, true);
        }
        if is_due(self, scope) {
            self.probe(scope, None)?;
        }
        Ok(())
    }

    /// Requests a forced recovery, which needs no proof. The request has no effect if the
    /// generation can still elect a leader.
    pub(crate) fn force(&mut self, scope: &GenerationScope<'_>, cause: ForceReason, is_own: bool) {
        let now = scope.now;
        let before = self.forced;
        if scope.raft.has_live_leader(now) {
            return;
        }
        if before.is_none() {
            self.request_at = now;
        }
        self.forced = Some(ForcedRecovery {
            until: now + FORCED_RECOVERY_TIMEOUTS * scope.node.ctx.config.election_timeout,
            is_own: is_own || before.is_some_and(|before| before.is_own),
            cause: before.map_or(cause, |before| before.cause.max(cause)),
        });
    }

    // ---- Sending probes ----

    fn probe(
        &mut self,
        scope: &mut GenerationScope<'_>,
        promise: Option<RecoveryPromise>,
    ) -> Result<(), EmptyLog> {
        let peers = scope.node.ctx.peers.iter();
        let probed = peers.filter(|(_, peer)| peer.incarnation.is_some());
        let probed: BTreeSet<PeerId> = probed.map(|(id, _)| *id).collect();
        let round = scope.node.ctx.random();
        if let Some(promise) = &promise {
            self.promise(scope, promise);
        }
        let probe = ProbeMessage::Request {
            of: scope.generation,
            round,
            floor: self.floor,
            forced: self.forced.filter(|it| it.is_own).map(|it| it.cause),
            promise: promise.clone(),
        };
        let ctx = &mut scope.node.ctx;
        for peer in &probed {
            ctx.send(*peer, Message::Recovery(Box::new(probe.clone())));
        }
        let timeout = ctx.config.election_timeout;
        self.request_at = scope.now + ctx.jittered(timeout, timeout / 2);
        self.attempt = Some(ProbeRound {
            round,
            probed,
            answers: BTreeMap::new(),
            until: scope.now + timeout,
            promise,
        });
        self.conclude_if_complete(scope)
    }

    fn on_answer(
        &mut self,
        scope: &mut GenerationScope<'_>,
        answer: ProbeAnswer,
        of: Generation,
        round: u64,
    ) -> Result<(), EmptyLog> {
        if let Some(seal) = answer.surviving_state.sealed {
            on_seal_reported(scope, answer.member.peer, seal);
        }
        if scope.generation != of || !answer.surviving_state.is_valid() {
            return Ok(());
        }
        self.revoke_promise_if_invalid(&answer);
        // Liveness: the last hello may list a voter that has since failed and been replaced.
        if let Some(log) = &answer.surviving_state.log {
            scope.node.ctx.record_reported_voters(ReportedVoters {
                generation: of,
                commit: log.commit.index,
                voters: log.named.iter().copied().collect(),
            });
        }
        if let Some(attempt) = &mut self.attempt
            && attempt.round == round
            && attempt.probed.contains(&answer.member.peer)
        {
            attempt.answers.insert(answer.member.peer, answer);
            self.conclude_if_complete(scope)?;
        }
        Ok(())
    }

    fn conclude_if_complete(&mut self, scope: &mut GenerationScope<'_>) -> Result<(), EmptyLog> {
        let attempt = self.attempt.as_ref();
        if attempt.is_some_and(|attempt| attempt.answers.len() == attempt.probed.len()) {
            self.conclude_probe(scope)?;
        }
        Ok(())
    }

    /// Evaluates the answers of the current probe round, if there is one, and acts on the result.
    fn conclude_probe(&mut self, scope: &mut GenerationScope<'_>) -> Result<(), EmptyLog> {
        let Some(attempt) = self.attempt.take() else {
            return Ok(());
        };
        let ctx = &scope.node.ctx;
        let ours = self.surviving_state(scope, scope.generation, self.floor);
        let members = ctx.members().map(|(member, _)| member);
        let unresponsive = members.filter(|member| !attempt.answers.contains_key(&member.peer));
        let outcome = RecoveryProbe {
            config: &ctx.config,
            of: scope.generation,
            me: ctx.me(),
            ours: &ours,
            floor: self.floor,
            known: &self.known,
            answers: &attempt.answers,
            unresponsive: &unresponsive.collect(),
            successors: &successors(scope, &self.known, &attempt.answers),
        }
        .evaluate();
        match outcome {
            ProbeOutcome::Available => {
                self.quorum_loss = None;
                self.is_proved = false;
                self.missing_peers.clear();
                self.rounds = 0;
                Ok(())
            }
            ProbeOutcome::RetryWithFloor(floor) => {
                self.floor = floor;
                self.probe(scope, None)
            }
            ProbeOutcome::QuorumLost(survivors) => {
                let mut answers = attempt.answers.values();
                let has_successor = answers.any(|answer| answer.surviving_state.has_switched)
                    || scope.node.has_successor();
                self.on_quorum_lost(scope, attempt.promise, survivors, has_successor)
            }
        }
    }

    /// Handles a round whose participants cannot elect a leader. `has_successor` is set if another
    /// generation has already been recovered from this one.
    fn on_quorum_lost(
        &mut self,
        scope: &mut GenerationScope<'_>,
        promise: Option<RecoveryPromise>,
        survivors: Survivors,
        has_successor: bool,
    ) -> Result<(), EmptyLog> {
        let named = survivors.ended.iter().chain(&survivors.missing);
        let named: BTreeSet<Member> = named.chain(&survivors.participants).copied().collect();
        let has_new_members = !named.is_subset(&self.known);
        if has_new_members {
            self.known = named;
        }
        let ctx = &scope.node.ctx;
        let keeps_generation = scope.node.keeps_generation();
        // Safety: without a proof, a recovery would fork a group whose majority is only
        // unreachable.
        let is_proved = survivors.is_proved() || mutant!(ctx.config, RecoveryWithoutProof);
        // Safety: any other log may lack entries that were acknowledged.
        let is_ours = survivors.candidate == ctx.me() || mutant!(ctx.config, RecoveryFromAnyLog);
        self.is_proved = is_proved;
        // Safety: the recovered generation would displace the younger one that has replaced it.
        let is_held = self.hold != RecoveryHold::None;
        let is_automatic = is_proved && recovers_automatically(&ctx.config) && !is_held;
        let is_due = is_automatic || self.forced.is_some();
        self.needs_state_machine |= is_ours && is_due && keeps_generation;
        let is_ours = is_ours && !keeps_generation;
        if is_proved && has_successor {
            // The quorum is proved to be permanently lost, so this generation cannot continue. A
            // durable member keeps the writes that the recovered generation lacks in a backup.
            self.may_switch = true;
            return Ok(());
        }
        if self.hold == RecoveryHold::AwaitingSummary {
            return Ok(());
        }
        if is_automatic && is_ours {
            return self.advance_proven_recovery(scope, promise, survivors);
        }
        if is_automatic {
            self.rounds = self.rounds.saturating_add(1);
            if self.rounds > ROUNDS_MAX {
                self.report_quorum_loss(scope, Vec::new());
            }
            return Ok(());
        }
        self.rounds = 0;
        if has_new_members {
            // Probe again, because the participants may know more about the newly named
            // incarnations.
            return self.probe(scope, None);
        }
        self.report_quorum_loss(scope, survivors.missing.iter().copied().collect());
        // A member without a log leaves if no survivor has one, or if another generation has data.
        let has_data_elsewhere = |peer: &RaftPeer| {
            peer.generation.is_some_and(|it| it != scope.generation) && peer.commit > Index::ZERO
        };
        if scope.raft.last() == Position::ZERO
            && (!survivors.knows_voters || scope.node.ctx.peers.values().any(has_data_elsewhere))
        {
            return Err(EmptyLog);
        }
        let request = self.forced.filter(|it| scope.now < it.until);
        if request.is_some() && has_successor {
            self.may_switch = true;
        } else if let Some(request) = request
            && is_ours
            && (!is_held || request.cause == ForceReason::Operator)
        {
            self.decided = Some(RecoveryDecision {
                promise_digest: None,
                by_operator: request.cause == ForceReason::Operator,
            });
        }
        Ok(())
    }

    /// Advances a recovery after this member has proved the loss of the quorum and was selected to
    /// create the next generation.
    ///
    /// Before the member creates the next generation, all participants must promise that their
    /// answers in this round remain valid.
    fn advance_proven_recovery(
        &mut self,
        scope: &mut GenerationScope<'_>,
        promise: Option<RecoveryPromise>,
        survivors: Survivors,
    ) -> Result<(), EmptyLog> {
        let size = survivors.participants.len().max(survivors.ended.len());
        if size > NAMED_MAX {
            // Recovery is not possible. No member accepts a promise that names so many members, and
            // without a promise the participants' answers may change.
            self.report_quorum_loss(scope, Vec::new());
            return Ok(());
        }
        // Check that this member's own promise still holds. Since the round began, a message from
        // an unknown member may have revoked the promise, even if that member is no longer
        // connected.
        let has_promised = self.has_promised() || mutant!(scope.node.ctx.config, PromiseBroken);
        // The promise must list exactly the current participants. A listed member that did not
        // answer in this round may know of members that the others do not know.
        let valid_promise = promise.filter(|promise| {
            survivors.participants == promise.participants
                && survivors.ended.is_subset(&promise.ended)
        });
        if let Some(promise) = valid_promise.filter(|_| has_promised) {
            self.decided = Some(RecoveryDecision {
                promise_digest: Some(promise.digest()),
                by_operator: false,
            });
            return Ok(());
        }
        let promise = RecoveryPromise {
            participants: survivors.participants,
            ended: survivors.ended,
        };
        self.probe(scope, Some(promise))
    }

    fn report_quorum_loss(&mut self, scope: &mut GenerationScope<'_>, missing: Vec<Member>) {
        let ctx = &mut scope.node.ctx;
        // Accumulate the missing peers across rounds, so that their connections stay open even
        // after they have answered. A proof requires answers from all members in the same round. If
        // each departed node were disconnected as soon as it had answered, two such nodes could
        // answer in alternating rounds forever, and no round would be complete.
        let known = &self.known;
        let missing_peers = &mut self.missing_peers;
        missing_peers.retain(|peer| known.iter().any(|member| member.peer == *peer));
        missing_peers.extend(missing.iter().map(|member| member.peer));
        missing_peers.remove(&ctx.me().peer);
        let loss = QuorumLoss {
            generation: scope.generation,
            missing,
        };
        let since = self.quorum_loss.take().map(|(_, since)| since);
        if since.is_none() {
            ctx.event(Event::QuorumLost(Box::new(loss.clone())));
        }
        self.quorum_loss = Some((loss, since.unwrap_or(scope.now)));
    }

    // ---- Answering probes ----

    /// Returns this member's knowledge of the generation `of`.
    fn surviving_state(
        &self,
        scope: &GenerationScope<'_>,
        of: Generation,
        floor: Position,
    ) -> SurvivingState {
        let is_ours = scope.generation == of;
        SurvivingState {
            has_leader: is_ours && scope.raft.has_live_leader(scope.now),
            has_switched: scope.applied.status.descends_from(&of),
            log: is_ours.then(|| log_summary(&scope.node.ctx, scope.raft, floor)),
            rolled_back: scope.raft.all_rolled_back().into_iter().collect(),
            successors: known_successors(scope, &self.known),
            ..scope.node.surviving_state(of)
        }
    }

    /// Handles a probe or an answer from a member of the generation `theirs`.
    pub(crate) fn on_message(
        &mut self,
        scope: &mut GenerationScope<'_>,
        from: Member,
        theirs: Option<Generation>,
        message: ProbeMessage,
    ) -> Result<(), EmptyLog> {
        match message {
            ProbeMessage::Request {
                of,
                round,
                floor,
                forced,
                promise,
            } => {
                if scope.generation == of && !scope.raft.has_live_leader(scope.now) {
                    let me = scope.node.ctx.me();
                    let is_automatic = recovers_automatically(&scope.node.ctx.config);
                    let promise = promise.filter(|_| is_automatic);
                    let forced = forced.filter(|it| is_automatic || *it == ForceReason::Operator);
                    if let Some(promise) = promise.filter(|it| it.participants.contains(&me)) {
                        self.promise(scope, &promise);
                    }
                    if let Some(cause) = forced {
                        // The member with the best log will create the next generation, and the
                        // others will join it.
                        self.force(scope, cause, false);
                        self.may_switch = true;
                    }
                }
                let surviving = self.surviving_state(scope, of, floor);
                scope.node.answer_probe(from.peer, of, round, surviving);
                Ok(())
            }
            ProbeMessage::Response {
                of,
                round,
                surviving,
            } => {
                let answer = ProbeAnswer {
                    member: from,
                    generation: theirs,
                    surviving_state: surviving,
                };
                self.on_answer(scope, answer, of, round)
            }
        }
    }

    // ---- Recovery promises ----

    /// Promises to stop participating in the generation. The member no longer votes, acknowledges
    /// entries or advances its commit index.
    ///
    /// The next generation continues from the state that the participants reported, so that state
    /// must not change. Without the promise, a delayed message from a failed leader could still
    /// commit an entry, and an acknowledged write could be lost.
    fn promise(&mut self, scope: &mut GenerationScope<'_>, promise: &RecoveryPromise) {
        let ctx = &mut scope.node.ctx;
        let size = promise.participants.len().max(promise.ended.len());
        if size > NAMED_MAX || mutant!(ctx.config, PromiseBroken) {
            return;
        }
        let term = scope.raft.term();
        scope.raft.become_follower(ctx, scope.now, term, None);
        let mut promise = promise.clone();
        if let Some(before) = self.promised.take() {
            // An incarnation that has ended never returns.
            promise.ended.extend(before.ended);
            promise.ended = promise.ended.into_iter().take(NAMED_MAX).collect();
        }
        self.promised = Some(promise);
        self.may_switch = true;
    }

    /// Returns whether this member has promised to stop participating in the generation.
    pub(crate) const fn has_promised(&self) -> bool {
        self.promised.is_some()
    }

    /// Returns the digest of this member's promise.
    pub(crate) fn promise_digest(&self) -> Option<Digest> {
        self.promised.as_ref().map(RecoveryPromise::digest)
    }

    /// Returns whether the incarnation of `member` is known to have ended.
    pub(crate) fn has_ended(&self, member: &Member) -> bool {
        let promised = self.promised.as_ref();
        promised.is_some_and(|promise| promise.ended.contains(member))
    }

    /// Returns whether a Raft message from `from` must be dropped because of this member's promise.
    /// Revokes the promise if `from` is not one of its participants.
    pub(crate) fn blocks(&mut self, from: &Member) -> bool {
        let Some(promise) = &self.promised else {
            return false;
        };
        if promise.participants.contains(from) {
            return true;
        }
        // The sender is alive, but the participants did not know of it. The generation may
        // therefore still reach a quorum, and may need this member for it.
        self.revoke_promise();
        false
    }

    /// Revokes the promise if `answer` comes from a member that has a log and was unknown when the
    /// promise was made.
    fn revoke_promise_if_invalid(&mut self, answer: &ProbeAnswer) {
        let has_log = |log_summary: &SurvivingLog| log_summary.last > Position::ZERO;
        let is_wrong = self.promised.as_ref().is_some_and(|promise| {
            answer.surviving_state.log.as_ref().is_some_and(has_log)
                && !promise.participants.contains(&answer.member)
        });
        if is_wrong {
            self.revoke_promise();
        }
    }

    /// Revokes the promise, and any decision to recover in this turn.
    fn revoke_promise(&mut self) {
        self.promised = None;
        self.decided = None;
    }

    // ---- Switching generations ----

    /// Returns a generation that was recovered from this one, if this member may switch to it.
    pub(super) fn switch_target(&self, scope: &GenerationScope<'_>) -> Option<SwitchTarget> {
        let ctx = &scope.node.ctx;
        let raft = &scope.raft;
        // Two kinds of members may switch without proof, because no quorum depends on them. A
        // member with an empty log has nothing to lose, and a suspended member could never obtain a
        // proof.
        let may_go = self.may_switch
            || raft.last() == Position::ZERO
            || (ctx.hard_state().is_suspended && !raft.is_voter());
        if !may_go || raft.has_live_leader(scope.now) {
            return None;
        }
        scope.node.handshakes.successors(ctx).find_map(|id| {
            let peer = ctx.peers.get(&id)?;
            Some(SwitchTarget {
                source: Member {
                    peer: id,
                    incarnation: peer.incarnation?,
                },
                generation: peer.generation.filter(|it| *it != scope.generation)?,
                reason: SwitchReason::Recovered,
            })
        })
    }
}

fn log_summary(ctx: &Context, raft: &Raft, floor: Position) -> SurvivingLog {
    let log = raft.log();
    let index = raft.commit();
    let term = log.term_at(index).unwrap_or_default();
    let mut named = log.voters_since(index);
    // Safety: a member that is catching up may know only of voters that were replaced long ago.
    // Their end would then count as proof, although the member has heard of later voters, or has
    // seen a later leader.
    if let Some(report) = ctx.voters_reported_after(index)
        && raft.last() > Position::ZERO
        && !mutant!(ctx.config, ReportedVotersIgnored)
    {
        // Liveness: the former voters may have left before a new member could learn their names.
        if report.commit > raft.last().index && !raft.is_voter() {
            named.clear();
        }
        named.extend(&report.voters);
    }
    if !mutant!(ctx.config, UnknownLeaderIgnored) {
        named.extend(raft.newer_voter());
    }
    SurvivingLog {
        last: raft.last(),
        commit: Position { term, index },
        has_floor: floor.index <= index || log.has(floor),
        voters: raft.configuration().voters.iter().copied().collect(),
        change: raft.configuration().change.clone(),
        named: named.into_iter().collect(),
        is_observer: ctx.profile.is_observer() || !ctx.profile.intent.stays() || ctx.is_passive,
    }
}
