//! All generations of a run, and what holds from one step of a member to the next.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::Machine as _;
use smalti_base::id::PeerId;

use super::agreed::{Agreed, Gone, Origin};
use super::image::Image;
use super::record::Recorded;
use super::seen::{Seen, is_in_order};
use super::{
    Configuration, Generation, GroupMachine, Index, Member, Payload, Phase, Position, Recovery,
    Role, Status,
};

/// What is expected of a run beyond what always holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expected {
    /// Members with the same state have the same snapshot.
    pub is_canonical: bool,
}

/// All generations of a run, and what its members and applications were told.
///
/// # Panics
/// Whatever it is told of may break a rule: each method panics then, and says which.
#[derive(Debug, Default)]
pub struct Ledger {
    pub(super) expected: Expected,
    pub(super) generations: BTreeMap<Generation, Agreed>,
    /// Commands of which it was said that they were not applied, and never will be.
    pub(super) never: BTreeSet<Bytes>,
    gone: Gone,
    /// Members that have left.
    left: BTreeSet<Member>,
    /// Members whose disks were rolled back.
    forgetful: BTreeSet<Member>,
}

impl Ledger {
    /// A run that has not begun.
    #[must_use]
    pub fn new(expected: Expected) -> Self {
        Self {
            expected,
            ..Self::default()
        }
    }

    // ---- Generations ----

    /// All generations that were seen.
    pub fn generations(&self) -> impl Iterator<Item = &Agreed> {
        self.generations.values()
    }

    /// One of them.
    #[must_use]
    pub fn find(&self, generation: &Generation) -> Option<&Agreed> {
        self.generations.get(generation)
    }

    pub(super) fn agreed(&mut self, generation: Generation) -> &mut Agreed {
        let agreed = self.generations.entry(generation);
        agreed.or_insert_with(|| Agreed::new(generation))
    }

    /// A member has gone over to a generation that goes on from another.
    pub(super) fn recovered(&mut self, recovery: &Recovery) {
        let parent = recovery.parent.generation;
        let origin = &mut self.agreed(recovery.generation).origin;
        origin.get_or_insert(Origin {
            parent,
            at: recovery.at,
        });
    }

    /// It is proved that nobody can lead a generation any more.
    pub fn is_over(&mut self, generation: Generation) {
        self.agreed(generation).is_over = true;
    }

    /// Whether one generation goes on from another, over others in between.
    #[must_use]
    pub fn descends(&self, from: &Generation, of: &Generation) -> bool {
        let origin = |of: &Generation| self.find(of)?.origin;
        let mut at = *of;
        // Each is created once, from one that was there before.
        while let Some(Origin { parent, .. }) = origin(&at) {
            at = parent;
            if at == *from {
                return true;
            }
        }
        false
    }

    // ---- Members ----

    /// A peer is told to leave.
    pub(super) fn leaves(&mut self, peer: PeerId) {
        self.gone.leaving.insert(peer);
    }

    /// An operator has taken a peer for gone.
    pub(super) fn removes(&mut self, peer: PeerId) {
        self.gone.removed.insert(peer);
    }

    /// Whether a peer was told to leave.
    #[must_use]
    pub fn is_leaving(&self, peer: &PeerId) -> bool {
        self.gone.leaving.contains(peer)
    }

    /// A member has left.
    pub(super) fn has_left(&mut self, member: Member) {
        self.left.insert(member);
    }

    /// The disk of a member is rolled back: it does not know what it has promised.
    pub(super) fn forgets(&mut self, member: Member) {
        self.forgetful.insert(member);
    }

    /// Whether the disk of a member was ever rolled back.
    #[must_use]
    pub fn has_forgotten(&self, member: &Member) -> bool {
        self.forgetful.contains(member)
    }

    // ---- Steps ----

    /// A member has made a step: who it is now. [`step`](Self::step) follows.
    pub(super) fn meets(&mut self, status: &Status<'_>, seen: &mut Seen) {
        seen.is_new = seen.me != Some(status.me) || seen.generation != status.generation;
        if !seen.is_new {
            return;
        }
        if seen.me != Some(status.me) && !seen.reads_only {
            self.changes_over(status, seen);
        }
        seen.begins_anew(status);
    }

