//! Recovers a group that has permanently lost its quorum.
//!
//! A member that has had no leader for a long time probes all bonded members for the surviving
//! state of the generation. If the answers prove that no leader can ever be elected, the member
//! with the most up-to-date log creates a new generation from its state, as the only voter. The
//! other members fetch that state and join as learners. A durable group does so only at an
//! operator's request. The book's page on consensus describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::merging::{SwitchReason, SwitchTarget};
use super::recovery_probe::{ProbeAnswer, ProbeOutcome, RecoveryProbe, Survivors};
use crate::group::state::{ForcedRecovery, Group, ProbeRound, RecoveryDecision, RecoveryState};
use crate::{
    Event, ForceReason, Generation, Member, Message, NAMED_MAX, Position, ProbeMessage, QuorumLoss,
    RecoveryPromise, Storage, SurvivingLog, SurvivingState,
};

/// A member starts probing after this many maximum election timeouts without a leader.
const PROBE_AFTER_TIMEOUTS: u32 = 3;
/// A request for a forced recovery expires after this many election timeouts.
const FORCED_RECOVERY_TIMEOUTS: u32 = 8;
/// Quorum loss is reported if the selected candidate has not recovered the group after this many
/// probe rounds.
const ROUNDS_MAX: u32 = 5;

impl Group {
    // ---- Timers ----

    pub(crate) fn max_election_timeout(&self) -> Duration {
        self.config.election_timeout + self.config.election_timeout_jitter
    }

    pub(crate) fn probe_delay(&self) -> Duration {
        let configuration = self.raft.configuration();
        let surviving = |voter: &Member| !self.ctx.departed.contains(voter);
        if !configuration.voters.iter().all(surviving) && !configuration.is_quorum(surviving) {
            // The remaining voters form no quorum, so no leader can ever be elected.
            return Duration::ZERO;
        }
        PROBE_AFTER_TIMEOUTS * self.max_election_timeout()
    }

    /// Returns the next deadline of the recovery protocol.
    pub(crate) fn recovery_due_at(&self) -> Option<Instant> {
        // A quiescent leader is not expected to send heartbeats.
        if !self.waits_for_leader() || self.raft.follows_quiescent_leader() {
            return None;
        }
        let recovering = &self.recovering;
        if let Some(attempt) = &recovering.attempt {
            return Some(attempt.until);
        }
        if self.awaits_bonds() {
            return None;
        }
        if recovering.forced.is_some() {
            return Some(recovering.request_at);
        }
        let stalled_at = recovering.since + self.probe_delay();
        Some(
            recovering
                .request_at
                .max(stalled_at)
                .max(self.abandoned_at()),
        )
    }

    /// Concludes an expired probe round, and starts the next round if it is due.
    pub(crate) fn handle_recovery_timeout(&mut self, now: Instant) {
        if self.recovery_due_at().is_none_or(|at| at > now) {
            return;
        }
        if self.recovering.attempt.is_some() {
            self.conclude_probe(now);
        }
        if self.recovering.attempt.is_some() || self.recovering.decided.is_some() {
            return;
        }
        if self.recovering.forced.is_some_and(|it| it.until <= now) {
            self.recovering.forced = None;
        }
        if self.is_forced_recovery_due(now) {
            self.force_recovery(now, ForceReason::Timeout, true);
        }
        if self.recovery_due_at().is_some_and(|at| at <= now) {
            self.probe(now, None);
        }
    }

    fn is_forced_recovery_due(&self, now: Instant) -> bool {
        let reported_at = self.recovering.quorum_loss.as_ref().map(|(_, at)| *at);
        let delay = self.config.recover_after;
        delay
            .zip(reported_at)
            .is_some_and(|(delay, at)| now.since(at) >= delay)
    }

    /// Returns whether the group may be recovered without an operator.
    ///
    /// Safety: a recovery can lose acknowledged writes. Even if it is proved that the voters have
    /// lost those writes, an operator may have a backup or a disk that contains them.
    fn recovers_automatically(&self) -> bool {
        self.config.storage == Storage::InMemory
            || mutant!(self.config, DurableRecoveryWithoutOperator)
    }

