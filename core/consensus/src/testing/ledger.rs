//! The history of all generations of a run, and the invariants between a member's steps.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use smalti_base::Machine as _;
use smalti_base::id::PeerId;

use super::Majorities;
use super::agreed::{Departures, GenerationHistory, RecoveryOrigin};
use super::image::Image;
use super::record::Recorded;
use super::seen::{LastStatus, check_index_order};
use crate::driver::{Recovery, Role, Status};
use crate::entries::{Configuration, GenerationPhase, Payload};
use crate::group::GroupMachine;
use crate::ids::{Generation, Index, Member, Position};

/// Optional properties that the ledger checks in addition to the safety rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LedgerOptions {
    /// Whether members with the same state must produce identical snapshots.
    pub is_canonical: bool,
}

/// The history of all generations of a run, including the results that applications received.
///
/// # Panics
/// Every method that records an observation panics if it detects a safety violation. The message
/// names the rule.
#[derive(Debug, Default)]
pub struct Ledger {
    pub(super) expected: LedgerOptions,
    pub(super) generations: BTreeMap<Generation, GenerationHistory>,
    /// Commands that were reported as cancelled or rejected, and must never be applied.
    pub(super) never_applied: BTreeSet<Bytes>,
    /// Whether an operator has requested a recovery.
    pub(super) is_recovery_requested: bool,
    /// Whether the settings or the version of any member let an in-memory loser discard writes.
    pub(super) may_discard_writes: bool,
    departures: Departures,
    /// Members that have left.
    left: BTreeSet<Member>,
}

impl Ledger {
    /// Creates an empty ledger.
    #[must_use]
    pub fn new(expected: LedgerOptions) -> Self {
        Self {
            expected,
            ..Self::default()
        }
    }

    // ---- Generations ----

    /// Returns the history of every observed generation.
    pub fn generations(&self) -> impl Iterator<Item = &GenerationHistory> {
        self.generations.values()
    }

    /// Returns the history of a generation, if the generation was observed.
    #[must_use]
    pub fn find(&self, generation: &Generation) -> Option<&GenerationHistory> {
        self.generations.get(generation)
    }

    pub(super) fn agreed(&mut self, generation: Generation) -> &mut GenerationHistory {
        let agreed = self.generations.entry(generation);
        agreed.or_insert_with(|| GenerationHistory::new(generation))
    }

    /// Records the origin of a recovered generation to which a member has switched.
    pub(super) fn recovered(&mut self, recovery: &Recovery) {
        let parent = recovery.parent.generation;
        let origin = &mut self.agreed(recovery.generation).origin;
        origin.get_or_insert(RecoveryOrigin {
            parent,
            at: recovery.at,
        });
        self.inherit_resolutions(recovery);
    }

    /// Records the proof that a generation can never have a leader again.
    pub fn mark_ended(&mut self, generation: Generation) {
        self.agreed(generation).is_over = true;
    }

    /// Returns whether `of` was recovered from `from`, directly or indirectly.
    #[must_use]
    pub fn descends(&self, from: &Generation, of: &Generation) -> bool {
        let origin = |of: &Generation| self.find(of)?.origin;
        let mut at = *of;
        // The loop ends, because each generation is created once, from an older generation.
        while let Some(RecoveryOrigin { parent, .. }) = origin(&at) {
            at = parent;
            if at == *from {
                return true;
            }
        }
        false
    }

    // ---- Members ----

    /// Records that a peer was asked to leave.
    pub(super) fn record_leaving(&mut self, peer: PeerId) {
        self.departures.leaving.insert(peer);
    }

    /// Records that an operator has removed a peer.
    pub(super) fn record_removal(&mut self, peer: PeerId) {
        self.departures.removed.insert(peer);
    }

    /// Returns whether a peer was asked to leave.
    #[must_use]
    pub fn is_leaving(&self, peer: &PeerId) -> bool {
        self.departures.leaving.contains(peer)
    }

