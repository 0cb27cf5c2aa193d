//! A breadth-first search of all reachable states of a model.
//!
//! The search finds the shortest trace to a state that violates a rule. It also finds *stuck*
//! states, from which no sequence of fair steps leads to a goal. A fair step eventually happens if
//! nothing else fails, such as the delivery of a message. A crash is not fair.
//!
//! States are identified by 64-bit fingerprints. The probability of any collision among a million
//! states is 3 in 10^8.

use std::collections::VecDeque;
use std::fmt::{self, Debug, Display};
use std::hash::{Hash, Hasher};

/// A protocol, reduced to states and the steps between them.
pub(crate) trait Model {
    type State: Clone + Debug + Hash;
    type Action: Debug;

    /// Returns the initial states.
    fn starts(&self) -> Vec<Self::State>;

    /// Adds all steps that are possible in `state`, always in the same order.
    fn steps(&self, state: &Self::State, steps: &mut Vec<Step<Self::State, Self::Action>>);

    /// Returns the rule that `state` violates, if any.
    fn broken_by(&self, state: &Self::State) -> Option<&'static str>;

    /// Returns whether a run may end in `state`.
    fn is_goal(&self, state: &Self::State) -> bool;
}

/// A step from one state to the next.
pub(crate) struct Step<S, A> {
    pub(crate) action: A,
    pub(crate) next: S,
    /// Whether the step eventually happens if nothing else fails.
    pub(crate) fair: bool,
}

/// The result of a search.
pub(crate) struct Report {
    pub(crate) states: usize,
    pub(crate) steps: usize,
    /// The length of the shortest path to the last state that was found.
    pub(crate) depth: u32,
    /// Whether the search visited all states, without finding a violation or reaching its limit.
    pub(crate) complete: bool,
    pub(crate) goals: usize,
    pub(crate) broken: Option<Violation>,
    /// The number of stuck states. Unexpanded states count as goals.
    pub(crate) stuck: usize,
    /// The shortest trace to a stuck state.
    pub(crate) stuck_trace: Option<String>,
}

/// A violated rule.
pub(crate) struct Violation {
    pub(crate) rule: &'static str,
    /// The shortest trace to the violation.
    pub(crate) trace: String,
}

impl Report {
    /// Panics unless the search was complete and found neither a violation nor a stuck state.
    #[track_caller]
    pub(crate) fn assert_sound(&self) {
        assert!(
            self.complete && self.broken.is_none() && self.stuck == 0,
            "{self}"
        );
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent = if self.complete {
            "complete"
        } else {
            "not complete"
        };
        write!(
            f,
            "{} states, {} steps, depth {}, {extent}; {} goals, {} stuck",
            self.states, self.steps, self.depth, self.goals, self.stuck
        )?;
        if let Some(Violation { rule, trace }) = &self.broken {
            write!(f, "\nbroken: {rule}\n{trace}")?;
        }
        if let Some(trace) = &self.stuck_trace {
            write!(f, "\nstuck:\n{trace}")?;
        }
        Ok(())
    }
}

/// Explores up to `states_max` reachable states of `model`, and stops at the first violation.
pub(crate) fn search<M: Model>(model: &M, states_max: usize) -> Report {
    let mut search = Search::new(model);
    let mut steps = Vec::new();
    let mut steps_seen = 0;
    let mut expanded = 0;
    while search.broken.is_none()
        && search.found.len() <= states_max
        && let Some(state) = search.frontier.pop_front()
    {
        model.steps(&state, &mut steps);
        steps_seen += steps.len();
        for (number, step) in steps.drain(..).enumerate() {
            search.take(expanded, number, step);
        }
        expanded += 1;
    }
    let reaches_goal = search.reaches_goal(expanded);
    let stuck = reaches_goal.iter().position(|reaches| !reaches);
    Report {
        states: search.found.len(),
        steps: steps_seen,
        depth: search.found.last().map_or(0, |found| found.depth),
        complete: search.broken.is_none() && search.frontier.is_empty(),
        goals: search.found.iter().filter(|found| found.is_goal).count(),
        stuck: reaches_goal.iter().filter(|reaches| !**reaches).count(),
        stuck_trace: stuck.map(|state| search.trace(state)),
        broken: search.broken.map(|(rule, state)| Violation {
            rule,
            trace: search.trace(state),
        }),
    }
}

