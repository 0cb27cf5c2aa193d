//! Values together with their writer's bytes.
//!
//! The writer's bytes are the replicated state. Snapshots, conditions and replies use only those
//! bytes, so they are identical on all members, whichever build they run and however they order a
//! `HashMap`. The decoded value is stored alongside, so that views can return references.
//!
//! A value that the local type cannot decode never reaches the application, because the
//! [state machine](super::CollectionMachine) hides contents that include one.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::value::{self, DecodeError, EncodeError};
use smalti_base::{mutant, text};

use super::codec::{Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, Encoder};
use super::collection::Value;
use super::element::{
    AnyKey, Element, ErasedElement, Plain, SHARED_OVERHEAD, decode, downcast, is_builtin,
};
use super::operations::Expectation;

/// A type-erased [`Value`]. Clones share the value.
#[derive(Clone)]
pub enum AnyValue {
    /// A value that has not been written yet, or whose built-in type reproduces the writer's bytes.
    Bare(ErasedElement<dyn Element>),
    /// A decoded value with its writer's bytes.
    Decoded(Arc<WithBytes<dyn Element>>),
    /// A value that the local type cannot decode.
    Undecodable(Arc<WithBytes<DecodeError>>),
}

/// A writer's bytes, and the result of decoding them.
pub struct WithBytes<T: ?Sized> {
    /// A copy, because a slice would keep a whole log entry or snapshot chunk in memory.
    bytes: Box<[u8]>,
    result: T,
}

impl<T> WithBytes<T> {
    fn shared(bytes: &[u8], result: T) -> Arc<Self> {
        let bytes = bytes.into();
        Arc::new(Self { bytes, result })
    }
}

impl WithBytes<DecodeError> {
    pub(crate) fn cause(&self) -> DecodeError {
        self.result.clone()
    }
}

/// The decoder of a value type.
#[derive(Clone, Copy)]
pub struct ValueType(pub(crate) fn(&[u8]) -> AnyValue);

impl ValueType {
    /// The decoder for the values of a set. It ignores the bytes, so no value is undecodable.
    pub(crate) const UNIT: Self = Self(|_| AnyValue::UNIT);

    /// Creates the decoder for values of type `T`.
    pub const fn of<T: Value>() -> Self {
        Self(|bytes| match decode::<T>(bytes) {
            Ok(value) if is_builtin::<T>() && value.is_encoded_as(bytes) => AnyValue::new(value),
            Ok(value) => AnyValue::Decoded(WithBytes::<T>::shared(bytes, value)),
            Err(error) => AnyValue::Undecodable(WithBytes::shared(bytes, error)),
        })
    }
}

impl AnyValue {
    /// The value of each item of a set.
    pub const UNIT: Self = Self::Bare(ErasedElement::Plain(Plain::Unit(())));

    /// Erases the type of a value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Bare(ErasedElement::value(value))
    }

    /// Decodes a value that is then written as exactly these bytes.
    pub fn written<T: Value>(bytes: &[u8]) -> Self {
        ValueType::of::<T>().0(bytes)
    }

    /// Returns the value as the local type, or the reason why that type rejects it.
    pub(crate) fn decoded(&self) -> Result<&dyn Element, &DecodeError> {
        match self {
            Self::Bare(value) => Ok(value.element()),
            Self::Decoded(value) => Ok(&value.result),
            Self::Undecodable(value) => Err(&value.result),
        }
    }

    fn visible(&self) -> &dyn Element {
        self.decoded()
            .expect("contents with an undecodable value are never shown")
    }

    /// Returns the approximate bytes that the value occupies on the heap, in addition to its
    /// encoded size. The buffers of a decoded value are assumed to be as large as its encoding.
    pub(crate) fn overhead(&self) -> usize {
        match self {
            Self::Bare(value) => value.overhead(),
            Self::Decoded(value) => SHARED_OVERHEAD + size_of_val(&**value) + value.bytes.len(),
            Self::Undecodable(value) => SHARED_OVERHEAD + size_of_val(&**value),
        }
    }

    /// Returns one if the local type cannot decode the value, and otherwise zero.
    pub(crate) fn undecodable_count(&self) -> u64 {
        matches!(self, Self::Undecodable(_)).into()
    }

    /// Downcasts the value to its concrete type.
    pub fn get<T: 'static>(&self) -> &T {
        match self {
            Self::Bare(value) => value.get(),
            _ => downcast(self.visible()),
        }
    }

    /// Converts into an owned value, which may require a clone.
    pub fn into_owned<T: Value>(self) -> T {
        match self {
            Self::Bare(value) => value.into_owned(),
            _ => self.get::<T>().clone(),
        }
    }

    /// Returns whether a condition would treat the two decodable values as equal.
    pub fn matches(&self, other: &Self) -> bool {
        encoding(other.visible())
            .is_ok_and(|bytes| is_match(self.visible(), other.visible(), &bytes))
    }

    fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Bare(value) => return value.element().append(to),
            Self::Decoded(value) => to.extend_from_slice(&value.bytes),
            Self::Undecodable(value) => to.extend_from_slice(&value.bytes),
        }
        Ok(())
    }

    /// Returns the writer's bytes of a stored value.
    pub(crate) fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::new();
        self.append(&mut bytes)
            .expect("built-in types can be encoded");
        bytes.freeze()
    }

    /// Returns whether the writer encoded the value as `bytes`.
    pub(crate) fn is_written_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Bare(value) => value.element().is_encoded_as(bytes),
            Self::Decoded(value) => *value.bytes == *bytes,
            Self::Undecodable(value) => *value.bytes == *bytes,
        }
    }
}

