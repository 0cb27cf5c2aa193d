//! The representation of a schema, its digest and its encoding.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::UNFOLD_DEPTH;
use super::content::Content;
use crate::id::{Digest, StreamId};
use crate::wire::{self, DEPTH_MAX, DecodeError, Values};

/// The maximum length in bytes of an encoded [`Schema`]. Values of a type with a longer schema can
/// be decoded only by a type with an equal schema.
pub const SCHEMA_LEN_MAX: usize = 256 * 1_024;

/// The maximum number of named types in a [`Schema`] that is sent to a peer.
const TYPES_MAX: usize = 4_096;
/// The maximum length in bytes of a name in a [`Schema`] that is sent to a peer. Names appear in
/// error messages.
const NAME_LEN_MAX: usize = 256;
/// The maximum number of nested shapes in one named type. `Vec<Option<u8>>` has three.
const NESTING_MAX: u32 = 32;
/// The decoder's depth limit for an encoded schema. It allows for [`NESTING_MAX`] nested shapes,
/// because each shape uses up to three levels of the encoding and the enclosing list of types uses
/// six.
const DECODED_LEVELS: u32 = 3 * NESTING_MAX + 8;

/// The serde name of a type, a field or a variant.
pub type Name = Cow<'static, str>;

/// A description of a type's encoding: the names of its structs, enums, fields and variants, and
/// its primitive types.
///
/// Smalti sends the schema alongside the data, so that another version of the application can match
/// fields and variants by name.
///
/// # Examples
/// ```
/// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
/// use serde::{Deserialize, Serialize};
/// use smalti::streams::Schema;
///
/// #[derive(Serialize, Deserialize)]
/// struct Order {
///     id: u64,
/// }
///
/// let schema = Schema::of::<Order>();
/// assert_eq!(schema.name(), Some("Order"));
/// assert_ne!(schema.digest(), Schema::of::<u64>().digest());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schema {
    pub(super) root: Shape,
    /// The named types, indexed by [`Shape::Type`].
    pub(super) types: Vec<Type>,
    digest: Digest,
}

/// The structure of one position in a value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Shape {
    /// A shape that tracing could not determine.
    #[default]
    Unknown,
    Primitive(Primitive),
    Option(Box<Shape>),
    /// A variable number of elements of the same shape.
    Sequence(Box<Shape>),
    /// The shapes of a map's keys and values.
    Map(Box<Shape>, Box<Shape>),
    /// The length of a tuple, and the shapes of its leading elements that are known.
    Tuple(usize, Vec<Shape>),
    /// A fixed number of elements of the same shape.
    Array(usize, Box<Shape>),
    /// The names of all fields, and the shapes of the leading fields that are known.
    Fields(Vec<Name>, Vec<Shape>),
    /// A struct or variant with one unnamed field.
    Newtype(Box<Shape>),
    /// The index of a named type in the schema.
    Type(usize),
    /// One of several shapes, for example depending on an earlier field.
    Either(Vec<Shape>),
}

/// A shape without children.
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
    /// The name of a field or variant (`deserialize_identifier`).
    Identifier,
    /// A value that requires a self-describing format (`deserialize_any`).
    Any,
    /// A value of any type that is skipped (`deserialize_ignored_any`).
    Ignored,
}

/// A named type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Type {
    pub(super) name: Name,
    pub(super) body: Body,
}

/// The body of a named type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    Struct(Shape),
    /// The name and the shape of each variant.
    Enum(Vec<(Name, Shape)>),
}

impl Schema {
    /// Creates a schema. `types` must contain every type that a shape refers to.
    pub(super) fn new(root: Shape, types: Vec<Type>) -> Self {
        let digest = digest(&root, &types);
        Self {
            root,
            types,
            digest,
        }
    }

