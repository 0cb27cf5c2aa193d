//! Recovers a group that has permanently lost its quorum.
//!
//! A member that has had no leader for a long time probes all bonded writers for the surviving
//! state of the generation. If the answers prove that no leader can ever be elected, the member
//! with the most up-to-date log creates a new generation from its state, as the only voter. The
//! other members fetch that state and join as learners. The book's page on consensus describes the
//! protocol in full.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::merging::{Destination, Why};
use super::state::{Decision, Group, Order, Recovering, Round};
use super::survey::{Answer, Finding, Left, Survey};
use crate::raft::Peer;
use crate::{
    Event, Forced, Generation, Index, Inquiry, Member, Message, NAMED_MAX, Part, Position,
    RecoveryPromise, Remains, Stalled,
};

/// A member starts probing after this many maximum election timeouts without a leader.
const PATIENCE: u32 = 3;
/// A request for a forced recovery expires after this many election timeouts.
const ORDER_PATIENCE: u32 = 8;
/// Quorum loss is reported if the selected candidate has not recovered the group after this many
/// probe rounds.
const ROUNDS_MAX: u32 = 5;

impl Group {
    // ---- Timers ----

    fn stall_patience(&self) -> Duration {
        let configuration = self.raft.configuration();
        let remains = |voter: &Member| !self.ctx.departed.contains(voter);
        if !configuration.voters.iter().all(remains) && !configuration.is_quorum(remains) {
            // The remaining voters form no quorum, so no leader can ever be elected.
            return Duration::ZERO;
        }
        PATIENCE * (self.config.election_timeout + self.config.election_timeout_jitter)
    }

    /// Returns the next deadline of the recovery protocol.
    pub(super) fn recovery_due_at(&self) -> Option<Instant> {
        // A quiescent leader is not expected to send heartbeats.
        if !self.waits_for_leader() || self.raft.follows_a_sleeper() {
            return None;
        }
        let recovering = &self.recovering;
        if let Some(attempt) = &recovering.attempt {
            return Some(attempt.until);
        }
        if recovering.order.is_some() {
            return Some(recovering.ask_at);
        }
        let stalled_at = recovering.since + self.stall_patience();
        Some(recovering.ask_at.max(stalled_at).max(self.left_alone_at()))
    }

    /// Concludes an expired probe round, and starts the next round if it is due.
    pub(super) fn recovery_due(&mut self, now: Instant) {
        if self.recovery_due_at().is_none_or(|at| at > now) {
            return;
        }
        if !self.raft.may_write() {
            self.look_for_writers(now);
            return;
        }
        if self.recovering.attempt.is_some() {
            self.conclude(now);
        }
        if self.recovering.attempt.is_some() || self.recovering.decided.is_some() {
            return;
        }
        if self.recovering.order.is_some_and(|it| it.until <= now) {
            self.recovering.order = None;
        }
        if self.is_patience_over(now) {
            self.order(now, Forced::Timeout, true);
        }
        if self.recovery_due_at().is_some_and(|at| at <= now) {
            self.ask(now, None);
        }
    }

    fn is_patience_over(&self, now: Instant) -> bool {
        let reported_at = self.recovering.stalled.as_ref().map(|(_, at)| *at);
        let patience = self.config.recover_after;
        patience
            .zip(reported_at)
            .is_some_and(|(patience, at)| now.since(at) >= patience)
    }

    /// Requests a forced recovery, which needs no proof. The request has no effect if the
    /// generation can still elect a leader.
    pub(super) fn order(&mut self, now: Instant, cause: Forced, is_own: bool) {
        if self.raft.generation().is_none() || !self.raft.may_write() || self.raft.hears_leader(now)
        {
            return;
        }
        let before = self.recovering.order;
        if before.is_none() {
            self.recovering.ask_at = now;
        }
        self.recovering.order = Some(Order {
            until: now + ORDER_PATIENCE * self.config.election_timeout,
            is_own: is_own || before.is_some_and(|before| before.is_own),
            cause: before.map_or(cause, |before| before.cause.max(cause)),
        });
    }

    // ---- Read-only members ----

