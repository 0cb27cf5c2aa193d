//! Copies one value from a concatenation of encoded values, using only its schema.
//!
//! Nodes that have the type and nodes that have only its schema must agree on where a value ends
//! and whether it is valid. This module therefore makes the same calls to the same bounded
//! deserializer as the type would.

use std::fmt;
use std::marker::PhantomData;

use bytes::BytesMut;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, Serialize};

use super::shape::{Body, Primitive, Schema, Shape};
use crate::wire::{self, DecodeError, Values};

/// The maximum number of zero-length elements in the values of one command or snapshot chunk. A
/// schema of a few bytes can describe any number of such elements.
const EMPTY_PARTS_MAX: usize = 1 << 22;

/// The error returned if a value cannot be copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyError {
    /// The bytes are not a valid value of the schema.
    Malformed(DecodeError),
    /// The schema is not sufficient to find the end of the value.
    SchemaRequired,
}

/// Copies consecutive encoded values.
#[derive(Debug)]
pub struct Copier {
    empty_parts: usize,
}

impl Default for Copier {
    fn default() -> Self {
        Self::new()
    }
}

impl Copier {
    /// Creates a copier with the full budget of empty parts.
    pub const fn new() -> Self {
        Self {
            empty_parts: EMPTY_PARTS_MAX,
        }
    }

    /// Appends the next value of `values` to `to`, re-encoded as its own type would encode it.
    ///
    /// `writer` is the schema of the value, and `depth` is the number of levels that enclose it.
    ///
    /// # Errors
    /// Returns a [`CopyError`] if the value is malformed or the schema is incomplete. `to` may then
    /// end with a partial value.
    pub fn copy(
        &mut self,
        values: &mut Values<'_>,
        depth: u32,
        writer: &Schema,
        to: &mut BytesMut,
    ) -> Result<(), CopyError> {
        let mut copy = CopyState {
            schema: writer,
            to,
            empty_parts: self.empty_parts,
            is_undescribed: false,
        };
        let copied = values.next_with_seed(copy.seed_for(&writer.root), depth);
        self.empty_parts = copy.empty_parts;
        copied.map_err(|error| match copy.is_undescribed {
            true => CopyError::SchemaRequired,
            false => CopyError::Malformed(error),
        })
    }
}

/// The state of copying one value.
struct CopyState<'s, 'o> {
    schema: &'s Schema,
    to: &'o mut BytesMut,
    empty_parts: usize,
    is_undescribed: bool,
}

/// A position in the value that is being copied.
struct CopySeed<'c, 's, 'o> {
    copy: &'c mut CopyState<'s, 'o>,
    shape: &'s Shape,
}

impl<'s, 'o> CopyState<'s, 'o> {
    const fn seed_for(&mut self, shape: &'s Shape) -> CopySeed<'_, 's, 'o> {
        CopySeed { copy: self, shape }
    }

    fn put<E: Error>(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), E> {
        wire::encode_into(value, self.to).map_err(E::custom)
    }

    #[cold]
    fn undescribed<E: Error>(&mut self) -> E {
        self.is_undescribed = true;
        E::custom("a type that cannot be described")
    }
}

impl<'s> CopySeed<'_, 's, '_> {
    /// Returns the number of elements or fields, if all of their shapes are known.
    const fn parts(&self) -> Option<usize> {
        match self.shape {
            Shape::Array(len, _) => Some(*len),
            Shape::Tuple(len, shapes) if *len == shapes.len() => Some(*len),
            Shape::Fields(names, shapes) if names.len() == shapes.len() => Some(names.len()),
            _ => None,
        }
    }

    fn part(&self, part: usize) -> &'s Shape {
        match self.shape {
            Shape::Array(_, shape) => shape,
            Shape::Tuple(_, shapes) | Shape::Fields(_, shapes) => &shapes[part],
            _ => &Shape::Unknown,
        }
    }

