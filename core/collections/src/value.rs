//! Values together with their writer's schema.
//!
//! A collection stores each value as the bytes that its writer encoded, together with the writer's
//! schema. The state is therefore identical on all members, whichever build they run. If the
//! writer's schema equals the local one, only the decoded value is retained, because the bytes and
//! the schema can be derived from it. Otherwise the bytes, the schema and the decoded value are all
//! retained.
//!
//! A value that the local type cannot decode is stored with the decoding error. Such a value never
//! reaches the application, because the [state machine](super::CollectionMachine) hides contents
//! that may include one.

use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use smalti_base::schema::ReadError;
use smalti_base::wire::{EncodeError, Values};

use super::codec::{
    Decode, Decoder, ElementDecodeError, ElementEncodeError, Encode, EncodePurpose, Encoder,
    unknown_variant,
};
use super::collection::{ForeignValueSpan, Value};
use super::element::{Element, ElementDecoder, ErasedElement};
use super::fingerprint::Fingerprint;
use super::schemas::ValueSchema;

/// A type-erased [`Value`]. Clones share the value.
#[derive(Clone)]
pub enum AnyValue {
    /// A value that has the schema of the local type.
    LocalSchema(ErasedElement<dyn Element>),
    /// A value that has a different schema, or that the local type cannot decode.
    ForeignSchema(Arc<ForeignValue>),
}

/// The decoder of a value type.
pub(super) type ValueType = ElementDecoder<ErasedElement<dyn Element>>;

/// A value that was written with a different type.
pub struct ForeignValue {
    /// The value decoded as the local type, or the decoding error.
    value: Result<ErasedElement<dyn Element>, Box<ReadError>>,
    written: Box<[u8]>,
    writer_schema: Arc<ValueSchema>,
}

#[cold]
fn hidden() -> ! {
    unreachable!("contents with an undecodable value are never shown")
}

impl AnyValue {
    /// Erases the type of a value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::LocalSchema(ErasedElement::value(value))
    }

    /// Returns the value decoded as the local type.
    fn decoded(&self) -> &ErasedElement<dyn Element> {
        match self {
            Self::LocalSchema(value) => value,
            Self::ForeignSchema(foreign) => foreign.value.as_ref().unwrap_or_else(|_| hidden()),
        }
    }

    /// Downcasts the value to its concrete type.
    pub fn get<T: 'static>(&self) -> &T {
        self.decoded().get()
    }

    /// Converts into an owned value, cloning it if it is shared.
    pub fn into_owned<T: Value>(self) -> T {
        match self {
            Self::LocalSchema(value) => value.into_owned(),
            Self::ForeignSchema(foreign) => {
                let value =
                    Arc::try_unwrap(foreign).map_or_else(|it| it.value.clone(), |it| it.value);
                value.unwrap_or_else(|_| hidden()).into_owned()
            }
        }
    }

    /// Returns the writer's schema if the value is stored as its writer's bytes.
    pub fn written(&self) -> Option<&Arc<ValueSchema>> {
        match self {
            Self::LocalSchema(_) => None,
            Self::ForeignSchema(foreign) => Some(&foreign.writer_schema),
        }
    }

    /// Returns the number of the schema that [`written`](Self::written) returns.
    pub fn number(&self) -> Option<u8> {
        self.written().map(|writer_schema| writer_schema.number)
    }

    /// Appends the value as its writer encoded it.
    pub(super) fn append(&self, to: &mut BytesMut) -> Result<(), EncodeError> {
        match self {
            Self::LocalSchema(value) => value.append(to),
            Self::ForeignSchema(foreign) => {
                to.extend_from_slice(&foreign.written);
                Ok(())
            }
        }
    }

    /// Returns whether the writer encoded the value as `bytes`.
    pub(super) fn is_written_as(&self, bytes: &[u8]) -> bool {
        match self {
            Self::LocalSchema(value) => value.is_encoded_as(bytes),
            Self::ForeignSchema(foreign) => *foreign.written == *bytes,
        }
    }

    /// Returns the fingerprint of the value's schema. `ours` is that of the local type.
    pub(super) fn schema(&self, ours: Fingerprint) -> Fingerprint {
        self.written()
            .map_or(ours, |writer_schema| writer_schema.fingerprint)
    }
}