    /// Records that a member has left.
    pub(super) fn record_left(&mut self, member: Member) {
        self.left.insert(member);
    }

    /// Records that a member's disk was rolled back, so that the member has lost its promises.
    pub(super) fn record_rollback(&mut self, member: Member) {
        self.departures.rolled_back.insert(member);
    }

    /// Returns whether a member's disk was ever rolled back.
    #[must_use]
    pub fn was_rolled_back(&self, member: &Member) -> bool {
        self.departures.rolled_back.contains(member)
    }

    // ---- Steps ----

    /// Detects whether a member has changed its incarnation or generation in a step. Call this
    /// before [`step`](Self::step).
    pub(super) fn begin_step(&mut self, status: &Status<'_>, seen: &mut LastStatus) {
        // A member without space for a snapshot may request its own removal.
        if status.oversized_download.is_some() {
            self.record_removal(status.me.peer);
        }
        seen.is_new = seen.me != Some(status.me) || seen.generation != status.generation;
        if !seen.is_new {
            return;
        }
        if seen.me != Some(status.me) {
            self.check_generation_switch(status, seen);
        }
        seen.reset(status);
    }

    /// Checks that a member with a new incarnation was allowed to leave its previous generation.
    fn check_generation_switch(&self, status: &Status<'_>, seen: &LastStatus) {
        let (Some(before), Some(now)) = (seen.generation, status.generation) else {
            return;
        };
        let Some(agreed) = self.find(&before) else {
            return;
        };
        if before == now {
            let voters = agreed.configuration().zip(seen.me);
            assert!(
                voters.is_none_or(|(voters, me)| !voters.is_voter(&me))
                    || seen.last == Position::ZERO,
                "{} erases its log before its removal has committed",
                status.me
            );
            return;
        }
        // Three cases need neither a seal nor a recovery. A member can leave a generation that
        // never committed anything, and can join another one in the same step. A member with an
        // empty log can leave a generation that has lost its quorum. A member can discard a stale
        // copy, which the harness checks.
        assert!(
            seen.last == Position::ZERO
                || seen.created_again == Some(now)
                || agreed.merging.was_sealed()
                || self.descends(&before, &now)
                || agreed.last() <= Index(1),
            "{} discards {before} for {now}, but no seal was observed",
            status.me
        );
    }