    /// Returns the digest, which is equal for types that encode the same data under the same names.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// use smalti::streams::Schema;
    ///
    /// // Comparing digests in a test detects an accidental change of a message type.
    /// assert_ne!(Schema::of::<u32>().digest(), Schema::of::<u64>().digest());
    /// ```
    #[must_use]
    pub const fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the default stream id for values of this type.
    ///
    /// The id is derived from the names of the outermost structs or enums, and from the containers
    /// around them, such as `Vec` or `Option`. A type therefore keeps its stream id if its fields
    /// or variants change.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// # mod v1 {
    /// #     #[derive(serde::Serialize, serde::Deserialize)]
    /// #     pub struct Order { id: u64 }
    /// # }
    /// # mod v2 {
    /// #     #[derive(serde::Serialize, serde::Deserialize)]
    /// #     pub struct Order { id: u64, note: String }
    /// # }
    /// use smalti::streams::Schema;
    ///
    /// // `v2::Order` has one more field than `v1::Order`.
    /// let (old, new) = (Schema::of::<v1::Order>(), Schema::of::<v2::Order>());
    /// assert_eq!(old.stream_id(), new.stream_id());
    /// assert_ne!(old.digest(), new.digest());
    /// ```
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

    /// Returns the name of the type, or `None` if it is not a struct or an enum.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// use smalti::streams::Schema;
    ///
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order { id: u64 }
    ///
    /// assert_eq!(Schema::of::<Order>().name(), Some("Order"));
    /// assert_eq!(Schema::of::<u64>().name(), None);
    /// ```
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
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// use smalti::streams::Schema;
    ///
    /// // Stores the schema, so that a later release can be compared with it.
    /// let bytes = Schema::of::<Vec<String>>().to_bytes().expect("the schema is small");
    /// assert!(!bytes.is_empty());
    /// ```
    #[must_use]
    pub fn to_bytes(&self) -> Option<Vec<u8>> {
        if !is_well_formed(&self.root, &self.types) || !is_shallow(&self.root, &self.types) {
            return None;
        }
        let encoded = wire::encode(&(&self.root, &self.types)).ok()?;
        (encoded.len() <= SCHEMA_LEN_MAX).then_some(encoded)
    }

    /// Decodes a schema from untrusted bytes.
    ///
    /// # Errors
    /// Returns [`DecodeError::Unbounded`] if the schema is longer than [`SCHEMA_LEN_MAX`], if one
    /// type nests more than 32 levels, or if a chain of named types is deeper than [`DEPTH_MAX`].
    /// Recursion does not add to the depth. Returns another error if `bytes` are not a schema.
    ///
    /// # Examples
    /// ```
    /// # mod smalti { pub mod streams { pub use smalti_base::schema::Schema; } }
    /// use smalti::streams::Schema;
    ///
    /// let schema = Schema::of::<Vec<String>>();
    /// let stored = schema.to_bytes().unwrap();
    /// assert_eq!(Schema::from_bytes(&stored).unwrap().digest(), schema.digest());
    /// ```
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, DecodeError> {
        if bytes.len() > SCHEMA_LEN_MAX {
            return Err(DecodeError::Unbounded);
        }
        let mut values = Values::new(bytes);
        let (root, types): (Shape, Vec<Type>) = values.next_nested(DEPTH_MAX - DECODED_LEVELS)?;
        values.end()?;
        if !is_well_formed(&root, &types) {
            return Err(DecodeError::Malformed(postcard::Error::SerdeDeCustom));
        }
        if !is_shallow(&root, &types) {
            return Err(DecodeError::Unbounded);
        }
        Ok(Self::new(root, types))
    }

    /// Returns the schema of the field of the newtype variant `name`, if this enum has one.
    #[doc(hidden)]
    #[must_use]
    pub fn of_variant(&self, name: &str) -> Option<Self> {
        let (Content::Enum(variants), _) = self.content(&self.root, 0).ok()? else {
            return None;
        };
        let (_, shape) = variants.iter().find(|(it, _)| it == name)?;
        Some(Self::new(self.newtype(shape)?.clone(), self.types.clone()))
    }

    /// Returns whether every shape in the schema is known.
    pub(super) fn is_known(&self) -> bool {
        fn is_known(shape: &Shape) -> bool {
            shape.is_known() && shape.children().into_iter().all(is_known)
        }
        is_known(&self.root) && self.types.iter().all(|it| it.body.shapes().all(is_known))
    }