struct Search<'a, M: Model> {
    model: &'a M,
    known: Fingerprints,
    /// All discovered states, indexed by number.
    found: Vec<DiscoveredState>,
    /// The states that have not been expanded yet.
    frontier: VecDeque<M::State>,
    /// Fair steps, as (to, from).
    fair: Vec<(u32, u32)>,
    /// The first violated rule, and the state that violates it.
    broken: Option<(&'static str, usize)>,
}

struct DiscoveredState {
    origin: Origin,
    depth: u32,
    is_goal: bool,
}

/// The way in which a state was first reached.
#[derive(Clone, Copy)]
enum Origin {
    /// The initial state with this number.
    Start(usize),
    /// The step with this number from the state `from`.
    Step { from: usize, number: usize },
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M) -> Self {
        let mut search = Self {
            model,
            known: Fingerprints::new(),
            found: Vec::new(),
            frontier: VecDeque::new(),
            fair: Vec::new(),
            broken: None,
        };
        for (number, state) in model.starts().into_iter().enumerate() {
            search.add(state, Origin::Start(number), 0);
        }
        search
    }

    /// Returns the number of `state`.
    fn add(&mut self, state: M::State, origin: Origin, depth: u32) -> usize {
        let new = self.found.len();
        let number = self.known.number_of(fingerprint(&state), new);
        if number == new {
            if self.broken.is_none() {
                self.broken = self.model.broken_by(&state).map(|rule| (rule, new));
            }
            let is_goal = self.model.is_goal(&state);
            self.found.push(DiscoveredState {
                origin,
                depth,
                is_goal,
            });
            self.frontier.push_back(state);
        }
        number
    }

    fn take(&mut self, from: usize, number: usize, step: Step<M::State, M::Action>) {
        let depth = self.found[from].depth + 1;
        let to = self.add(step.next, Origin::Step { from, number }, depth);
        if step.fair && to != from {
            self.fair.push((index(to), index(from)));
        }
    }

    /// Returns for each state whether fair steps lead to a goal or to an unexpanded state.
    fn reaches_goal(&mut self, expanded: usize) -> Vec<bool> {
        self.fair.sort_unstable();
        let mut reaches: Vec<bool> = self.found.iter().map(|found| found.is_goal).collect();
        reaches[expanded..].fill(true);
        let mut todo: Vec<usize> = (0..reaches.len()).filter(|&state| reaches[state]).collect();
        while let Some(to) = todo.pop() {
            let first = self.fair.partition_point(|&(state, _)| state < index(to));
            let into = self.fair[first..].iter();
            for &(_, from) in into.take_while(|&&(state, _)| state == index(to)) {
                let from = from as usize;
                if !reaches[from] {
                    reaches[from] = true;
                    todo.push(from);
                }
            }
        }
        reaches
    }

    /// Formats the shortest path to a state, as each action followed by the resulting state.
    fn trace(&self, mut state: usize) -> String {
        let mut path = Vec::new();
        let start = loop {
            match self.found[state].origin {
                Origin::Start(number) => break number,
                Origin::Step { from, number } => {
                    path.push(number);
                    state = from;
                }
            }
        };
        let mut state = self.model.starts().swap_remove(start);
        let mut trace = format!("  {state:?}\n");
        for number in path.into_iter().rev() {
            let mut steps = Vec::new();
            self.model.steps(&state, &mut steps);
            let step = steps.swap_remove(number);
            trace += &format!("{:?}\n  {:?}\n", step.action, step.next);
            state = step.next;
        }
        trace
    }
}

fn index(state: usize) -> u32 {
    u32::try_from(state).expect("a search ends long before 2^32 states")
}

/// An open-addressing hash table that maps fingerprints to state numbers.
struct Fingerprints {
    /// A fingerprint and the state's number. The number of an empty slot is [`EMPTY`].
    slots: Vec<(u64, u32)>,
    used: usize,
}

