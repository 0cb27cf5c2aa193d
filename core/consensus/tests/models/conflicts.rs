//! Conflicts between generations that retain their writes, and how operators resolve them. These
//! are durable generations, and by default in-memory ones.
//!
//! This model treats each generation as one replicated state. The `merging` model covers how its
//! members switch. A leader can act on any summary that another generation has ever reported, so
//! messages may be delayed without limit. Operators can resolve a conflict in favor of either
//! generation at any time, also concurrently.
//!
//! The search checks three properties:
//!
//! - Members discard their writes only if the new generation has those writes, or if an operator
//!   has discarded the members' generation.
//! - If a generation that has writes loses a conflict, it accepts no commands until an operator
//!   decides to keep it.
//! - Two generations never both wait for an operator, each as the loser against the other.
//!
//! Fair steps must lead to one open generation, or to a conflict that is reported.

use std::cmp::Reverse;

use crate::models::search::{Model, Report, Step, search};

#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
struct Summary {
    id: usize,
    /// The set of writes, one bit each.
    writes: u8,
    epoch: u8,
    is_established: bool,
    overrules: Option<usize>,
}

impl Summary {
    const fn includes(self, other: Self) -> bool {
        other.writes & !self.writes == 0
    }

    /// Returns `None` if this generation wins. Otherwise, returns whether an operator must resolve
    /// the conflict.
    fn loses_to(self, other: Self) -> Option<bool> {
        let rank = |it: Self| (it.epoch, it.is_established, Reverse(it.id));
        let is_outranked = rank(self) < rank(other);
        if is_outranked && other.overrules == Some(self.id) {
            return Some(false);
        }
        if !is_outranked && self.overrules == Some(other.id) {
            return None;
        }
        match (other.includes(self), self.includes(other)) {
            (true, false) => Some(false),
            (false, true) => None,
            (is_included, _) => is_outranked.then_some(!is_included),
        }
    }
}

#[derive(Clone, Debug, Default, Hash)]
struct Generation {
    summary: Summary,
    /// Every summary that the generation has had while it was open.
    reported: Vec<Summary>,
    is_sealed: bool,
    /// The winner of a conflict that needs an operator, and its epoch.
    winner: Option<(usize, u8)>,
    has_switched: bool,
    /// For the checks: the generation has writes and has lost a conflict, and no operator has
    /// decided to keep it since.
    must_stay_closed: bool,
    /// For the checks: an operator has discarded the generation.
    is_discarded: bool,
}

impl Generation {
    const fn is_open(&self) -> bool {
        !self.is_sealed && self.winner.is_none() && !self.has_switched
    }
}

#[derive(Clone, Debug, Hash)]
struct ConflictState {
    generations: Vec<Generation>,
    writes_left: u8,
    resolves_left: u8,
    has_lost_writes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ConflictRules {
    All,
    /// A seal is evaluated with the writes that the leader had when it compared the summaries.
    SealNotRevalidated,
    /// Members switch to any open generation that would win against their own.
    SwitchesWithoutCheck,
    /// Lifting a seal also ends the conflict.
    ConflictEndsWithReopening,
    /// An in-memory leader appends the entry that discards writes if it has not applied one that
    /// the winner lacks, regardless of the commands in flight.
    WritesInFlightDiscarded,
}

struct Conflicts {
    /// The initial writes and epoch of each generation.
    start: &'static [(u8, u8)],
    rules: ConflictRules,
}

type ConflictSteps = Vec<Step<ConflictState, String>>;

impl Conflicts {
    /// Adds the steps of generation `id` that involve no other generation.
    fn local_steps(
        &self,
        state: &ConflictState,
        id: usize,
        add: &mut impl FnMut(&str, bool, ConflictState),
    ) {
        let ours = &state.generations[id];
        if ours.is_open() && state.writes_left > 0 {
            let mut next = state.clone();
            next.generations[id].summary.writes |= 16 << state.writes_left;
            next.writes_left -= 1;
            add("writes", false, next);
        }
        if ours.is_open() && id == 1 && !ours.summary.is_established {
            let mut next = state.clone();
            next.generations[id].summary.is_established = true;
            add("is established", false, next);
        }
        if ours.is_sealed {
            let mut next = state.clone();
            next.generations[id].is_sealed = false;
            if self.rules == ConflictRules::ConflictEndsWithReopening {
                next.generations[id].winner = None;
            }
            add("lifts its seal", true, next);
        }
        let Some((winner, epoch)) = ours.winner.filter(|_| state.resolves_left > 0) else {
            return;
        };
        for (keep, discard) in [(id, winner), (winner, id)] {
            let mut next = state.clone();
            next.resolves_left -= 1;
            next.generations[discard].is_discarded = true;
            let chosen = &mut next.generations[keep];
            if !chosen.is_sealed && !chosen.has_switched {
                let epoch = chosen.winner.map_or(epoch, |it| it.1.max(epoch));
                chosen.summary.epoch = chosen.summary.epoch.max(epoch) + 1;
                chosen.summary.overrules = Some(discard);
                chosen.winner = None;
                chosen.must_stay_closed = false;
                add(&format!("is resolved in favor of {keep}"), false, next);
            }
        }
    }

