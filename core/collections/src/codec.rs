//! Encodes and decodes operations, snapshot items and replies with type-erased elements.
//!
//! The bytes are identical to those that the [codec](smalti_base::wire) produces for typed
//! elements.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Copier, CopyError, ReadError, Schema};
use smalti_base::time::Duration;
use smalti_base::wire::{DecodeError, EncodeError, Values};
use smalti_base::{text, wire};

use super::collection::ForeignValueSpan;
use super::fingerprint::Fingerprint;
use super::order::KeyOrderCheck;
use super::schemas::{Schemas, ValueSchema};

/// The maximum capacity that is preallocated for the declared length of a sequence.
const PREALLOCATION_MAX: usize = 4_096;

/// A value with type-erased elements that can be encoded.
pub trait Encode {
    /// Appends the encoding to `to`.
    ///
    /// # Errors
    /// Fails if an element cannot be encoded. The output then contains a partial encoding.
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError>;
}

/// A value with type-erased elements that can be decoded, given the element types.
pub trait Decode: Sized {
    /// The types of the elements.
    type Types: Copy;

    /// Decodes the next value, which is nested `depth` levels deep.
    ///
    /// # Errors
    /// Fails if the next bytes are not a valid encoding.
    fn decode(
        from: &mut Decoder<'_>,
        types: Self::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError>;
}

/// The reason why a key or value cannot be written to a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElementEncodeError {
    /// The element cannot be encoded, or its encoding does not round-trip.
    Unencodable(EncodeError),
    /// A key or priority does not compare equal to itself.
    Unordered,
}

impl From<EncodeError> for ElementEncodeError {
    fn from(error: EncodeError) -> Self {
        Self::Unencodable(error)
    }
}

/// The reason why decoding failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ElementDecodeError {
    /// The bytes are invalid for every reader.
    Malformed(DecodeError),
    /// The bytes may be valid, but the local types reject them.
    Refused(ReadError),
    /// A key or priority cannot be compared with the other keys or priorities.
    Unordered,
}

impl From<DecodeError> for ElementDecodeError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error)
    }
}

/// An output buffer and the purpose of its contents.
#[derive(Debug)]
pub struct Encoder {
    /// The output so far.
    pub bytes: BytesMut,
    pub(super) purpose: EncodePurpose,
}

/// The purpose of an encoding, which determines the metadata that is recorded for values.
#[derive(Debug)]
pub enum EncodePurpose {
    /// An operation of a writer. Elements are checked to round-trip, and all values use one schema.
    Operation {
        /// The schema to encode values with, or `None` for the local schema.
        written: Option<Arc<ValueSchema>>,
        /// The byte ranges of the values.
        values: Vec<Range<usize>>,
        /// The byte ranges of the expected values of conditional operations.
        expected: Vec<Range<usize>>,
    },
    /// The result of an operation. Values whose schema differs from `reader` are recorded.
    Reply {
        /// The schema of the caller's value type.
        reader: Fingerprint,
        /// The schema of the local value type.
        ours: Fingerprint,
        /// The values that were written with another schema than `reader`.
        others: Vec<ForeignValueSpan>,
    },
    /// A snapshot item. Each value is prefixed with the number of its schema.
    Item {
        /// The number of the local schema, if the collection has one.
        ours: Option<u8>,
    },
    /// A measurement of the encoded size. The output is discarded.
    Size,
    /// A scan for the schemas that values use. The output is discarded.
    SchemaScan {
        /// The number of the local schema, if the collection has one.
        ours: Option<u8>,
        /// The schema numbers that were found so far.
        found: BTreeSet<u8>,
        /// The error of the first value that the local type cannot decode.
        undecodable: Option<ReadError>,
    },
}

impl Encoder {
    /// Creates an encoder with an empty buffer.
    pub fn new(purpose: EncodePurpose) -> Self {
        Self {
            bytes: BytesMut::new(),
            purpose,
        }
    }
}