    /// A member has become another one: it has left a creation, or discards a generation that has ended.
    fn changes_over(&self, status: &Status<'_>, seen: &Seen) {
        let (Some(before), Some(now)) = (seen.generation, status.generation) else {
            return;
        };
        let Some(agreed) = self.find(&before) else {
            return;
        };
        // A creation in which nothing was ever committed is left for another one, in one step where that is known. So is a
        // generation that has lost its quorum, by a member that has nothing of it.
        assert!(
            seen.last == Position::ZERO
                || agreed.merging.had_ended()
                || self.descends(&before, &now)
                || agreed.last() <= Index(1),
            "{} discards {before} for {now}, and nobody has seen that it had ended",
            status.me
        );
    }

    /// A member has made a step: what has changed since the last one. `disk` gives what is durable at each peer, `None`
    /// where nothing is kept.
    pub(super) fn step<'a, S: Recorded>(
        &mut self,
        machine: &GroupMachine<S>,
        seen: &mut Seen,
        disk: impl Fn(&PeerId) -> Option<&'a Image>,
    ) {
        machine.check_invariants();
        let status = machine.status();
        assert!(
            status.term >= seen.term,
            "the term of {} falls from {} to {}",
            status.me,
            seen.term,
            status.term
        );
        if let Some(generation) = status.generation {
            is_in_order(&status);
            seen.goes_on(&status);
            leads_by_the_rules(machine, seen);
            self.keeps_durable_writes(machine, seen);
            let agreed = self.generations.entry(generation);
            let agreed = agreed.or_insert_with(|| Agreed::new(generation));
            agreed.logs(machine, seen);
            let newest = agreed.commits(machine, seen, &self.gone);
            agreed.elections(machine, seen);
            agreed.states(machine, seen, &self.never);
            agreed.keeps_acknowledged(machine, seen);
            agreed.merging.has_seen(status.commands);
            if let Some(newest) = newest
                && status.role == Role::Leader
                && disk(&status.me.peer).is_some()
            {
                self.is_held(&status, seen, newest, disk);
            }
            self.phases(&status, seen);
        }
        seen.takes_note(&status);
    }

    fn phases(&mut self, status: &Status<'_>, seen: &Seen) {
        match status.phase {
            Phase::Sealed(seal) if seen.phase != status.phase => {
                self.agreed(seal.generation()).merging.seal(seal);
                self.somebody_stays(&seal);
            }
            Phase::Sealed(_) => {}
            Phase::Open | Phase::Conflicted(_) => {
                if let Some(generation) = status.generation {
                    self.agreed(generation).merging.goes_on(status.applied);
                }
            }
        }
    }

    /// What a leader is the first to report as committed is on the disks of a majority.
    fn is_held<'a>(
        &self,
        status: &Status<'_>,
        seen: &Seen,
        newest: Position,
        disk: impl Fn(&PeerId) -> Option<&'a Image>,
    ) {
        let agreed = status.generation.and_then(|of| self.find(&of));
        let seal = agreed.and_then(|agreed| agreed.merging.sealed());
        // Those that have acknowledged what lies behind a seal may have gone over since.
        if seal.is_some_and(|seal| newest.index > seal.at.index) {
            return;
        }
        let has_it = |voter: &Member| {
            let image = disk(&voter.peer);
            let hard_state = image.and_then(Image::hard_state);
            // One that has gone over to what was made of this generation without its leader, whose acknowledgement was
            // on its way until now.
            let went_on = hard_state.and_then(|state| state.generation);
            let is_recovered = status
                .generation
                .zip(went_on)
                .is_some_and(|(this, now)| this != now && self.descends(&this, &now));
            let is_same = hard_state.is_some_and(|state| state.incarnation == voter.incarnation);
            // One that was rolled back may have had it when it acknowledged it. A learner that has left, and did not know
            // that it was to vote, votes no more: others whose votes are enough without it have what is committed with it.
            self.has_forgotten(voter)
                || self.left.contains(voter)
                || is_recovered
                || is_same && image.is_some_and(|image| image.has(newest))
        };
        let is_enough = |configuration: &Configuration| configuration.is_quorum(has_it);
        // A change of voters may follow in the step that commits, which was counted among those before.
        assert!(
            [status.configuration, &seen.configuration]
                .into_iter()
                .any(is_enough),
            "{} commits {newest}, which no quorum has on disk",
            status.me
        );
    }

    /// What can only be said once the run is over.
    pub fn close(&self) {
        self.winners_have_writes();
    }
}