    /// Lets a read-only member follow the writers to another generation, if it has had no leader
    /// for a long time and no writer remains in its own generation.
    ///
    /// A read-only member does not participate in recovery, and safety does not depend on it.
    /// Without this rule, readers would wait forever after a writer has lost its memory and created
    /// a new generation. If the old generation resumes after all, the two generations merge.
    fn look_for_writers(&mut self, now: Instant) {
        let Some(of) = self.raft.generation() else {
            return;
        };
        let timeout = self.config.election_timeout;
        self.recovering.ask_at = now + self.jittered(timeout, timeout / 2);
        if self.raft.hears_leader(now) {
            return;
        }
        let voters = self.raft.configuration().voters.iter();
        let missing = voters
            .filter(|voter| !self.ctx.is_connected(voter))
            .copied();
        let missing = missing.collect();
        self.report(now, of, missing);
        let is_alone = self.members().next().is_none();
        self.leave_if_empty(now, is_alone);
        let is_left = self.raft.generation() != Some(of) || self.writers().next().is_some();
        if is_left || self.successor(now).is_some() {
            return;
        }
        self.recovering.is_deserted = true;
    }

    /// Returns another generation that has writers, if this member is read-only and no writer
    /// remains in its own generation.
    pub(super) fn refuge(&self) -> Option<Destination> {
        if !self.recovering.is_deserted || self.writers().next().is_some() {
            return None;
        }
        let goes_on = |peer: &Peer| peer.may_write && peer.commit > Index::ZERO;
        let mut elsewhere = self.ctx.peers.iter().filter(|(_, peer)| goes_on(peer));
        elsewhere.find_map(|(id, peer)| self.destination_of(*id, peer, Why::Deserted))
    }

    /// Returns the generation of `peer` as a switch target, unless it is this member's generation.
    fn destination_of(&self, id: PeerId, peer: &Peer, why: Why) -> Option<Destination> {
        let generation = peer
            .generation
            .filter(|of| Some(*of) != self.raft.generation())?;
        let source = Member {
            peer: id,
            incarnation: peer.incarnation?,
        };
        Some(Destination {
            source,
            generation,
            why,
        })
    }

    // ---- Sending probes ----

    fn ask(&mut self, now: Instant, promise: Option<RecoveryPromise>) {
        let Some(of) = self.raft.generation() else {
            return;
        };
        let peers = self.ctx.peers.iter();
        // Read-only members do not participate, because their answers cannot be trusted.
        let asked = peers.filter(|(_, peer)| peer.may_write && peer.incarnation.is_some());
        let asked: BTreeSet<PeerId> = asked.map(|(id, _)| *id).collect();
        let round = self.ctx.random();
        let timeout = self.config.election_timeout;
        if let Some(promise) = &promise {
            self.promise(now, promise);
        }
        let own_request = self.recovering.order.filter(|it| it.is_own);
        let ask = Inquiry::Ask {
            of,
            round,
            floor: self.recovering.floor,
            forced: own_request.map(|it| it.cause),
            promise: promise.clone(),
        };
        for peer in &asked {
            self.send(*peer, Message::Recovery(Box::new(ask.clone())));
        }
        let pause = self.jittered(timeout, timeout / 2);
        self.recovering.ask_at = now + pause;
        self.recovering.attempt = Some(Round {
            round,
            asked,
            answers: BTreeMap::new(),
            until: now + timeout,
            promise,
        });
        self.conclude_if_complete(now);
    }

    fn on_answer(&mut self, now: Instant, answer: Answer, of: Generation, round: u64) {
        if let Some(seal) = answer.remains.sealed {
            self.on_seal_told(answer.member.peer, seal);
        }
        if self.raft.generation() != Some(of) || !answer.remains.is_sound() {
            return;
        }
        self.release_if_wrong(&answer);
        let Some(attempt) = &mut self.recovering.attempt else {
            return;
        };
        if attempt.round == round && attempt.asked.contains(&answer.member.peer) {
            attempt.answers.insert(answer.member.peer, answer);
            self.conclude_if_complete(now);
        }
    }

