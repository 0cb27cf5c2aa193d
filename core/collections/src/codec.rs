//! Encodes and decodes operations, snapshot items and replies with type-erased elements.
//!
//! The structure uses the [protocol encoding](smalti_base::wire). Each element is a byte string in
//! the [encoding of values](smalti_base::value), so its end can be found without its type.

use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::time::Duration;
use smalti_base::value::{DecodeError, EncodeError};
use smalti_base::wire;
use smalti_consensus::storage::RestoreError;

use super::command::COMMAND_ITEMS_MAX;
use super::keys::ReferenceKeys;
use super::machine::Bugs;
use super::operations::BatchSummary;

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

    /// Decodes the next value.
    ///
    /// # Errors
    /// Fails if the next bytes are not a valid encoding.
    fn decode(from: &mut Decoder<'_>, types: Self::Types) -> Result<Self, ElementDecodeError>;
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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ElementDecodeError {
    /// The bytes are invalid for every reader.
    #[error("{0}")]
    Malformed(&'static str),
    /// A key may be valid, but the local type rejects or changes it.
    #[error("the collection has a different key type than this node: {0}")]
    IncompatibleKey(DecodeError),
    /// A key or priority cannot be compared with the other keys or priorities.
    #[error("the keys cannot be ordered")]
    Unordered,
}

impl From<ElementDecodeError> for RestoreError {
    fn from(error: ElementDecodeError) -> Self {
        Self(error.to_string())
    }
}

/// An output buffer.
#[derive(Clone, Debug, Default)]
pub struct Encoder {
    /// The output so far.
    pub bytes: BytesMut,
    /// Present if the output is a writer's batch, whose elements must be checked.
    pub(super) batch: Option<BatchSummary>,
}

impl Encoder {
    /// Appends the element that `append` writes, prefixed with its length.
    pub(super) fn element(
        &mut self,
        append: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), ElementEncodeError> {
        // Most lengths fit into one byte. A longer element is moved afterwards.
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0]);
        append(&mut self.bytes)?;
        let element = start + 1..self.bytes.len();
        let mut buffer = [0; 10];
        let prefix =
            postcard::to_slice(&element.len(), &mut buffer).expect("a length fits into ten bytes");
        if prefix.len() > 1 {
            self.bytes.extend_from_slice(&prefix[1..]);
            self.bytes.copy_within(element, start + prefix.len());
        }
        self.bytes[start..start + prefix.len()].copy_from_slice(prefix);
        Ok(())
    }

    /// Records further [items](COMMAND_ITEMS_MAX) of a batch, and fails if there are too many.
    pub(super) fn count_items(&mut self, count: usize) -> Result<(), ElementEncodeError> {
        let Some(batch) = &mut self.batch else {
            return Ok(());
        };
        batch.items = batch.items.saturating_add(count);
        if batch.items > COMMAND_ITEMS_MAX {
            let reason = format!(
                "the write exceeds the maximum of {COMMAND_ITEMS_MAX} operations and elements; \
                 split it"
            );
            return Err(EncodeError::custom(reason).into());
        }
        Ok(())
    }

    /// Records whether the operation that is being encoded adds no data.
    pub(super) const fn count_removal(&mut self, is_removal: bool) {
        if let Some(batch) = &mut self.batch {
            batch.removals = batch.removals.saturating_add(is_removal as u32);
        }
    }

    /// Records whether the effect of the operation that is being encoded depends on a condition.
    pub(super) const fn count_condition(&mut self, is_conditional: bool) {
        if let Some(batch) = &mut self.batch {
            batch.has_conditions |= is_conditional;
        }
    }

    /// Records that the operation which is being encoded needs this release of the group's rules.
    pub(super) fn require_release(&mut self, release: u16) {
        if let Some(batch) = &mut self.batch {
            batch.release = batch.release.max(Some(release));
        }
    }

    /// Encodes an operation that removes a value in order to return it.
    pub(super) fn pop(&mut self, variant: u32) -> Result<(), ElementEncodeError> {
        if let Some(batch) = &mut self.batch {
            batch.has_pops = true;
        }
        variant.encode(self)
    }
}

/// Encodes stored elements, for example as a reply.
pub(super) fn encoded(elements: &dyn Encode) -> Bytes {
    let mut encoder = Encoder::default();
    elements
        .encode(&mut encoder)
        .expect("each stored key has been encoded before");
    encoder.bytes.freeze()
}

