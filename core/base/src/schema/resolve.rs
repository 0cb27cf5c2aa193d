//! Decodes a value using the schema of the type that encoded it.
//!
//! The writer's schema makes the bytes self-describing, so serde applies the same rules as for
//! JSON. Fields are matched by name, unknown fields are skipped, and missing fields get their
//! defaults. Avro resolves a writer's schema against a reader's schema in the same way (Apache Avro
//! 1.11, "Schema Resolution").
//!
//! Unlike in JSON, numbers are converted only without loss, nested options retain their levels, and
//! map keys may have any type.

use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, Expected,
    IntoDeserializer, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::content::{Content, Parts};
use super::difference::{PathSegment, ReadError, ResolveError};
use super::shape::{Name, Primitive, Schema, Shape};
use super::source::{Integer, STEPS_PER_BYTE, Source, Variant};
use crate::wire::{DEPTH_MAX, DecodeError};

/// Decodes a `T` from `bytes`, which were encoded with the schema `writer`. All bytes must be
/// consumed.
///
/// # Errors
/// Returns a [`ReadError`] if the types are incompatible for this value, if `T` rejects the value,
/// or if the bytes are malformed.
pub fn decode_as<T: DeserializeOwned>(bytes: &[u8], writer: &Schema) -> Result<T, ReadError> {
    let value = Source::new(bytes, writer).read_all(PhantomData::<T>);
    value.map_err(|trouble| trouble.into_read_error(writer.path_root()))
}

/// A deserializer for the next value in the input.
pub(super) struct ValueDeserializer<'a, 'de, 's> {
    source: &'a mut Source<'de, 's>,
    shape: &'s Shape,
    depth: u32,
}