    /// Requests a forced recovery, which needs no proof. The request has no effect if the
    /// generation can still elect a leader.
    pub(crate) fn force_recovery(&mut self, now: Instant, cause: ForceReason, is_own: bool) {
        if self.raft.generation().is_none() || self.raft.has_live_leader(now) {
            return;
        }
        let before = self.recovering.forced;
        if before.is_none() {
            self.recovering.request_at = now;
        }
        self.recovering.forced = Some(ForcedRecovery {
            until: now + FORCED_RECOVERY_TIMEOUTS * self.config.election_timeout,
            is_own: is_own || before.is_some_and(|before| before.is_own),
            cause: before.map_or(cause, |before| before.cause.max(cause)),
        });
    }

    // ---- Sending probes ----

    fn probe(&mut self, now: Instant, promise: Option<RecoveryPromise>) {
        let Some(of) = self.raft.generation() else {
            return;
        };
        let peers = self.ctx.peers.iter();
        let probed = peers.filter(|(_, peer)| peer.incarnation.is_some());
        let probed: BTreeSet<PeerId> = probed.map(|(id, _)| *id).collect();
        let round = self.ctx.random();
        let timeout = self.config.election_timeout;
        if let Some(promise) = &promise {
            self.promise(now, promise);
        }
        let own_request = self.recovering.forced.filter(|it| it.is_own);
        let probe = ProbeMessage::Request {
            of,
            round,
            floor: self.recovering.floor,
            forced: own_request.map(|it| it.cause),
            promise: promise.clone(),
        };
        for peer in &probed {
            self.send(*peer, Message::Recovery(Box::new(probe.clone())));
        }
        let pause = self.jittered(timeout, timeout / 2);
        self.recovering.request_at = now + pause;
        self.recovering.attempt = Some(ProbeRound {
            round,
            probed,
            answers: BTreeMap::new(),
            until: now + timeout,
            promise,
        });
        self.conclude_if_complete(now);
    }

    fn on_answer(&mut self, now: Instant, answer: ProbeAnswer, of: Generation, round: u64) {
        if let Some(seal) = answer.surviving_state.sealed {
            self.on_seal_reported(answer.member.peer, seal);
        }
        if self.raft.generation() != Some(of) || !answer.surviving_state.is_valid() {
            return;
        }
        self.revoke_promise_if_invalid(&answer);
        let Some(attempt) = &mut self.recovering.attempt else {
            return;
        };
        if attempt.round == round && attempt.probed.contains(&answer.member.peer) {
            attempt.answers.insert(answer.member.peer, answer);
            self.conclude_if_complete(now);
        }
    }

    fn conclude_if_complete(&mut self, now: Instant) {
        let attempt = self.recovering.attempt.as_ref();
        if attempt.is_some_and(|attempt| attempt.answers.len() == attempt.probed.len()) {
            self.conclude_probe(now);
        }
    }

    /// Evaluates the answers of the current probe round, and acts on the result.
    fn conclude_probe(&mut self, now: Instant) {
        let (Some(attempt), Some(of)) = (self.recovering.attempt.take(), self.raft.generation())
        else {
            return;
        };
        let ours = self.surviving(now, of, self.recovering.floor);
        let unresponsive = self.members().map(|(member, _)| member);
        let unresponsive =
            unresponsive.filter(|member| !attempt.answers.contains_key(&member.peer));
        let outcome = RecoveryProbe {
            config: &self.config,
            of,
            me: self.raft.me(),
            ours: &ours,
            floor: self.recovering.floor,
            known: &self.recovering.known,
            answers: &attempt.answers,
            unresponsive: &unresponsive.collect(),
            successors: &self.successors(now, &attempt.answers),
        }
        .evaluate();
        match outcome {
            ProbeOutcome::Available => {
                self.recovering.quorum_loss = None;
                self.recovering.missing_peers.clear();
                self.recovering.rounds = 0;
            }
            ProbeOutcome::RetryWithFloor(floor) => {
                self.recovering.floor = floor;
                self.probe(now, None);
            }
            ProbeOutcome::QuorumLost(survivors) => {
                let mut answers = attempt.answers.values();
                let has_successor = answers.any(|answer| answer.surviving_state.has_switched)
                    || self.has_successor();
                self.on_quorum_lost(now, of, attempt.promise, survivors, has_successor);
            }
        }
    }

