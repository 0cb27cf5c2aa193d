//! How two generations of one group that formed apart become one.
//!
//! A leader asks the other generation what it weighs. Where its own weighs less it appends `Sealed`, and once that has
//! taken effect its members go over to a heavier generation, each with a snapshot of that in hand. Until then nobody
//! has lost anything: a sealed generation that no other takes in is reopened. What the entries mean is for
//! [`Standing`] to say; no safety rests on what a leader believes, nor on these messages.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::state::Group;
use crate::replica::Standing;
use crate::{Generation, Index, Member, Merge, Message, Payload, Phase, Position, Seal, Weight};

/// A sealed generation is reopened once nothing has come of another one for so many election timeouts.
const REOPEN_PATIENCE: u32 = 4;
/// A leader that has held back commands in vain does not do so again for so many election timeouts.
const HOLD_PAUSE: u32 = 10;

/// A member of another generation that is asked for its state, so that this member can go over with that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    pub(crate) source: Member,
    pub(crate) generation: Generation,
    pub(crate) why: Why,
}

/// Why a member leaves its generation for another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// The other one continues it.
    Continued,
    /// It has ended.
    Ended(Seal),
    /// This member only reads, and all that may write are in the other one.
    Deserted,
}

impl Group {
    /// Whether the generation goes on, as far as its log is applied here.
    pub(super) const fn is_open(&self) -> bool {
        self.standing.is_open()
    }

    /// Whether this member leads and knows all that is committed: what it appends now is judged by what it knows, but
    /// for commands on their way.
    fn leads_surely(&self) -> bool {
        let leading = self.raft.leading();
        leading.is_some_and(|leading| leading.transfer.is_none())
            && self.raft.has_committed_in_term()
    }

    fn weight(&self) -> Option<Weight> {
        let commands = self.commands;
        Some(self.standing.weight(self.raft.generation()?, commands))
    }

    /// Whether this member takes commands as the leader. It takes none for a moment so that two weights that grow alike can be
    /// compared.
    pub(super) fn takes_commands(&self, now: Instant) -> bool {
        self.raft.takes_commands() && now >= self.merging.held_until && !self.is_unconfirmed()
    }

    // ---- The leader ----

    /// The leader's regular look at other generations.
    pub(super) fn go_on_merging(&mut self, now: Instant) {
        if !self.leads_surely() || self.merging.proposed > self.applied {
            return;
        }
        match *self.standing.phase() {
            Phase::Open if now >= self.merging.ask_at => self.ask_weights(now),
            Phase::Open => {}
            Phase::Sealed(seal) => {
                // The other one is gone, or has ended itself. To wait for it longer could be to wait for ever.
                if now >= self.left_alone_at() && !mutant!(self.config, SealedForEver) {
                    let reopened = Payload::Reopened { seal: seal.at };
                    self.merging.proposed = self.append_own(reopened);
                }
            }
        }
    }

    /// Asks one member of each other generation that is in sight.
    fn ask_weights(&mut self, now: Instant) {
        let others = self.members_elsewhere();
        if others.is_empty() {
            return;
        }
        self.merging.ask_at = now + self.config.election_timeout;
        self.merging.round += 1;
        self.merging.weight_then = self.weight();
        let round = self.merging.round;
        for of_one in others.chunk_by(|(one, _), (other, _)| one == other) {
            let turn = usize::try_from(round).unwrap_or_default() % of_one.len();
            let (_, member) = of_one[turn];
            self.send(member.peer, Message::Merge(Merge::Ask { round }));
        }
    }

