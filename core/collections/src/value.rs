//! Values, by whichever schema they are written.
//!
//! What a collection holds of a value is the bytes that its writer has written, and their schema: so it is the same on members of all builds. Where the
//! schema is this build's own, the value as its type has it stands for both. Where it is another one, all three are kept.
//!
//! A value that the local type cannot decode is stored with the decoding error. It never reaches
//! the application, because the [machine](super::Machine) hides contents that may include one.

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

/// A [`Value`] of any type. A clone is the same value.
#[derive(Clone)]
pub enum AnyValue {
    /// It is written by the schema of this build's type.
    Ours(Held<dyn Element>),
    /// A value that has another schema, or that the local type cannot decode.
    Theirs(Arc<Foreign>),
}

/// The type of values.
pub(super) type ValueType = TypeOf<Held<dyn Element>>;

/// A value that another type has written.
pub struct Foreign {
    /// As this build's type reads it.
    value: Result<Held<dyn Element>, Box<ReadError>>,
    written: Box<[u8]>,
    by: Arc<Written>,
}

#[cold]
fn hidden() -> ! {
    unreachable!("contents with an undecodable value are never shown")
}

impl AnyValue {
    /// A value whose type is known here for the last time.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Ours(Held::value(value))
    }

    /// As this build's type has it.
    fn held(&self) -> &Held<dyn Element> {
        match self {
            Self::Ours(value) => value,
            Self::Theirs(foreign) => foreign.value.as_ref().unwrap_or_else(|_| hidden()),
        }
    }

    /// The value as what it is.
    pub fn get<T: 'static>(&self) -> &T {
        self.held().get()
    }

    /// The value as one of its own, cloned where others hold it too.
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

    /// The other schema that it is written by, if it is.
    pub fn written(&self) -> Option<&Arc<Written>> {
        match self {
            Self::Ours(_) => None,
            Self::Theirs(foreign) => Some(&foreign.by),
        }
    }

    /// The number of that schema.
    pub fn number(&self) -> Option<u8> {
        self.written().map(|by| by.number)
    }

    /// Appends what was written.
    pub(super) fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::Ours(value) => value.append(to),
            Self::Theirs(foreign) => {
                to.extend_from_slice(&foreign.written);
                Ok(())
            }
        }
    }

    /// Whether this is what was written.
    pub(super) fn is_written_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::Ours(value) => value.is_encoded_as(bytes),
            Self::Theirs(foreign) => *foreign.written == *bytes,
        }
    }

    /// The schema that it is written by, where this build's own is `ours`.
    pub(super) fn schema(&self, ours: Fingerprint) -> Fingerprint {
        self.written().map_or(ours, |by| by.fingerprint)
    }
}

/// Whether this build's type takes them for equal.
impl PartialEq for AnyValue {
    fn eq(&self, other: &Self) -> bool {
        self.held() == other.held()
    }
}

/// Values need not be printable.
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
                    // All values of a command are written by one schema.
                    assert!(
                        self.written() == written.as_ref(),
                        "a value of another schema"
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
                // There is a value by it.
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

/// The value that an exchange expects.
pub enum Expected {
    /// As a writer asks for it.
    Asked(AnyValue),
    /// As members have it: the bytes, and which of a command's expected values it is.
    Written {
        /// The bytes, by the schema of the command.
        bytes: Bytes,
        /// Its number.
        number: u32,
    },
}

impl Expected {
    /// A value whose type is known here for the last time.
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
        let start = from.place();
        // Read for its end alone. It is as good a value as any other, so that members refuse the same.
        AnyValue::decode(from, types, depth)?;
        let number = from.expected;
        from.expected += 1;
        Ok(Self::Written {
            bytes: from.whole.slice(start..from.place()),
            number,
        })
    }
}
