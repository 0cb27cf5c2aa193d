//! Values together with their writer's schema.
//!
//! A collection stores each value as the bytes that its writer encoded and their schema, so the
//! state is identical on members of all builds. If the schema is the local one, the decoded value
//! represents both. Otherwise the bytes, the schema and the decoded value are all retained.
//!
//! A value that the local type cannot decode is stored with the decoding error. Such a value never
//! reaches the application, because the [state machine](super::Machine) hides contents that may
//! include one.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::schema::ReadError;
use smalti_base::wire::{EncodeError, Values};

use super::codec::{Decode, Decoder, Encode, Encoder, Purpose, Unreadable, Unwritable, unknown};
use super::collection::{Other, Value};
use super::element::{Element, Held, TypeOf};
use super::fingerprint::Fingerprint;
use super::schemas::Written;

/// A type-erased [`Value`]. Clones share the value.
#[derive(Clone)]
pub enum AnyValue {
    /// A value that has the schema of the local type.
    Ours(Held<dyn Element>),
    /// A value that has a different schema, or that the local type cannot decode.
    Theirs(Arc<Foreign>),
}

/// The decoder of a value type.
pub(super) type ValueType = TypeOf<Held<dyn Element>>;

/// A value that was written with a different type.
pub struct Foreign {
    /// The value decoded as the local type, or the decoding error.
    value: Result<Held<dyn Element>, Box<ReadError>>,
    written: Box<[u8]>,
    by: Arc<Written>,
}

#[cold]
fn hidden() -> ! {
    unreachable!("contents with an undecodable value are never shown")
}

impl AnyValue {
    /// Erases the type of a value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Ours(Held::value(value))
    }

    /// Returns the value decoded as the local type.
    fn held(&self) -> &Held<dyn Element> {
        match self {
            Self::Ours(value) => value,
            Self::Theirs(foreign) => foreign.value.as_ref().unwrap_or_else(|_| hidden()),
        }
    }

    /// Downcasts the value to its concrete type.
    pub fn get<T: 'static>(&self) -> &T {
        self.held().get()
    }

    /// Converts into an owned value, cloning it if it is shared.
    pub fn into_owned<T: Value>(self) -> T {
        match self {
            Self::Ours(value) => value.into_owned(),
            Self::Theirs(foreign) => {
                let value =
                    Arc::try_unwrap(foreign).map_or_else(|it| it.value.clone(), |it| it.value);
                value.unwrap_or_else(|_| hidden()).into_owned()
            }
        }
    }

    /// Returns the writer's schema if the value is stored as its writer's bytes.
    pub fn written(&self) -> Option<&Arc<Written>> {
        match self {
            Self::Ours(_) => None,
            Self::Theirs(foreign) => Some(&foreign.by),
        }
    }

    /// Returns the number of the schema that [`written`](Self::written) returns.
    pub fn number(&self) -> Option<u8> {
        self.written().map(|by| by.number)
    }

    /// Appends the value as its writer encoded it.
    pub(super) fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Ours(value) => value.append(to),
            Self::Theirs(foreign) => {
                to.extend_from_slice(&foreign.written);
                Ok(())
            }
        }
    }

    /// Returns whether the writer encoded the value as `bytes`.
    pub(super) fn is_written_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Ours(value) => value.is_encoded_as(bytes),
            Self::Theirs(foreign) => *foreign.written == *bytes,
        }
    }

    /// Returns the fingerprint of the value's schema. `ours` is that of the local type.
    pub(super) fn schema(&self, ours: Fingerprint) -> Fingerprint {
        self.written().map_or(ours, |by| by.fingerprint)
    }
}

/// Compares the values as the local type.
impl PartialEq for AnyValue {
    fn eq(&self, other: &Self) -> bool {
        self.held() == other.held()
    }
}