    /// Copies a tuple, an array or the body of a struct.
    fn copy_body<'de, D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match (self.parts(), self.shape) {
            (Some(len), _) => from.deserialize_tuple(len, self),
            (None, Shape::Newtype(_)) => from.deserialize_newtype_struct("", self),
            (None, Shape::Primitive(Primitive::Unit)) => <()>::deserialize(from),
            _ => Err(self.copy.undescribed()),
        }
    }

    fn copy_primitive<'de, D: Deserializer<'de>>(
        self,
        primitive: Primitive,
        from: D,
    ) -> Result<(), D::Error> {
        let copy = self.copy;
        match primitive {
            Primitive::Bool => copy.put(&bool::deserialize(from)?),
            Primitive::I8 => copy.put(&i8::deserialize(from)?),
            Primitive::I16 => copy.put(&i16::deserialize(from)?),
            Primitive::I32 => copy.put(&i32::deserialize(from)?),
            Primitive::I64 => copy.put(&i64::deserialize(from)?),
            Primitive::I128 => copy.put(&i128::deserialize(from)?),
            Primitive::U8 => copy.put(&u8::deserialize(from)?),
            Primitive::U16 => copy.put(&u16::deserialize(from)?),
            Primitive::U32 => copy.put(&u32::deserialize(from)?),
            Primitive::U64 => copy.put(&u64::deserialize(from)?),
            Primitive::U128 => copy.put(&u128::deserialize(from)?),
            Primitive::F32 => copy.put(&f32::deserialize(from)?),
            Primitive::F64 => copy.put(&f64::deserialize(from)?),
            Primitive::Char => copy.put(&char::deserialize(from)?),
            Primitive::Unit => <()>::deserialize(from),
            Primitive::Text => from.deserialize_str(copy.seed_for(self.shape)),
            Primitive::Bytes => from.deserialize_bytes(copy.seed_for(self.shape)),
            Primitive::Identifier | Primitive::Any | Primitive::Ignored => Err(copy.undescribed()),
        }
    }
}

impl<'de> DeserializeSeed<'de> for CopySeed<'_, '_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match self.shape {
            Shape::Primitive(primitive) => self.copy_primitive(*primitive, from),
            Shape::Option(_) => from.deserialize_option(self),
            Shape::Sequence(_) => from.deserialize_seq(self),
            Shape::Map(..) => from.deserialize_map(self),
            Shape::Type(at) => match self.copy.schema.types.get(*at).map(|it| &it.body) {
                Some(Body::Struct(shape)) => self.copy.seed_for(shape).copy_body(from),
                Some(Body::Enum(_)) => from.deserialize_enum("", &[], self),
                None => Err(self.copy.undescribed()),
            },
            _ => self.copy_body(from),
        }
    }
}

