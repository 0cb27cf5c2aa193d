//! The shape of a type as a value: what its encoding holds, by names.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::UNFOLD_DEPTH;
use crate::id::{Digest, StreamId};
use crate::wire::{self, DEPTH_MAX, DecodeError, Values};

/// The longest encoding of a [`Schema`] that is sent, in bytes. A type with a longer one can be read by equal types alone.
pub const SCHEMA_LEN_MAX: usize = 256 * 1_024;

/// The most named types of a [`Schema`] that is sent.
const TYPES_MAX: usize = 4_096;
/// The longest name in a [`Schema`] that is sent, in bytes: errors show them.
const NAME_LEN_MAX: usize = 256;
/// The maximum number of nested shapes in one named type. `Vec<Option<u8>>` has three.
const NESTING_MAX: u32 = 32;
/// The levels that the decoder allows, which suffice for [`NESTING_MAX`]: a shape takes up to three
/// levels, and the list of types takes six.
const DECODED_LEVELS: u32 = 3 * NESTING_MAX + 8;

/// A name of a type, a field or a variant, as serde has it.
pub type Name = Cow<'static, str>;

/// What the encoding of a type holds: the names of structs, enums, fields and variants, and the kinds of primitives.
///
/// It travels beside the data, so that another build of the application can read them by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    pub(super) root: Shape,
    /// The named types, which [`Shape::Type`] points to.
    pub(super) types: Vec<Type>,
    digest: Digest,
}

/// The shape of one place in a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Shape {
    /// Not known: nothing could be found out about this place.
    #[default]
    Unknown,
    /// Nothing inside.
    Primitive(Primitive),
    /// Something, or nothing.
    Option(Box<Shape>),
    /// Any number of the same.
    Sequence(Box<Shape>),
    /// Keys with values.
    Map(Box<Shape>, Box<Shape>),
    /// So many parts, of which the first are known.
    Tuple(usize, Vec<Shape>),
    /// So many parts that are all the same.
    Array(usize, Box<Shape>),
    /// Named fields, of which the first are known.
    Fields(Vec<Name>, Vec<Shape>),
    /// A struct of one part without a name.
    Newtype(Box<Shape>),
    /// A named type: its place in the list.
    Type(usize),
    /// The place has had several shapes, for example as an earlier field says.
    Either(Vec<Shape>),
}

/// What has nothing inside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Primitive {
    Bool,
    I8,
    I16,
    I32,
    I64,
    I128,
    U8,
    U16,
    U32,
    U64,
    U128,
    F32,
    F64,
    Char,
    Text,
    Bytes,
    Unit,
    /// The name of a field or variant, on its own.
    Identifier,
    /// The data are to say what they are.
    Any,
    /// Whatever it is, it is passed over.
    Ignored,
}

/// A named type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Type {
    pub(super) name: Name,
    pub(super) body: Body,
}

/// What a named type holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// A struct.
    Struct(Shape),
    /// An enum: its variants with what each holds.
    Enum(Vec<(Name, Shape)>),
}

impl Schema {
    /// The schema of these shapes. `types` must have all that is pointed to.
    pub(super) fn new(root: Shape, types: Vec<Type>) -> Self {
        let digest = digest(&root, &types);
        Self {
            root,
            types,
            digest,
        }
    }

    /// Equal for types whose encodings hold the same data under the same names.
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// The stream that data of this shape travel in unless another is given. It follows from the shape down to the first
    /// named types, and from these by name alone: so a type that has changed still meets its peers.
    #[must_use]
    pub fn stream_id(&self) -> StreamId {
        let names: Vec<Digest> = self
            .types
            .iter()
            .map(|it| Digest::of("named type", &[it.name.as_bytes()]))
            .collect();
        let mut text = Vec::new();
        self.root.write(&names, &mut text);
        Digest::of("stream of a type", &[&text]).into()
    }

