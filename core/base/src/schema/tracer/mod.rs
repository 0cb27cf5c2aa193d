//! The deserializer that invents a value and notes what it is asked for.
//!
//! It has two moods. *Exploring*, it shows as much as it can: an option is there, a sequence has an
//! element, an enum takes a variant not seen yet. *Finishing*, it makes the smallest value it knows how to
//! make: it does so inside a type that is known already, and where a type meets itself.
//!
//! A type that cannot be given a value makes the whole pass fail, so nothing is decided in the middle
//! of one: a failed pass leaves a mark (the next sample at that place, one more attempt at that variant) and the next
//! pass comes out differently. The trace ends when passes leave no more marks.

mod error;
mod place;
mod samples;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use error::Error;
use place::At;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::labels::{Labels, Shifted};
use super::shape::{Schema, Shape};

/// The most passes over one type: each shows a variant or refuses a sample.
const PASSES_MAX: usize = 8_192;
/// The most passes in a row that may tell nothing new before the trace ends.
const PASSES_STALLED_MAX: usize = 24;
/// The most values invented over all passes.
const STEPS_MAX: usize = 1 << 20;
/// The deepest nesting at which something is still explored.
const EXPLORE_DEPTH_MAX: usize = 64;
/// The deepest nesting at which a value is still made.
const DEPTH_MAX: usize = 112;
/// The most samples tried anew over the whole trace.
const REFUSALS_MAX: usize = 1_024;
/// The most failures of a type or variant for reasons other than a refused sample.
const ATTEMPTS_MAX: u8 = 3;

/// A named type, as far as it was traced.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: &'static str,
    /// The names that variants are read by; `None` for a struct, which has one body.
    pub(super) variants: Option<&'static [&'static str]>,
    pub(super) bodies: Vec<Shape>,
}

/// What tracing a type gives.
pub(super) struct Traced {
    pub(super) schema: Schema,
    /// Whether all values that were invented came back when they were encoded and decoded.
    pub(super) comes_back: bool,
    /// A variant that is read as another one.
    pub(super) shifted: Option<Shifted>,
}

/// Traces `T`; `comes_back` tells of a value whether it can be encoded and decoded.
pub(super) fn trace<T: Serialize + DeserializeOwned>(comes_back: impl Fn(&T) -> bool) -> Traced {
    let (mut labels, mut do_all_come_back) = (Labels::default(), true);
    let value = Cell::new(None);
    let (root, nodes) = trace_by(
        &|at| T::deserialize(at).map(|made| value.set(Some(made))),
        &mut |root, nodes| {
            if let Some(value) = value.take() {
                labels.note(&value, root, nodes);
                do_all_come_back &= comes_back(&value);
            }
        },
    );
    let shifted = labels.shifted();
    Traced {
        schema: Schema::new(root.compact(), labels.apply(nodes)),
        comes_back: do_all_come_back,
        shifted,
    }
}

/// The shape of a type that `deserialize` makes a value of; `look` is called after each that was made.
fn trace_by(
    deserialize: &dyn Fn(At<'_>) -> Result<(), Error>,
    look: &mut dyn FnMut(&Shape, &[Node]),
) -> (Shape, Vec<Node>) {
    let mut tracer = Tracer::default();
    let mut root = Shape::Unknown;
    let mut stalled = 0;
    for pass in 0..PASSES_MAX {
        let marks = tracer.marks;
        tracer.begin(pass);
        let mut seen = Shape::Unknown;
        let result = deserialize(At {
            tracer: &mut tracer,
            slot: &mut seen,
            place: Place::default(),
            exploring: true,
            depth: 0,
        });
        root.merge(seen);
        let failed = result.map_err(|error| tracer.settle(error, 0)).is_err();
        if !failed {
            look(&root, &tracer.nodes);
        }
        stalled = if tracer.marks > marks { 0 } else { stalled + 1 };
        let complete = !failed && stalled > 0 && !root.any_type(&|node| tracer.leads_on(node));
        if complete || stalled > PASSES_STALLED_MAX || tracer.steps > STEPS_MAX {
            break;
        }
    }
    (root, tracer.nodes)
}

/// A place in a value: a named type, and the way from there.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    node: Option<usize>,
    steps: Vec<usize>,
}

impl Place {
    fn within(&self, step: usize) -> Self {
        let mut place = self.clone();
        place.steps.push(step);
        place
    }
}

/// Tells named types apart while they are traced, generic ones by what they are made of.
///
/// `type_name` serves as an identity here and is part of no digest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    name: &'static str,
    names: Option<&'static [&'static str]>,
    visitor: &'static str,
}

/// How far one body of a named type (a struct has one, an enum one for each variant) is known.
#[derive(Clone, Default)]
struct Progress {
    /// A value was made of it while exploring.
    explored: bool,
    /// Failures while exploring.
    attempts: u8,
    /// No value could be made of it while finishing.
    dead_end: bool,
    /// How many times it is being made right now.
    active: usize,
}

#[derive(Default)]
struct Tracer {
    pass: usize,
    steps: usize,
    refusals: usize,
    /// Counts everything that makes a later pass come out differently.
    marks: usize,
    nodes: Vec<Node>,
    progress: Vec<Vec<Progress>>,
    /// For each node, the first body of which a value was made. Making it took only nodes that had such a
    /// body before, so going by these alone always ends.
    known_body: Vec<Option<usize>>,
    keys: BTreeMap<Key, usize>,
    /// The sample chosen at a place, where it is not the first.
    choices: BTreeMap<Place, usize>,
    /// The samples handed out in this pass, in order, with the number of samples there are.
    recent: Vec<(Place, usize)>,
    /// The nodes that this pass should go through: something behind them is not explored yet.
    leading_on: BTreeSet<usize>,
    /// How many nodes there were when the pass began; all later ones are new.
    known: usize,
}