    fn conclude_if_complete(&mut self, now: Instant) {
        let attempt = self.recovering.attempt.as_ref();
        if attempt.is_some_and(|attempt| attempt.answers.len() == attempt.asked.len()) {
            self.conclude(now);
        }
    }

    /// Evaluates the answers of the current probe round, and acts on the result.
    fn conclude(&mut self, now: Instant) {
        let (Some(attempt), Some(of)) = (self.recovering.attempt.take(), self.raft.generation())
        else {
            return;
        };
        let ours = self.remains(now, of, self.recovering.floor);
        let silent = self.writers().map(|(member, _)| member);
        let silent = silent.filter(|member| !attempt.answers.contains_key(&member.peer));
        let finding = Survey {
            config: &self.config,
            of,
            me: self.raft.me(),
            ours: &ours,
            floor: self.recovering.floor,
            known: &self.recovering.known,
            answers: &attempt.answers,
            silent: &silent.collect(),
            successors: &self.successors(now, &attempt.answers),
        }
        .judge();
        match finding {
            Finding::GoesOn => {
                self.recovering.stalled = None;
                self.recovering.sought.clear();
                self.recovering.rounds = 0;
            }
            Finding::OtherFloor(floor) => {
                self.recovering.floor = floor;
                self.ask(now, None);
            }
            Finding::Stands(left) => {
                let mut answers = attempt.answers.values();
                let is_followed = answers.any(|answer| answer.remains.has_gone_over)
                    || self.contacts.values().any(|it| it.succeeds == Some(of));
                self.stands(now, of, attempt.promise, left, is_followed);
            }
        }
    }

    /// Handles a round whose participants cannot elect a leader. `is_followed` specifies whether
    /// another generation has already been recovered from this one.
    fn stands(
        &mut self,
        now: Instant,
        of: Generation,
        promise: Option<RecoveryPromise>,
        left: Left,
        is_followed: bool,
    ) {
        let named = left.gone.iter().chain(&left.missing);
        let named: BTreeSet<Member> = named.chain(&left.participants).copied().collect();
        let is_news = !named.is_subset(&self.recovering.known);
        if is_news {
            self.recovering.known = named;
        }
        let is_proved = left.is_proved() || mutant!(self.config, RecoveryWithoutProof);
        let is_ours = left.candidate == self.raft.me() || mutant!(self.config, RecoveryFromAnyLog);
        if is_proved {
            if is_followed {
                // The proof shows that switching to the recovered generation loses no additional
                // data.
                self.recovering.agrees = true;
            } else if is_ours {
                self.go_on_with_proof(now, of, promise, left);
            } else {
                self.recovering.rounds = self.recovering.rounds.saturating_add(1);
                if self.recovering.rounds > ROUNDS_MAX {
                    self.report(now, of, Vec::new());
                }
            }
            return;
        }
        self.recovering.rounds = 0;
        if is_news {
            // Probe again, because the participants may know more about the newly named
            // incarnations.
            self.ask(now, None);
            return;
        }
        self.report(now, of, left.missing.iter().copied().collect());
        self.leave_if_empty(now, !left.can_judge);
        if self.raft.generation().is_none() {
            return;
        }
        let request = self.recovering.order;
        let is_ordered = request.is_some_and(|it| now < it.until);
        if is_ordered && is_followed {
            self.recovering.agrees = true;
        } else if is_ordered && is_ours {
            self.recovering.decided = Some(Decision {
                word: None,
                by_operator: request.is_some_and(|it| it.cause == Forced::Operator),
            });
        }
    }