    /// Handles a round whose participants cannot elect a leader. `has_successor` is set if another
    /// generation has already been recovered from this one.
    fn on_quorum_lost(
        &mut self,
        now: Instant,
        of: Generation,
        promise: Option<RecoveryPromise>,
        survivors: Survivors,
        has_successor: bool,
    ) {
        let named = survivors.ended.iter().chain(&survivors.missing);
        let named: BTreeSet<Member> = named.chain(&survivors.participants).copied().collect();
        let has_new_members = !named.is_subset(&self.recovering.known);
        if has_new_members {
            self.recovering.known = named;
        }
        // Safety: without a proof, a recovery would fork a group whose majority is only
        // unreachable.
        let is_proved = survivors.is_proved() || mutant!(self.config, RecoveryWithoutProof);
        // Safety: any other log may lack entries that were acknowledged.
        let is_ours =
            survivors.candidate == self.raft.me() || mutant!(self.config, RecoveryFromAnyLog);
        let is_automatic = is_proved && self.recovers_automatically();
        let is_due = is_automatic || self.recovering.forced.is_some();
        self.recovering.needs_state_machine |= is_ours && is_due && self.keeps_generation();
        let is_ours = is_ours && !self.keeps_generation();
        if is_proved && has_successor {
            // The quorum is proved to be permanently lost, so switching to the recovered generation
            // loses no additional data.
            self.recovering.may_switch = true;
            return;
        }
        if is_automatic {
            if is_ours {
                self.advance_proven_recovery(now, of, promise, survivors);
            } else {
                self.recovering.rounds = self.recovering.rounds.saturating_add(1);
                if self.recovering.rounds > ROUNDS_MAX {
                    self.report_quorum_loss(now, of, Vec::new());
                }
            }
            return;
        }
        self.recovering.rounds = 0;
        if has_new_members {
            // Probe again, because the participants may know more about the newly named
            // incarnations.
            self.probe(now, None);
            return;
        }
        self.report_quorum_loss(now, of, survivors.missing.iter().copied().collect());
        self.leave_if_empty(now, !survivors.knows_voters);
        if self.raft.generation().is_none() {
            return;
        }
        let request = self.recovering.forced;
        let is_forced = request.is_some_and(|it| now < it.until);
        if is_forced && has_successor {
            self.recovering.may_switch = true;
        } else if is_forced && is_ours {
            self.recovering.decided = Some(RecoveryDecision {
                promise_digest: None,
                by_operator: request.is_some_and(|it| it.cause == ForceReason::Operator),
            });
        }
    }

    /// Advances a recovery after this member has proved the loss of the quorum and was selected to
    /// create the next generation.
    ///
    /// Before the member creates the next generation, all participants must promise that their
    /// answers in this round remain valid.
    fn advance_proven_recovery(
        &mut self,
        now: Instant,
        of: Generation,
        promise: Option<RecoveryPromise>,
        survivors: Survivors,
    ) {
        let size = survivors.participants.len().max(survivors.ended.len());
        if size > NAMED_MAX {
            // Recovery is not possible. No member accepts a promise that names so many members, and
            // without a promise the participants' answers may change.
            self.report_quorum_loss(now, of, Vec::new());
            return;
        }
        // Check that this member's own promise still holds. Since the round began, a message from
        // an unknown member may have revoked the promise, even if that member is no longer
        // connected.
        let has_promised = self.recovering.has_promised() || mutant!(self.config, PromiseBroken);
        // The promise must list exactly the current participants. A listed member that did not
        // answer in this round may know of members that the others do not know.
        let valid_promise = promise.filter(|promise| {
            survivors.participants == promise.participants
                && survivors.ended.is_subset(&promise.ended)
        });
        if let Some(promise) = valid_promise
            && has_promised
        {
            let word = Some(promise.digest());
            self.recovering.decided = Some(RecoveryDecision {
                promise_digest: word,
                by_operator: false,
            });
            return;
        }
        let promise = RecoveryPromise {
            participants: survivors.participants,
            ended: survivors.ended,
        };
        self.probe(now, Some(promise));
    }

