//! Generates encoded example values that together cover a schema.
//!
//! The examples take every branch of every enum, option, sequence and map at least once. Decoding
//! stops at the first error, so a branch that cannot be decoded would hide everything after it.
//! Later examples avoid such a branch, and therefore reach every position that a decodable value
//! can reach.

use super::shape::{Body, Primitive, Schema, Shape};
use crate::wire;

/// The maximum number of steps for all examples. Mutually recursive types can have too many
/// branches to enumerate.
const STEPS_MAX: usize = 1 << 18;

/// A choice in a value: the variant of an enum, or whether an option, sequence or map is empty.
struct Fork {
    branches: Vec<Branch>,
    /// The index of the branch that the latest example takes. `bytes` is the range of its encoding.
    taken: usize,
    bytes: std::ops::Range<usize>,
}

/// One branch of a fork, with the forks nested in it.
pub(super) struct Branch {
    /// The variant index, option tag or length that encodes this branch.
    tag: usize,
    forks: Vec<Fork>,
    /// The number of `forks` that the latest example has passed.
    passed: usize,
    visits: usize,
    /// Whether the branch contains a position that has not been decoded yet.
    pub(super) is_open: bool,
    is_rejected: bool,
}

impl Branch {
    pub(super) const fn new(tag: usize) -> Self {
        Self {
            tag,
            forks: Vec::new(),
            passed: 0,
            visits: 0,
            is_open: true,
            is_rejected: false,
        }
    }

    /// Records that the latest example was decoded.
    pub(super) fn close(&mut self) {
        let taken = |fork: &mut Fork| fork.branches[fork.taken].close();
        self.forks.iter_mut().for_each(taken);
        let is_open = |branch: &Self| branch.is_open && !branch.is_rejected;
        self.is_open = self
            .forks
            .iter()
            .any(|fork| fork.branches.iter().any(is_open));
    }

    /// Records that decoding the latest example failed at offset `read_to`, and rejects the
    /// innermost branch that contains that offset. Returns `false` if there is no such branch.
    pub(super) fn reject(&mut self, read_to: usize) -> bool {
        let is_there = |fork: &&mut Fork| fork.bytes.start < read_to && read_to <= fork.bytes.end;
        let Some(fork) = self.forks.iter_mut().find(is_there) else {
            return false;
        };
        let branch = &mut fork.branches[fork.taken];
        let is_inside = branch.reject(read_to);
        branch.is_rejected |= !is_inside;
        true
    }
}

impl Fork {
    /// Chooses the least visited branch that has not been rejected, and prefers open branches.
    fn choose(&mut self) -> Option<&mut Branch> {
        let branches = self.branches.iter().enumerate();
        let left = branches.filter(|(_, branch)| !branch.is_rejected);
        let (taken, _) = left.min_by_key(|(_, branch)| (!branch.is_open, branch.visits))?;
        self.taken = taken;
        Some(&mut self.branches[taken])
    }
}

/// A generator of example values for a schema.
pub(super) struct Examples<'s> {
    schema: &'s Schema,
    /// For each type, the variants that lead to its smallest values. The list is empty if the type
    /// has no values. A struct counts as one variant.
    smallest: Vec<Vec<usize>>,
    pub(super) example: Vec<u8>,
    /// The addresses of the forking shapes that enclose the current position.
    enclosing: Vec<*const ()>,
    pub(super) steps: usize,
}

impl<'s> Examples<'s> {
    pub(super) fn new(schema: &'s Schema) -> Self {
        let mut smallest = vec![Vec::new(); schema.types.len()];
        // Each round finds the types whose smallest values are nested one level deeper than those
        // of the previous round. Iterate in reverse, because inner types usually come later in the
        // list.
        for _ in 0..wire::DEPTH_MAX {
            let mut has_found = false;
            for at in (0..smallest.len()).rev() {
                if smallest[at].is_empty() {
                    let shapes = schema.types[at].body.shapes().enumerate();
                    let have_values = shapes.filter(|(_, shape)| has_value(shape, &smallest));
                    smallest[at] = have_values.map(|(variant, _)| variant).collect();
                    has_found |= !smallest[at].is_empty();
                }
            }
            if !has_found {
                break;
            }
        }
        Self {
            schema,
            smallest,
            example: Vec::new(),
            enclosing: Vec::new(),
            steps: STEPS_MAX,
        }
    }

    /// Writes the next example. Returns `false` if there are no more examples.
    pub(super) fn write_next(&mut self, value: &mut Branch) -> bool {
        self.example.clear();
        value.passed = 0;
        self.write(&self.schema.root, value, 0)
    }