/// Values are not required to implement `Debug`.
impl fmt::Debug for AnyValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Encode for AnyValue {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        let Encoder { bytes, purpose } = to;
        match purpose {
            Purpose::Operation {
                written, values, ..
            } => {
                let start = bytes.len();
                if written.is_none() {
                    self.held().append_exactly(bytes)?;
                } else {
                    // All values of a command use the same schema.
                    assert!(
                        self.written() == written.as_ref(),
                        "the value has a different schema than its command"
                    );
                    self.append(bytes)?;
                }
                values.push(start..bytes.len());
            }
            Purpose::Reply {
                reader,
                ours,
                others,
            } => {
                let at = bytes.len();
                self.append(bytes)?;
                let schema = self.schema(*ours);
                if schema != *reader {
                    let len = bytes.len() - at;
                    others.push(Other { at, len, schema });
                }
            }
            Purpose::Item { ours } => {
                let number = self.written().map(|by| by.number).or(*ours);
                // The schema is registered, because a stored value uses it.
                let number = number.ok_or(EncodeError::Failed(postcard::Error::WontImplement))?;
                bytes.extend_from_slice(&[number]);
                self.append(bytes)?;
            }
            Purpose::Weight => self.append(bytes)?,
            Purpose::Census {
                ours,
                found,
                undecodable,
            } => {
                found.extend(self.written().map(|by| by.number).or(*ours));
                if let Self::Theirs(foreign) = self
                    && let Err(error) = &foreign.value
                {
                    undecodable.get_or_insert_with(|| (**error).clone());
                }
            }
        }
        Ok(())
    }
}

impl Decode for AnyValue {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, types: Self::Types, depth: u32) -> Result<Self, Unreadable> {
        let by = match from.writer {
            Some(by) => by,
            None => {
                let number = from.next()?;
                from.schemas.numbered(number).ok_or_else(unknown)?
            }
        };
        let schema = by.schema.as_ref();
        // Without a schema, only the type itself can find the end of a value.
        let is_lenient = from.is_lenient && schema.is_some();
        if by.is_ours && !from.is_measured && !is_lenient {
            let read = (types.read)(&mut from.values, depth);
            let value = read.map_err(|error| from.explain(schema, depth, types.read_as, &error))?;
            return Ok(Self::Ours(value));
        }
        let written = from.copy(schema, depth)?;
        if from.is_measured {
            return Ok(Self::new(()));
        }
        if by.is_ours
            && let Ok(value) = (types.read)(&mut Values::new(&written), depth)
        {
            return Ok(Self::Ours(value));
        }
        let value = match (types.read_as)(&written, schema.ok_or_else(unknown)?) {
            Err(error) if !is_lenient => return Err(Unreadable::Refused(error)),
            value => value.map_err(Box::new),
        };
        Ok(Self::Theirs(Arc::new(Foreign {
            value,
            written: written[..].into(),
            by: by.clone(),
        })))
    }
}

/// The expected value of a conditional operation.
pub enum Expected {
    /// The value as the writer supplied it.
    Asked(AnyValue),
    /// The value as members decode it from a command.
    Written {
        /// The bytes, encoded with the schema of the command.
        bytes: Bytes,
        /// The index among the command's expected values.
        number: u32,
    },
}

impl Expected {
    /// Erases the type of an expected value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Asked(AnyValue::new(value))
    }
}

impl Encode for Expected {
    fn encode(&self, to: &mut Encoder) -> Result<(), Unwritable> {
        let start = to.bytes.len();
        match self {
            Self::Asked(value) => value.encode(to)?,
            Self::Written { bytes, .. } => to.bytes.extend_from_slice(bytes),
        }
        if let Purpose::Operation { expected, .. } = &mut to.purpose {
            expected.push(start..to.bytes.len());
        }
        Ok(())
    }
}

impl Decode for Expected {
    type Types = ValueType;

    fn decode(from: &mut Decoder<'_>, types: Self::Types, depth: u32) -> Result<Self, Unreadable> {
        let start = from.position();
        // Only the end of the value is needed, but it is decoded like any other value so that all
        // members reject the same input.
        AnyValue::decode(from, types, depth)?;
        let number = from.expected;
        from.expected += 1;
        Ok(Self::Written {
            bytes: from.whole.slice(start..from.position()),
            number,
        })
    }
}