/// A decoder for operations or snapshot items.
pub struct Decoder<'a> {
    pub(super) values: Values<'a>,
    /// The entire input.
    pub(super) input: &'a Bytes,
    pub(super) schemas: &'a Schemas,
    /// The schema of all values, or `None` if each value is prefixed with its schema number.
    pub(super) writer: Option<&'a Arc<ValueSchema>>,
    /// Whether elements are skipped instead of decoded. Skipping uses the elements' schemas and not
    /// the local types, so all members reach the same result.
    pub(super) is_skipping: bool,
    /// Whether a value that the local type cannot decode is retained as bytes instead of failing.
    pub(super) is_lenient: bool,
    pub(super) copier: Copier,
    /// The state for checking that keys are comparable.
    pub(super) order: Option<KeyOrderCheck<'a>>,
    /// The number of expected values that have been decoded.
    pub(super) expected: u32,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder for `input`. See the `writer` field for the schema of values.
    pub fn new(
        input: &'a Bytes,
        schemas: &'a Schemas,
        writer: Option<&'a Arc<ValueSchema>>,
    ) -> Self {
        Self {
            values: Values::new(input),
            input,
            schemas,
            writer,
            is_skipping: false,
            is_lenient: false,
            copier: Copier::new(),
            order: None,
            expected: 0,
        }
    }

    /// Decodes the next value, which must not contain elements.
    pub(super) fn next<T: DeserializeOwned>(&mut self) -> Result<T, DecodeError> {
        self.values.next()
    }

    /// Returns the number of bytes that have been consumed.
    pub(super) fn position(&self) -> usize {
        self.input.len() - self.values.rest().len()
    }

    /// Returns the bytes of the next element, which has the given schema.
    ///
    /// # Errors
    /// Fails if the element is malformed, or if the schema is insufficient to find its end.
    pub(super) fn copy(
        &mut self,
        schema: Option<&Schema>,
        depth: u32,
    ) -> Result<BytesMut, ElementDecodeError> {
        let schema = schema.ok_or_else(missing_schema_error)?;
        let mut copied = BytesMut::new();
        let copy = self
            .copier
            .copy(&mut self.values, depth, schema, &mut copied);
        match copy {
            Ok(()) => Ok(copied),
            Err(CopyError::Malformed(error)) => Err(ElementDecodeError::Malformed(error)),
            Err(CopyError::SchemaRequired) => Err(missing_schema_error()),
        }
    }

    /// Determines why the local type rejected the next element, which has the given schema.
    #[cold]
    pub(super) fn explain<T>(
        &mut self,
        schema: Option<&Schema>,
        depth: u32,
        read_as: fn(&[u8], &Schema) -> Result<T, ReadError>,
        error: &DecodeError,
    ) -> ElementDecodeError {
        // Reset the decoder's counters, which the failed attempt has advanced.
        let rest = self.values.rest();
        self.values = Values::new(rest);
        let copied = match self.copy(schema, depth) {
            Ok(copied) => copied,
            Err(malformed @ ElementDecodeError::Malformed(_)) => return malformed,
            Err(_) => return rejection_error(schema, error),
        };
        match schema.map(|schema| read_as(&copied, schema)) {
            Some(Err(reason)) => ElementDecodeError::Refused(reason),
            _ => rejection_error(schema, error),
        }
    }
}

fn missing_schema_error() -> ElementDecodeError {
    ElementDecodeError::Refused(ReadError::Refused {
        path: "value".to_owned(),
        reason: "the type has no complete schema, so only an identical type can decode it"
            .to_owned(),
    })
}

fn rejection_error(schema: Option<&Schema>, error: &DecodeError) -> ElementDecodeError {
    let name = schema.and_then(Schema::name);
    ElementDecodeError::Refused(ReadError::Refused {
        path: text::escape(name.unwrap_or("value")),
        reason: error.to_string(),
    })
}

