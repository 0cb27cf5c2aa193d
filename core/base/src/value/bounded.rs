//! Bounded decoding of application types from untrusted bytes.
//!
//! A recursive type can nest without consuming input, which would overflow the stack and abort the
//! process, and a sequence can claim any length in five bytes. [`DepthGuard`] limits the depth and
//! the number of elements. It also rejects the conversions with which serde would change a value.

use std::cell::{Cell, RefCell};
use std::fmt;

use rmp_serde::decode::Error as CodecError;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// The maximum nesting depth of a value. Each sequence, map, tuple, struct, enum, `Some` and
/// newtype counts as one level.
pub const DEPTH_MAX: u32 = 128;

type SerdeName = &'static str;

/// Decodes all of `bytes` with `seed`.
#[inline]
pub(super) fn decode<'de, S: DeserializeSeed<'de>>(
    seed: S,
    bytes: &'de [u8],
) -> Result<S::Value, CodecError> {
    decode_with(seed, bytes, None)
}

/// Decodes all of `bytes` with `seed`, and fails if `seed` skips a field.
pub(super) fn decode_strict<'de, S: DeserializeSeed<'de>>(
    seed: S,
    bytes: &'de [u8],
) -> Result<S::Value, CodecError> {
    decode_with(seed, bytes, Some(&RefCell::default()))
}

#[inline]
fn decode_with<'de, S: DeserializeSeed<'de>>(
    seed: S,
    bytes: &'de [u8],
    strict_field: Option<&RefCell<String>>,
) -> Result<S::Value, CodecError> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes).with_human_readable();
    // This limit covers the visitors that the guard does not wrap. It is slightly higher, so that
    // the guard reports the error in all other cases.
    deserializer.set_max_depth(DEPTH_MAX as usize + 2);
    let guard = DepthGuard {
        inner: seed,
        depth: 0,
        shared: &GuardState {
            elements: Cell::new(bytes.len()),
            strict_field,
        },
    };
    let value = guard.deserialize(&mut deserializer).map_err(explain)?;
    // The deserializer does not expose its position, so try to read another value.
    match bool::deserialize(&mut deserializer) {
        Err(CodecError::InvalidMarkerRead(_)) => Ok(value),
        _ => Err(CodecError::custom("the value is followed by further bytes")),
    }
}

/// Rewords the errors that refer to I/O or to the markers of MessagePack.
#[cold]
fn explain(error: CodecError) -> CodecError {
    match error {
        CodecError::InvalidMarkerRead(_) | CodecError::InvalidDataRead(_) => {
            CodecError::custom("the value is truncated")
        }
        CodecError::TypeMismatch(marker) => {
            CodecError::custom(format_args!("invalid type: found MessagePack {marker:?}"))
        }
        error => error,
    }
}

/// A wrapper for serde's deserializers, visitors and accessors that tracks the nesting depth.
struct DepthGuard<'b, X> {
    inner: X,
    depth: u32,
    shared: &'b GuardState<'b>,
}

/// The state that all guards of one value share.
struct GuardState<'b> {
    /// The number of elements that the input can still contain. Each one needs at least one byte.
    elements: Cell<usize>,
    /// The name of the latest field, if skipping a field is an error.
    strict_field: Option<&'b RefCell<String>>,
}

impl<'b, X> DepthGuard<'b, X> {
    /// Wraps `inner` at the same depth.
    #[inline]
    const fn wrap<Y>(&self, inner: Y) -> DepthGuard<'b, Y> {
        DepthGuard {
            inner,
            depth: self.depth,
            shared: self.shared,
        }
    }

    /// Wraps `inner` one level deeper. Fails if that exceeds the depth limit.
    #[inline]
    fn wrap_nested<Y, E: Error>(&self, inner: Y) -> Result<DepthGuard<'b, Y>, E> {
        if self.depth >= DEPTH_MAX {
            return Err(too_deep());
        }
        Ok(DepthGuard {
            depth: self.depth + 1,
            ..self.wrap(inner)
        })
    }

    /// Counts the elements that a sequence or map claims to have, before memory is reserved.
    #[inline]
    fn count<E: Error>(&self, len: Option<usize>) -> Result<(), E> {
        let elements = &self.shared.elements;
        let left = elements.get().checked_sub(len.unwrap_or_default());
        let left = left.ok_or_else(|| E::custom("the value has more elements than bytes"))?;
        elements.set(left);
        Ok(())
    }
}

#[cold]
fn too_deep<E: Error>() -> E {
    E::custom(format_args!(
        "the nesting exceeds the maximum of {DEPTH_MAX} levels"
    ))
}

/// Forwards the methods for values without parts.
macro_rules! unguarded {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            self.inner.$method(visitor)
        }
    )*};
}