impl<'de, 's> ValueDeserializer<'_, 'de, 's> {
    /// Returns the content of the shape, and advances the depth to that of its children.
    #[inline]
    fn open(&mut self) -> Result<Content<'s>, ResolveError> {
        let (content, depth) = self.source.open(self.shape, self.depth)?;
        self.depth = depth;
        Ok(content)
    }

    /// Returns the content like [`open`](Self::open), after unwrapping any options. Fails for
    /// `None`.
    #[inline]
    fn open_options(&mut self, expected: &'static str) -> Result<Content<'s>, ResolveError> {
        loop {
            match self.open()? {
                Content::Option(inner) => self.shape = inner,
                content => return Ok(content),
            }
            if !self.source.take::<bool>()? {
                return Err(ResolveError::differs("nothing", expected));
            }
        }
    }

    /// Reports that a conversion succeeds only for some lengths, keys or strings. This is an error
    /// during a compatibility check, which must hold for all values. It is not an error when real
    /// data is decoded.
    fn depends_on_value(&self, here: &dyn Expected) -> Result<(), ResolveError> {
        match self.source.compares_types {
            false => Ok(()),
            true => {
                let there = self.source.schema.describe(self.shape);
                Err(ResolveError::differs(there, here.to_string()).caused_by_value())
            }
        }
    }

    /// Skips the value.
    pub(super) fn skip(mut self) -> Result<(), ResolveError> {
        let content = self.open()?;
        let depth = self.depth;
        let source = self.source;
        let mut pass = |shape| source.deserializer(shape, depth).skip();
        match content {
            Content::Primitive(primitive) => source.skip_primitive(primitive),
            Content::Option(inner) => match source.take()? {
                true => source.deserializer(inner, depth).skip(),
                false => Ok(()),
            },
            Content::Sequence(inner) => (0..source.take::<usize>()?)
                .try_for_each(|_| source.deserializer(inner, depth).skip()),
            Content::Map(key, value) => (0..source.take::<usize>()?).try_for_each(|_| {
                source.deserializer(key, depth).skip()?;
                source.deserializer(value, depth).skip()
            }),
            Content::Parts(parts) => (0..parts.len()).try_for_each(|part| pass(parts.get(part))),
            Content::Fields(_, shapes) => shapes.iter().try_for_each(pass),
            Content::Enum(variants) => match source.variant(variants)?.content {
                Some(shape) => source.deserializer(shape, depth).skip(),
                None => Ok(()),
            },
            Content::Unknown => Err(ResolveError::unknown()),
        }
    }

    /// Passes the value to `visitor`, as a self-describing format would.
    fn visit<V: Visitor<'de>>(
        mut self,
        visitor: V,
        expected: &'static str,
    ) -> Result<V::Value, ResolveError> {
        let content = self.open()?;
        self.visit_content(content, visitor, expected)
    }

    fn visit_content<V: Visitor<'de>>(
        self,
        content: Content<'s>,
        visitor: V,
        expected: &'static str,
    ) -> Result<V::Value, ResolveError> {
        let Self {
            source,
            shape,
            depth,
        } = self;
        let schema = source.schema;
        let has_own_parts = matches!(content, Content::Sequence(_) | Content::Map(..));
        let visited = match content {
            Content::Primitive(primitive) => source.visit_primitive(primitive, visitor),
            Content::Option(inner) => match source.take()? {
                true => return source.deserializer(inner, depth).visit(visitor, expected),
                false => {
                    let visited: Result<_, ResolveError> = visitor.visit_unit();
                    return visited.map_err(|it| {
                        it.with_descriptions(|| "nothing".to_owned(), expected, false)
                    });
                }
            },
            Content::Sequence(inner) => {
                let len = source.take()?;
                source.visit_parts(Parts::Same(len, inner), true, depth, visitor)
            }
            Content::Parts(parts) => source.visit_parts(parts, false, depth, visitor),
            Content::Map(key, value) => {
                let left = source.take()?;
                source.visit_entries(Entries::Keys { key, value, left }, depth, visitor)
            }
            Content::Fields(names, shapes) => {
                source.visit_entries(Entries::Named { names, shapes }, depth, visitor)
            }
            Content::Enum(variants) => {
                let Variant { name, content } = source.variant(variants)?;
                match content {
                    None => visitor.visit_str(name),
                    Some(shape) => {
                        let (names, shapes) =
                            (std::slice::from_ref(name), std::slice::from_ref(shape));
                        source.visit_entries(Entries::Named { names, shapes }, depth, visitor)
                    }
                }
            }
            Content::Unknown => Err(ResolveError::unknown()),
        };
        visited
            .map_err(|it| it.with_descriptions(|| schema.describe(shape), expected, has_own_parts))
    }

    /// Passes the value to a visitor that expects a sequence. A byte string is a sequence of `u8`.
    fn visit_sequence<V: Visitor<'de>>(
        self,
        content: Content<'s>,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        if let Content::Primitive(Primitive::Bytes) = content {
            let len = self.source.take()?;
            let parts = Parts::Same(len, &Shape::Primitive(Primitive::U8));
            return self.source.visit_parts(parts, true, self.depth, visitor);
        }
        self.visit_content(content, visitor, "a sequence")
    }

    /// Passes a number to a visitor that expects a float, if the conversion is lossless.
    fn visit_float<V: Visitor<'de>>(
        mut self,
        visitor: V,
        expected: &'static str,
        is_lossless: fn(f64) -> bool,
    ) -> Result<V::Value, ResolveError> {
        let content = self.open_options(expected)?;
        let Content::Primitive(primitive) = content else {
            return self.visit_content(content, visitor, expected);
        };
        let (number, size) = match self.source.integer(primitive)? {
            Some(Integer::NonNegative(number)) => (number as f64, number),
            Some(Integer::Negative(number)) => (number as f64, number.unsigned_abs()),
            None if primitive == Primitive::F64 => (self.source.take()?, 0),
            None => return self.visit_content(content, visitor, expected),
        };
        // An `f64` has 53 significant bits, which may be followed by zeros.
        let digits = size.checked_shr(size.trailing_zeros()).unwrap_or(0);
        if number.is_nan() || (digits >> 53 == 0 && is_lossless(number)) {
            visitor.visit_f64(number)
        } else {
            Err(ResolveError::custom(format_args!(
                "{number} cannot be represented exactly as {expected}"
            )))
        }
    }
}