    /// Advances a recovery for which this member has the proof and is the candidate.
    ///
    /// Before the member creates the next generation, all participants must promise that their
    /// answers in this round remain valid.
    fn go_on_with_proof(
        &mut self,
        now: Instant,
        of: Generation,
        promise: Option<RecoveryPromise>,
        left: Left,
    ) {
        let size = left.participants.len().max(left.gone.len());
        if size > NAMED_MAX {
            // No member accepts a promise that names so many members, and answers without a promise
            // may change.
            self.report(now, of, Vec::new());
            return;
        }
        // The promise may have been revoked since, because of a member that is no longer connected.
        let has_promised = self.recovering.has_promised() || mutant!(self.config, PromiseBroken);
        // The promise must come from exactly the current participants. Another member that has made
        // the promise may know of more members.
        let given = promise.filter(|promise| {
            left.participants == promise.participants && left.gone.is_subset(&promise.gone)
        });
        if let Some(promise) = given
            && has_promised
        {
            let word = Some(promise.word());
            self.recovering.decided = Some(Decision {
                word,
                by_operator: false,
            });
            return;
        }
        let promise = RecoveryPromise {
            participants: left.participants,
            gone: left.gone,
        };
        self.ask(now, Some(promise));
    }

    fn report(&mut self, now: Instant, generation: Generation, missing: Vec<Member>) {
        let before = self.recovering.stalled.as_ref();
        let since = before.map_or(now, |(_, since)| *since);
        let is_new = before.is_none();
        // A proof requires answers from all members in the same round. A departed node that has
        // answered is no longer missing, but its connection must stay open. Otherwise, two such
        // nodes could answer in alternating rounds forever.
        let Recovering { sought, known, .. } = &mut self.recovering;
        sought.retain(|peer| known.iter().any(|member| member.peer == *peer));
        sought.extend(missing.iter().map(|member| member.peer));
        let stalled = Stalled {
            generation,
            missing,
        };
        self.recovering.stalled = Some((stalled.clone(), since));
        if is_new {
            self.event(Event::Stalled(Box::new(stalled)));
        }
    }

    // ---- Answering probes ----

    /// Returns this member's knowledge of the generation `of`.
    fn remains(&self, now: Instant, of: Generation, floor: Position) -> Remains {
        let is_ours = self.raft.generation() == Some(of);
        let peers = self.ctx.peers.iter();
        let knows = peers.filter_map(|(id, peer)| {
            let incarnation = peer.incarnation?;
            (peer.may_write && peer.generation == Some(of)).then_some(Member {
                peer: *id,
                incarnation,
            })
        });
        Remains {
            goes_on: is_ours && self.raft.hears_leader(now),
            has_gone_over: self.standing.descends_from(&of),
            sealed: self.raft.seal_of(&of),
            part: is_ours.then(|| self.part(floor)),
            knows: knows.collect(),
            departed: self.ctx.departed.iter().copied().collect(),
            rolled_back: self.raft.all_rolled_back().into_iter().collect(),
        }
    }

    fn part(&self, floor: Position) -> Part {
        let term = self
            .raft
            .log()
            .term_at(self.raft.commit())
            .unwrap_or_default();
        let named = self.raft.log().named_from(self.raft.commit());
        Part {
            last: self.raft.last(),
            commit: Position {
                term,
                index: self.raft.commit(),
            },
            has_floor: floor.index <= self.raft.commit() || self.raft.log().has(floor),
            voters: self.raft.configuration().voters.iter().copied().collect(),
            change: self.raft.configuration().change.clone(),
            named: named.into_iter().collect(),
            is_observer: self.raft.is_observer() || !self.raft.intent().stays(),
        }
    }

    pub(super) fn on_recovery(
        &mut self,
        now: Instant,
        from: Member,
        theirs: Option<Generation>,
        recover: Inquiry,
    ) {
        // The promise of a read-only member does not count, so the member makes none.
        if !self.raft.may_write() {
            return;
        }
        match recover {
            Inquiry::Ask {
                of,
                round,
                floor,
                forced,
                promise,
            } => {
                if self.raft.generation() == Some(of) && !self.raft.hears_leader(now) {
                    if let Some(promise) =
                        promise.filter(|it| it.participants.contains(&self.raft.me()))
                    {
                        self.promise(now, &promise);
                    }
                    if let Some(cause) = forced {
                        // The member with the best log will create the next generation, and the
                        // others will join it.
                        self.order(now, cause, false);
                        self.recovering.agrees = true;
                    }
                }
                let remains = self.remains(now, of, floor);
                if remains.is_sound() {
                    let answer = Inquiry::Answer { of, round, remains };
                    // The answer must wait for the disk, because it binds this incarnation to its
                    // generation.
                    self.send_durably(from.peer, Message::Recovery(Box::new(answer)));
                }
            }
            Inquiry::Answer { of, round, remains } => {
                let answer = Answer {
                    member: from,
                    generation: theirs,
                    remains,
                };
                self.on_answer(now, answer, of, round);
            }
        }
    }