impl<'de> Visitor<'de> for CopySeed<'_, '_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value that matches the schema")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.copy.put(text)
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        self.copy.put(&bytes.len())?;
        self.copy.to.extend_from_slice(bytes);
        Ok(())
    }

    fn visit_none<E: Error>(self) -> Result<(), E> {
        self.copy.put(&false)
    }

    fn visit_some<D: Deserializer<'de>>(self, inside: D) -> Result<(), D::Error> {
        self.copy.put(&true)?;
        let Shape::Option(shape) = self.shape else {
            return Err(self.copy.undescribed());
        };
        self.copy.seed_for(shape).deserialize(inside)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inside: D) -> Result<(), D::Error> {
        let Shape::Newtype(shape) = self.shape else {
            return Err(self.copy.undescribed());
        };
        self.copy.seed_for(shape).deserialize(inside)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        let Shape::Sequence(shape) = self.shape else {
            for part in 0..self.parts().unwrap_or_default() {
                let before = self.copy.to.len();
                from.next_element_seed(self.copy.seed_for(self.part(part)))?;
                if self.copy.to.len() == before {
                    let left = self.copy.empty_parts.checked_sub(1);
                    self.copy.empty_parts = left.ok_or_else(|| self.copy.undescribed())?;
                }
            }
            return Ok(());
        };
        // There is no size hint if there are fewer bytes than elements. In that case, either the
        // elements have zero length or the input is truncated.
        let len = from.size_hint();
        if let Some(len) = len {
            self.copy.put(&len)?;
        }
        let mut count = 0_usize;
        while from.next_element_seed(self.copy.seed_for(shape))?.is_some() {
            count += 1;
        }
        match len {
            Some(_) => Ok(()),
            None => self.copy.put(&count),
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        let (Shape::Map(key, value), Some(len)) = (self.shape, from.size_hint()) else {
            return Err(self.copy.undescribed());
        };
        self.copy.put(&len)?;
        while from.next_key_seed(self.copy.seed_for(key))?.is_some() {
            from.next_value_seed(self.copy.seed_for(value))?;
        }
        Ok(())
    }

    fn visit_enum<A: EnumAccess<'de>>(self, from: A) -> Result<(), A::Error> {
        let (index, content) = from.variant_seed(PhantomData::<u32>)?;
        let variants = match self.shape {
            Shape::Type(at) => match &self.copy.schema.types[*at].body {
                Body::Enum(variants) => &variants[..],
                Body::Struct(_) => &[],
            },
            _ => &[],
        };
        let Some((_, shape)) = variants.get(index as usize) else {
            return Err(A::Error::custom("unknown variant"));
        };
        self.copy.put(&index)?;
        let inside = self.copy.seed_for(shape);
        match (inside.parts(), shape) {
            (Some(len), _) => content.tuple_variant(len, inside),
            (None, Shape::Newtype(shape)) => {
                content.newtype_variant_seed(inside.copy.seed_for(shape))
            }
            (None, Shape::Primitive(Primitive::Unit)) => content.unit_variant(),
            _ => Err(inside.copy.undescribed()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::de::DeserializeOwned;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Unit;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Nothing {}

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Newtype(Option<i64>);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Pair(u8, String);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Tree {
        Leaf,
        Newtype(Newtype),
        Tuple(u128, Pair, char, Unit, [i16; 3]),
        Named {
            bytes: bytes::Bytes,
            list: Vec<Option<f64>>,
            empty: Vec<(Unit, Nothing)>,
            map: BTreeMap<u16, Tree>,
            boxed: Option<Box<Tree>>,
            address: std::net::IpAddr,
        },
        Deep(Box<Tree>),
    }

    fn trees() -> impl Strategy<Value = Tree> {
        let leaf =
            prop_oneof![
                Just(Tree::Leaf),
                any::<Option<i64>>().prop_map(|n| Tree::Newtype(Newtype(n))),
                any::<(u128, u8, String, char, [i16; 3])>()
                    .prop_map(|(a, b, c, d, e)| Tree::Tuple(a, Pair(b, c), d, Unit, e)),
            ];
        leaf.prop_recursive(3, 16, 4, |inner| {
            let map = prop::collection::btree_map(any::<u16>(), inner.clone(), 0..4);
            let named = (
                any::<Vec<u8>>(),
                any::<Vec<Option<f64>>>(),
                0..4_usize,
                map,
                inner,
            );
            named.prop_map(|(bytes, list, empty, map, boxed)| Tree::Named {
                bytes: bytes.into(),
                list,
                empty: vec![(Unit, Nothing {}); empty],
                map,
                boxed: Some(Box::new(Tree::Deep(Box::new(boxed)))),
                address: std::net::Ipv4Addr::LOCALHOST.into(),
            })
        })
    }

    /// Decodes the next value once with its type and once with its schema. Each result is the
    /// number of remaining bytes and the re-encoded value.
    fn both<T: Serialize + DeserializeOwned + 'static>(
        bytes: &[u8],
        depth: u32,
    ) -> [Option<(usize, Vec<u8>)>; 2] {
        let mut values = Values::new(bytes);
        let read = values.next_nested::<T>(depth).ok();
        let typed = read.map(|read| (values.rest().len(), wire::encode(&read).unwrap()));
        let (mut values, mut to) = (Values::new(bytes), BytesMut::new());
        let copied = Copier::new().copy(&mut values, depth, Schema::of::<T>(), &mut to);
        assert_ne!(copied, Err(CopyError::SchemaRequired));
        [
            typed,
            copied.ok().map(|()| (values.rest().len(), to.to_vec())),
        ]
    }

    proptest! {
        #[test]
        fn schema_and_type_decode_the_same_value(tree in trees(), after in 0..9_usize) {
            let mut bytes = wire::encode(&tree).unwrap();
            let expected = Some((after, bytes.clone()));
            bytes.extend(vec![1; after]);
            prop_assert_eq!(both::<Tree>(&bytes, 0), [expected.clone(), expected]);
        }

        #[test]
        fn schema_and_type_reject_the_same_bytes(
            tree in trees(),
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
            depth in 240..260_u32,
        ) {
            let mut bytes = wire::encode(&tree).unwrap();
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            for depth in [0, depth] {
                let [typed, copied] = both::<Tree>(&bytes, depth);
                // If the value contains a map, compare only the number of remaining bytes. The type
                // sorts and deduplicates the map's entries, whereas a copy that uses the schema
                // preserves them.
                let read = Values::new(&bytes).next_nested::<Tree>(depth);
                let has_map = read.is_ok_and(|tree| format!("{tree:?}").contains("Named"));
                if has_map {
                    prop_assert_eq!(typed.map(|it| it.0), copied.map(|it| it.0));
                } else {
                    prop_assert_eq!(typed, copied);
                }
            }
        }
    }

    #[test]
    fn copying_unbounded_empty_elements_terminates() {
        let unit = Shape::Primitive(Primitive::Unit);
        let endless = Shape::Array(usize::MAX, Box::new(unit));
        let schema = Schema::new(endless, Vec::new());
        let copied = Copier::new().copy(&mut Values::new(&[]), 0, &schema, &mut BytesMut::new());
        assert_eq!(copied, Err(CopyError::SchemaRequired));
        // A type that contains only itself has no values.
        let itself = super::super::shape::Type {
            name: "Itself".into(),
            body: Body::Struct(Shape::Type(0)),
        };
        let schema = Schema::new(Shape::Type(0), vec![itself]);
        let copied = Copier::new().copy(&mut Values::new(&[]), 0, &schema, &mut BytesMut::new());
        assert_eq!(copied, Err(CopyError::SchemaRequired));
    }
}
