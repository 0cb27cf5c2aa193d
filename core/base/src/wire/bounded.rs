//! Bounded decoding of application types from untrusted bytes.
//!
//! The codec limits allocations to the size of the input, which is sufficient for Smalti's own
//! messages. Application types require two more limits. A recursive type can nest one level per
//! byte, which would overflow the stack and abort the process. A sequence of zero-length elements
//! can have an unbounded length in a few bytes. This module limits both the depth and the element
//! count.
//!
//! The wrappers are always inlined, because they surround every field of every received value.
//! Inlined, they cost less than decoding the field.

use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use super::codec::DecodeError;

/// The maximum nesting depth of a value.
///
/// Each sequence, map, tuple, struct, enum, `Some` and newtype counts as one level. Without
/// optimisation, a small type at this depth needs up to 256 KiB of stack, or up to 768 KiB if it is
/// read with the schema of another type.
pub const DEPTH_MAX: u32 = 256;

/// The number of sequence and map elements that are allowed in addition to one per input byte.
pub const FREE_ELEMENTS: usize = 1 << 20;

/// Decodes a value from all of `bytes`. Unlike [`decode`](super::decode), this function is safe for
/// any type and any input.
///
/// # Errors
/// Returns a [`DecodeError`] if the bytes are not exactly one valid value, or if the value exceeds
/// the limits.
pub fn decode_bounded<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let mut values = Values::new(bytes);
    let value = values.next()?;
    values.end()?;
    Ok(value)
}

/// A decoder for concatenated values. The element limit applies to all values together.
#[derive(Debug)]
pub struct Values<'a> {
    rest: &'a [u8],
    bounds: Bounds,
}

impl<'a> Values<'a> {
    /// Creates a decoder for untrusted bytes.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            bounds: Bounds {
                levels: DEPTH_MAX,
                elements: Cell::new(bytes.len().saturating_add(FREE_ELEMENTS)),
                are_exceeded: Cell::new(false),
            },
        }
    }

    /// Creates a decoder without limits. Use it only for bytes that are derived from values that
    /// were within the limits. Such bytes may exceed the limits slightly.
    pub const fn trusted(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            bounds: Bounds {
                levels: u32::MAX,
                elements: Cell::new(usize::MAX),
                are_exceeded: Cell::new(false),
            },
        }
    }

    /// Returns the remaining bytes.
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Returns whether no bytes remain.
    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Checks that no bytes remain.
    ///
    /// # Errors
    /// Returns [`DecodeError::TrailingBytes`] if bytes remain.
    pub const fn end(&self) -> Result<(), DecodeError> {
        match self.rest.len() {
            0 => Ok(()),
            len => Err(DecodeError::TrailingBytes(len)),
        }
    }

    /// Decodes the next value.
    ///
    /// # Errors
    /// Fails if the value is malformed or exceeds the limits. No bytes are consumed in that case.
    #[expect(clippy::should_implement_trait, reason = "each value has its own type")]
    pub fn next<T: DeserializeOwned>(&mut self) -> Result<T, DecodeError> {
        self.next_nested(0)
    }

    /// Decodes the next value, which is nested `depth` levels deep in a value that the caller is
    /// parsing.
    ///
    /// # Errors
    /// Fails if the value is malformed or exceeds the limits. No bytes are consumed in that case.
    pub fn next_nested<T: DeserializeOwned>(&mut self, depth: u32) -> Result<T, DecodeError> {
        self.next_with_seed(PhantomData, depth)
    }

    /// Decodes the next value with `seed`, starting at the nesting level `depth`.
    ///
    /// # Errors
    /// Fails if the value is malformed or exceeds the limits. No bytes are consumed in that case.
    pub(crate) fn next_with_seed<S: DeserializeSeed<'a>>(
        &mut self,
        seed: S,
        depth: u32,
    ) -> Result<S::Value, DecodeError> {
        let mut deserializer = postcard::Deserializer::from_bytes(self.rest);
        let seed = DepthGuard {
            inner: seed,
            depth,
            counts: false,
            bounds: &self.bounds,
        };
        let decoded = seed.deserialize(&mut deserializer);
        let value = decoded.map_err(|error| match self.bounds.are_exceeded.get() {
            true => DecodeError::Unbounded,
            false => DecodeError::Malformed(error),
        })?;
        self.rest = deserializer.finalize().map_err(DecodeError::Malformed)?;
        Ok(value)
    }

    /// Counts one element of a sequence that the caller is parsing.
    ///
    /// # Errors
    /// Returns [`DecodeError::Unbounded`] if the element limit is exceeded.
    pub fn count(&self) -> Result<(), DecodeError> {
        let counted: Result<(), postcard::Error> = self.bounds.count();
        counted.map_err(|_| DecodeError::Unbounded)
    }
}