    // ---- Recovery promises ----

    /// Promises to stop participating in the generation. The member no longer votes, acknowledges
    /// entries or advances its commit index.
    ///
    /// The next generation continues from the state that the participants reported. If a delayed
    /// message from a failed leader committed an entry afterwards, an acknowledged write could be
    /// lost.
    fn promise(&mut self, now: Instant, promise: &RecoveryPromise) {
        if mutant!(self.config, PromiseBroken) {
            return;
        }
        let size = promise.participants.len().max(promise.gone.len());
        if size > NAMED_MAX {
            return;
        }
        let term = self.raft.term();
        self.raft.follow(&mut self.ctx, now, term, None);
        let before = self.recovering.promised.take();
        let mut promise = promise.clone();
        if let Some(before) = before {
            // An incarnation that has ended never returns.
            promise.gone.extend(before.gone);
            promise.gone = promise.gone.into_iter().take(NAMED_MAX).collect();
        }
        self.recovering.promised = Some(promise);
        self.recovering.agrees = true;
    }

    /// Returns whether a Raft message from `from` must be dropped because of this member's promise.
    /// Revokes the promise if `from` is not one of its participants.
    pub(super) fn is_held_to_word(&mut self, from: &Member) -> bool {
        let Some(promise) = &self.recovering.promised else {
            return false;
        };
        if promise.participants.contains(from) {
            return true;
        }
        // The sender is alive but was unknown to the participants. The promise was therefore a
        // mistake, and the generation may need this member for its quorum.
        self.recovering.take_word_back();
        false
    }

    /// Revokes the promise if `answer` comes from a member that has a log and was unknown when the
    /// promise was made.
    fn release_if_wrong(&mut self, answer: &Answer) {
        let has_log = |part: &Part| part.last > Position::ZERO;
        let is_wrong = self.recovering.promised.as_ref().is_some_and(|promise| {
            answer.remains.part.as_ref().is_some_and(has_log)
                && !promise.participants.contains(&answer.member)
        });
        if is_wrong {
            self.recovering.take_word_back();
        }
    }

    // ---- Switching generations ----

    /// Returns a generation that was recovered from this one, if this member may switch to it.
    pub(super) fn successor(&self, now: Instant) -> Option<Destination> {
        let ours = self.raft.generation()?;
        // A member with an empty log has nothing to lose, and no quorum depends on it. No quorum
        // depends on a read-only member either, which always follows the writers.
        let is_reader =
            !self.raft.may_write() && now.since(self.recovering.since) >= self.stall_patience();
        let may_go = self.recovering.agrees || is_reader || self.raft.last() == Position::ZERO;
        if !may_go || self.raft.hears_leader(now) {
            return None;
        }
        let contacts = self.contacts.iter();
        let mut successors = contacts.filter(|(_, contact)| contact.succeeds == Some(ours));
        successors.find_map(|(id, _)| {
            let peer = self.ctx.peers.get(id)?;
            self.destination_of(*id, peer, Why::Continued)
        })
    }

    /// Returns whether `destination` is still a valid switch target.
    pub(super) fn is_destination(&self, now: Instant, destination: &Destination) -> bool {
        match destination.why {
            Why::Continued => self.successor(now).as_ref() == Some(destination),
            Why::Deserted => self.refuge().as_ref() == Some(destination),
            Why::Ended(seal) => {
                let peer = self.ctx.peers.get(&destination.source.peer);
                let is_there = peer.is_some_and(|peer| {
                    peer.incarnation == Some(destination.source.incarnation)
                        && peer.generation == Some(destination.generation)
                });
                is_there && self.seal_to_leave_by(now) == Some(seal)
            }
        }
    }
}