impl<'de, 's> Source<'de, 's> {
    /// Deserializes the entire input with `seed`.
    pub(super) fn read_all<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, ResolveError> {
        let shape = &self.schema.root;
        let value = seed.deserialize(self.deserializer(shape, 0))?;
        self.end().map(|()| value)
    }

    pub(super) const fn deserializer(
        &mut self,
        shape: &'s Shape,
        depth: u32,
    ) -> ValueDeserializer<'_, 'de, 's> {
        ValueDeserializer {
            source: self,
            shape,
            depth,
        }
    }

    fn visit_primitive<V: Visitor<'de>>(
        &mut self,
        primitive: Primitive,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        match primitive {
            Primitive::Bool => visitor.visit_bool(self.take()?),
            Primitive::F32 => visitor.visit_f32(self.take()?),
            Primitive::F64 => visitor.visit_f64(self.take()?),
            Primitive::Char => visitor.visit_char(self.take()?),
            Primitive::Text => visitor.visit_borrowed_str(self.take()?),
            Primitive::Bytes => visitor.visit_borrowed_bytes(self.take()?),
            Primitive::Unit => visitor.visit_unit(),
            // Non-negative integers are visited as unsigned, so that every integer type accepts
            // them.
            whole => match self.integer(whole)?.ok_or_else(ResolveError::unknown)? {
                Integer::NonNegative(number) => match u64::try_from(number) {
                    Ok(number) => visitor.visit_u64(number),
                    Err(_) => visitor.visit_u128(number),
                },
                Integer::Negative(number) => match i64::try_from(number) {
                    Ok(number) => visitor.visit_i64(number),
                    Err(_) => visitor.visit_i128(number),
                },
            },
        }
    }

    fn visit_parts<V: Visitor<'de>>(
        &mut self,
        parts: Parts<'s>,
        are_elements: bool,
        depth: u32,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        let mut visited = PartsAccess {
            source: self,
            parts,
            are_elements,
            next: 0,
            depth,
        };
        let value = visitor.visit_seq(&mut visited)?;
        if visited.next < parts.len() {
            return Err(ResolveError::invalid_length(parts.len(), &"less"));
        }
        Ok(value)
    }

    fn visit_entries<V: Visitor<'de>>(
        &mut self,
        entries: Entries<'s>,
        depth: u32,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        let mut visited = EntriesAccess {
            source: self,
            entries,
            depth,
        };
        let value = visitor.visit_map(&mut visited)?;
        match visited.entries.len() {
            0 => Ok(value),
            left => Err(ResolveError::invalid_length(left, &"less")),
        }
    }
}

struct PartsAccess<'a, 'de, 's> {
    source: &'a mut Source<'de, 's>,
    parts: Parts<'s>,
    /// Whether the elements belong to a sequence instead of a tuple.
    are_elements: bool,
    next: usize,
    depth: u32,
}

impl<'de> SeqAccess<'de> for &mut PartsAccess<'_, 'de, '_> {
    type Error = ResolveError;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ResolveError> {
        if self.next >= self.parts.len() {
            return Ok(None);
        }
        let (part, before) = (self.next, self.source.rest.len());
        self.next += 1;
        let deserializer = self.source.deserializer(self.parts.get(part), self.depth);
        let step = || match self.are_elements {
            true => PathSegment::Element,
            false => PathSegment::Part(part),
        };
        let value = seed.deserialize(deserializer);
        let value = value.map_err(|trouble| trouble.within(step()))?;
        // A zero-length element may still occupy memory, so it costs as much as one byte.
        if self.source.rest.len() == before {
            self.source.spend(STEPS_PER_BYTE)?;
        }
        Ok(Some(value))
    }

    fn size_hint(&self) -> Option<usize> {
        // The declared length is untrusted, so the hint is limited to the remaining input.
        Some((self.parts.len() - self.next).min(self.source.rest.len()))
    }
}