/// Encodes an element with the local type.
pub(crate) fn encoding(element: &dyn Element) -> Result<Bytes, EncodeError> {
    let mut bytes = BytesMut::new();
    element.append(&mut bytes)?;
    Ok(bytes.freeze())
}

/// Returns whether `stored` satisfies a condition on `expected`, which is encoded as `bytes`.
///
/// Neither check of the second alternative suffices alone. `PartialEq` may ignore a field, such as
/// a revision, and `is_lossless` ignores the order of a `Vec`.
pub(crate) fn is_match(stored: &dyn Element, expected: &dyn Element, bytes: &[u8]) -> bool {
    stored.is_encoded_as(bytes)
        || (stored.equals(expected)
            && stored.is_lossless(bytes)
            && encoding(stored).is_ok_and(|stored| expected.is_lossless(&stored)))
}

/// Compares the values as the local type.
impl PartialEq for AnyValue {
    fn eq(&self, other: &Self) -> bool {
        self.visible().equals(other.visible())
    }
}

/// Values are not required to implement `Debug`.
impl fmt::Debug for AnyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Encode for AnyValue {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        if let Some(batch) = &mut to.batch {
            batch.requires_version = true;
            if let Self::Bare(value) = self {
                return to.element(|bytes| value.element().append_readable(bytes));
            }
        }
        to.element(|bytes| self.append(bytes))
    }
}

impl Decode for AnyValue {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, value_type: ValueType) -> Result<Self, ElementDecodeError> {
        let Some(bytes) = from.next_element()? else {
            return Ok(Self::UNIT);
        };
        let value = value_type.0(bytes);
        if let Err(error) = value.decoded() {
            from.undecodable = Some(error.clone());
            if from.stops_at_undecodable {
                return Err(ElementDecodeError::Malformed("a value cannot be decoded"));
            }
        }
        if mutant!(from.bugs, ValueEncodedAgain)
            && let Ok(Ok(bytes)) = value.decoded().map(encoding)
        {
            return Ok(value_type.0(&bytes));
        }
        Ok(value)
    }
}

/// The error for a stored value that this node's value type cannot decode.
///
/// The node continues to replicate the collection and to vote. Until all such values are replaced
/// or removed, the collection is offline on this node, and local reads return the last contents
/// that were complete.
///
/// Strong reads fail with this error, and unconditional writes are still applied. `smalti inspect`
/// reports the number of such values. The node stays ready and continues to serve clients, so
/// `smalti remove` can remove the value.
///
/// # Examples
/// ```
/// # mod smalti { pub mod collections { pub use smalti_collections::*; } }
/// use smalti::collections::UndecodableValue;
///
/// fn report(value: &UndecodableValue) {
///     eprintln!("rewrite the entry {:?}: {}", value.key, value.cause);
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct UndecodableValue {
    /// The key as JSON, truncated to 1,024 bytes, or the index in a `Vec`. It is `None` for a cell,
    /// and if the value is the result of a conditional write.
    pub key: Option<String>,
    /// The reason why the local type rejects the value.
    pub cause: DecodeError,
}

impl UndecodableValue {
    /// Creates the error for the value of `key`.
    #[doc(hidden)]
    #[must_use]
    pub fn new(key: Option<&AnyKey>, cause: DecodeError) -> Self {
        let key = key_text(key);
        Self { key, cause }
    }
}

/// Returns a key as JSON of a bounded length for an error, or `None` for the key of a cell.
pub(crate) fn key_text(key: Option<&AnyKey>) -> Option<String> {
    let key = key.filter(|key| **key != AnyKey::UNIT)?;
    let bytes = encoding(key.element()).ok()?;
    Some(text::escape(&value::to_json(&bytes)))
}

impl fmt::Display for UndecodableValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this node cannot read the stored value")?;
        if let Some(key) = &self.key {
            write!(f, " at {key}")?;
        }
        write!(
            f,
            ": {}; use a compatible type, or replace the value",
            self.cause
        )
    }
}

impl std::error::Error for UndecodableValue {}

/// The expected value of a conditional operation.
///
/// Its bytes are not part of the operation, because the writer may have to replace them.
pub enum ExpectedValue {
    /// The value as the writer supplied it.
    Supplied(ErasedElement<dyn Element>),
    /// The exact bytes that the writer has read.
    Bytes(Box<Bytes>),
    /// The index among the conditions of the command that a member is applying.
    Condition(usize),
}

impl ExpectedValue {
    /// Erases the type of an expected value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Supplied(ErasedElement::value(value))
    }

    /// Adds the condition on the value of `key` to a writer's batch.
    pub(crate) fn register(
        expected: Option<&Self>,
        key: Option<&AnyKey>,
        to: &mut Encoder,
    ) -> Result<(), ElementEncodeError> {
        to.count_condition(true);
        let expectation = match expected {
            Some(Self::Supplied(value)) => Expectation::new(key, value)?,
            Some(Self::Bytes(bytes)) => Expectation::exactly(Bytes::clone(bytes)),
            Some(Self::Condition(_)) | None => return Ok(()),
        };
        if let Some(batch) = &mut to.batch {
            batch.expectations.push(expectation);
        }
        Ok(())
    }
}

impl Decode for ExpectedValue {
    type Types = ();

    fn decode(from: &mut Decoder<'_>, (): ()) -> Result<Self, ElementDecodeError> {
        from.conditions += 1;
        Ok(Self::Condition(from.conditions - 1))
    }
}