    /// Checks the changes since a member's previous step. `disk` returns the durable state of a
    /// peer, or `None` if the peer uses volatile storage.
    pub(super) fn step<'a>(
        &mut self,
        machine: &GroupMachine,
        state: Option<&dyn Recorded>,
        seen: &mut LastStatus,
        disk: impl Fn(&PeerId) -> Option<&'a Image>,
    ) {
        machine.check_invariants();
        let status = machine.status();
        assert!(
            status.term >= seen.term,
            "the term of {} decreases from {} to {}",
            status.me,
            seen.term,
            status.term
        );
        if let Some(generation) = status.generation {
            check_index_order(&status);
            seen.check_monotonic(&status);
            check_leader_rules(machine, seen, self.find(&generation));
            if let Some(state) = state {
                self.check_retained_writes(machine, state, seen);
            }
            let agreed = self.generations.entry(generation);
            let agreed = agreed.or_insert_with(|| GenerationHistory::new(generation));
            agreed.check_log(machine, seen);
            let newest = agreed.check_commits(machine, seen, &self.departures);
            agreed.check_election(machine, seen);
            if let Some(state) = state {
                agreed.check_state(machine, state, seen, &self.never_applied);
                agreed.check_acknowledged(machine, state, seen);
            } else {
                assert_eq!(
                    status.applied, seen.applied,
                    "a state changes while it is replaced"
                );
            }
            agreed.merging.record_command_count(status.commands);
            if let Some(newest) = newest
                && status.role == Role::Leader
                && disk(&status.me.peer).is_some()
            {
                self.check_durable_on_quorum(machine, seen, newest, disk);
            }
            self.record_phase(&status, seen);
        }
        seen.update(&status);
    }

    fn record_phase(&mut self, status: &Status<'_>, seen: &LastStatus) {
        match status.phase {
            GenerationPhase::Sealed(seal) if seen.phase != status.phase => {
                self.agreed(seal.generation()).merging.seal(seal);
                self.check_no_seal_cycle(&seal);
            }
            GenerationPhase::Sealed(_) => {}
            GenerationPhase::Open | GenerationPhase::Conflicted(_) => {
                if let Some(generation) = status.generation {
                    self.agreed(generation).merging.record_open(status.applied);
                }
            }
        }
    }

    /// Checks that an entry is durable on a quorum when the leader first reports it as committed,
    /// and that commands have the copies that `min_voters` promises.
    fn check_durable_on_quorum<'a>(
        &self,
        machine: &GroupMachine,
        seen: &LastStatus,
        newest: Position,
        disk: impl Fn(&PeerId) -> Option<&'a Image>,
    ) {
        let status = machine.status();
        let agreed = status.generation.and_then(|of| self.find(&of));
        let seal = agreed.and_then(|agreed| agreed.merging.sealed());
        // Voters that acknowledged entries after a seal may have switched generation since.
        if seal.is_some_and(|seal| newest.index > seal.at.index) {
            return;
        }
        let has_it = |voter: &Member| {
            let image = disk(&voter.peer);
            let hard_state = image.and_then(Image::hard_state);
            // Count a voter that has switched to a recovered generation in which this leader did
            // not participate. The voter may have switched while its acknowledgement was in flight.
            let stored_generation = hard_state.and_then(|state| state.generation);
            let is_recovered = status
                .generation
                .zip(stored_generation)
                .is_some_and(|(this, now)| this != now && self.descends(&this, &now));
            let is_same = hard_state.is_some_and(|state| state.incarnation == voter.incarnation);
            // Count a voter whose disk was rolled back, because it may have had the entry when it
            // sent its acknowledgement. Also count a voter that has left, which happens if a
            // learner leaves without knowing of its promotion. That member never votes again, so
            // every later quorum includes another voter that has the entry.
            self.was_rolled_back(voter)
                || self.left.contains(voter)
                || is_recovered
                || is_same && image.is_some_and(|image| image.has(newest))
        };
        let is_enough =
            |configuration: &Configuration| Majorities::of(configuration, has_it).is_quorum();
        // Accept a quorum of the previous configuration too. The step may have committed the entry
        // first and appended a new configuration afterwards.
        assert!(
            [status.configuration, &seen.configuration]
                .into_iter()
                .any(is_enough),
            "{} commits {newest}, which no quorum has on disk",
            status.me
        );
        let payload = machine.entry(newest.index).map(|entry| &entry.payload);
        if matches!(payload, Some(Payload::Commands(batch)) if batch.commands.need_min_voters()) {
            let voters = status
                .configuration
                .voters
                .union(&seen.configuration.voters);
            let copies = voters.filter(|voter| has_it(voter)).count();
            assert!(
                copies > machine.config().min_voters as usize / 2,
                "{} commits the commands at {newest} with only {copies} copies",
                status.me
            );
        }
    }

    /// Runs the checks that require the complete run.
    pub fn close(&self) {
        self.check_winners_have_writes();
    }
}