    /// Returns the first segment of the paths in error messages.
    pub(super) fn path_root(&self) -> &str {
        self.name().unwrap_or("value")
    }
}

impl Body {
    /// Returns the shape of the struct, or the shape of each variant.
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
    /// Returns the Rust name of the primitive. The name is part of the digest.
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
    /// Merges `seen`, another observation of the same position, into this shape.
    pub(super) fn merge(&mut self, seen: Self) {
        if let Some(other) = self.unify(seen) {
            match self {
                Self::Either(shapes) => shapes.push(other),
                _ => *self = Self::Either(vec![std::mem::take(self), other]),
            }
        }
    }

    /// Merges `seen` if it has the same kind. Otherwise returns it.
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

    /// Returns whether this shape is known. Its children may still be unknown.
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

    /// Returns the direct children of this shape.
    pub(super) fn children(&self) -> Vec<&Self> {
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

    /// Returns whether `holds` is true for any named type that this shape refers to, without
    /// following named types.
    pub(super) fn any_type(&self, holds: &impl Fn(usize) -> bool) -> bool {
        match self {
            Self::Type(at) => holds(*at),
            _ => self.children().iter().any(|shape| shape.any_type(holds)),
        }
    }

    /// Returns whether all type indexes are below `len`, no list of shapes exceeds its declared
    /// length, and all names are within the length limit.
    fn is_well_formed(&self, len: usize) -> bool {
        let fits = match self {
            Self::Type(at) => *at < len,
            Self::Tuple(parts, known) => known.len() <= *parts,
            Self::Fields(names, known) => known.len() <= names.len() && names.iter().all(is_short),
            _ => true,
        };
        fits && self
            .children()
            .iter()
            .all(|shape| shape.is_well_formed(len))
    }

    /// Replaces each tuple whose elements have equal shapes with an array.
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

    /// Appends an encoding that differs for any two different shapes. A named type is written as
    /// its digest in `types`.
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
        for shape in self.children() {
            shape.write(types, out);
        }
    }
}

/// Returns whether all type indexes are valid, and the number of types and the names are within
/// their limits.
fn is_well_formed(root: &Shape, types: &[Type]) -> bool {
    let is_well_formed = |shape: &Shape| shape.is_well_formed(types.len());
    let is_type_well_formed = |it: &Type| {
        let are_short = match &it.body {
            Body::Struct(_) => true,
            Body::Enum(variants) => variants.iter().all(|(name, _)| is_short(name)),
        };
        is_short(&it.name) && are_short && it.body.shapes().all(is_well_formed)
    };
    types.len() <= TYPES_MAX && is_well_formed(root) && types.iter().all(is_type_well_formed)
}

/// Returns whether a [well-formed](is_well_formed) schema is within the depth limits.
///
/// [`NESTING_MAX`] bounds the stack usage of code that does not follow named types. In addition,
/// each named type must be reachable from the root within [`DEPTH_MAX`] levels, because no value
/// could contain a deeper type. Recursive types still have paths of any length, so code that
/// follows named types must count its depth or use a queue.
fn is_shallow(root: &Shape, types: &[Type]) -> bool {
    fn nesting(shape: &Shape) -> u32 {
        1 + shape.children().into_iter().map(nesting).max().unwrap_or(0)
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
                shape => level.extend(shape.children()),
            }
        }
    }
    level.is_empty()
}

fn is_short(name: &Name) -> bool {
    name.len() <= NAME_LEN_MAX
}

/// Merges two lists element by element. A failed pass may have reached fewer elements.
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

/// Returns the digest of `root`, unfolded to [`UNFOLD_DEPTH`] nested types.
///
/// In each round, the digest of a type is computed from the digests that its inner types had in the
/// previous round. The result therefore depends only on the unfolded shape, and not on the number
/// of types that represent it.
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
        // For non-recursive types, the digests converge after one round per nesting level.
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
