//! Operations, items and replies on elements of unknown types, to bytes and back.
//!
//! The bytes are those that the [codec](smalti_base::wire) gives for the same with elements of known
//! types.

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::schema::{Copier, CopyError, ReadError, Schema};
use smalti_base::wire::{DecodeError, EncodeError, Values};
use smalti_base::{text, wire};

use super::collection::Other;
use super::fingerprint::Fingerprint;
use super::order::Order;
use super::schemas::{Schemas, Written};

/// So much room is made at once for what a sequence says it has.
const RESERVED: usize = 4_096;

/// Can be encoded.
pub trait Encode {
    /// Appends the encoding.
    ///
    /// # Errors
    /// Where an element has none. Then a part of the encoding is there.
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable>;
}

/// Can be decoded by who knows the types of the elements.
pub trait Decode: Sized {
    /// The types of the elements.
    type Types: Copy;

    /// The next one, which has so many levels around it.
    ///
    /// # Errors
    /// Where the next bytes are none.
    fn decode(from: &mut Decoder<'_>, types: Self::Types, depth: u32) -> Result<Self, Unreadable>;
}

/// Why a key or a value cannot be written to a collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unwritable {
    /// It has no encoding, or none that is read as what it is.
    Unencodable(EncodeError),
    /// It is a key or a priority, and cannot be compared with itself.
    Unordered,
}

impl From<EncodeError> for Unwritable {
    fn from(error: EncodeError) -> Self {
        Self::Unencodable(error)
    }
}

/// Why something cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unreadable {
    /// The bytes are none, whoever reads them.
    Malformed(DecodeError),
    /// They may be, and the types of this build do not take it.
    Refused(ReadError),
    /// A key or priority cannot be compared with the others.
    Unordered,
}

impl From<DecodeError> for Unreadable {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error)
    }
}

/// Where something is encoded to.
#[derive(Debug)]
pub struct Encoder {
    /// The output so far.
    pub bytes: BytesMut,
    pub(super) purpose: Purpose,
}

/// What for something is encoded, which decides what is said of values.
#[derive(Debug)]
pub enum Purpose {
    /// Writers ask for it. Elements are read back, and all values are written by one schema, this build's own where it is `None`.
    Operation {
        /// The schema to encode values with, or `None` for the local schema.
        written: Option<Arc<Written>>,
        /// Where the values are.
        values: Vec<Range<usize>>,
        /// Where those are that are expected.
        expected: Vec<Range<usize>>,
    },
    /// An operation gives it, to one whose type has the schema `reader`. Values by others are noted.
    Reply {
        /// The schema of the caller's value type.
        reader: Fingerprint,
        /// The schema of the local value type.
        ours: Fingerprint,
        /// The values that were written with another schema than `reader`.
        others: Vec<Other>,
    },
    /// It is a part of a snapshot. Each value has the number of its schema in front.
    Item {
        /// The number of the local schema, if the collection has one.
        ours: Option<u8>,
    },
    /// Nobody reads it. Its length is asked for.
    Weight,
    /// Nobody reads it. It is to be found out by which schemas there are values.
    Census {
        /// The number of the local schema, if the collection has one.
        ours: Option<u8>,
        /// The schema numbers that were found so far.
        found: BTreeSet<u8>,
        /// The error of the first value that the local type cannot decode.
        undecodable: Option<ReadError>,
    },
}

impl Encoder {
    /// One for this purpose.
    pub fn new(purpose: Purpose) -> Self {
        Self {
            bytes: BytesMut::new(),
            purpose,
        }
    }
}

/// What is being decoded: operations, or items of a snapshot.
pub struct Decoder<'a> {
    pub(super) values: Values<'a>,
    /// All of it.
    pub(super) whole: &'a Bytes,
    pub(super) schemas: &'a Schemas,
    /// What all values are written by. `None`: each has the number of its schema in front.
    pub(super) writer: Option<&'a Arc<Written>>,
    /// Nothing is to be read but where each part ends, by the schemas alone: so all members find the same.
    pub(super) is_measured: bool,
    /// Whether a value that the local type cannot decode is retained as bytes instead of failing.
    pub(super) is_lenient: bool,
    pub(super) copier: Copier,
    /// What keys are compared with.
    pub(super) order: Option<Order<'a>>,
    /// How many expected values have come.
    pub(super) expected: u32,
}

impl<'a> Decoder<'a> {
    /// Decodes `whole`, in which values are written by `writer`, or say so themselves.
    pub fn new(whole: &'a Bytes, schemas: &'a Schemas, writer: Option<&'a Arc<Written>>) -> Self {
        Self {
            values: Values::new(whole),
            whole,
            schemas,
            writer,
            is_measured: false,
            is_lenient: false,
            copier: Copier::new(),
            order: None,
            expected: 0,
        }
    }

    /// The next one, in which there are no elements.
    pub(super) fn next<T: DeserializeOwned>(&mut self) -> Result<T, DecodeError> {
        self.values.next()
    }

    /// How far it has come.
    pub(super) fn place(&self) -> usize {
        self.whole.len() - self.values.rest().len()
    }

    /// The bytes of the next element, which is of this schema.
    ///
    /// # Errors
    /// Where it is none, or the schema does not tell.
    pub(super) fn copy(
        &mut self,
        schema: Option<&Schema>,
        depth: u32,
    ) -> Result<BytesMut, Unreadable> {
        let schema = schema.ok_or_else(undescribed)?;
        let mut copied = BytesMut::new();
        let copy = self
            .copier
            .copy(&mut self.values, depth, schema, &mut copied);
        match copy {
            Ok(()) => Ok(copied),
            Err(CopyError::Malformed(error)) => Err(Unreadable::Malformed(error)),
            Err(CopyError::SchemaRequired) => Err(undescribed()),
        }
    }