/// Checks the rules that a leader must follow locally.
///
/// A leader advances the commit index only to an entry of its current term. It changes the voters
/// only after it has committed such an entry, and only after the previous change has committed. A
/// violation causes harm only in rare schedules with several leaders, but this check detects it
/// immediately.
fn check_leader_rules(
    machine: &GroupMachine,
    seen: &LastStatus,
    agreed: Option<&GenerationHistory>,
) {
    let status = machine.status();
    if status.role != Role::Leader {
        return;
    }
    let is_of_its_term = |index: Index| {
        let entry = machine.entry(index);
        entry.is_none_or(|entry| entry.term == status.term)
    };
    // A member that has left can report a seal that was committed before this step.
    let is_committed_seal = agreed.is_some_and(|it| it.merging.has_seal_at(status.commit));
    // A new leader may have advanced its commit index as a follower earlier in the step.
    let has_counted = seen.is_still_leader(&status) && status.commit != seen.commit;
    assert!(
        !has_counted || is_of_its_term(status.commit) || is_committed_seal,
        "{} leads term {} and commits {}, an entry of an earlier term, by counting replicas",
        status.me,
        status.term,
        status.commit
    );
    let is_change = |index: &u64| {
        let entry = machine.entry(Index(*index));
        entry.is_some_and(|entry| matches!(entry.payload, Payload::Configuration(_)))
    };
    let mut appended = seen.last.index.0 + 1..=status.last.index.0;
    if appended.any(|index| is_change(&index) && is_of_its_term(Index(index))) {
        assert!(
            is_of_its_term(status.commit),
            "{} changes the voters before committing an entry in term {}",
            status.me,
            status.term
        );
        let pending = status.commit.0 + 1..=status.last.index.0;
        assert!(
            pending.filter(is_change).count() <= 1,
            "{} has two uncommitted configuration changes",
            status.me
        );
        assert!(
            status.configuration.is_valid(),
            "{} appends an invalid configuration: {:?}",
            status.me,
            status.configuration
        );
    }
}

impl GenerationHistory {
    /// Records the new entries in a member's log.
    fn check_log(&mut self, machine: &GroupMachine, seen: &LastStatus) {
        let status = machine.status();
        if status.last == seen.last {
            return;
        }
        let first = seen
            .unchanged_up_to(machine)
            .next()
            .max(status.first_retained);
        let mut previous = machine.entry(first.previous()).map(|entry| entry.term);
        for index in (first.0..=status.last.index.0).map(Index) {
            if let Some(entry) = machine.entry(index) {
                self.record_append(status.me, entry, previous);
                previous = Some(entry.term);
            }
        }
    }

    /// Records the entries that a member newly reports as committed. Returns the last entry that no
    /// member had reported before.
    fn check_commits(
        &mut self,
        machine: &GroupMachine,
        seen: &LastStatus,
        departures: &Departures,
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
                    "{} has committed {index} and retains the log from {}, but lacks the entry",
                    status.me, status.first_retained
                );
            };
            if self.commit(status.me, status.term, entry, departures) {
                newest = Some(entry.position());
            }
        }
        newest
    }

    fn check_election(&mut self, machine: &GroupMachine, seen: &LastStatus) {
        let status = machine.status();
        if status.role != Role::Leader || seen.is_still_leader(&status) {
            return;
        }
        self.record_leader(status.term, status.me, seen.run);
        assert!(
            status.last.term == status.term,
            "{} leads term {}, but its log ends at {}, so earlier entries may never commit",
            status.me,
            status.term,
            status.last
        );
        self.check_leader_completeness(status.term, status.me, status.first_retained, |index| {
            machine.entry(index)
        });
    }

    fn check_state(
        &mut self,
        machine: &GroupMachine,
        state: &dyn Recorded,
        seen: &mut LastStatus,
        never_applied: &BTreeSet<Bytes>,
    ) {
        let status = machine.status();
        if status.applied == seen.applied {
            return;
        }
        let effects = state.effects();
        // Commands that the creator applied before the recovery are part of the inherited state.
        let began_at = self.origin.map_or(Index::ZERO, |origin| origin.at.index);
        let new_effects = effects[seen.effects.min(effects.len())..].iter();
        for effect in new_effects.filter(|effect| effect.index > began_at) {
            assert!(
                !never_applied.contains(&effect.command),
                "{} has {effect:?}, which was cancelled or rejected",
                status.me
            );
            self.effect(status.me, effect);
        }
        seen.effects = effects.len();
        self.record_applied(status.me, status.applied, state.digest());
    }
}