/// What a leader does on its own account: it commits by an entry of its term alone, and changes the voters
/// only after one, and only when the change before has committed. What goes wrong otherwise takes
/// several leaders and much luck; that the rule is kept can be seen at once.
fn leads_by_the_rules<S: Recorded>(machine: &GroupMachine<S>, seen: &Seen) {
    let status = machine.status();
    if !seen.led(&status) {
        return;
    }
    let is_of_its_term = |index: Index| {
        let entry = machine.entry(index);
        entry.is_none_or(|entry| entry.term == status.term)
    };
    assert!(
        status.commit == seen.commit || is_of_its_term(status.commit),
        "{} leads term {} and commits {} by counting alone",
        status.me,
        status.term,
        status.commit
    );
    let is_change = |index: &u64| {
        let entry = machine.entry(Index(*index));
        entry.is_some_and(|entry| matches!(entry.payload, Payload::Configuration(_)))
    };
    if (seen.last.index.0 + 1..=status.last.index.0).any(|index| is_change(&index)) {
        assert!(
            is_of_its_term(status.commit),
            "{} changes the voters and has committed nothing in term {}",
            status.me,
            status.term
        );
        let pending = status.commit.0 + 1..=status.last.index.0;
        assert!(
            pending.filter(is_change).count() <= 1,
            "{} changes the voters twice at once",
            status.me
        );
        assert!(
            status.configuration.is_sound(),
            "{} appends {:?}",
            status.me,
            status.configuration
        );
    }
}

impl Agreed {
    /// What is new in the log of a member.
    fn logs<S: Recorded>(&mut self, machine: &GroupMachine<S>, seen: &Seen) {
        let status = machine.status();
        if status.last == seen.last {
            return;
        }
        let first = seen.kept_up_to(machine).next().max(status.first_retained);
        let mut previous = machine.entry(first.previous()).map(|entry| entry.term);
        for index in (first.0..=status.last.index.0).map(Index) {
            if let Some(entry) = machine.entry(index) {
                self.appends(status.me, entry, previous);
                previous = Some(entry.term);
            }
        }
    }

    /// What a member newly reports as committed. Gives the last entry that it is the first to report.
    fn commits<S: Recorded>(
        &mut self,
        machine: &GroupMachine<S>,
        seen: &Seen,
        gone: &Gone,
    ) -> Option<Position> {
        let status = machine.status();
        if status.commit == seen.commit {
            return None;
        }
        let mut newest = None;
        let first = seen.commit.max(status.first_retained.previous()).next();
        for index in (first.0..=status.commit.0).map(Index) {
            let Some(entry) = machine.entry(index) else {
                panic!(
                    "{} has committed {index}, keeps the log from {}, and lacks the entry",
                    status.me, status.first_retained
                );
            };
            if self.commit(status.me, status.term, entry, gone) {
                newest = Some(entry.position());
            }
        }
        newest
    }

    fn elections<S: Recorded>(&mut self, machine: &GroupMachine<S>, seen: &Seen) {
        let status = machine.status();
        if status.role != Role::Leader || seen.led(&status) {
            return;
        }
        self.leads(status.term, status.me, seen.run);
        assert!(
            status.last.term == status.term,
            "{} leads term {} with a log that ends at {}: nothing before it is ever committed by itself",
            status.me,
            status.term,
            status.last
        );
        self.is_complete(status.term, status.me, status.first_retained, |index| {
            machine.entry(index)
        });
    }

    fn states<S: Recorded>(
        &mut self,
        machine: &GroupMachine<S>,
        seen: &mut Seen,
        never: &BTreeSet<Bytes>,
    ) {
        let status = machine.status();
        if status.applied == seen.applied {
            return;
        }
        let effects = machine.state().effects();
        // What a creator has applied before it began is part of what it began with.
        let began_at = self.origin.map_or(Index::ZERO, |origin| origin.at.index);
        let news = effects[seen.effects.min(effects.len())..].iter();
        for effect in news.filter(|effect| effect.index > began_at) {
            assert!(
                !never.contains(&effect.command),
                "{} has {effect:?}, which was given up or refused",
                status.me
            );
            self.effect(status.me, effect);
        }
        seen.effects = effects.len();
        self.applied(status.me, status.applied, machine.state().digest());
    }
}