/// Forwards methods with a wrapped visitor.
macro_rules! guarded {
    ($($method:ident($($argument:ident: $type:ty),*);)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(
            self,
            $($argument: $type,)*
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            let visitor = self.wrap(visitor);
            self.inner.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for DepthGuard<'_, D> {
    type Error = D::Error;

    unguarded! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_unit
    }

    guarded! {
        deserialize_any();
        deserialize_bytes();
        deserialize_byte_buf();
        deserialize_option();
        deserialize_seq();
        deserialize_map();
        deserialize_tuple(len: usize);
        deserialize_newtype_struct(name: SerdeName);
        deserialize_tuple_struct(name: SerdeName, len: usize);
        deserialize_struct(name: SerdeName, fields: &'static [SerdeName]);
        deserialize_enum(name: SerdeName, variants: &'static [SerdeName]);
    }

    #[inline]
    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        if let Some(field) = self.shared.strict_field {
            let field = field.borrow();
            return Err(Error::custom(format_args!("unknown field `{field}`")));
        }
        let visitor = self.wrap(visitor);
        self.inner.deserialize_ignored_any(visitor)
    }

    // A unit struct is an empty array, which counts as a level for a reader that ignores it.
    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        name: SerdeName,
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        let visitor = self.wrap_nested(visitor)?;
        self.inner.deserialize_unit_struct(name, visitor)
    }

    // rmp-serde would wrap a negative number around.
    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        visitor.visit_u128(self.inner.deserialize_any(Unsigned)?)
    }

    // serde would round the number, or return infinity.
    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let wide = f64::deserialize(self.inner)?;
        let narrow = wide as f32;
        let is_spelled = || self.shared.strict_field.is_some() && as_spelled(narrow) == wide;
        if f64::from(narrow) != wide && !wide.is_nan() && !is_spelled() {
            return Err(Error::custom(format_args!("{wide:?} is not an exact f32")));
        }
        visitor.visit_f32(narrow)
    }

    // serde would read an integer as the index of a variant or field.
    #[inline]
    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        let name = <&str>::deserialize(self.inner)?;
        if let Some(field) = self.shared.strict_field {
            name.clone_into(&mut field.borrow_mut());
        }
        visitor.visit_borrowed_str(name)
    }
}

/// Returns the number that the shortest spelling of `value` has in JSON, such as 0.1.
pub(super) fn as_spelled(value: f32) -> f64 {
    let spelled = value.to_string().parse();
    spelled.expect("a printed float can be parsed")
}

struct Unsigned;

impl Visitor<'_> for Unsigned {
    type Value = u128;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("u128")
    }

    fn visit_u64<E>(self, value: u64) -> Result<u128, E> {
        Ok(value.into())
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<u128, E> {
        let array = bytes.try_into();
        let array = array.map_err(|_| E::invalid_length(bytes.len(), &self))?;
        Ok(u128::from_be_bytes(array))
    }
}

/// Forwards the visitor's methods for values without parts.
macro_rules! scalars {
    ($($method:ident($($value:ident: $type:ty)?);)*) => {$(
        #[inline]
        fn $method<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

/// Implements only the methods that rmp-serde calls for a slice.
impl<'de, V: Visitor<'de>> Visitor<'de> for DepthGuard<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    scalars! {
        visit_none();
        visit_unit();
        visit_bool(value: bool);
        visit_i64(value: i64);
        visit_u64(value: u64);
        visit_f32(value: f32);
        visit_f64(value: f64);
        visit_borrowed_str(value: &'de str);
        visit_borrowed_bytes(value: &'de [u8]);
    }

    #[inline]
    fn visit_some<D: Deserializer<'de>>(self, inside: D) -> Result<V::Value, D::Error> {
        let inside = self.wrap_nested(inside)?;
        self.inner.visit_some(inside)
    }

    #[inline]
    fn visit_newtype_struct<D: Deserializer<'de>>(self, inside: D) -> Result<V::Value, D::Error> {
        let inside = self.wrap_nested(inside)?;
        self.inner.visit_newtype_struct(inside)
    }

    #[inline]
    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.count(elements.size_hint())?;
        let mut elements = self.wrap_nested(elements)?;
        let value = self.inner.visit_seq(&mut elements)?;
        // rmp-serde would truncate a byte string that is decoded as a shorter array.
        match elements.size_hint() {
            Some(1..) => Err(Error::custom("the sequence has too many elements")),
            _ => Ok(value),
        }
    }

    #[inline]
    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.count(entries.size_hint())?;
        let entries = self.wrap_nested(entries)?;
        self.inner.visit_map(entries)
    }

    #[inline]
    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        let variant = self.wrap_nested(variant)?;
        self.inner.visit_enum(variant)
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for DepthGuard<'_, S> {
    type Value = S::Value;

    #[inline]
    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        let deserializer = self.wrap(deserializer);
        self.inner.deserialize(deserializer)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(self.wrap(seed))
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(self.wrap(seed))
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(self.wrap(seed))
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, 'b, A: EnumAccess<'de>> EnumAccess<'de> for DepthGuard<'b, A> {
    type Error = A::Error;
    type Variant = DepthGuard<'b, A::Variant>;

    #[inline]
    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), A::Error> {
        let guard = self.wrap(());
        let (name, variant) = self.inner.variant_seed(guard.wrap(seed))?;
        Ok((name, guard.wrap(variant)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for DepthGuard<'_, A> {
    type Error = A::Error;

    guarded! {
        tuple_variant(len: usize);
        struct_variant(fields: &'static [SerdeName]);
    }

    #[inline]
    fn unit_variant(self) -> Result<(), A::Error> {
        self.inner.unit_variant()
    }

    #[inline]
    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        let seed = self.wrap(seed);
        self.inner.newtype_variant_seed(seed)
    }
}
