//! A deserializer that generates a value and records the requests of the type.
//!
//! The tracer has two modes. When *exploring*, it reveals as much as possible: an option is `Some`,
//! a sequence has an element, and an enum takes an unvisited variant. When *finishing*, it
//! generates the smallest value that it can. It uses the finishing mode inside types that are
//! already known, and for recursive occurrences of a type.
//!
//! Each attempt to generate a value is a *pass*. If any part of the value cannot be generated, the
//! whole pass fails, so the tracer cannot backtrack within a pass. Instead, a failed pass updates
//! the tracer's state, by selecting the next sample at the failed position or by counting an
//! attempt of the failed variant. The next pass then makes different choices. Tracing ends when
//! passes no longer update the state.

mod deserializer;
mod error;
mod samples;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use deserializer::TracingDeserializer;
use error::Error;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::labels::{Labels, ShiftedVariant};
use super::shape::{Schema, Shape};

/// The maximum number of passes for one type. Each pass visits a variant or rejects a sample.
const PASSES_MAX: usize = 8_192;
/// The maximum number of consecutive passes without progress.
const PASSES_STALLED_MAX: usize = 24;
/// The maximum number of values generated in all passes.
const STEPS_MAX: usize = 1 << 20;
/// The maximum depth at which types are explored.
const EXPLORE_DEPTH_MAX: usize = 64;
/// The maximum depth at which values are generated.
const DEPTH_MAX: usize = 112;
/// The maximum number of rejected samples that are replaced in one trace.
const REJECTIONS_MAX: usize = 1_024;
/// The maximum number of failures of a type or variant for reasons other than a rejected sample.
const ATTEMPTS_MAX: u8 = 3;

/// The part of a named type that has been traced so far.
#[derive(Debug)]
pub(super) struct TracedType {
    pub(super) name: &'static str,
    /// The variant names that the type accepts, or `None` for a struct, which has one body.
    pub(super) variants: Option<&'static [&'static str]>,
    pub(super) bodies: Vec<Shape>,
}

/// The result of tracing a type.
pub(super) struct TraceResult {
    pub(super) schema: Schema,
    /// Whether all generated values survived a round trip through the codec.
    pub(super) round_trips: bool,
    /// A variant that would be decoded as a different variant.
    pub(super) shifted: Option<ShiftedVariant>,
}

/// Traces `T`. `round_trips` returns whether a value can be encoded and decoded again.
pub(super) fn trace<T: Serialize + DeserializeOwned>(
    round_trips: impl Fn(&T) -> bool,
) -> TraceResult {
    let (mut labels, mut all_round_trip) = (Labels::default(), true);
    let value = Cell::new(None);
    let (root, nodes) = trace_with(
        &|at| T::deserialize(at).map(|decoded| value.set(Some(decoded))),
        &mut |root, nodes| {
            if let Some(value) = value.take() {
                labels.record(&value, root, nodes);
                all_round_trip &= round_trips(&value);
            }
        },
    );
    let shifted = labels.shifted();
    TraceResult {
        schema: Schema::new(root.compact(), labels.apply(nodes)),
        round_trips: all_round_trip,
        shifted,
    }
}

/// Traces the type that `deserialize` constructs, and calls `on_value` after each successful pass.
fn trace_with(
    deserialize: &dyn Fn(TracingDeserializer<'_>) -> Result<(), Error>,
    on_value: &mut dyn FnMut(&Shape, &[TracedType]),
) -> (Shape, Vec<TracedType>) {
    let mut tracer = Tracer::default();
    let mut root = Shape::Unknown;
    let mut stalled = 0;
    for pass in 0..PASSES_MAX {
        let updates = tracer.updates;
        tracer.begin(pass);
        let mut seen = Shape::Unknown;
        let result = deserialize(TracingDeserializer {
            tracer: &mut tracer,
            slot: &mut seen,
            position: TracePosition::default(),
            exploring: true,
            depth: 0,
        });
        root.merge(seen);
        let failed = result.map_err(|error| tracer.backtrack(error, 0)).is_err();
        if !failed {
            on_value(&root, &tracer.nodes);
        }
        stalled = if tracer.updates > updates {
            0
        } else {
            stalled + 1
        };
        let complete = !failed && stalled > 0 && !root.any_type(&|node| tracer.is_unfinished(node));
        if complete || stalled > PASSES_STALLED_MAX || tracer.steps > STEPS_MAX {
            break;
        }
    }
    (root, tracer.nodes)
}

/// A position in a value, as a named type and a path within that type.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct TracePosition {
    node: Option<usize>,
    steps: Vec<usize>,
}