    /// Returns the state after generation `id` has applied a `Sealed` entry for `target`.
    fn seal(&self, state: &ConflictState, id: usize, target: Summary) -> Option<ConflictState> {
        let mut next = state.clone();
        let ours = &mut next.generations[id];
        let mut decision = ours.summary.loses_to(target);
        if self.rules == ConflictRules::SealNotRevalidated {
            decision = ours.reported.iter().find_map(|it| it.loses_to(target));
        }
        let needs_operator = decision.filter(|_| !ours.is_sealed)?;
        let was_included = ours.reported.iter().any(|it| target.includes(*it));
        if self.rules == ConflictRules::WritesInFlightDiscarded && was_included && ours.is_open() {
            ours.has_switched = true;
            next.has_lost_writes |= !target.includes(ours.summary) && !ours.is_discarded;
            return Some(next);
        }
        if needs_operator && ours.winner.is_some_and(|it| it.1 >= target.epoch) {
            return None;
        }
        if !target.includes(ours.summary) {
            let epoch = ours.winner.map_or(0, |it| it.1).max(target.epoch);
            ours.winner = Some((target.id, epoch));
            ours.must_stay_closed = true;
        }
        ours.is_sealed = !needs_operator;
        Some(next)
    }

    /// Returns the state after the members of generation `id` have switched to `target`.
    fn switch(&self, state: &ConflictState, id: usize, target: Summary) -> Option<ConflictState> {
        let mut next = state.clone();
        let ours = &mut next.generations[id];
        let needs_operator = ours.summary.loses_to(target).filter(|_| ours.is_sealed)?;
        if needs_operator && self.rules != ConflictRules::SwitchesWithoutCheck {
            return None;
        }
        ours.has_switched = true;
        next.has_lost_writes |= !target.includes(ours.summary) && !ours.is_discarded;
        Some(next)
    }
}

impl Model for Conflicts {
    type State = ConflictState;
    type Action = String;

    fn starts(&self) -> Vec<ConflictState> {
        let generation = |(id, &(writes, epoch)): (usize, &(u8, u8))| {
            let summary = Summary {
                id,
                writes,
                epoch,
                ..Summary::default()
            };
            Generation {
                summary,
                reported: vec![summary],
                ..Generation::default()
            }
        };
        vec![ConflictState {
            generations: self.start.iter().enumerate().map(generation).collect(),
            writes_left: 2,
            resolves_left: 2,
            has_lost_writes: false,
        }]
    }

    fn steps(&self, state: &ConflictState, steps: &mut ConflictSteps) {
        let remaining = || state.generations.iter().filter(|it| !it.has_switched);
        for id in remaining().map(|it| it.summary.id) {
            let mut add = |action: &str, fair: bool, mut next: ConflictState| {
                for it in next.generations.iter_mut().filter(|it| it.is_open()) {
                    if !it.reported.contains(&it.summary) {
                        it.reported.push(it.summary);
                    }
                }
                let action = format!("{id} {action}");
                steps.push(Step { action, next, fair });
            };
            self.local_steps(state, id, &mut add);
            for other in state.generations.iter().filter(|it| it.summary.id != id) {
                for &target in &other.reported {
                    let is_current = other.is_open() && target == other.summary;
                    if let Some(next) = self.seal(state, id, target) {
                        add(&format!("yields to {target:?}"), is_current, next);
                    }
                    if let Some(next) = self.switch(state, id, target).filter(|_| is_current) {
                        add(&format!("switches to {target:?}"), true, next);
                    }
                }
            }
        }
    }

    fn broken_by(&self, state: &ConflictState) -> Option<&'static str> {
        let all = &state.generations;
        let waits_for = |it: &Generation| it.winner.filter(|_| !it.has_switched).map(|it| it.0);
        let is_mutual = |it: &Generation| {
            waits_for(it).is_some_and(|other| waits_for(&all[other]) == Some(it.summary.id))
        };
        if state.has_lost_writes {
            return Some(NOTHING_IS_LOST);
        }
        if all.iter().any(|it| it.must_stay_closed && it.is_open()) {
            return Some(LOSER_STAYS_CLOSED);
        }
        all.iter().any(is_mutual).then_some(NOT_MUTUAL)
    }

    fn is_goal(&self, state: &ConflictState) -> bool {
        let remaining = || state.generations.iter().filter(|it| !it.has_switched);
        let is_reported = remaining().any(|it| it.winner.is_some());
        let open = remaining().filter(|it| it.is_open()).count();
        remaining().all(|it| !it.is_sealed) && (open == 1 || open == 0 && is_reported)
    }
}

const NOTHING_IS_LOST: &str = "only an operator discards writes";
const LOSER_STAYS_CLOSED: &str = "a loser with writes stays closed";
const NOT_MUTUAL: &str = "two generations never wait for each other";

fn check(start: &'static [(u8, u8)], rules: ConflictRules) -> Report {
    let report = search(&Conflicts { start, rules }, 1_000_000);
    println!("{start:?}, {rules:?}: {report}");
    report
}

#[test]
fn only_operators_discard_durable_writes() {
    // The cases are two independently created generations, a generation and the one recovered from
    // it, and three independently created generations.
    for start in [
        &[(0, 0), (0, 0)][..],
        &[(1, 0), (1, 1)],
        &[(0, 0), (1, 0), (2, 0)],
    ] {
        check(start, ConflictRules::All).assert_sound();
    }
}

#[test]
fn each_rule_is_needed() {
    for (start, rules, expected) in [
        (
            &[(0, 0), (1, 0)][..],
            ConflictRules::SealNotRevalidated,
            NOT_MUTUAL,
        ),
        (
            &[(2, 0), (1, 0), (1, 1)],
            ConflictRules::SwitchesWithoutCheck,
            NOTHING_IS_LOST,
        ),
        (
            &[(1, 0), (2, 0)],
            ConflictRules::ConflictEndsWithReopening,
            LOSER_STAYS_CLOSED,
        ),
        (
            &[(1, 0), (0, 0)],
            ConflictRules::WritesInFlightDiscarded,
            NOTHING_IS_LOST,
        ),
    ] {
        let broken = check(start, rules).broken.map(|it| it.rule);
        assert_eq!(broken, Some(expected));
    }
}