const EMPTY: u32 = u32::MAX;

impl Fingerprints {
    fn new() -> Self {
        Self {
            slots: vec![(0, EMPTY); 1 << 10],
            used: 0,
        }
    }

    /// Returns the number of the state with this fingerprint. Inserts `new` if the state is
    /// unknown.
    fn number_of(&mut self, fingerprint: u64, new: usize) -> usize {
        let slot = self.slot(fingerprint);
        if self.slots[slot].1 != EMPTY {
            return self.slots[slot].1 as usize;
        }
        self.slots[slot] = (fingerprint, index(new));
        self.used += 1;
        if self.used * 2 > self.slots.len() {
            self.grow();
        }
        new
    }

    /// Returns the slot that contains this fingerprint, or the empty slot in which to insert it.
    fn slot(&self, fingerprint: u64) -> usize {
        let mask = self.slots.len() - 1;
        let mut slot = fingerprint as usize & mask;
        while self.slots[slot].1 != EMPTY && self.slots[slot].0 != fingerprint {
            slot = (slot + 1) & mask;
        }
        slot
    }

    fn grow(&mut self) {
        let doubled = vec![(0, EMPTY); self.slots.len() * 2];
        for (fingerprint, number) in std::mem::replace(&mut self.slots, doubled) {
            if number != EMPTY {
                let slot = self.slot(fingerprint);
                self.slots[slot] = (fingerprint, number);
            }
        }
    }
}

fn fingerprint(state: &impl Hash) -> u64 {
    let mut hasher = Mixer(0);
    state.hash(&mut hasher);
    hasher.finish()
}

/// A hasher that is deterministic, and fast in unoptimized builds.
struct Mixer(u64);

impl Mixer {
    fn mix(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word ^ 0x9e37_79b9_7f4a_7c15) * 0xd6e8_feb8_6659_fd93;
        self.0 = (product as u64).rotate_left(29) ^ (product >> 64) as u64;
    }
}

impl Hasher for Mixer {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, number: u8) {
        self.mix(number.into());
    }

    fn write_u64(&mut self, number: u64) {
        self.mix(number);
    }

    fn finish(&self) -> u64 {
        let mut last = Self(self.0);
        last.mix(0x2545_f491_4f6c_dd1d);
        last.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A number that each step doubles or increments. Odd numbers above 3 have no steps.
    struct Numbers {
        forbidden: u32,
    }

    impl Model for Numbers {
        type State = u32;
        type Action = char;

        fn starts(&self) -> Vec<u32> {
            vec![1]
        }

        fn steps(&self, &state: &u32, steps: &mut Vec<Step<u32, char>>) {
            let mut add = |action, next, fair| steps.push(Step { action, next, fair });
            if state < 16 && (state <= 3 || state % 2 == 0) {
                add('+', state + 1, false);
                add('*', state * 2, true);
            }
        }

        fn broken_by(&self, state: &u32) -> Option<&'static str> {
            (*state == self.forbidden).then_some("forbidden")
        }

        fn is_goal(&self, state: &u32) -> bool {
            *state == 16
        }
    }

    #[test]
    fn finds_shortest_trace_to_violation() {
        let report = search(&Numbers { forbidden: 9 }, 100);
        let broken = report.broken.expect("1, 2, 4, 8, 9");
        assert_eq!(
            broken.trace,
            "  1\n'+'\n  2\n'*'\n  4\n'*'\n  8\n'+'\n  9\n"
        );
        assert!(!report.complete);
    }

    #[test]
    fn finds_states_from_which_fair_steps_reach_no_goal() {
        let report = search(&Numbers { forbidden: 0 }, 100);
        assert!(report.complete);
        // All states except 1, 2, 4, 8 and 16 are stuck.
        assert_eq!(report.stuck, report.states - 5);
        assert_eq!(
            report.stuck_trace.as_deref(),
            Some("  1\n'+'\n  2\n'+'\n  3\n")
        );
    }

    #[test]
    fn reports_incomplete_search_at_state_limit() {
        let report = search(&Numbers { forbidden: 0 }, 3);
        assert!(!report.complete && report.stuck == 0, "{report}");
    }
}