    /// What the type is called; `None` where it has no name of its own.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match &self.root {
            Shape::Type(at) => self.types.get(*at).map(|it| &*it.name),
            _ => None,
        }
    }

    /// Encodes the schema. Returns `None` if the encoding is longer than [`SCHEMA_LEN_MAX`], if the
    /// schema has thousands of types or very long names, or if it is nested more deeply than
    /// [`from_bytes`](Self::from_bytes) accepts.
    #[must_use]
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        if !is_whole(&self.root, &self.types) || !is_shallow(&self.root, &self.types) {
            return None;
        }
        let encoded = wire::encode(&(&self.root, &self.types)).ok()?;
        (encoded.len() <= SCHEMA_LEN_MAX).then_some(encoded)
    }

    /// The schema that `bytes` hold, which may come from anywhere.
    ///
    /// # Errors
    /// Returns [`DecodeError::Unbounded`] if the schema is longer than [`SCHEMA_LEN_MAX`], if one
    /// type nests more than 32 levels, or if a chain of named types is deeper than [`DEPTH_MAX`].
    /// Recursion does not add to the depth. Returns another error if `bytes` are not a schema.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > SCHEMA_LEN_MAX {
            return Err(DecodeError::Unbounded);
        }
        let mut values = Values::new(bytes);
        let (root, types): (Shape, Vec<Type>) = values.next_inside(DEPTH_MAX - DECODED_LEVELS)?;
        values.end()?;
        if !is_whole(&root, &types) {
            return Err(DecodeError::Malformed(postcard::Error::SerdeDeCustom));
        }
        if !is_shallow(&root, &types) {
            return Err(DecodeError::Unbounded);
        }
        Ok(Self::new(root, types))
    }

    /// Whether it is known what each place has.
    pub(super) fn is_known(&self) -> bool {
        fn is_known(shape: &Shape) -> bool {
            shape.is_known() && shape.inside().into_iter().all(is_known)
        }
        is_known(&self.root) && self.types.iter().all(|it| it.body.shapes().all(is_known))
    }

    /// What the path to a place inside begins with.
    pub(super) fn path_root(&self) -> &str {
        self.name().unwrap_or("value")
    }
}

impl Body {
    /// What is inside of it.
    pub(super) fn shapes(&self) -> impl Iterator<Item = &Shape> {
        let (one, several) = match self {
            Self::Struct(shape) => (Some(shape), &[][..]),
            Self::Enum(variants) => (None, &variants[..]),
        };
        one.into_iter()
            .chain(several.iter().map(|(_, shape)| shape))
    }
}

impl Primitive {
    /// What the kind is called in Rust.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Bool => "bool",
            Self::I8 => "i8",
            Self::I16 => "i16",
            Self::I32 => "i32",
            Self::I64 => "i64",
            Self::I128 => "i128",
            Self::U8 => "u8",
            Self::U16 => "u16",
            Self::U32 => "u32",
            Self::U64 => "u64",
            Self::U128 => "u128",
            Self::F32 => "f32",
            Self::F64 => "f64",
            Self::Char => "char",
            Self::Text => "String",
            Self::Bytes => "bytes",
            Self::Unit => "()",
            Self::Identifier => "a name",
            Self::Any => "anything",
            Self::Ignored => "something ignored",
        }
    }
}

impl Shape {
    /// Adds what `seen` tells about the same place.
    pub(super) fn merge(&mut self, seen: Self) {
        if let Some(other) = self.unify(seen) {
            match self {
                Self::Either(shapes) => shapes.push(other),
                _ => *self = Self::Either(vec![std::mem::take(self), other]),
            }
        }
    }

    /// Merges `seen` where it is of the same kind; gives it back where it is not.
    fn unify(&mut self, seen: Self) -> Option<Self> {
        match (self, seen) {
            (_, Self::Unknown) => None,
            (this @ Self::Unknown, seen) => {
                *this = seen;
                None
            }
            (Self::Option(this), Self::Option(seen))
            | (Self::Sequence(this), Self::Sequence(seen))
            | (Self::Newtype(this), Self::Newtype(seen)) => {
                this.merge(*seen);
                None
            }
            (Self::Map(key, value), Self::Map(seen_key, seen_value)) => {
                key.merge(*seen_key);
                value.merge(*seen_value);
                None
            }
            (Self::Tuple(len, this), Self::Tuple(seen_len, seen)) if *len == seen_len => {
                merge_all(this, seen);
                None
            }
            (Self::Fields(names, this), Self::Fields(seen_names, seen)) if *names == seen_names => {
                merge_all(this, seen);
                None
            }
            (Self::Either(shapes), Self::Either(seen)) => {
                for shape in seen {
                    let rest = shapes
                        .iter_mut()
                        .try_fold(shape, |shape, this| this.unify(shape));
                    shapes.extend(rest);
                }
                None
            }
            (Self::Either(shapes), seen) => shapes
                .iter_mut()
                .try_fold(seen, |seen, this| this.unify(seen)),
            (this, seen) => (*this != seen).then_some(seen),
        }
    }