    /// Appends a value of this shape. Returns `false` if there is no decodable value.
    fn write(&mut self, shape: &'s Shape, branch: &mut Branch, depth: usize) -> bool {
        if !self.spend(1) || depth > wire::DEPTH_MAX as usize {
            return false;
        }
        let depth = depth + 1;
        match shape {
            shape if !shape.is_known() => false,
            Shape::Primitive(primitive) => {
                put_primitive(*primitive, &mut self.example);
                true
            }
            Shape::Option(_) | Shape::Sequence(_) | Shape::Map(..) => {
                let of = std::ptr::from_ref(shape).cast();
                let branches = match self.enclosing.contains(&of) {
                    true => vec![0],
                    false => vec![0, 1],
                };
                let inside = |branch| {
                    if branch == 0 {
                        Vec::new()
                    } else {
                        shape.children()
                    }
                };
                self.write_fork(of, branches, &inside, branch, depth)
            }
            Shape::Array(len, inner) => (0..*len).all(|_| self.write(inner, branch, depth)),
            Shape::Type(at) => {
                let (named, smallest) = (&self.schema.types[*at], &self.smallest[*at]);
                let of = std::ptr::from_ref(named).cast();
                match &named.body {
                    _ if smallest.is_empty() => false,
                    Body::Struct(shape) => self.write(shape, branch, depth),
                    Body::Enum(variants) => {
                        let branches = match self.enclosing.contains(&of) {
                            true => smallest.clone(),
                            false => (0..variants.len()).collect(),
                        };
                        let inside = |branch: usize| vec![&variants[branch].1];
                        self.write_fork(of, branches, &inside, branch, depth)
                    }
                }
            }
            shape => {
                let mut inside = shape.children().into_iter();
                inside.all(|shape| self.write(shape, branch, depth))
            }
        }
    }

    /// Writes one of the branches whose tags are in `branches`. `inside` returns the shapes in a
    /// branch.
    fn write_fork(
        &mut self,
        of: *const (),
        branches: Vec<usize>,
        inside: &dyn Fn(usize) -> Vec<&'s Shape>,
        branch: &mut Branch,
        depth: usize,
    ) -> bool {
        if !self.spend(branches.len()) {
            return false;
        }
        if branch.forks.len() == branch.passed {
            branch.forks.push(Fork {
                branches: branches.into_iter().map(Branch::new).collect(),
                taken: 0,
                bytes: 0..0,
            });
        }
        let fork = &mut branch.forks[branch.passed];
        branch.passed += 1;
        let start = self.example.len();
        self.enclosing.push(of);
        let mut is_written = false;
        while !is_written && self.steps > 0 {
            let Some(next) = fork.choose() else {
                break;
            };
            (next.visits, next.passed) = (next.visits + 1, 0);
            self.example.truncate(start);
            put(&next.tag, &mut self.example);
            let mut shapes = inside(next.tag).into_iter();
            is_written = shapes.all(|shape| self.write(shape, next, depth));
            next.is_rejected |= !is_written;
        }
        self.enclosing.pop();
        fork.bytes = start..self.example.len();
        is_written
    }

    /// Consumes `steps` from the budget. Returns `false` if the budget is exhausted.
    fn spend(&mut self, steps: usize) -> bool {
        self.steps = self.steps.saturating_sub(steps);
        self.steps > 0
    }
}

/// Returns whether this shape has a value, according to the types found so far.
fn has_value(shape: &Shape, smallest: &[Vec<usize>]) -> bool {
    match shape {
        shape if !shape.is_known() => false,
        Shape::Type(at) => !smallest[*at].is_empty(),
        Shape::Option(_) | Shape::Sequence(_) | Shape::Map(..) | Shape::Array(0, _) => true,
        shape => {
            let mut inside = shape.children().into_iter();
            inside.all(|shape| has_value(shape, smallest))
        }
    }
}

/// Appends a value that most types accept.
fn put_primitive(primitive: Primitive, out: &mut Vec<u8>) {
    match primitive {
        Primitive::Bool => put(&true, out),
        Primitive::I8 | Primitive::U8 => put(&1_u8, out),
        Primitive::I16 | Primitive::I32 | Primitive::I64 | Primitive::I128 => put(&1_i64, out),
        Primitive::U16 | Primitive::U32 | Primitive::U64 | Primitive::U128 => put(&1_u64, out),
        Primitive::F32 => put(&1_f32, out),
        Primitive::F64 => put(&1_f64, out),
        Primitive::Char => put(&'a', out),
        Primitive::Text => put("1", out),
        Primitive::Bytes => put(&0_usize, out),
        Primitive::Unit | Primitive::Identifier | Primitive::Any | Primitive::Ignored => {}
    }
}

fn put(value: &(impl serde::Serialize + ?Sized), out: &mut Vec<u8>) {
    // Encoding a number or a string cannot fail.
    out.extend(wire::encode(value).unwrap_or_default());
}