impl Tracer {
    fn begin(&mut self, pass: usize) {
        self.pass = pass;
        self.recent.clear();
        self.known = self.nodes.len();
        self.leading_on = (0..self.known)
            .filter(|&node| self.progress[node].iter().any(Progress::is_open))
            .collect();
        // At most one round for each node on the longest way; each adds a node or is the last.
        for _ in 0..self.known {
            let more: Vec<usize> = (0..self.known)
                .filter(|node| !self.leading_on.contains(node))
                .filter(|&node| {
                    self.nodes[node]
                        .bodies
                        .iter()
                        .any(|body| body.any_type(&|n| self.leads_on(n)))
                })
                .collect();
            if more.is_empty() {
                break;
            }
            self.leading_on.extend(more);
        }
    }

    fn leads_on(&self, node: usize) -> bool {
        node >= self.known || self.leading_on.contains(&node)
    }

    fn node(&mut self, key: Key) -> usize {
        if let Some(&node) = self.keys.get(&key) {
            return node;
        }
        let node = self.nodes.len();
        let bodies = key.names.map_or(1, <[_]>::len);
        self.nodes.push(Node {
            name: key.name,
            variants: key.names,
            bodies: vec![Shape::Unknown; bodies],
        });
        self.progress.push(vec![Progress::default(); bodies]);
        self.known_body.push(None);
        self.keys.insert(key, node);
        self.marks += 1;
        node
    }

    /// Which of `count` samples to hand out at `place`.
    fn choose(&mut self, place: &Place, count: usize) -> usize {
        self.recent.push((place.clone(), count));
        self.choices.get(place).copied().unwrap_or(0)
    }

    /// Goes on to the next sample at `place`, if there is one.
    fn next_choice(&mut self, place: &Place, count: usize) -> bool {
        let choice = self.choices.get(place).copied().unwrap_or(0) + 1;
        if choice >= count || self.refusals >= REFUSALS_MAX {
            return false;
        }
        self.choices.insert(place.clone(), choice);
        self.refusals += 1;
        self.marks += 1;
        true
    }

    /// Turns a refusal into what to do about it: another combination of the samples handed out since
    /// `start`, of which one must be to blame.
    fn settle(&mut self, error: Error, start: usize) -> Error {
        match error {
            Error::Retry | Error::Stuck => error,
            Error::Refused => {
                let blamed = self.recent.split_off(start);
                for (i, (place, count)) in blamed.iter().enumerate().rev() {
                    if self.next_choice(place, *count) {
                        for (later, _) in &blamed[i + 1..] {
                            self.choices.remove(later);
                        }
                        return Error::Retry;
                    }
                }
                Error::Stuck
            }
        }
    }

    /// Chooses the body of `node` to make a value of.
    fn body(&self, node: usize, exploring: bool) -> Option<usize> {
        let progress = &self.progress[node];
        if exploring {
            let unexplored = progress.iter().position(Progress::is_open);
            let leading_on = || {
                self.nodes[node]
                    .bodies
                    .iter()
                    .position(|body| body.any_type(&|inner| inner != node && self.leads_on(inner)))
            };
            // What an enum was may decide what comes after it, so that all variants take turns.
            let in_turn = || {
                let explored: Vec<usize> = (0..progress.len())
                    .filter(|&body| progress[body].explored)
                    .collect();
                (!explored.is_empty()).then(|| explored[self.pass % explored.len()])
            };
            if let Some(body) = unexplored.or_else(leading_on).or_else(in_turn) {
                return Some(body);
            }
        }
        self.known_body[node].or_else(|| {
            progress
                .iter()
                .position(|body| body.active == 0 && !body.dead_end)
        })
    }

    /// Makes a value of `body` of `node`, noting how that goes.
    fn make<T>(
        &mut self,
        node: usize,
        body: usize,
        exploring: bool,
        make: impl FnOnce(&mut Self, &mut Shape) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let start = self.recent.len();
        let mut shape = Shape::Unknown;
        self.progress[node][body].active += 1;
        let result = make(self, &mut shape).map_err(|error| self.settle(error, start));
        self.nodes[node].bodies[body].merge(shape);
        let progress = &mut self.progress[node][body];
        progress.active -= 1;
        match result {
            Ok(value) => {
                if exploring && !progress.explored {
                    progress.explored = true;
                    self.marks += 1;
                }
                if self.known_body[node].is_none() {
                    self.known_body[node] = Some(body);
                    self.forgive();
                }
                Ok(value)
            }
            // The innermost is blamed first; those around it get their blame once it has had all of its.
            Err(Error::Stuck) if progress.blame(exploring) => {
                self.marks += 1;
                Err(Error::Retry)
            }
            Err(error) => Err(error),
        }
    }

    /// Gives what has failed another chance: there is one more type of which a value can be made.
    fn forgive(&mut self) {
        self.marks += 1;
        for progress in self.progress.iter_mut().flatten() {
            progress.attempts = 0;
            progress.dead_end = false;
        }
    }
}

impl Progress {
    fn is_open(&self) -> bool {
        !self.explored && self.attempts < ATTEMPTS_MAX
    }

    /// Notes a failure; `false` where as many as count have been noted.
    fn blame(&mut self, exploring: bool) -> bool {
        if exploring {
            let counts = self.attempts < ATTEMPTS_MAX;
            self.attempts += u8::from(counts);
            counts
        } else {
            !std::mem::replace(&mut self.dead_end, true)
        }
    }
}