/// The depth limit and the remaining element budget.
#[derive(Debug)]
struct Bounds {
    /// The maximum nesting depth.
    levels: u32,
    elements: Cell<usize>,
    are_exceeded: Cell<bool>,
}

impl Bounds {
    /// Counts an element.
    #[inline(always)]
    fn count<E: Error>(&self) -> Result<(), E> {
        let left = self.elements.get().checked_sub(1);
        let left = left.ok_or_else(|| self.exceeded())?;
        self.elements.set(left);
        Ok(())
    }

    #[cold]
    fn exceeded<E: Error>(&self) -> E {
        self.are_exceeded.set(true);
        E::custom("a decoding limit was exceeded")
    }
}

/// A wrapper for serde's deserializers, visitors and accessors that tracks the nesting depth.
struct DepthGuard<'b, X> {
    inner: X,
    depth: u32,
    /// Whether elements count towards the element limit. They do if the input determines their
    /// number, as in a sequence, and not if the type does.
    counts: bool,
    bounds: &'b Bounds,
}

impl<'b, X> DepthGuard<'b, X> {
    /// Wraps `inner` at the same depth.
    #[inline(always)]
    const fn wrap<Y>(&self, inner: Y) -> DepthGuard<'b, Y> {
        DepthGuard {
            inner,
            depth: self.depth,
            counts: false,
            bounds: self.bounds,
        }
    }

    /// Wraps `inner` one level deeper. Fails if that exceeds the depth limit.
    #[inline(always)]
    fn wrap_nested<Y, E: Error>(&self, inner: Y) -> Result<DepthGuard<'b, Y>, E> {
        if self.depth >= self.bounds.levels {
            return Err(self.bounds.exceeded());
        }
        let depth = self.depth + 1;
        Ok(DepthGuard {
            depth,
            ..self.wrap(inner)
        })
    }

    /// Counts an element, if there is one.
    #[inline(always)]
    fn count<V, E: Error>(&self, element: &Option<V>) -> Result<(), E> {
        if self.counts && element.is_some() {
            self.bounds.count()?;
        }
        Ok(())
    }
}

/// Forwards the methods for primitive values.
macro_rules! plain {
    ($($name:ident)*) => {$(
        #[inline(always)]
        fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$name(visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for DepthGuard<'_, D> {
    type Error = D::Error;

    plain! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64 deserialize_char
        deserialize_str deserialize_string deserialize_bytes deserialize_byte_buf deserialize_unit deserialize_identifier
    }

    // The codec rejects these methods, because the format is not self-describing.
    plain! { deserialize_any deserialize_ignored_any }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.inner.deserialize_unit_struct(name, visitor)
    }

    #[inline(always)]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_option(visitor)
    }

    #[inline(always)]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_newtype_struct(name, visitor)
    }

    #[inline(always)]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let visitor = DepthGuard {
            counts: true,
            ..self.wrap(visitor)
        };
        self.inner.deserialize_seq(visitor)
    }

    #[inline(always)]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let visitor = DepthGuard {
            counts: true,
            ..self.wrap(visitor)
        };
        self.inner.deserialize_map(visitor)
    }

    #[inline(always)]
    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_tuple(len, visitor)
    }

    #[inline(always)]
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_tuple_struct(name, len, visitor)
    }

    #[inline(always)]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_struct(name, fields, visitor)
    }

    #[inline(always)]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap(visitor);
        self.inner.deserialize_enum(name, variants, visitor)
    }

    #[inline(always)]
    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