impl TracePosition {
    fn within(&self, step: usize) -> Self {
        let mut position = self.clone();
        position.steps.push(step);
        position
    }
}

/// The identity of a named type during tracing. Instances of a generic type have different keys.
///
/// `type_name` serves only as an identity here, and is not part of any digest.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TypeKey {
    name: &'static str,
    names: Option<&'static [&'static str]>,
    visitor: &'static str,
}

/// The tracing progress of one body. A struct has one body, and an enum has one per variant.
#[derive(Clone, Default)]
struct BodyProgress {
    /// Whether a value of this body was generated while exploring.
    explored: bool,
    /// The number of failures while exploring.
    attempts: u8,
    /// Whether generating a value failed while finishing.
    dead_end: bool,
    /// The number of values of this body that are currently being generated.
    active: usize,
}

#[derive(Default)]
struct Tracer {
    pass: usize,
    steps: usize,
    rejections: usize,
    /// The number of state updates that affect later passes.
    updates: usize,
    nodes: Vec<TracedType>,
    progress: Vec<Vec<BodyProgress>>,
    /// For each node, the first body for which a value was generated. That value contained only
    /// nodes that already had such a body. Choosing these bodies therefore always produces a finite
    /// value.
    known_body: Vec<Option<usize>>,
    keys: BTreeMap<TypeKey, usize>,
    /// The index of the sample for each position that does not use its first sample.
    choices: BTreeMap<TracePosition, usize>,
    /// The positions sampled in this pass, in order, each with its number of available samples.
    recent: Vec<(TracePosition, usize)>,
    /// The nodes that this pass should visit, because they lead to an unexplored body.
    unfinished: BTreeSet<usize>,
    /// The number of nodes at the start of the pass. Nodes with higher indexes are new.
    known: usize,
}

impl Tracer {
    fn begin(&mut self, pass: usize) {
        self.pass = pass;
        self.recent.clear();
        self.known = self.nodes.len();
        self.unfinished = (0..self.known)
            .filter(|&node| self.progress[node].iter().any(BodyProgress::is_open))
            .collect();
        // Each round except the last adds a node, so the number of nodes bounds the number of
        // rounds.
        for _ in 0..self.known {
            let more: Vec<usize> = (0..self.known)
                .filter(|node| !self.unfinished.contains(node))
                .filter(|&node| {
                    self.nodes[node]
                        .bodies
                        .iter()
                        .any(|body| body.any_type(&|n| self.is_unfinished(n)))
                })
                .collect();
            if more.is_empty() {
                break;
            }
            self.unfinished.extend(more);
        }
    }

    fn is_unfinished(&self, node: usize) -> bool {
        node >= self.known || self.unfinished.contains(&node)
    }

    fn node(&mut self, key: TypeKey) -> usize {
        if let Some(&node) = self.keys.get(&key) {
            return node;
        }
        let node = self.nodes.len();
        let bodies = key.names.map_or(1, <[_]>::len);
        self.nodes.push(TracedType {
            name: key.name,
            variants: key.names,
            bodies: vec![Shape::Unknown; bodies],
        });
        self.progress.push(vec![BodyProgress::default(); bodies]);
        self.known_body.push(None);
        self.keys.insert(key, node);
        self.updates += 1;
        node
    }

    /// Returns the index of the sample to use at `position`, out of `count` samples.
    fn choose(&mut self, position: &TracePosition, count: usize) -> usize {
        self.recent.push((position.clone(), count));
        self.choices.get(position).copied().unwrap_or(0)
    }