/// A decoder for operations or snapshot items.
#[derive(Default)]
pub struct Decoder<'a> {
    /// The remaining input.
    pub(super) rest: &'a [u8],
    /// The collection's reference keys. The first decoded key of a type fills an empty slot.
    pub(super) reference_keys: ReferenceKeys,
    /// The reason why the local type has rejected a value, if it has.
    pub(super) undecodable: Option<DecodeError>,
    /// Whether such a value ends the decoding, so that no error is retained for each value.
    pub(super) stops_at_undecodable: bool,
    /// Whether elements are skipped and replaced with units, except for the bounds of ranges.
    pub(super) skips_elements: bool,
    /// The size in bytes of the longest element so far.
    pub(super) element_len_max: usize,
    /// The number of [items](COMMAND_ITEMS_MAX) so far.
    pub(super) items: usize,
    /// The number of expected values so far.
    pub(super) conditions: usize,
    /// The release of the group's rules, if the operations will be applied.
    pub(super) release: Option<u16>,
    pub(super) bugs: Bugs,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder for `input`.
    pub fn new(input: &'a [u8]) -> Self {
        Self {
            rest: input,
            ..Self::default()
        }
    }

    /// Records further items before they are decoded, and fails if there are too many.
    pub(super) const fn count_items(&mut self, count: usize) -> Result<(), ElementDecodeError> {
        self.items = self.items.saturating_add(count);
        if self.items > COMMAND_ITEMS_MAX {
            return Err(ElementDecodeError::Malformed(
                "the command has too many operations and elements",
            ));
        }
        Ok(())
    }

    /// Returns the bytes of the next element, or `None` if the decoder skips it.
    pub(super) fn next_element(&mut self) -> Result<Option<&'a [u8]>, ElementDecodeError> {
        let bytes: &[u8] = self.next()?;
        self.element_len_max = self.element_len_max.max(bytes.len());
        Ok((!self.skips_elements).then_some(bytes))
    }

    /// Decodes the next value, which must not contain elements.
    pub(super) fn next<T: Deserialize<'a>>(&mut self) -> Result<T, ElementDecodeError> {
        wire::take(&mut self.rest)
            .map_err(|_| ElementDecodeError::Malformed("the data is truncated or invalid"))
    }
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

            fn decode(from: &mut Decoder<'_>, (): ()) -> Result<Self, ElementDecodeError> {
                from.next()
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
                types: Self::Types
            ) -> Result<Self, ElementDecodeError> {
                Ok(($($name::decode(from, types.$index)?),*))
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

    fn decode(from: &mut Decoder<'_>, types: T::Types) -> Result<Self, ElementDecodeError> {
        Ok(if from.next()? {
            Some(T::decode(from, types)?)
        } else {
            None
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

    fn decode(from: &mut Decoder<'_>, types: T::Types) -> Result<Self, ElementDecodeError> {
        let skips_elements = std::mem::take(&mut from.skips_elements);
        let bound = match from.next()? {
            0_u32 => Self::Unbounded,
            1 => Self::Included(T::decode(from, types)?),
            2 => Self::Excluded(T::decode(from, types)?),
            _ => return Err(unknown_variant()),
        };
        from.skips_elements = skips_elements;
        Ok(bound)
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        to.count_items(self.len())?;
        put(&self.len(), to)?;
        self.iter().try_for_each(|element| element.encode(to))
    }
}

impl<T: Decode> Decode for Vec<T> {
    type Types = T::Types;

    fn decode(from: &mut Decoder<'_>, types: T::Types) -> Result<Self, ElementDecodeError> {
        let len: usize = from.next()?;
        from.count_items(len)?;
        let mut elements = Self::with_capacity(len.min(PREALLOCATION_MAX));
        for _ in 0..len {
            elements.push(T::decode(from, types)?);
        }
        Ok(elements)
    }
}

/// Decodes a field of an operation or item.
pub(super) fn field<T: Decode>(
    from: &mut Decoder<'_>,
    types: T::Types,
) -> Result<T, ElementDecodeError> {
    T::decode(from, types)
}

/// Returns the error for an unknown variant.
pub(super) const fn unknown_variant() -> ElementDecodeError {
    ElementDecodeError::Malformed("the data has an unknown variant")
}

/// Appends a value that contains no elements.
pub(super) fn put<T: Serialize + ?Sized>(
    value: &T,
    to: &mut Encoder,
) -> Result<(), ElementEncodeError> {
    wire::encode_into(value, &mut to.bytes).map_err(|error| EncodeError::of::<T>(&error).into())
}