/// Implements only the methods that the codec calls for compound values.
impl<'de, V: Visitor<'de>> Visitor<'de> for DepthGuard<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    #[inline(always)]
    fn visit_none<E: Error>(self) -> Result<V::Value, E> {
        self.inner.visit_none()
    }

    #[inline(always)]
    fn visit_some<D: Deserializer<'de>>(self, inside: D) -> Result<V::Value, D::Error> {
        let inside = self.wrap_nested(inside)?;
        self.inner.visit_some(inside)
    }

    #[inline(always)]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, inside: D) -> Result<V::Value, D::Error> {
        let inside = self.wrap_nested(inside)?;
        self.inner.visit_newtype_struct(inside)
    }

    #[inline(always)]
    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        let counts = self.counts;
        let elements = self.wrap_nested(elements)?;
        self.inner.visit_seq(DepthGuard { counts, ..elements })
    }

    #[inline(always)]
    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        let counts = self.counts;
        let entries = self.wrap_nested(entries)?;
        self.inner.visit_map(DepthGuard { counts, ..entries })
    }

    #[inline(always)]
    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        let variant = self.wrap_nested(variant)?;
        self.inner.visit_enum(variant)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for DepthGuard<'_, S> {
    type Value = S::Value;

    #[inline(always)]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let deserializer = self.wrap(deserializer);
        self.inner.deserialize(deserializer)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    #[inline(always)]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let seed = self.wrap(seed);
        let element = self.inner.next_element_seed(seed)?;
        self.count(&element)?;
        Ok(element)
    }

    #[inline(always)]
    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    #[inline(always)]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        let seed = self.wrap(seed);
        let key = self.inner.next_key_seed(seed)?;
        self.count(&key)?;
        Ok(key)
    }

    #[inline(always)]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.inner.next_value_seed(seed)
    }

    #[inline(always)]
    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, 'b, A: EnumAccess<'de>> EnumAccess<'de> for DepthGuard<'b, A> {
    type Error = A::Error;
    type Variant = DepthGuard<'b, A::Variant>;

    #[inline(always)]
    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let guard = self.wrap(());
        let (name, variant) = self.inner.variant_seed(seed)?;
        Ok((name, guard.wrap(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    #[inline(always)]
    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    #[inline(always)]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.inner.newtype_variant_seed(seed)
    }

    #[inline(always)]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(visitor);
        self.inner.tuple_variant(len, visitor)
    }

    #[inline(always)]
    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        let visitor = self.wrap(visitor);
        self.inner.struct_variant(fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::wire::{decode, encode};

    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    struct Unit;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Newtype(Option<i64>);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Pair(u8, String);

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Shape {
        Unit,
        Newtype(Newtype),
        Tuple(u128, Pair, char, Unit),
        Named {
            bytes: bytes::Bytes,
            list: Vec<Option<f64>>,
            map: BTreeMap<u16, Shape>,
            boxed: Option<Box<Shape>>,
            address: std::net::IpAddr,
        },
    }

    fn shapes() -> impl Strategy<Value = Shape> {
        let leaf = prop_oneof![
            Just(Shape::Unit),
            any::<Option<i64>>().prop_map(|n| Shape::Newtype(Newtype(n))),
            any::<(u128, u8, String, char)>().prop_map(|(a, b, c, d)| Shape::Tuple(
                a,
                Pair(b, c),
                d,
                Unit
            )),
        ];
        leaf.prop_recursive(3, 16, 4, |inner| {
            (
                any::<Vec<u8>>(),
                prop::collection::vec(prop::option::of(-1e9..1e9), 0..4),
                prop::collection::btree_map(any::<u16>(), inner.clone(), 0..4),
                prop::option::of(inner.prop_map(Box::new)),
                any::<std::net::IpAddr>(),
            )
                .prop_map(|(bytes, list, map, boxed, address)| Shape::Named {
                    bytes: bytes.into(),
                    list,
                    map,
                    boxed,
                    address,
                })
        })
    }

    proptest! {
        #[test]
        fn values_within_the_limits_round_trip(
            shapes in prop::collection::vec(shapes(), 0..4),
            extra in 0..3_usize,
        ) {
            let mut bytes = encode(&shapes).unwrap();
            prop_assert_eq!(decode_bounded::<Vec<Shape>>(&bytes).unwrap(), shapes);
            bytes.extend(vec![0; extra]);
            prop_assert_eq!(
                decode_bounded::<Vec<Shape>>(&bytes),
                decode::<Vec<Shape>>(&bytes)
            );
        }

        #[test]
        fn invalid_bytes_are_rejected_as_by_the_plain_decoder(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let (bounded, plain) = (decode_bounded::<Shape>(&bytes), decode::<Shape>(&bytes));
            // Compare the debug output, because NaN is not equal to itself.
            prop_assert_eq!(format!("{bounded:?}"), format!("{plain:?}"));
        }
    }

    #[derive(Debug, Serialize, Deserialize)]
    enum Nested {
        Leaf,
        Newtype(Box<Nested>),
        Tuple(u8, Vec<Nested>),
        Named { map: BTreeMap<u8, Nested> },
        Option(Option<Box<Nested>>),
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Chain {
        next: Option<Box<Chain>>,
    }

    /// Returns the maximum number of repetitions of `branch` before `leaf` that can be decoded.
    fn deepest<T: DeserializeOwned>(branch: &[u8], leaf: u8) -> usize {
        let decoded = |times: usize| {
            let bytes = [branch.repeat(times), vec![leaf]].concat();
            let decoded = decode_bounded::<T>(&bytes);
            assert!(matches!(decoded, Ok(_) | Err(DecodeError::Unbounded)));
            decoded.is_ok()
        };
        assert!(!decoded(1 << 20));
        (1..).take_while(|times| decoded(*times)).count()
    }

    #[test]
    fn no_value_nests_deeper_than_the_bound() {
        // The leaf uses one level.
        let most = DEPTH_MAX as usize - 1;
        assert_eq!(deepest::<Nested>(&[1], 0), most);
        // The fields of a variant and the elements of a container each add a level.
        assert_eq!(deepest::<Nested>(&[2, 9, 1], 0), most / 3);
        assert_eq!(deepest::<Nested>(&[3, 1, 9], 0), most / 3);
        assert_eq!(deepest::<Nested>(&[4, 1], 0), most / 2);
        assert_eq!(deepest::<Chain>(&[1], 0), most / 2);
    }

    #[test]
    fn zero_length_elements_are_limited() {
        let units = |count: usize| encode(&count).unwrap();
        for count in [0, 1, 70_000, FREE_ELEMENTS] {
            let decoded = decode_bounded::<Vec<Unit>>(&units(count)).unwrap();
            assert_eq!(decoded.len(), count);
        }
        let too_many = units(FREE_ELEMENTS + 10);
        let refused = decode_bounded::<Vec<Unit>>(&too_many);
        assert_eq!(refused, Err(DecodeError::Unbounded));
        let refused = decode_bounded::<BTreeMap<Unit, ()>>(&units(usize::MAX));
        assert_eq!(refused, Err(DecodeError::Unbounded));
        // The element limit is shared by all values.
        let twice = units(FREE_ELEMENTS / 2 + 10).repeat(2);
        let mut values = Values::new(&twice);
        values.next::<Vec<Unit>>().unwrap();
        assert_eq!(values.next::<Vec<Unit>>(), Err(DecodeError::Unbounded));
        assert!(!values.is_empty());
    }
}