    /// Whether it is known what this place has; what is inside may still be unknown.
    #[inline]
    pub(super) const fn is_known(&self) -> bool {
        match self {
            Self::Unknown
            | Self::Either(_)
            | Self::Primitive(Primitive::Any | Primitive::Ignored | Primitive::Identifier) => false,
            Self::Tuple(len, shapes) => shapes.len() == *len,
            Self::Fields(names, shapes) => shapes.len() == names.len(),
            _ => true,
        }
    }

    /// The shapes right inside of this one.
    pub(super) fn inside(&self) -> Vec<&Self> {
        match self {
            Self::Unknown | Self::Primitive(_) | Self::Type(_) => Vec::new(),
            Self::Option(inner)
            | Self::Sequence(inner)
            | Self::Newtype(inner)
            | Self::Array(_, inner) => vec![inner],
            Self::Map(key, value) => vec![key, value],
            Self::Tuple(_, shapes) | Self::Fields(_, shapes) | Self::Either(shapes) => {
                shapes.iter().collect()
            }
        }
    }

    /// Whether `holds` is true of any named type in this place itself.
    pub(super) fn any_type(&self, holds: &impl Fn(usize) -> bool) -> bool {
        match self {
            Self::Type(at) => holds(*at),
            _ => self.inside().iter().any(|shape| shape.any_type(holds)),
        }
    }

    /// Whether all named types in this place are among the first `len`, no list of parts is longer than it says, and all names
    /// are short.
    fn is_whole(&self, len: usize) -> bool {
        let fits = match self {
            Self::Type(at) => *at < len,
            Self::Tuple(parts, known) => known.len() <= *parts,
            Self::Fields(names, known) => known.len() <= names.len() && names.iter().all(is_short),
            _ => true,
        };
        fits && self.inside().iter().all(|shape| shape.is_whole(len))
    }

    /// The same, with equal parts of a tuple told once.
    pub(super) fn compact(mut self) -> Self {
        match &mut self {
            Self::Unknown | Self::Primitive(_) | Self::Type(_) => {}
            Self::Option(inner)
            | Self::Sequence(inner)
            | Self::Newtype(inner)
            | Self::Array(_, inner) => **inner = std::mem::take(&mut **inner).compact(),
            Self::Map(key, value) => {
                for inner in [key, value] {
                    **inner = std::mem::take(&mut **inner).compact();
                }
            }
            Self::Tuple(_, shapes) | Self::Fields(_, shapes) | Self::Either(shapes) => {
                for shape in shapes {
                    *shape = std::mem::take(shape).compact();
                }
            }
        }
        match self {
            Self::Tuple(len, mut shapes)
                if len == shapes.len()
                    && len > 1
                    && shapes.windows(2).all(|pair| pair[0] == pair[1]) =>
            {
                shapes.truncate(1);
                Self::Array(len, Box::new(shapes.pop().unwrap_or_default()))
            }
            shape => shape,
        }
    }

    /// Appends an injective encoding, with a named type written as its digest in `types`.
    fn write(&self, types: &[Digest], out: &mut Vec<u8>) {
        let kind = match self {
            Self::Unknown => 0,
            Self::Primitive(_) => 1,
            Self::Option(_) => 2,
            Self::Sequence(_) => 3,
            Self::Map(..) => 4,
            Self::Tuple(..) => 5,
            Self::Fields(..) => 6,
            Self::Newtype(_) => 7,
            Self::Type(_) => 8,
            Self::Either(_) => 9,
            Self::Array(..) => 10,
        };
        out.push(kind);
        match self {
            Self::Primitive(kind) => write_text(kind.name(), out),
            Self::Tuple(len, shapes) => {
                write_len(*len, out);
                write_len(shapes.len(), out);
            }
            Self::Array(len, _) => write_len(*len, out),
            Self::Fields(names, shapes) => {
                write_len(names.len(), out);
                names.iter().for_each(|name| write_text(name, out));
                write_len(shapes.len(), out);
            }
            Self::Either(shapes) => write_len(shapes.len(), out),
            Self::Type(at) => {
                if let Some(digest) = types.get(*at) {
                    out.extend_from_slice(digest.as_bytes());
                }
            }
            _ => {}
        }
        for shape in self.inside() {
            shape.write(types, out);
        }
    }
}

