//! The steps of the protocol.

use super::state::{Departure, LogPoint, Member, MergingLog, MergingState};
use super::{Merging, MergingAction, MergingRules};
use crate::models::search::Step;

/// A generation to which a member can switch.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct SwitchOption {
    into: u8,
    /// The position in the target's log whose state the member fetches.
    point: u8,
    /// The position of the seal under which the member leaves, or `None` if it follows a recovery.
    seal: Option<u8>,
}

pub(super) type MergingSteps = Vec<Step<MergingState, MergingAction>>;

fn add(steps: &mut MergingSteps, action: MergingAction, next: MergingState, fair: bool) {
    let next = next.canonical();
    steps.push(Step { action, next, fair });
}

impl Merging {
    /// Returns the states after committing an entry, one for each minimal majority. The members in
    /// the set `others` also accept the entry.
    fn commits(
        &self,
        state: &MergingState,
        generation: u8,
        point: LogPoint,
        others: u32,
    ) -> impl Iterator<Item = MergingState> {
        let mut voters = 0u32;
        for (number, member) in state.members.iter().enumerate() {
            if member.generation == generation && member.votes {
                voters |= 1 << number;
            }
        }
        let majority = state.log(generation).majority() as u32;
        let quorums = (1..=voters)
            .filter(move |quorum| quorum & !voters == 0 && quorum.count_ones() == majority);
        let state = *state;
        quorums.map(move |quorum| {
            let mut next = state;
            next.commit(generation, quorum | others, point);
            next
        })
    }

    pub(super) fn command(&self, state: &MergingState, generation: u8, steps: &mut MergingSteps) {
        let newest = state.log(generation).newest();
        if state.left.commands == 0 || newest.sealed.is_some() {
            return;
        }
        let commands = newest.commands + 1;
        let point = LogPoint { commands, ..newest };
        for mut next in self.commits(state, generation, point, 0) {
            next.left.commands -= 1;
            add(steps, MergingAction::Command(generation), next, false);
        }
    }

    /// Adds one step for each generation that wins against this one. The step seals this generation
    /// with the winner as its target.
    pub(super) fn seal(&self, state: &MergingState, generation: u8, steps: &mut MergingSteps) {
        let log = state.log(generation);
        if log.newest().sealed.is_some() {
            return;
        }
        for into in state.generations().filter(|&into| into != generation) {
            let loses_at = |point| state.loses((generation, point), (into, state.log(into).last));
            let is_valid = loses_at(log.last)
                || self.rules == MergingRules::SealValidatedByLeader && (0..log.last).any(loses_at);
            let is_fresh = state.is_open(into);
            if !is_valid || !is_fresh && state.left.stale_entries == 0 {
                continue;
            }
            let sealed = Some(into);
            let point = LogPoint {
                sealed,
                ..log.newest()
            };
            for mut next in self.commits(state, generation, point, 0) {
                next.left.stale_entries -= u8::from(!is_fresh);
                add(
                    steps,
                    MergingAction::Seal { generation, into },
                    next,
                    is_fresh,
                );
            }
        }
    }

    pub(super) fn promote(&self, state: &MergingState, generation: u8, steps: &mut MergingSteps) {
        if state.left.promotions == 0 {
            return;
        }
        let newest = state.log(generation).newest();
        let voters = newest.voters + 1;
        let point = LogPoint { voters, ..newest };
        for (number, member) in state.members.iter().enumerate() {
            if member.generation != generation || member.votes {
                continue;
            }
            for mut next in self.commits(state, generation, point, 1 << number) {
                next.members[number].votes = true;
                next.left.promotions -= 1;
                add(steps, MergingAction::Promote(generation), next, false);
            }
        }
    }

    pub(super) fn establish(&self, state: &MergingState, generation: u8, steps: &mut MergingSteps) {
        let mut point = state.log(generation).newest();
        let has_effect = point.sealed.is_none() || self.rules == MergingRules::EstablishedAfterSeal;
        if state.left.establishments == 0 || point.established || !has_effect {
            return;
        }
        point.established = true;
        for mut next in self.commits(state, generation, point, 0) {
            next.left.establishments -= 1;
            add(steps, MergingAction::Establish(generation), next, false);
        }
    }

    pub(super) fn lose_reopening(
        &self,
        state: &MergingState,
        generation: u8,
        steps: &mut MergingSteps,
    ) {
        let members = || state.members_of(generation);
        let without = members().filter(|member| member.votes && !member.reopens);
        let can_be_lost = without.count() >= state.log(generation).majority();
        if !can_be_lost || !members().any(|member| member.reopens) {
            return;
        }
        let mut next = *state;
        for member in &mut next.members {
            member.reopens &= member.generation != generation;
        }
        add(steps, MergingAction::LoseReopening(generation), next, true);
    }

    pub(super) fn catch_up(&self, state: &MergingState, number: usize, steps: &mut MergingSteps) {
        let member = state.members[number];
        let generation = member.generation;
        let last = state.log(generation).last;
        if !state.has_majority(generation) {
            return;
        }
        let mut next = *state;
        if member.accepted < last {
            next.members[number].enter(generation, last, member.votes);
            add(steps, MergingAction::CatchUp(generation), next, true);
        } else if member.applied < last {
            next.members[number].applied = last;
            add(steps, MergingAction::Apply(generation), next, true);
        }
    }