    /// Why the next element, of this schema, is not taken by its own type.
    #[cold]
    pub(super) fn explain<T>(
        &mut self,
        schema: Option<&Schema>,
        depth: u32,
        read_as: fn(&[u8], &Schema) -> Result<T, ReadError>,
        error: &DecodeError,
    ) -> Unreadable {
        // What was counted does not matter any more.
        let rest = self.values.rest();
        self.values = Values::new(rest);
        let copied = match self.copy(schema, depth) {
            Ok(copied) => copied,
            Err(malformed @ Unreadable::Malformed(_)) => return malformed,
            Err(_) => return refused(schema, error),
        };
        match schema.map(|schema| read_as(&copied, schema)) {
            Some(Err(why)) => Unreadable::Refused(why),
            _ => refused(schema, error),
        }
    }
}

fn undescribed() -> Unreadable {
    Unreadable::Refused(ReadError::Refused {
        path: "value".to_owned(),
        reason: "its type cannot be described, so that equal types alone can read it".to_owned(),
    })
}

fn refused(schema: Option<&Schema>, error: &DecodeError) -> Unreadable {
    let name = schema.and_then(Schema::name);
    Unreadable::Refused(ReadError::Refused {
        path: text::escape(name.unwrap_or("value")),
        reason: error.to_string(),
    })
}

/// Declares the codec of types that have no elements inside.
macro_rules! plain {
    ($($type:ty)*) => {$(
        impl Encode for $type {
            fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
                put(self, to)
            }
        }

        impl Decode for $type {
            type Types = ();

            fn decode(from: &mut Decoder<'_>, (): (), _: u32) -> Result<Self, Unreadable> {
                Ok(from.next()?)
            }
        }
    )*};
}

plain!(() bool u32 u64);

macro_rules! tuples {
    ($(($($name:ident $place:tt)*))*) => {$(
        impl<$($name: Encode),*> Encode for ($($name),*) {
            fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
                $(self.$place.encode(to)?;)*
                Ok(())
            }
        }

        impl<$($name: Decode),*> Decode for ($($name),*) {
            type Types = ($($name::Types),*);

            fn decode(
                from: &mut Decoder<'_>,
                types: Self::Types,
                depth: u32,
            ) -> Result<Self, Unreadable> {
                Ok(($($name::decode(from, types.$place, depth + 1)?),*))
            }
        }
    )*};
}

tuples!((A 0 B 1) (A 0 B 1 C 2) (A 0 B 1 C 2 D 3));

impl<T: Encode + ?Sized> Encode for &T {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        (**self).encode(to)
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        match self {
            Some(inside) => (true, inside).encode(to),
            None => false.encode(to),
        }
    }
}

impl<T: Decode> Decode for Option<T> {
    type Types = T::Types;

    fn decode(from: &mut Decoder<'_>, types: T::Types, depth: u32) -> Result<Self, Unreadable> {
        Ok(match from.next()? {
            true => Some(T::decode(from, types, depth + 1)?),
            false => None,
        })
    }
}

impl<T: Encode, E: Encode> Encode for Result<T, E> {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        match self {
            Ok(value) => (0_u32, value).encode(to),
            Err(error) => (1_u32, error).encode(to),
        }
    }
}

impl<T: Encode> Encode for Bound<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        match self {
            Self::Unbounded => 0_u32.encode(to),
            Self::Included(end) => (1_u32, end).encode(to),
            Self::Excluded(end) => (2_u32, end).encode(to),
        }
    }
}

impl<T: Decode> Decode for Bound<T> {
    type Types = T::Types;

    fn decode(from: &mut Decoder<'_>, types: T::Types, depth: u32) -> Result<Self, Unreadable> {
        Ok(match from.next()? {
            0_u32 => Self::Unbounded,
            1 => Self::Included(T::decode(from, types, depth + 1)?),
            2 => Self::Excluded(T::decode(from, types, depth + 1)?),
            _ => return Err(unknown()),
        })
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        put(&self.len(), to)?;
        self.iter().try_for_each(|element| element.encode(to))
    }
}

impl<T: Decode> Decode for Vec<T> {
    type Types = T::Types;

    fn decode(from: &mut Decoder<'_>, types: T::Types, depth: u32) -> Result<Self, Unreadable> {
        let len: usize = from.next()?;
        let mut elements = Self::with_capacity(len.min(RESERVED));
        for _ in 0..len {
            elements.push(T::decode(from, types, depth + 1)?);
            from.values.count()?;
        }
        Ok(elements)
    }
}

/// The only field of a variant, of an enum that has nothing around it.
pub(super) fn only<T: Decode>(from: &mut Decoder<'_>, types: T::Types) -> Result<T, Unreadable> {
    T::decode(from, types, 1)
}

/// One of several fields of such a variant.
pub(super) fn field<T: Decode>(from: &mut Decoder<'_>, types: T::Types) -> Result<T, Unreadable> {
    T::decode(from, types, 2)
}

/// There is no such variant.
pub(super) const fn unknown() -> Unreadable {
    Unreadable::Malformed(DecodeError::Malformed(postcard::Error::SerdeDeCustom))
}

/// Appends what has no elements inside.
pub(super) fn put<T: Serialize + ?Sized>(value: &T, to: &mut Encoder) -> Result<(), Unwritable> {
    Ok(wire::encode_into(value, &mut to.bytes)?)
}