/// The remaining entries of a map or struct.
enum Entries<'s> {
    Keys {
        key: &'s Shape,
        value: &'s Shape,
        left: usize,
    },
    Named {
        names: &'s [Name],
        shapes: &'s [Shape],
    },
}

impl Entries<'_> {
    const fn len(&self) -> usize {
        match self {
            Self::Keys { left, .. } => *left,
            Self::Named { names, .. } => names.len(),
        }
    }
}

struct EntriesAccess<'a, 'de, 's> {
    source: &'a mut Source<'de, 's>,
    entries: Entries<'s>,
    depth: u32,
}

impl<'de> MapAccess<'de> for &mut EntriesAccess<'_, 'de, '_> {
    type Error = ResolveError;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, ResolveError> {
        let name = match &self.entries {
            Entries::Keys { left: 0, .. } => return Ok(None),
            Entries::Keys { key, .. } => {
                let key = seed.deserialize(self.source.deserializer(key, self.depth));
                return key
                    .map(Some)
                    .map_err(|trouble| trouble.within(PathSegment::Element));
            }
            Entries::Named { names, .. } => names.first(),
        };
        let Some(name) = name else {
            return Ok(None);
        };
        let name: StrDeserializer<'_, ResolveError> = (&**name).into_deserializer();
        seed.deserialize(name).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<S::Value, ResolveError> {
        let (shape, step) = match &mut self.entries {
            Entries::Keys { value, left, .. } => {
                *left = left.saturating_sub(1);
                (*value, PathSegment::Element)
            }
            Entries::Named { names, shapes } => {
                let (Some((name, later)), Some((shape, others))) =
                    (names.split_first(), shapes.split_first())
                else {
                    return Err(ResolveError::unknown());
                };
                (*names, *shapes) = (later, others);
                (shape, PathSegment::Field(name.clone()))
            }
        };
        let value = seed.deserialize(self.source.deserializer(shape, self.depth));
        value.map_err(|trouble| trouble.within(step))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.entries.len().min(self.source.rest.len()))
    }
}

/// An enum variant that is identified by name.
struct NamedVariantAccess<'n, 'a, 'de, 's> {
    name: &'n str,
    /// The content of the variant, or `None` for a unit variant.
    content: Option<ValueDeserializer<'a, 'de, 's>>,
}