    fn report_quorum_loss(&mut self, now: Instant, generation: Generation, missing: Vec<Member>) {
        let before = self.recovering.quorum_loss.as_ref();
        let since = before.map_or(now, |(_, since)| *since);
        let is_new = before.is_none();
        // Accumulate the missing peers across rounds, so that their connections stay open even
        // after they have answered. A proof requires answers from all members in the same round. If
        // each departed node were disconnected as soon as it had answered, two such nodes could
        // answer in alternating rounds forever, and no round would be complete.
        let RecoveryState {
            missing_peers,
            known,
            ..
        } = &mut self.recovering;
        missing_peers.retain(|peer| known.iter().any(|member| member.peer == *peer));
        missing_peers.extend(missing.iter().map(|member| member.peer));
        missing_peers.remove(&self.raft.me().peer);
        let stalled = QuorumLoss {
            generation,
            missing,
        };
        self.recovering.quorum_loss = Some((stalled.clone(), since));
        if is_new {
            self.event(Event::QuorumLost(Box::new(stalled)));
        }
    }

    // ---- Answering probes ----

    /// Returns this member's knowledge of the generation `of`.
    fn surviving(&self, now: Instant, of: Generation, floor: Position) -> SurvivingState {
        let is_ours = self.raft.generation() == Some(of);
        let peers = self.ctx.peers.iter();
        let knows = peers.filter_map(|(id, peer)| {
            let incarnation = peer.incarnation?;
            (peer.generation == Some(of)).then_some(Member {
                peer: *id,
                incarnation,
            })
        });
        SurvivingState {
            has_leader: is_ours && self.raft.has_live_leader(now),
            has_switched: self.generation_status.descends_from(&of),
            is_suspended: self.raft.is_suspended(),
            sealed: self.raft.seal_of(&of),
            log: is_ours.then(|| self.log_summary(floor)),
            bonded: knows.collect(),
            departed: self.ctx.departed.iter().copied().collect(),
            rolled_back: self.raft.all_rolled_back().into_iter().collect(),
            successors: self.known_successors(now).collect(),
        }
    }

    fn log_summary(&self, floor: Position) -> SurvivingLog {
        let term = self
            .raft
            .log()
            .term_at(self.raft.commit())
            .unwrap_or_default();
        let mut named = self.raft.log().voters_since(self.raft.commit());
        // Safety: a member that is catching up may know only of voters that were replaced long ago.
        // Their end would then count as proof, although the member has seen a later leader.
        if !mutant!(self.config, UnknownLeaderIgnored) {
            named.extend(self.raft.newer_voter());
        }
        SurvivingLog {
            last: self.raft.last(),
            commit: Position {
                term,
                index: self.raft.commit(),
            },
            has_floor: floor.index <= self.raft.commit() || self.raft.log().has(floor),
            voters: self.raft.configuration().voters.iter().copied().collect(),
            change: self.raft.configuration().change.clone(),
            named: named.into_iter().collect(),
            is_observer: self.raft.is_observer() || !self.raft.intent().stays() || self.is_passive,
        }
    }