/// Whether all that is pointed to is there, and within the bounds.
fn is_whole(root: &Shape, types: &[Type]) -> bool {
    let is_whole = |shape: &Shape| shape.is_whole(types.len());
    let is_type_whole = |it: &Type| {
        let are_short = match &it.body {
            Body::Struct(_) => true,
            Body::Enum(variants) => variants.iter().all(|(name, _)| is_short(name)),
        };
        is_short(&it.name) && are_short && it.body.shapes().all(is_whole)
    };
    types.len() <= TYPES_MAX && is_whole(root) && types.iter().all(is_type_whole)
}

/// Returns whether a schema that [is whole](is_whole) is within the depth limits.
///
/// [`NESTING_MAX`] bounds the stack of all code that stays within one type. The depth of a named
/// type is the length of its shortest path from the root, because no value can contain a type that
/// is deeper than [`DEPTH_MAX`]. Recursive types have paths of any length, so code that follows
/// named types must also count its depth or use a queue.
fn is_shallow(root: &Shape, types: &[Type]) -> bool {
    fn nesting(shape: &Shape) -> u32 {
        1 + shape.inside().into_iter().map(nesting).max().unwrap_or(0)
    }
    let bodies = types.iter().flat_map(|it| it.body.shapes());
    if bodies.chain([root]).any(|it| nesting(it) > NESTING_MAX) {
        return false;
    }
    let (mut level, mut seen) = (vec![root], BTreeSet::new());
    for _ in 0..DEPTH_MAX {
        for shape in std::mem::take(&mut level) {
            match shape {
                Shape::Type(at) if seen.insert(*at) => level.extend(types[*at].body.shapes()),
                shape => level.extend(shape.inside()),
            }
        }
    }
    level.is_empty()
}

fn is_short(name: &Name) -> bool {
    name.len() <= NAME_LEN_MAX
}

/// Part by part; a pass that failed has reached fewer of them.
fn merge_all(this: &mut Vec<Shape>, seen: Vec<Shape>) {
    for (i, seen) in seen.into_iter().enumerate() {
        match this.get_mut(i) {
            Some(this) => this.merge(seen),
            None => this.push(seen),
        }
    }
}

fn write_text(text: &str, out: &mut Vec<u8>) {
    write_len(text.len(), out);
    out.extend_from_slice(text.as_bytes());
}

fn write_len(len: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(&(len as u64).to_le_bytes());
}

/// The digest of `root`, unfolded to [`UNFOLD_DEPTH`] nested types.
///
/// Round by round, each type's digest is made of those that the types inside it had in the round before.
/// So it depends on what the shape unfolds to alone, not on how many types tell it.
fn digest(root: &Shape, types: &[Type]) -> Digest {
    let mut digests = vec![Digest::of("unfolded no further", &[]); types.len()];
    let mut text = Vec::new();
    for _ in 0..UNFOLD_DEPTH {
        let unfolded = types
            .iter()
            .map(|it| {
                text.clear();
                it.write(&digests, &mut text);
                Digest::of("type", &[&text])
            })
            .collect();
        // Types that do not hold themselves are done after as many rounds as they nest.
        if digests == unfolded {
            break;
        }
        digests = unfolded;
    }
    text.clear();
    root.write(&digests, &mut text);
    Digest::of("schema", &[&text])
}

impl Type {
    fn write(&self, types: &[Digest], out: &mut Vec<u8>) {
        write_text(&self.name, out);
        match &self.body {
            Body::Struct(shape) => {
                out.push(0);
                shape.write(types, out);
            }
            Body::Enum(variants) => {
                out.push(1);
                write_len(variants.len(), out);
                for (name, shape) in variants {
                    write_text(name, out);
                    shape.write(types, out);
                }
            }
        }
    }
}
