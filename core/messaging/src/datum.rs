//! The [`Datum`] trait, which defines how the messages of streams and functions are encoded.

use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{Digest, StreamId};
use smalti_base::schema::{Compatibility, Schema};
use smalti_base::{schema, text, wire};

use crate::streams::Criteria;

/// A message of a stream, or a request, reply or error of a function.
///
/// Every type that implements serde's `Serialize` and `DeserializeOwned` is a datum, and is encoded
/// with postcard. [`Raw`] sends bytes unchanged. Implement this trait to use another encoding.
///
/// # Limits
/// A serde value must not be nested more than 256 levels deep. Each sequence, map, tuple, struct,
/// enum, option and newtype counts as one level. Deeper values are rejected, because a recursive
/// type could otherwise overflow the consumer's stack.
///
/// # Examples
/// ```
/// # mod smalti {
/// #     pub use smalti_base::id::Digest;
/// #     pub use smalti_messaging::datum as streams;
/// # }
/// use bytes::{BufMut, Bytes, BytesMut};
/// use smalti::Digest;
/// use smalti::streams::{Datum, DecodeError, EncodeError};
///
/// #[derive(Debug, PartialEq)]
/// struct Celsius(i16);
///
/// impl Datum for Celsius {
///     fn schema() -> Digest {
///         Digest::of("my schema", &[b"celsius, big endian"])
///     }
///
///     fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
///         out.put_i16(self.0);
///         Ok(())
///     }
///
///     fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
///         let bytes = <[u8; 2]>::try_from(&bytes[..])
///             .map_err(|_| DecodeError::custom("expected two bytes"))?;
///         Ok(Self(i16::from_be_bytes(bytes)))
///     }
/// }
///
/// let mut out = BytesMut::new();
/// Celsius(-40).encode(&mut out).unwrap();
/// assert_eq!(Celsius::decode(out.freeze()).unwrap(), Celsius(-40));
/// ```
pub trait Datum: Send + Sized + 'static {
    /// Returns the digest that identifies the encoding.
    ///
    /// If the digests of a producer and a consumer differ, the consumer decodes the messages using
    /// the producer's [`description`](Self::description).
    fn schema() -> Digest;

    /// Returns the schema of the encoding, which lets consumers of another type decode it.
    ///
    /// The default is `None`. Without a description, the producer and the consumer must have the
    /// same [`schema`](Self::schema) digest.
    #[must_use]
    fn description() -> Option<&'static Schema> {
        None
    }

    /// Checks whether this type can decode values that were encoded with the schema `writer`.
    ///
    /// The default implementation reports every other schema as incompatible.
    #[must_use]
    fn fit(writer: &Schema) -> Compatibility {
        Compatibility::none(writer)
    }

    /// Decodes a message that was encoded with the schema `writer`. The bytes come from another
    /// node and must be treated as untrusted.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes cannot be converted to this type. The default
    /// implementation always fails.
    fn decode_as(bytes: Bytes, writer: &Schema) -> Result<Self, DecodeError> {
        let (_, _) = (bytes, writer);
        Err(DecodeError::custom(
            "the type does not support decoding other schemas",
        ))
    }

    /// Returns the id of the default stream for this type.
    ///
    /// The default implementation derives the id from the [`schema`](Self::schema) digest. For
    /// serde types, the id is derived from the type's name, so that different versions of a type
    /// use the same stream.
    #[must_use]
    fn stream_id() -> StreamId {
        Digest::of("stream of a schema", &[Self::schema().as_bytes()]).into()
    }

    /// Appends the encoded message to `out`. An implementation must not modify the existing
    /// contents of `out`.
    ///
    /// # Errors
    /// Returns [`EncodeError`] if the value cannot be encoded. The caller then discards any bytes
    /// that were appended.
    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError>;

    /// Decodes a message. The bytes come from another node and must be treated as untrusted.
    ///
    /// # Errors
    /// Returns [`DecodeError`] if the bytes are not a valid encoding of this type.
    fn decode(bytes: Bytes) -> Result<Self, DecodeError>;

    /// Returns whether this message matches a consumer's criteria.
    ///
    /// The producer calls this method once per message for each distinct set of criteria. The
    /// default implementation treats every comparison as false. To support filtering with a custom
    /// encoding, call [`Criteria::selects`] or [`Criteria::selects_bytes`].
    #[must_use]
    fn is_wanted(&self, criteria: &Criteria) -> bool {
        criteria.selects_unknown()
    }

    /// Returns the encoded message if it is already available as [`Bytes`], so that a large message
    /// can be sent without a copy.
    ///
    /// The result must equal the bytes that [`encode`](Self::encode) appends. The default is
    /// `None`.
    #[must_use]
    fn encoded(&self) -> Option<&Bytes> {
        None
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Datum for T {
    fn schema() -> Digest {
        Schema::of::<T>().digest()
    }

    fn description() -> Option<&'static Schema> {
        Some(Schema::of::<T>())
    }

    fn fit(writer: &Schema) -> Compatibility {
        schema::fit::<T>(writer)
    }

    fn decode_as(bytes: Bytes, writer: &Schema) -> Result<Self, DecodeError> {
        schema::decode_as(&bytes, writer).map_err(|error| DecodeError::Read(Box::new(error)))
    }

    fn stream_id() -> StreamId {
        Schema::of::<T>().stream_id()
    }

    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        schema::encode_into(self, out).map_err(EncodeError::Codec)
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        wire::decode_bounded(&bytes).map_err(DecodeError::Codec)
    }

    fn is_wanted(&self, criteria: &Criteria) -> bool {
        criteria.selects(self)
    }
}