    pub(crate) fn on_recovery(
        &mut self,
        now: Instant,
        from: Member,
        theirs: Option<Generation>,
        recover: ProbeMessage,
    ) {
        match recover {
            ProbeMessage::Request {
                of,
                round,
                floor,
                forced,
                promise,
            } => {
                if self.raft.generation() == Some(of) && !self.raft.has_live_leader(now) {
                    let is_automatic = self.recovers_automatically();
                    let promise = promise.filter(|_| is_automatic);
                    let forced = forced.filter(|it| is_automatic || *it == ForceReason::Operator);
                    if let Some(promise) =
                        promise.filter(|it| it.participants.contains(&self.raft.me()))
                    {
                        self.promise(now, &promise);
                    }
                    if let Some(cause) = forced {
                        // The member with the best log will create the next generation, and the
                        // others will join it.
                        self.force_recovery(now, cause, false);
                        self.recovering.may_switch = true;
                    }
                }
                let surviving = self.surviving(now, of, floor);
                if surviving.is_valid() {
                    let answer = ProbeMessage::Response {
                        of,
                        round,
                        surviving,
                    };
                    // Send the answer only after earlier writes are durable. The answer binds this
                    // incarnation to its generation, and a crash must not undo that.
                    self.send_durably(from.peer, Message::Recovery(Box::new(answer)));
                }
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
                self.on_answer(now, answer, of, round);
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
    fn promise(&mut self, now: Instant, promise: &RecoveryPromise) {
        if mutant!(self.config, PromiseBroken) {
            return;
        }
        let size = promise.participants.len().max(promise.ended.len());
        if size > NAMED_MAX {
            return;
        }
        let term = self.raft.term();
        self.raft.become_follower(&mut self.ctx, now, term, None);
        let before = self.recovering.promised.take();
        let mut promise = promise.clone();
        if let Some(before) = before {
            // An incarnation that has ended never returns.
            promise.ended.extend(before.ended);
            promise.ended = promise.ended.into_iter().take(NAMED_MAX).collect();
        }
        self.recovering.promised = Some(promise);
        self.recovering.may_switch = true;
    }

    /// Returns whether a Raft message from `from` must be dropped because of this member's promise.
    /// Revokes the promise if `from` is not one of its participants.
    pub(crate) fn is_blocked_by_promise(&mut self, from: &Member) -> bool {
        let Some(promise) = &self.recovering.promised else {
            return false;
        };
        if promise.participants.contains(from) {
            return true;
        }
        // The sender is alive, but the participants did not know of it. The generation may
        // therefore still reach a quorum, and may need this member for it.
        self.recovering.revoke_promise();
        false
    }

    /// Revokes the promise if `answer` comes from a member that has a log and was unknown when the
    /// promise was made.
    fn revoke_promise_if_invalid(&mut self, answer: &ProbeAnswer) {
        let has_log = |log_summary: &SurvivingLog| log_summary.last > Position::ZERO;
        let is_wrong = self.recovering.promised.as_ref().is_some_and(|promise| {
            answer.surviving_state.log.as_ref().is_some_and(has_log)
                && !promise.participants.contains(&answer.member)
        });
        if is_wrong {
            self.recovering.revoke_promise();
        }
    }

    // ---- Switching generations ----

    /// Returns a generation that was recovered from this one, if this member may switch to it.
    pub(crate) fn successor_generation(&self, now: Instant) -> Option<SwitchTarget> {
        let ours = self.raft.generation()?;
        // Two kinds of members may switch without proof, because no quorum depends on them. A
        // member with an empty log has nothing to lose, and a suspended member could never obtain a
        // proof.
        let may_go = self.recovering.may_switch
            || self.raft.last() == Position::ZERO
            || (self.raft.is_suspended() && !self.raft.is_voter());
        if !may_go || self.raft.has_live_leader(now) {
            return None;
        }
        let handshakes = self.handshakes.iter();
        let mut successors = handshakes.filter(|(_, handshake)| handshake.succeeds == Some(ours));
        successors.find_map(|(id, _)| {
            let peer = self.ctx.peers.get(id)?;
            let source = Member {
                peer: *id,
                incarnation: peer.incarnation?,
            };
            Some(SwitchTarget {
                source,
                generation: peer.generation.filter(|of| *of != ours)?,
                reason: SwitchReason::Recovered,
            })
        })
    }

    /// Returns whether `target` is still a valid switch target.
    pub(crate) fn is_valid_switch_target(&self, now: Instant, target: &SwitchTarget) -> bool {
        match target.reason {
            SwitchReason::Recovered => self.successor_generation(now).as_ref() == Some(target),
            SwitchReason::Sealed(seal) => {
                let peer = self.ctx.peers.get(&target.source.peer);
                let is_there = peer.is_some_and(|peer| {
                    peer.incarnation == Some(target.source.incarnation)
                        && peer.generation == Some(target.generation)
                });
                is_there && self.seal_to_leave_by(now) == Some(seal)
            }
        }
    }
}