/// Compares the values as the local type.
impl PartialEq for AnyValue {
    fn eq(&self, other: &Self) -> bool {
        self.decoded() == other.decoded()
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
        let Encoder { bytes, purpose } = to;
        match purpose {
            EncodePurpose::Operation {
                written, values, ..
            } => {
                let start = bytes.len();
                if written.is_none() {
                    self.decoded().append_exactly(bytes)?;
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
            EncodePurpose::Reply {
                reader,
                ours,
                others,
            } => {
                let at = bytes.len();
                self.append(bytes)?;
                let schema = self.schema(*ours);
                if schema != *reader {
                    let len = bytes.len() - at;
                    others.push(ForeignValueSpan { at, len, schema });
                }
            }
            EncodePurpose::Item { ours } => {
                let number = self
                    .written()
                    .map(|writer_schema| writer_schema.number)
                    .or(*ours);
                // The schema is registered, because a stored value uses it.
                let number = number.ok_or(EncodeError::Failed(postcard::Error::WontImplement))?;
                bytes.extend_from_slice(&[number]);
                self.append(bytes)?;
            }
            EncodePurpose::Size => self.append(bytes)?,
            EncodePurpose::SchemaScan {
                ours,
                found,
                undecodable,
            } => {
                found.extend(
                    self.written()
                        .map(|writer_schema| writer_schema.number)
                        .or(*ours),
                );
                if let Self::ForeignSchema(foreign) = self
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

    fn decode(
        from: &mut Decoder<'_>,
        types: Self::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        let writer_schema = match from.writer {
            Some(writer_schema) => writer_schema,
            None => {
                let number = from.next()?;
                from.schemas.by_number(number).ok_or_else(unknown_variant)?
            }
        };
        let schema = writer_schema.schema.as_ref();
        // Retaining an undecodable value as bytes requires a schema. Without one, only the type
        // itself can find the end of the value.
        let is_lenient = from.is_lenient && schema.is_some();
        if writer_schema.is_ours && !from.is_skipping && !is_lenient {
            let read = (types.read)(&mut from.values, depth);
            let value = read.map_err(|error| from.explain(schema, depth, types.read_as, &error))?;
            return Ok(Self::LocalSchema(value));
        }
        let written = from.copy(schema, depth)?;
        if from.is_skipping {
            return Ok(Self::new(()));
        }
        if writer_schema.is_ours
            && let Ok(value) = (types.read)(&mut Values::new(&written), depth)
        {
            return Ok(Self::LocalSchema(value));
        }
        let value = match (types.read_as)(&written, schema.ok_or_else(unknown_variant)?) {
            Err(error) if !is_lenient => return Err(ElementDecodeError::Refused(error)),
            value => value.map_err(Box::new),
        };
        Ok(Self::ForeignSchema(Arc::new(ForeignValue {
            value,
            written: written[..].into(),
            writer_schema: writer_schema.clone(),
        })))
    }
}

/// The expected value of a conditional operation.
pub enum ExpectedValue {
    /// The value as the writer supplied it.
    Decoded(AnyValue),
    /// The value as members decode it from a command.
    Encoded {
        /// The bytes, encoded with the schema of the command.
        bytes: Bytes,
        /// The index among the command's expected values.
        number: u32,
    },
}

impl ExpectedValue {
    /// Erases the type of an expected value.
    pub fn new<T: Value>(value: T) -> Self {
        Self::Decoded(AnyValue::new(value))
    }
}

impl Encode for ExpectedValue {
    fn encode(&self, to: &mut Encoder) -> Result<(), ElementEncodeError> {
        let start = to.bytes.len();
        match self {
            Self::Decoded(value) => value.encode(to)?,
            Self::Encoded { bytes, .. } => to.bytes.extend_from_slice(bytes),
        }
        if let EncodePurpose::Operation { expected, .. } = &mut to.purpose {
            expected.push(start..to.bytes.len());
        }
        Ok(())
    }
}

impl Decode for ExpectedValue {
    type Types = ValueType;

    fn decode(
        from: &mut Decoder<'_>,
        types: Self::Types,
        depth: u32,
    ) -> Result<Self, ElementDecodeError> {
        let start = from.position();
        // Only the end of the value is needed, but it is decoded like any other value so that all
        // members reject the same input.
        AnyValue::decode(from, types, depth)?;
        let number = from.expected;
        from.expected += 1;
        Ok(Self::Encoded {
            bytes: from.input.slice(start..from.position()),
            number,
        })
    }
}