    /// Advances to the next sample at `position`. Returns `false` if there is none.
    fn next_choice(&mut self, position: &TracePosition, count: usize) -> bool {
        let choice = self.choices.get(position).copied().unwrap_or(0) + 1;
        if choice >= count || self.rejections >= REJECTIONS_MAX {
            return false;
        }
        self.choices.insert(position.clone(), choice);
        self.rejections += 1;
        self.updates += 1;
        true
    }

    /// Handles a rejected value. One of the samples used since `start` must have caused the
    /// rejection, so the next pass tries another combination of them.
    fn backtrack(&mut self, error: Error, start: usize) -> Error {
        match error {
            Error::Retry | Error::Stuck => error,
            Error::Rejected => {
                let suspects = self.recent.split_off(start);
                for (i, (position, count)) in suspects.iter().enumerate().rev() {
                    if self.next_choice(position, *count) {
                        for (later, _) in &suspects[i + 1..] {
                            self.choices.remove(later);
                        }
                        return Error::Retry;
                    }
                }
                Error::Stuck
            }
        }
    }

    /// Chooses the body of `node` for which to generate a value.
    fn body(&self, node: usize, exploring: bool) -> Option<usize> {
        let progress = &self.progress[node];
        if exploring {
            let unexplored = progress.iter().position(BodyProgress::is_open);
            let unfinished = || {
                self.nodes[node].bodies.iter().position(|body| {
                    body.any_type(&|inner| inner != node && self.is_unfinished(inner))
                })
            };
            // The variant of an enum may determine the shapes that follow it, so rotate through all
            // variants.
            let in_turn = || {
                let explored: Vec<usize> = (0..progress.len())
                    .filter(|&body| progress[body].explored)
                    .collect();
                (!explored.is_empty()).then(|| explored[self.pass % explored.len()])
            };
            if let Some(body) = unexplored.or_else(unfinished).or_else(in_turn) {
                return Some(body);
            }
        }
        self.known_body[node].or_else(|| {
            progress
                .iter()
                .position(|body| body.active == 0 && !body.dead_end)
        })
    }

    /// Generates a value for `body` of `node`, and records the outcome.
    fn generate<T>(
        &mut self,
        node: usize,
        body: usize,
        exploring: bool,
        generate: impl FnOnce(&mut Self, &mut Shape) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let start = self.recent.len();
        let mut shape = Shape::Unknown;
        self.progress[node][body].active += 1;
        let result = generate(self, &mut shape).map_err(|error| self.backtrack(error, start));
        self.nodes[node].bodies[body].merge(shape);
        let progress = &mut self.progress[node][body];
        progress.active -= 1;
        match result {
            Ok(value) => {
                if exploring && !progress.explored {
                    progress.explored = true;
                    self.updates += 1;
                }
                if self.known_body[node].is_none() {
                    self.known_body[node] = Some(body);
                    self.reset_failures();
                }
                Ok(value)
            }
            // The failure counts against the innermost body first. It counts against an enclosing
            // body only when the inner one has no attempts left.
            Err(Error::Stuck) if progress.record_failure(exploring) => {
                self.updates += 1;
                Err(Error::Retry)
            }
            Err(error) => Err(error),
        }
    }

    /// Resets all failure counts. A value can now be generated for one more type, so attempts that
    /// failed earlier may succeed.
    fn reset_failures(&mut self) {
        self.updates += 1;
        for progress in self.progress.iter_mut().flatten() {
            progress.attempts = 0;
            progress.dead_end = false;
        }
    }
}

impl BodyProgress {
    fn is_open(&self) -> bool {
        !self.explored && self.attempts < ATTEMPTS_MAX
    }

    /// Records a failure. Returns `false` if the limit had already been reached.
    fn record_failure(&mut self, exploring: bool) -> bool {
        if exploring {
            let counts = self.attempts < ATTEMPTS_MAX;
            self.attempts += u8::from(counts);
            counts
        } else {
            !std::mem::replace(&mut self.dead_end, true)
        }
    }
}
