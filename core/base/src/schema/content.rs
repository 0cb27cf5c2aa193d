//! A structural view of shapes that ignores type names and newtypes.

use super::difference::ResolveError;
use super::shape::{Body, Name, Primitive, Schema, Shape};
use crate::wire::{DEPTH_MAX, DecodeError};

/// The maximum number of nesting levels in the description of a type.
const DESCRIBED_DEPTH_MAX: u32 = 5;

/// The structure of a shape after named types and newtypes have been resolved.
#[derive(Clone, Copy)]
pub(super) enum Content<'s> {
    Primitive(Primitive),
    Option(&'s Shape),
    Sequence(&'s Shape),
    Map(&'s Shape, &'s Shape),
    Parts(Parts<'s>),
    Fields(&'s [Name], &'s [Shape]),
    Enum(&'s [(Name, Shape)]),
    Unknown,
}

/// The element shapes of a tuple or array.
#[derive(Clone, Copy)]
pub(super) enum Parts<'s> {
    Each(&'s [Shape]),
    Same(usize, &'s Shape),
}

impl<'s> Parts<'s> {
    pub(super) const fn len(self) -> usize {
        match self {
            Self::Each(shapes) => shapes.len(),
            Self::Same(len, _) => len,
        }
    }

    pub(super) fn get(self, part: usize) -> &'s Shape {
        match self {
            Self::Each(shapes) => shapes.get(part).unwrap_or(&Shape::Unknown),
            Self::Same(_, shape) => shape,
        }
    }
}

impl Schema {
    /// Resolves named types and newtypes in `shape`. Returns its content and the depth of its
    /// children.
    pub(super) fn content<'s>(
        &'s self,
        mut shape: &'s Shape,
        mut depth: u32,
    ) -> Result<(Content<'s>, u32), ResolveError> {
        loop {
            // Limit the depth, because a recursive type has values of any depth. Levels are counted
            // as in `decode_bounded`, so any value that passes that function's limit also passes
            // this one.
            if depth > DEPTH_MAX {
                return Err(ResolveError::malformed(DecodeError::Unbounded));
            }
            let content = match shape {
                shape if !shape.is_known() => Content::Unknown,
                Shape::Newtype(inner) => {
                    (shape, depth) = (inner, depth + 1);
                    continue;
                }
                Shape::Type(at) => match self.types.get(*at).map(|it| &it.body) {
                    Some(Body::Struct(body)) => {
                        // A struct and its fields count as one level.
                        depth += u32::from(matches!(body, Shape::Type(_)));
                        shape = body;
                        continue;
                    }
                    Some(Body::Enum(variants)) => Content::Enum(variants),
                    None => Content::Unknown,
                },
                Shape::Unknown | Shape::Either(_) => Content::Unknown,
                Shape::Primitive(primitive) => Content::Primitive(*primitive),
                Shape::Option(inner) => Content::Option(inner),
                Shape::Sequence(inner) => Content::Sequence(inner),
                Shape::Map(key, value) => Content::Map(key, value),
                Shape::Tuple(_, shapes) => Content::Parts(Parts::Each(shapes)),
                Shape::Array(len, shape) => Content::Parts(Parts::Same(*len, shape)),
                Shape::Fields(names, shapes) => Content::Fields(names, shapes),
            };
            return Ok((content, depth + 1));
        }
    }

    /// Returns the inner shape of a newtype, or `None` for any other shape.
    pub(super) fn newtype<'s>(&'s self, shape: &'s Shape) -> Option<&'s Shape> {
        let body = match shape {
            Shape::Type(at) => self.types.get(*at).map(|it| &it.body),
            _ => None,
        };
        match (shape, body) {
            (Shape::Newtype(inner), _) | (_, Some(Body::Struct(Shape::Newtype(inner)))) => {
                Some(inner)
            }
            _ => None,
        }
    }

    /// Describes `shape` in Rust syntax, for error messages.
    pub(super) fn describe(&self, shape: &Shape) -> String {
        self.describe_to(shape, DESCRIBED_DEPTH_MAX)
    }

    fn describe_to(&self, shape: &Shape, depth: u32) -> String {
        let Some(depth) = depth.checked_sub(1) else {
            return "..".to_owned();
        };
        let describe = |shape| self.describe_to(shape, depth);
        match shape {
            Shape::Primitive(primitive) => primitive.name().to_owned(),
            Shape::Type(at) => match self.types.get(*at) {
                Some(named) => named.name.clone().into_owned(),
                None => "something".to_owned(),
            },
            Shape::Option(inner) => format!("Option<{}>", describe(inner)),
            Shape::Sequence(inner) => format!("Vec<{}>", describe(inner)),
            Shape::Map(key, value) => format!("Map<{}, {}>", describe(key), describe(value)),
            Shape::Array(len, inner) => format!("[{}; {len}]", describe(inner)),
            Shape::Tuple(len, _) => format!("a tuple of {len}"),
            Shape::Fields(..) => "named fields".to_owned(),
            Shape::Newtype(inner) => describe(inner),
            Shape::Unknown | Shape::Either(_) => "a type that cannot be described".to_owned(),
        }
    }
}
