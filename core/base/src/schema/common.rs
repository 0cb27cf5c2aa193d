//! Computes the fields that two schemas have in common.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::content::{Content, Parts};
use super::filled::Field;
use super::shape::{Body, Schema, Shape, Type};

/// The limit on the number of copied shapes and names. Beyond it, no more fields are removed. A
/// type is copied once for each counterpart in the other schema, so without the limit the size of
/// the result could reach the product of the sizes of both schemas.
const COPIED_MAX: usize = 1 << 16;

/// Returns a copy of `schema` that omits each field that has a default and is missing from `other`.
/// `filled` lists the fields that have a default.
///
/// Only fields with a default are omitted, so the type that `schema` describes can still decode a
/// value that is encoded with the result.
pub fn common(schema: &Schema, filled: &[Field], other: &Schema) -> Schema {
    let mut common = SchemaIntersection {
        schema,
        filled: filled.iter().copied().collect(),
        other,
        pending: VecDeque::new(),
        indexes: BTreeMap::new(),
        copied: 0,
    };
    let root = common.shape(&schema.root, Some(&other.root));
    // Copy named types from a queue, because a recursive copy would follow every cycle through both
    // schemas.
    let mut types = Vec::new();
    while let Some((at, other)) = common.pending.pop_front() {
        types.push(common.copy_type(at, other));
    }
    Schema::new(root, types)
}

struct SchemaIntersection<'s> {
    schema: &'s Schema,
    filled: BTreeSet<Field>,
    other: &'s Schema,
    /// The types that remain to be copied, each with its counterpart, in the order of the result.
    pending: VecDeque<(usize, Option<&'s Shape>)>,
    /// For each pair of a type and its counterpart in the other schema, the index of the copy in
    /// the result.
    indexes: BTreeMap<(usize, Option<*const Shape>), usize>,
    /// The number of shapes and names in the types that were queued.
    copied: usize,
}