    /// The members of other generations that may write, by generation.
    fn members_elsewhere(&self) -> Vec<(Generation, Member)> {
        let peers = self.ctx.peers.iter();
        let elsewhere = peers.filter_map(|(id, peer)| {
            let theirs = peer
                .generation
                .filter(|of| Some(*of) != self.raft.generation())?;
            let incarnation = peer.incarnation.filter(|_| peer.may_write)?;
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

    /// A member of another generation has said what that weighs.
    pub(super) fn on_weight(&mut self, now: Instant, round: u64, theirs: Weight) {
        let Some(ours) = self.weight().filter(|_| self.is_open()) else {
            return;
        };
        let is_current = round == self.merging.round && self.merging.proposed <= self.applied;
        if !is_current || !self.leads_surely() || theirs.generation == ours.generation {
            return;
        }
        let was_lighter = self.merging.weight_then < Some(theirs);
        if ours < theirs {
            self.merging.held_until = now;
            self.merging.proposed = self.append_own(Payload::Sealed { target: theirs });
        } else if was_lighter && now >= self.merging.no_hold_before {
            // With as many commands on both sides each could pass the other again and again, and neither would ever end: so
            // the lighter one stands still for one round trip.
            let timeout = self.config.election_timeout;
            self.merging.held_until = now + timeout;
            self.merging.no_hold_before = now + HOLD_PAUSE * timeout;
            self.ask_weights(now);
        } else {
            self.merging.held_until = now;
        }
    }

    /// Takes note of what was applied.
    pub(super) fn note_standing(
        &mut self,
        now: Instant,
        standing: &Standing,
        (applied, commands): (Index, u64),
    ) {
        (self.applied, self.commands) = (applied, commands);
        if self.standing == *standing {
            return;
        }
        let was_open = self.is_open();
        self.standing.clone_from(standing);
        self.raft.set_ended(!standing.is_open());
        if was_open && !self.is_open() {
            self.merging.sealed_at = now;
            self.merging.helped_at = now;
            self.merging.attempt_at = now;
        }
    }

    // ---- The members of a generation that has ended ----

    /// `peer` was a member of our generation and has left it under `seal`, which was committed.
    pub(super) fn on_seal_told(&mut self, peer: PeerId, seal: Seal) {
        if self.raft.generation() != Some(seal.generation()) {
            return;
        }
        if let Some(contact) = self.contacts.get_mut(&peer) {
            contact.left_by = Some(seal);
        }
        self.raft.note_committed(seal.at);
    }

    /// The seal under which this member may leave its generation: one that is applied here, or that a member has told it of
    /// that has left.
    pub(super) fn seal_to_leave_by(&self, now: Instant) -> Option<Seal> {
        let ours = self.raft.generation()?;
        if mutant!(self.config, LeavesBeforeCommit) {
            return self.foreseen_seal(ours);
        }
        if let Phase::Sealed(seal) = *self.standing.phase() {
            return self.is_final(&seal).then_some(seal);
        }
        // A member that hears a leader learns from its log what has become of the generation.
        if self.raft.hears_leader(now) {
            return None;
        }
        let told = self.contacts.values().filter_map(|it| it.left_by);
        let told = told.filter(|seal| seal.generation() == ours);
        let latest = told.max_by_key(|seal| seal.at.index)?;
        self.is_final(&latest).then_some(latest)
    }

    /// Whether this member can leave by `seal` although the generation may have been reopened since.
    ///
    /// It cannot once its log has the entry that reopens it, committed or not: it has acknowledged that, and may be what a
    /// majority needs that has acknowledged commands since. But where so many have left by the seal that the others are no
    /// majority, that entry was never committed.
    fn is_final(&self, seal: &Seal) -> bool {
        let reopens = |index| {
            let payload = self
                .raft
                .log()
                .entry(Index(index))
                .map(|entry| &entry.payload);
            matches!(payload, Some(Payload::Reopened { seal: of }) if *of == seal.at)
        };
        let is_applied_open = self.is_open() && self.applied > seal.at.index;
        let mut behind = seal.at.index.0 + 1..=self.raft.last().index.0;
        let is_reopened = is_applied_open || behind.any(reopens);
        if !is_reopened || mutant!(self.config, LeavesThoughReopened) {
            return true;
        }
        let configuration = self.raft.configuration();
        let has_left = |voter: &Member| {
            let contact = self.contacts.get(&voter.peer);
            let left_by = contact.and_then(|it| it.left_by);
            left_by.is_some_and(|by| {
                by.generation() == seal.generation() && by.at.index <= seal.at.index
            })
        };
        !configuration.is_quorum(|voter| !has_left(voter))
    }

    /// For a deliberate bug: the seal that the log comes to if all of it is committed.
    fn foreseen_seal(&self, ours: Generation) -> Option<Seal> {
        let mut standing = self.standing.clone();
        for index in self.applied.0 + 1..=self.raft.last().index.0 {
            let entry = self.raft.log().entry(Index(index))?;
            standing.judge(&self.config, ours, self.commands, entry);
        }
        standing.phase().seal()
    }

    /// The next member to ask for its state, where this one is to leave its generation because that has ended.
    pub(super) fn next_destination(&mut self, now: Instant) -> Option<Destination> {
        if now < self.merging.attempt_at {
            return None;
        }
        self.merging.attempt_at = now + self.config.heartbeat_interval;
        let seal = self.seal_to_leave_by(now)?;
        // The others are to hear of the seal. They would also hear of it from those that have left, but later.
        let patience = self.merging.sealed_at + self.config.election_timeout;
        if now < patience && !self.have_all_heard(seal.at) {
            return None;
        }
        // Any heavier generation will do: the one that the seal names may have ended as well.
        let elsewhere = self.members_elsewhere().into_iter();
        let (named, others): (Vec<_>, Vec<_>) =
            elsewhere.partition(|(generation, _)| *generation == seal.into);
        let all: Vec<_> = named.into_iter().chain(others).collect();
        let turn = self.merging.attempts.checked_rem(all.len())?;
        let (generation, source) = all[turn];
        Some(Destination {
            source,
            generation,
            why: Why::Ended(seal),
        })
    }

    /// Whether there is nobody who would not hear from this member that the entry at `at` is committed.
    fn have_all_heard(&self, at: Position) -> bool {
        let Some(leading) = self.raft.leading() else {
            return true;
        };
        let mut members = self.members();
        members.all(|(member, _)| {
            let progress = leading.progress.get(&member);
            progress.is_some_and(|it| it.matched.min(it.told_commit) >= at.index)
        })
    }

    /// When this member asks next for the state of another generation, where its own has ended.
    pub(super) fn destination_due_at(&self) -> Option<Instant> {
        let is_left_behind = || {
            self.raft.leader().is_none() && self.contacts.values().any(|it| it.left_by.is_some())
        };
        let waits = !self.is_open() || is_left_behind();
        waits.then_some(self.merging.attempt_at)
    }

    /// When a generation that has ended is taken to be left alone: no other one takes its members in.
    pub(super) fn left_alone_at(&self) -> Instant {
        if self.is_open() {
            return Instant::ZERO;
        }
        self.merging.helped_at + REOPEN_PATIENCE * self.config.election_timeout
    }
}
