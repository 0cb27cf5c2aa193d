//! What two types have in common.

use std::collections::BTreeMap;

use super::content::{Content, Parts};
use super::filled::Field;
use super::shape::{Body, Schema, Shape, Type};

/// The schema without the fields that `other` does not have and that its own type fills, which are `filled`. The same where there are none.
///
/// A value that is written by it has all that a type of the schema needs.
pub fn common(schema: &Schema, filled: &[Field], other: &Schema) -> Schema {
    let mut common = Common {
        schema,
        filled,
        other,
        types: Vec::new(),
        places: BTreeMap::new(),
    };
    let root = common.shape(&schema.root, Some(&other.root));
    let types = common.types.into_iter().flatten().collect();
    Schema::new(root, types)
}

struct Common<'s> {
    schema: &'s Schema,
    filled: &'s [Field],
    other: &'s Schema,
    /// The types that were begun; none while it is being looked into.
    types: Vec<Option<Type>>,
    /// Where each type is in `types`, by what stands beside it: that may be another one at each place.
    places: BTreeMap<(usize, Option<*const Shape>), usize>,
}

impl<'s> Common<'s> {
    /// What is in a place of the other schema.
    fn beside(&self, other: Option<&'s Shape>) -> Option<Content<'s>> {
        self.other
            .content(other?, 0)
            .ok()
            .map(|(content, _)| content)
    }

    fn boxed(&mut self, shape: &'s Shape, other: Option<&'s Shape>) -> Box<Shape> {
        Box::new(self.shape(shape, other))
    }

    fn shape(&mut self, shape: &'s Shape, other: Option<&'s Shape>) -> Shape {
        match (shape, self.beside(other)) {
            (Shape::Type(at), _) => self.named(*at, other),
            // Both have no names of their own.
            (Shape::Newtype(inner), _) => Shape::Newtype(self.boxed(inner, other)),
            (Shape::Option(inner), Some(Content::Option(beside))) => {
                Shape::Option(self.boxed(inner, Some(beside)))
            }
            (Shape::Option(inner), _) => Shape::Option(self.boxed(inner, other)),
            (Shape::Sequence(inner), Some(Content::Sequence(beside))) => {
                Shape::Sequence(self.boxed(inner, Some(beside)))
            }
            (Shape::Sequence(inner), _) => Shape::Sequence(self.boxed(inner, None)),
            (Shape::Map(key, value), Some(Content::Map(other_key, other_value))) => Shape::Map(
                self.boxed(key, Some(other_key)),
                self.boxed(value, Some(other_value)),
            ),
            (Shape::Map(key, value), _) => {
                Shape::Map(self.boxed(key, None), self.boxed(value, None))
            }
            (Shape::Array(len, inner), beside) => {
                Shape::Array(*len, self.boxed(inner, part(&beside, 0)))
            }
            (Shape::Tuple(len, shapes), beside) => {
                let shapes = shapes.iter().enumerate();
                let shapes = shapes.map(|(i, shape)| self.shape(shape, part(&beside, i)));
                Shape::Tuple(*len, shapes.collect())
            }
            (Shape::Fields(names, shapes), _) => {
                let shapes = shapes.iter().map(|shape| self.shape(shape, None));
                Shape::Fields(names.clone(), shapes.collect())
            }
            (Shape::Unknown | Shape::Primitive(_) | Shape::Either(_), _) => shape.clone(),
        }
    }

    /// What a struct or variant holds.
    fn body(
        &mut self,
        (at, variant): (usize, usize),
        shape: &'s Shape,
        other: Option<&'s Shape>,
    ) -> Shape {
        let (Shape::Fields(names, shapes), Some(Content::Fields(others, beside))) =
            (shape, self.beside(other))
        else {
            return self.shape(shape, other);
        };
        let is_filled = |field: usize| {
            self.filled
                .contains(&(at as u32, variant as u32, field as u32))
        };
        let fields = names.iter().zip(shapes).enumerate();
        let kept: Vec<_> = fields
            .filter_map(|(field, (name, shape))| {
                let there = others.iter().position(|other| other == name);
                let is_kept = there.is_some() || !is_filled(field);
                is_kept.then(|| (name, shape, there.and_then(|at| beside.get(at))))
            })
            .collect();
        let fields = kept.into_iter();
        let fields = fields.map(|(name, shape, other)| (name.clone(), self.shape(shape, other)));
        let (names, shapes) = fields.unzip();
        Shape::Fields(names, shapes)
    }

    fn named(&mut self, at: usize, other: Option<&'s Shape>) -> Shape {
        let Some(Type { name, body }) = self.schema.types.get(at) else {
            return Shape::Unknown;
        };
        let place = (at, other.map(std::ptr::from_ref));
        if let Some(known) = self.places.get(&place) {
            return Shape::Type(*known);
        }
        let new = self.types.len();
        self.places.insert(place, new);
        self.types.push(None);
        let body = match body {
            Body::Struct(shape) => Body::Struct(self.body((at, 0), shape, other)),
            Body::Enum(variants) => {
                let beside = match self.beside(other) {
                    Some(Content::Enum(variants)) => variants,
                    _ => &[],
                };
                let variants = variants.iter().enumerate().map(|(variant, (name, shape))| {
                    let other = beside.iter().find(|(other, _)| other == name);
                    let other = other.map(|(_, shape)| shape);
                    (name.clone(), self.body((at, variant), shape, other))
                });
                Body::Enum(variants.collect())
            }
        };
        let name = name.clone();
        self.types[new] = Some(Type { name, body });
        Shape::Type(new)
    }
}

/// A part of a tuple.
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
    fn only_fields_go_that_the_other_does_not_have_and_that_are_filled() {
        let [one, other] = [Schema::of::<one::Tree>(), Schema::of::<other::Tree>()];
        let expected = Schema::of::<both::Tree>().digest();
        let filled = filled::<one::Tree>();
        assert_eq!(common(one, filled, other).digest(), expected);
        assert_eq!(common(one, &[], other).digest(), one.digest());
        assert_eq!(common(one, filled, one).digest(), one.digest());
    }
}
