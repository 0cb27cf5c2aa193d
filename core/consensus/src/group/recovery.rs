//! Recovering: how a group goes on whose voters are gone for good.
//!
//! A member that has not heard a leader for long asks all that it has a bond with what is left of the
//! generation. Where it turns out that nobody can ever be elected, the member with the best log creates a new
//! generation that goes on from its state, alone; the others become learners of it once they have that
//! state. The book's page on consensus tells the whole story.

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

/// A member that has heard no leader for so many times the longest election timeout asks what is left.
const PATIENCE: u32 = 3;
/// An order to recover without proof stands for so many election timeouts.
const ORDER_PATIENCE: u32 = 8;
/// It is reported that the group has lost its quorum where another has not gone on with it for so many rounds.
const ROUNDS_MAX: u32 = 5;

impl Group {
    // ---- Time ----

    fn stall_patience(&self) -> Duration {
        let configuration = self.raft.configuration();
        let remains = |voter: &Member| !self.ctx.departed.contains(voter);
        if !configuration.voters.iter().all(remains) && !configuration.is_quorum(remains) {
            // Nobody can ever be elected.
            return Duration::ZERO;
        }
        PATIENCE * (self.config.election_timeout + self.config.election_timeout_jitter)
    }

    /// When something about recovering is due.
    pub(super) fn recovery_due_at(&self) -> Option<Instant> {
        // The leader is not missed while it sleeps.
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

    /// Asks what is left, or goes by what was answered.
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
        if self
            .recovering
            .order
            .is_some_and(|order| order.until <= now)
        {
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

    /// It is to recover without proof. Nothing comes of it where the group can go on.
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

    // ---- Who may only read ----

    /// Goes where those are that may write, once the member has heard no leader for long and none of them is left where it
    /// is. It takes no part in what becomes of its generation, and nothing rests on it. Without this, readers would wait for
    /// ever beside a writer that has lost its memory and begun anew. Should the generation go on after all, the two meet.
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

    /// A generation with members that may write, where this member only reads and none of them is left in its own.
    pub(super) fn refuge(&self) -> Option<Destination> {
        if !self.recovering.is_deserted || self.writers().next().is_some() {
            return None;
        }
        let goes_on = |peer: &Peer| peer.may_write && peer.commit > Index::ZERO;
        let mut elsewhere = self.ctx.peers.iter().filter(|(_, peer)| goes_on(peer));
        elsewhere.find_map(|(id, peer)| self.destination_of(*id, peer, Why::Deserted))
    }

    /// The generation of `peer`, where that is another one.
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

    // ---- Who asks ----

    fn ask(&mut self, now: Instant, promise: Option<RecoveryPromise>) {
        let Some(of) = self.raft.generation() else {
            return;
        };
        let peers = self.ctx.peers.iter();
        // Those that may only read take no part: what they have could be anything.
        let asked = peers.filter(|(_, peer)| peer.may_write && peer.incarnation.is_some());
        let asked: BTreeSet<PeerId> = asked.map(|(id, _)| *id).collect();
        let round = self.ctx.random();
        let timeout = self.config.election_timeout;
        if let Some(promise) = &promise {
            self.promise(now, promise);
        }
        let own_order = self.recovering.order.filter(|order| order.is_own);
        let ask = Inquiry::Ask {
            of,
            round,
            floor: self.recovering.floor,
            forced: own_order.map(|order| order.cause),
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

    /// Goes by what the round has brought.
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

    /// The generation cannot go on with those that have answered. `is_followed`: another was recovered from it.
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
                // It is certain that nothing can be lost by it but what is lost already.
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
            // Those who have answered may know more of the incarnations that were named here for the first time.
            self.ask(now, None);
            return;
        }
        self.report(now, of, left.missing.iter().copied().collect());
        self.leave_if_empty(now, !left.can_judge);
        if self.raft.generation().is_none() {
            return;
        }
        let order = self.recovering.order;
        let is_ordered = order.is_some_and(|order| now < order.until);
        if is_ordered && is_followed {
            self.recovering.agrees = true;
        } else if is_ordered && is_ours {
            self.recovering.decided = Some(Decision {
                word: None,
                by_operator: order.is_some_and(|order| order.cause == Forced::Operator),
            });
        }
    }

    /// It is proved that nobody can go on, and up to this member to create the next generation. First all that take part give their
    /// word: what they have answered in this round stays as it is.
    fn go_on_with_proof(
        &mut self,
        now: Instant,
        of: Generation,
        promise: Option<RecoveryPromise>,
        left: Left,
    ) {
        let size = left.participants.len().max(left.gone.len());
        if size > NAMED_MAX {
            // Nobody gives a word that names so many, and what was answered without one may change.
            self.report(now, of, Vec::new());
            return;
        }
        // The word may have been taken back since, by somebody who is no longer there.
        let has_promised = self.recovering.has_promised() || mutant!(self.config, PromiseBroken);
        // By the word of just those that take part now: another member that has given it may know of more.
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
        // A proof takes the answers of all in one round. A node that has left and has answered is missing no longer; were its connection
        // closed for that, two such nodes could answer in turn for ever.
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

    // ---- Who is asked ----

    /// What this member knows of a generation.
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
        // Its word counts for nothing, so it gives none.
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
                        // The member with the best log is to create the next generation, and the others are to follow it.
                        self.order(now, cause, false);
                        self.recovering.agrees = true;
                    }
                }
                let remains = self.remains(now, of, floor);
                if remains.is_sound() {
                    let answer = Inquiry::Answer { of, round, remains };
                    // To which generation this incarnation belongs is a promise.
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

    // ---- The word that was given ----

    /// Gives its word to do nothing more for the generation: no vote, no acknowledgement, no news of what was
    /// committed. What is created next goes on from what all had answered by then; were something found to be
    /// committed, and acknowledged, only afterwards, it could be lost (a late message of a leader that is gone).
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
            // That an incarnation is over stays true.
            promise.gone.extend(before.gone);
            promise.gone = promise.gone.into_iter().take(NAMED_MAX).collect();
        }
        self.recovering.promised = Some(promise);
        self.recovering.agrees = true;
    }

    /// A message of the generation has come that only who takes part in it sends. Whether it is to be dropped, since
    /// the member has given its word.
    pub(super) fn is_held_to_word(&mut self, from: &Member) -> bool {
        let Some(promise) = &self.recovering.promised else {
            return false;
        };
        if promise.participants.contains(from) {
            return true;
        }
        // Somebody lives that nobody who gave the word knew of: it was given by mistake, and the group may need
        // this member to go on.
        self.recovering.take_word_back();
        false
    }

    /// Takes its word back where somebody takes part, with a log, that was not known when it was given.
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

    // ---- Going over ----

    /// A generation that continues ours, where this member is to follow into it.
    pub(super) fn successor(&self, now: Instant) -> Option<Destination> {
        let ours = self.raft.generation()?;
        // A member without an entry has nothing to lose, and nobody counts on it; nor on one that may only read, which follows
        // those that may write wherever they go.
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

    /// Whether this member is still to go over to `destination`.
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