/// Decodes a message. `writer` is the sender's schema if that differs from the schema of `D`.
///
/// # Errors
/// Returns [`DecodeError`] if the bytes cannot be decoded as a `D`.
pub fn decode_with_schema<D: Datum>(
    bytes: Bytes,
    writer: Option<&Schema>,
) -> Result<D, DecodeError> {
    match writer {
        None => D::decode(bytes),
        Some(writer) => D::decode_as(bytes, writer),
    }
}

/// A message of raw bytes, which is sent without serialization.
///
/// A received message is a view of the receive buffer, not a copy, and large messages are also sent
/// without a copy. In [criteria](Criteria::field), the empty field name refers to the bytes.
///
/// A received `Raw` keeps its whole segment (a batch of up to about 64 KiB of small messages) in
/// memory. Copy the bytes if you store them for a long time.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::datum::Raw; }
/// use smalti::Raw;
///
/// let message = Raw::from(vec![1, 2, 3]);
/// assert_eq!(message[..], [1, 2, 3]);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Raw(pub Bytes);

impl Datum for Raw {
    fn schema() -> Digest {
        Digest::of("raw bytes", &[])
    }

    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        out.extend_from_slice(&self.0);
        Ok(())
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(Self(bytes))
    }

    fn is_wanted(&self, criteria: &Criteria) -> bool {
        criteria.selects_bytes(&self.0)
    }

    fn encoded(&self) -> Option<&Bytes> {
        Some(&self.0)
    }
}

impl Deref for Raw {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.0
    }
}

impl<T: Into<Bytes>> From<T> for Raw {
    fn from(bytes: T) -> Self {
        Self(bytes.into())
    }
}

/// An error from encoding a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The `Serialize` implementation failed, or used a feature that the wire format does not
    /// support.
    #[error(transparent)]
    Codec(wire::EncodeError),
    /// A custom [`Datum::encode`] implementation rejected the value.
    #[error("failed to encode the message: {0}")]
    Custom(Box<str>),
}

impl EncodeError {
    /// Creates an error for a custom [`Datum::encode`] implementation.
    #[must_use]
    pub fn custom(reason: impl Into<Box<str>>) -> Self {
        Self::Custom(reason.into())
    }
}

/// An error from decoding a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The `Deserialize` implementation could not decode the bytes.
    #[error(transparent)]
    Codec(wire::DecodeError),
    /// The message was encoded with another schema, and cannot be converted to this type.
    #[error(transparent)]
    Read(Box<schema::ReadError>),
    /// A custom [`Datum::decode`] implementation rejected the bytes.
    #[error("failed to decode the message: {0}")]
    Custom(Box<str>),
}

impl DecodeError {
    /// Creates an error for a custom [`Datum::decode`] implementation.
    ///
    /// The reason may quote the message, so control characters are escaped and the result is
    /// truncated to 1,024 bytes.
    #[must_use]
    pub fn custom(reason: impl Into<Box<str>>) -> Self {
        Self::Custom(text::escape(&reason.into()).into())
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Order {
        price: u64,
        note: Option<String>,
    }

    fn encoded(message: &impl Datum) -> Bytes {
        let mut out = BytesMut::new();
        message.encode(&mut out).unwrap();
        out.freeze()
    }

    #[test]
    fn serde_types_round_trip() {
        let order = Order {
            price: 7,
            note: Some("now".into()),
        };
        assert_eq!(Order::decode(encoded(&order)).unwrap(), order);
        assert!(Order::decode(Bytes::from_static(&[7])).is_err());
        assert!(Order::decode(Bytes::from_static(&[7, 0, 0])).is_err());
    }

    #[test]
    fn unbounded_nesting_is_rejected() {
        #[derive(Debug, Serialize, Deserialize)]
        struct Chain(Option<Box<Chain>>);

        let short = Chain(Some(Box::new(Chain(None))));
        assert!(Chain::decode(encoded(&short)).is_ok());
        let endless = Chain::decode(vec![1; 1 << 20].into());
        assert_eq!(
            endless.unwrap_err(),
            DecodeError::Codec(wire::DecodeError::Unbounded)
        );
    }

    #[test]
    fn raw_bytes_are_received_without_a_copy() {
        let bytes = Bytes::from(vec![1, 2, 3]);
        let raw = Raw::decode(bytes.clone()).unwrap();
        assert_eq!(raw.as_ptr(), bytes.as_ptr());
        assert_eq!(encoded(&Raw::from(bytes.clone())), bytes);
    }

    #[test]
    fn the_stream_id_is_derived_from_the_type_name() {
        mod elsewhere {
            #[derive(serde::Serialize, serde::Deserialize)]
            pub(super) struct Order {
                price: u64,
                note: Option<String>,
                more: u8,
            }
        }
        assert_eq!(Order::stream_id(), elsewhere::Order::stream_id());
        assert_ne!(Order::stream_id(), u64::stream_id());
        assert_ne!(Raw::stream_id(), Bytes::stream_id());
    }
}