impl<'de> EnumAccess<'de> for NamedVariantAccess<'_, '_, 'de, '_> {
    type Error = ResolveError;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self), ResolveError> {
        let name: StrDeserializer<'_, ResolveError> = self.name.into_deserializer();
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'a, 'de, 's> NamedVariantAccess<'_, 'a, 'de, 's> {
    /// Decodes the content of the variant.
    fn read<T>(
        self,
        expected: &'static str,
        read: impl FnOnce(ValueDeserializer<'a, 'de, 's>) -> Result<T, ResolveError>,
    ) -> Result<T, ResolveError> {
        let content = self.content;
        let content = content.ok_or_else(|| ResolveError::differs("a unit variant", expected));
        let read = content.and_then(read);
        read.map_err(|trouble| trouble.within(PathSegment::Variant(self.name.to_owned().into())))
    }
}

impl<'de> VariantAccess<'de> for NamedVariantAccess<'_, '_, 'de, '_> {
    type Error = ResolveError;

    fn unit_variant(self) -> Result<(), ResolveError> {
        match self.content {
            None => Ok(()),
            Some(_) => self.read("a unit variant", <()>::deserialize),
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<S::Value, ResolveError> {
        self.read("a newtype variant", |deserializer| {
            seed.deserialize(deserializer)
        })
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        self.read("a tuple variant", |deserializer| {
            deserializer.deserialize_tuple(len, visitor)
        })
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        self.read("a struct variant", |deserializer| {
            deserializer.deserialize_struct("named fields", fields, visitor)
        })
    }
}

/// Implements deserializer methods that visit the value and name the requested type in errors.
macro_rules! expected {
    ($($method:ident $asked:literal)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ResolveError> {
            self.visit(visitor, $asked)
        }
    )*};
}

impl<'de> Deserializer<'de> for ValueDeserializer<'_, 'de, '_> {
    type Error = ResolveError;

    fn is_human_readable(&self) -> bool {
        false
    }

    expected! {
        deserialize_any "" deserialize_bool "bool" deserialize_i8 "i8" deserialize_i16 "i16" deserialize_i32 "i32"
        deserialize_i64 "i64" deserialize_i128 "i128" deserialize_u8 "u8" deserialize_u16 "u16" deserialize_u32 "u32"
        deserialize_u64 "u64" deserialize_u128 "u128" deserialize_str "String" deserialize_string "String"
        deserialize_unit "()" deserialize_map "a map" deserialize_identifier "a name"
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ResolveError> {
        let is_lossless = |number: f64| f64::from(number as f32) == number;
        self.visit_float(visitor, "f32", is_lossless)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ResolveError> {
        self.visit_float(visitor, "f64", |_| true)
    }

    fn deserialize_char<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ResolveError> {
        let content = self.open_options("char")?;
        if let Content::Primitive(Primitive::Text) | Content::Enum(_) = content {
            self.depends_on_value(&visitor)?;
        }
        self.visit_content(content, visitor, "char")
    }

    fn deserialize_option<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ResolveError> {
        let depth = self.depth;
        match self.open()? {
            Content::Option(inner) => match self.source.take()? {
                true => visitor.visit_some(self.source.deserializer(inner, self.depth)),
                false => visitor.visit_none(),
            },
            Content::Primitive(Primitive::Unit) => visitor.visit_none(),
            _ => visitor.visit_some(self.source.deserializer(self.shape, depth + 1)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ResolveError> {
        let content = self.open_options("a sequence")?;
        self.visit_sequence(content, visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        mut self,
        _: usize,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        let content = self.open_options("a tuple")?;
        if let Content::Sequence(_) | Content::Primitive(Primitive::Bytes) = content {
            self.depends_on_value(&visitor)?;
        }
        self.visit_sequence(content, visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, ResolveError> {
        match self.open_options("bytes")? {
            Content::Sequence(Shape::Primitive(Primitive::U8)) => {
                visitor.visit_borrowed_bytes(self.source.take()?)
            }
            content => self.visit_content(content, visitor, "bytes"),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, ResolveError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        self.visit(visitor, "()")
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        // If the writer's type is a newtype too, the two newtypes together count as one level. The
        // depth limit ends the recursion of a newtype that contains only itself.
        if let Some(inner) = self.source.schema.newtype(self.shape) {
            self.shape = inner;
        }
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(ResolveError::malformed(DecodeError::Unbounded));
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        let content = self.open_options(name)?;
        if let Content::Sequence(_) | Content::Map(..) = content {
            self.depends_on_value(&visitor)?;
        }
        self.visit_content(content, visitor, name)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        let content = self.open_options(name)?;
        let (name, shape): (&str, _) = match content {
            Content::Enum(variants) => {
                let Variant { name, content } = self.source.variant(variants)?;
                (name, content)
            }
            // In formats without enums, serde represents a variant as its name, or as its name with
            // its content. The codec encodes a `char` as a string.
            Content::Primitive(Primitive::Text | Primitive::Char) => {
                self.depends_on_value(&visitor)?;
                (self.source.take()?, None)
            }
            Content::Fields([name], [shape]) => (name, Some(shape)),
            Content::Map(Shape::Primitive(Primitive::Text), shape) => {
                self.depends_on_value(&visitor)?;
                match self.source.take()? {
                    1 => (self.source.take()?, Some(shape)),
                    len => return Err(ResolveError::invalid_length(len, &visitor)),
                }
            }
            content => return self.visit_content(content, visitor, name),
        };
        let content = shape.map(|shape| self.source.deserializer(shape, self.depth));
        visitor.visit_enum(NamedVariantAccess { name, content })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(
        self,
        visitor: V,
    ) -> Result<V::Value, ResolveError> {
        self.skip()?;
        visitor.visit_unit()
    }
}