impl<'s> SchemaIntersection<'s> {
    /// Returns the content of a shape of the other schema.
    fn counterpart(&self, other: Option<&'s Shape>) -> Option<Content<'s>> {
        self.other
            .content(other?, 0)
            .ok()
            .map(|(content, _)| content)
    }

    fn boxed(&mut self, shape: &'s Shape, other: Option<&'s Shape>) -> Box<Shape> {
        Box::new(self.shape(shape, other))
    }

    fn shape(&mut self, shape: &'s Shape, other: Option<&'s Shape>) -> Shape {
        match (shape, self.counterpart(other)) {
            (Shape::Type(at), _) => self.named(*at, other),
            // Newtypes and options are transparent when shapes are matched.
            (Shape::Newtype(inner), _) => Shape::Newtype(self.boxed(inner, other)),
            (Shape::Option(inner), Some(Content::Option(counterpart))) => {
                Shape::Option(self.boxed(inner, Some(counterpart)))
            }
            (Shape::Option(inner), _) => Shape::Option(self.boxed(inner, other)),
            (Shape::Sequence(inner), Some(Content::Sequence(counterpart))) => {
                Shape::Sequence(self.boxed(inner, Some(counterpart)))
            }
            (Shape::Sequence(inner), _) => Shape::Sequence(self.boxed(inner, None)),
            (Shape::Map(key, value), Some(Content::Map(other_key, other_value))) => Shape::Map(
                self.boxed(key, Some(other_key)),
                self.boxed(value, Some(other_value)),
            ),
            (Shape::Map(key, value), _) => {
                Shape::Map(self.boxed(key, None), self.boxed(value, None))
            }
            (Shape::Array(len, inner), counterpart) => {
                Shape::Array(*len, self.boxed(inner, part(&counterpart, 0)))
            }
            (Shape::Tuple(len, shapes), counterpart) => {
                let shapes = shapes.iter().enumerate();
                let shapes = shapes.map(|(i, shape)| self.shape(shape, part(&counterpart, i)));
                Shape::Tuple(*len, shapes.collect())
            }
            (Shape::Fields(names, shapes), _) => {
                let shapes = shapes.iter().map(|shape| self.shape(shape, None));
                Shape::Fields(names.clone(), shapes.collect())
            }
            (Shape::Either(shapes), _) => {
                Shape::Either(shapes.iter().map(|shape| self.shape(shape, None)).collect())
            }
            (Shape::Unknown | Shape::Primitive(_), _) => shape.clone(),
        }
    }

    /// Copies the body of a struct or variant, without the fields that can be removed.
    fn body(
        &mut self,
        (at, variant): (usize, usize),
        shape: &'s Shape,
        other: Option<&'s Shape>,
    ) -> Shape {
        let (Shape::Fields(names, shapes), Some(Content::Fields(others, counterpart))) =
            (shape, self.counterpart(other))
        else {
            return self.shape(shape, other);
        };
        let is_filled = |field: usize| {
            self.filled
                .contains(&(at as u32, variant as u32, field as u32))
        };
        let fields = names.iter().zip(shapes).enumerate();
        let retained: Vec<_> = fields
            .filter_map(|(field, (name, shape))| {
                let there = others.iter().position(|other| other == name);
                let is_retained = there.is_some() || !is_filled(field);
                is_retained.then(|| (name, shape, there.and_then(|at| counterpart.get(at))))
            })
            .collect();
        let fields = retained.into_iter();
        let fields = fields.map(|(name, shape, other)| (name.clone(), self.shape(shape, other)));
        let (names, shapes) = fields.unzip();
        Shape::Fields(names, shapes)
    }

    /// Returns a reference to the copy of a named type, and queues the type if it is new.
    fn named(&mut self, at: usize, other: Option<&'s Shape>) -> Shape {
        let other = other.filter(|_| self.copied <= COPIED_MAX);
        let next = self.indexes.len();
        let index = *(self.indexes)
            .entry((at, other.map(std::ptr::from_ref)))
            .or_insert(next);
        if index == next {
            self.copied += self.schema.types[at].body.shapes().map(size).sum::<usize>();
            self.pending.push_back((at, other));
        }
        Shape::Type(index)
    }

    fn copy_type(&mut self, at: usize, other: Option<&'s Shape>) -> Type {
        let Type { name, body } = &self.schema.types[at];
        let body = match body {
            Body::Struct(shape) => Body::Struct(self.body((at, 0), shape, other)),
            Body::Enum(variants) => {
                let counterpart = match self.counterpart(other) {
                    Some(Content::Enum(variants)) => variants,
                    _ => &[],
                };
                let variants = variants.iter().enumerate().map(|(variant, (name, shape))| {
                    let other = counterpart.iter().find(|(other, _)| other == name);
                    let other = other.map(|(_, shape)| shape);
                    (name.clone(), self.body((at, variant), shape, other))
                });
                Body::Enum(variants.collect())
            }
        };
        let name = name.clone();
        Type { name, body }
    }
}

/// Returns the number of shapes and names in `shape`, without following named types.
fn size(shape: &Shape) -> usize {
    let names = match shape {
        Shape::Fields(names, _) => names.len(),
        _ => 0,
    };
    1 + names + shape.children().into_iter().map(size).sum::<usize>()
}

/// Returns the shape of a tuple element.
fn part<'s>(content: &Option<Content<'s>>, at: usize) -> Option<&'s Shape> {
    match content {
        Some(Content::Parts(parts @ Parts::Each(_))) if at < parts.len() => Some(parts.get(at)),
        Some(Content::Parts(parts @ Parts::Same(..))) => Some(parts.get(at)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::schema::filled;

    types! {
        one {
            pub(super) struct Tree { a: u8, #[serde(default)] gone: bool, next: Option<Box<Tree>>, kind: Vec<Kind>, needed: u8 }
            pub(super) enum Kind { A { x: Option<u8>, y: u8 }, B }
        }
        other {
            pub(super) struct Tree { kind: Vec<Kind>, next: Option<Box<Tree>>, a: u64, new: u8 }
            pub(super) enum Kind { C, A { y: u8, z: u8 } }
        }
        both {
            pub(super) struct Tree { a: u8, next: Option<Box<Tree>>, kind: Vec<Kind>, needed: u8 }
            pub(super) enum Kind { A { y: u8 }, B }
        }
    }

    #[test]
    fn removes_only_defaulted_fields_that_the_other_schema_lacks() {
        let [one, other] = [Schema::of::<one::Tree>(), Schema::of::<other::Tree>()];
        let expected = Schema::of::<both::Tree>().digest();
        let filled = filled::<one::Tree>();
        assert_eq!(common(one, filled, other).digest(), expected);
        assert_eq!(common(one, &[], other).digest(), one.digest());
        assert_eq!(common(one, filled, one).digest(), one.digest());
    }
}