/// Implements the codec for types that contain no elements.
macro_rules! plain {
    ($($type:ty)*) => {$(
        impl Encode for $type {
            fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
                put(self, to)
            }
        }

        impl Decode for $type {
            type Types = ();

            fn decode(from: &mut Decoder<'_>, (): (), _: u32) -> Result<Self, ElementDecodeError> {
                Ok(from.next()?)
            }
        }
    )*};
}

plain!(() bool u32 u64 Duration);

macro_rules! tuples {
    ($(($($name:ident $index:tt)*))*) => {$(
        impl<$($name: Encode),*> Encode for ($($name),*) {
            fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
                $(self.$index.encode(to)?;)*
                Ok(())
            }
        }

        impl<$($name: Decode),*> Decode for ($($name),*) {
            type Types = ($($name::Types),*);

            fn decode(
                from: &mut Decoder<'_>,
                types: Self::Types,
                depth: u32,
            ) -> Result<Self, ElementDecodeError> {
                Ok(($($name::decode(from, types.$index, depth + 1)?),*))
            }
        }
    )*};
}

tuples!((A 0 B 1) (A 0 B 1 C 2) (A 0 B 1 C 2 D 3));

impl<T: Encode + ?Sized> Encode for &T {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        (**self).encode(to)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Some(inside) => (true, inside).encode(to),
            None => false.encode(to),
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    type Types = T::Types;

    fn decode(
        from: &mut Decoder<'_>,
        types: T::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        Ok(match from.next()? {
            true => Some(T::decode(from, types, depth + 1)?),
            false => None,
        })
    }
}

impl<T: Encode, E: Encode> Encode for Result<T, E> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Ok(value) => (0_u32, value).encode(to),
            Err(error) => (1_u32, error).encode(to),
        }
    }
}

impl<T: Encode> Encode for Bound<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        match self {
            Self::Unbounded => 0_u32.encode(to),
            Self::Included(end) => (1_u32, end).encode(to),
            Self::Excluded(end) => (2_u32, end).encode(to),
        }
    }
}

impl<T: Decode> Decode for Bound<T> {
    type Types = T::Types;

    fn decode(
        from: &mut Decoder<'_>,
        types: T::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        Ok(match from.next()? {
            0_u32 => Self::Unbounded,
            1 => Self::Included(T::decode(from, types, depth + 1)?),
            2 => Self::Excluded(T::decode(from, types, depth + 1)?),
            _ => return Err(unknown_variant()),
        })
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        put(&self.len(), to)?;
        self.iter().try_for_each(|element| element.encode(to))
    }
}

impl<T: Decode> Decode for Vec<T> {
    type Types = T::Types;

    fn decode(
        from: &mut Decoder<'_>,
        types: T::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        let len: usize = from.next()?;
        let mut elements = Self::with_capacity(len.min(PREALLOCATION_MAX));
        for _ in 0..len {
            elements.push(T::decode(from, types, depth + 1)?);
            from.values.count()?;
        }
        Ok(elements)
    }
}

/// Decodes the only field of a variant of a top-level enum.
pub(super) fn only_field<T: Decode>(
    from: &mut Decoder<'_>,
    types: T::Types,
) -> Result<T, ElementDecodeError> {
    T::decode(from, types, 1)
}

/// Decodes one of several fields of a variant of a top-level enum.
pub(super) fn field<T: Decode>(
    from: &mut Decoder<'_>,
    types: T::Types,
) -> Result<T, ElementDecodeError> {
    T::decode(from, types, 2)
}

/// Returns the error for an unknown variant.
pub(super) const fn unknown_variant() -> ElementDecodeError {
    ElementDecodeError::Malformed(DecodeError::Malformed(postcard::Error::SerdeDeCustom))
}

/// Appends a value that contains no elements.
pub(super) fn put<T: Serialize + ?Sized>(
    value: &T,
    to: &mut Encoder,
) -> Result<(), ElementEncodeError> {
    Ok(wire::encode_into(value, &mut to.bytes)?)
}