    /// Adds the step in which a voter accepts `Reopened`. A leader that has applied the seal
    /// accepts the entry first, and the other voters follow.
    pub(super) fn accept_reopening(
        &self,
        state: &MergingState,
        number: usize,
        steps: &mut MergingSteps,
    ) {
        let member = state.members[number];
        let generation = member.generation;
        let log = state.log(generation);
        let Some(target) = log.newest().sealed else {
            return;
        };
        let has_begun = state.members_of(generation).any(|member| member.reopens);
        let can_begin = member.applied == log.last && self.rules != MergingRules::NoReopening;
        if !member.votes
            || member.reopens
            || member.accepted < log.last
            || !(has_begun || can_begin)
        {
            return;
        }
        let is_due = has_begun || !state.is_open(target);
        if !is_due && state.left.stale_entries == 0 {
            return;
        }
        let mut next = *state;
        next.left.stale_entries -= u8::from(!is_due);
        next.members[number].reopens = true;
        let mut quorum = 0u32;
        for (number, member) in next.members.iter().enumerate() {
            if member.generation == generation && member.reopens {
                quorum |= 1 << number;
            }
        }
        if quorum.count_ones() as usize >= log.majority() {
            let sealed = None;
            let point = LogPoint {
                sealed,
                ..log.newest()
            };
            next.commit(generation, quorum, point);
        }
        add(
            steps,
            MergingAction::AcceptReopening(generation),
            next,
            is_due,
        );
    }

    pub(super) fn leave(&self, state: &MergingState, number: usize, steps: &mut MergingSteps) {
        let member = state.members[number];
        let generation = member.generation;
        for SwitchOption { into, point, seal } in self.switch_options(state, &member) {
            let mut next = *state;
            let left = &mut next.members[number];
            let Some(seal) = seal else {
                left.enter(into, point, false);
                add(
                    steps,
                    MergingAction::Follow { generation, into },
                    next,
                    true,
                );
                continue;
            };
            let departure = &mut left.departures[generation as usize];
            let voted = departure.voted || member.votes;
            *departure = Departure { seal, voted };
            left.enter(into, point, false);
            add(
                steps,
                MergingAction::Switch { generation, into },
                next,
                true,
            );
        }
    }

    pub(super) fn switch_options(
        &self,
        state: &MergingState,
        member: &Member,
    ) -> Vec<SwitchOption> {
        let generation = member.generation;
        let mut options = Vec::new();
        for seal in self.seals_known_to(state, member) {
            let named = state.log(generation).at(seal).sealed;
            for other in state.live_members() {
                let into = other.generation;
                let mut point = other.applied;
                if into == generation || state.log(into).at(point).sealed.is_some() {
                    continue;
                }
                let wins = state.loses((generation, seal), (into, point));
                let may_take = match self.rules {
                    MergingRules::LeavesWithoutState | MergingRules::LeavesWithAnyState => {
                        Some(into) == named
                    }
                    MergingRules::NamedTargetOnly => Some(into) == named && wins,
                    _ => wins,
                };
                if self.rules == MergingRules::LeavesWithoutState {
                    point = 0;
                }
                let seal = Some(seal);
                if may_take {
                    options.push(SwitchOption { into, point, seal });
                }
            }
        }
        if !state.has_majority(generation) {
            for other in state.live_members() {
                let into = other.generation;
                let point = other.applied;
                let log = state.log(into);
                if log.recovered_from == Some(generation) && log.at(point).sealed.is_none() {
                    options.push(SwitchOption {
                        into,
                        point,
                        seal: None,
                    });
                }
            }
        }
        options.dedup();
        options
    }

    /// Returns the positions of the seals under which `member` may leave. The member has applied
    /// these seals, or has learned of them from members that left under them.
    fn seals_known_to(&self, state: &MergingState, member: &Member) -> Vec<u8> {
        let id = member.generation as usize;
        let log = &state.logs[id];
        let mut seals = Vec::new();
        if log.at(member.applied).sealed.is_some() {
            seals.push(member.applied);
        }
        if self.rules != MergingRules::SealNotAnnounced {
            let announced = state.live_members().map(|other| other.departures[id].seal);
            seals.extend(announced.filter(|&seal| seal > member.applied));
        }
        seals.retain(|&seal| {
            let reopened = |point| log.at(point).sealed.is_none();
            let is_last = !member.reopens && !(seal..=member.accepted).any(reopened);
            // Voters that left under the seal cannot have accepted a later `Reopened`. The member
            // knows from its own log which voters that entry requires.
            let has_left = |other: &&Member| {
                let departure = other.departures[id];
                departure.voted && departure.seal <= seal
            };
            let known = log.at(member.accepted);
            let departed = state.live_members().filter(has_left).count();
            let may_be_committed = known.voters as usize >= known.majority() + departed;
            match self.rules {
                MergingRules::LeavesAfterReopening => true,
                MergingRules::StaysAfterReopening => is_last,
                _ => is_last || !may_be_committed,
            }
        });
        seals
    }

    /// Adds the steps in which the member fails, or an operator recovers a new generation from its
    /// state.
    pub(super) fn fail(&self, state: &MergingState, number: usize, steps: &mut MergingSteps) {
        let member = state.members[number];
        let generation = member.generation;
        if state.left.deaths > 0 {
            let mut next = *state;
            next.left.deaths -= 1;
            next.members[number] = Member::DEAD;
            add(steps, MergingAction::Die(generation), next, false);
        }
        if state.left.recoveries == 0 || state.has_majority(generation) {
            return;
        }
        let Some(free) = state.logs.iter().position(|log| log.last == 0) else {
            return;
        };
        let mut next = *state;
        next.left.recoveries -= 1;
        let applied = state.log(generation).at(member.applied);
        let first = LogPoint {
            voters: 1,
            commands: 0,
            sealed: None,
            ..applied
        };
        next.logs[free] = MergingLog::new(first, Some(generation));
        next.logs[free].inherited = applied.commands;
        next.members[number].enter(free as u8, 1, true);
        add(steps, MergingAction::Recover(generation), next, false);
    }
}
