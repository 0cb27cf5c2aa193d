//! The [`Datum`] trait, which defines how the messages of streams and functions are encoded.

use std::ops::Deref;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::id::{Digest, StreamId};
use smalti_base::value;
pub use smalti_base::value::{DecodeError, EncodeError};

use crate::streams::criteria::Fields;

/// A message of a stream, or a request, reply or error of a function.
///
/// Every type that implements serde's `Serialize` and `DeserializeOwned` is a datum, and is encoded
/// as MessagePack with the names of its fields and variants. [`Raw`] sends bytes unchanged.
/// Implement this trait to use another encoding.
///
/// Each producer, caller and handler decodes its first eight messages before it sends
/// them, and returns an [`EncodeError`] if that fails. In debug builds and simulations, it checks
/// all messages.
///
/// # Limits
/// A serde value must not be nested more than 128 levels deep. Deeper values cannot be decoded,
/// because a recursive type could otherwise overflow the consumer's stack. `Some(None)` and
/// `Some(())` cannot be encoded, because they would be decoded as `None`.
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
    /// Both ends of a stream or a call must have the same digest, so change it whenever a custom
    /// encoding changes. Otherwise, a receiver may read wrong values without an error. All serde
    /// types share one digest, because their messages describe themselves.
    fn schema() -> Digest;

    /// Returns the id of the default stream for this type.
    ///
    /// The default implementation derives the id from the [`schema`](Self::schema) digest. For
    /// serde types, the id is derived from [`std::any::type_name`] without module paths. Rust does
    /// not guarantee that this name is stable, so deployed applications should set explicit stream
    /// ids.
    ///
    /// Unrelated types can have the same default id. If a producer and a consumer both use a
    /// default id, the producer therefore refuses the consumer unless their types have the same
    /// full name, including the crate and the module. Names are not compared if either end calls
    /// `with_stream_id`, even with this id, or if its type overrides this method with another id.
    ///
    /// The comparison ignores the paths of `std`, `core` and `alloc`, and is skipped if either node
    /// runs Smalti 0.1. Each binary is a separate crate, so two binaries have different types if
    /// each defines the message, or includes the same file with `mod`. Two versions of one crate
    /// have the same names. A type of another crate can change its full name in a new release of
    /// that crate, so set an id if the message type includes one.
    #[must_use]
    fn stream_id() -> StreamId {
        stream_of_schema(Self::schema())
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

    /// Provides the fields of this message to the [criteria](crate::streams::Criteria) of
    /// consumers.
    ///
    /// The producer can call this method several times per message, and each call must provide the
    /// same fields. The default implementation provides none, so every comparison is false. To
    /// support filtering with a custom encoding, call [`Fields::serialize`] or [`Fields::bytes`].
    fn visit_fields(&self, fields: &mut Fields<'_>) {
        let _ = fields;
    }

    /// Returns the encoded message if it is already available as [`Bytes`], so that a large message
    /// can be sent without a copy.
    ///
    /// The result must equal the bytes that [`encode`](Self::encode) appends. The producer does
    /// not check that it can be decoded. The default is `None`.
    #[must_use]
    fn encoded(&self) -> Option<&Bytes> {
        None
    }
}

impl<T: Serialize + DeserializeOwned + Send + 'static> Datum for T {
    fn schema() -> Digest {
        serde_schema()
    }

    fn stream_id() -> StreamId {
        stream_of_type::<T>()
    }

    #[inline]
    fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        value::encode(self, out)
    }

    #[inline]
    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        value::decode(&bytes)
    }

    fn visit_fields(&self, fields: &mut Fields<'_>) {
        fields.serialize(self);
    }
}

fn stream_of_schema(schema: Digest) -> StreamId {
    Digest::of("stream of a schema", &[schema.as_bytes()]).into()
}

fn stream_of_type<T>() -> StreamId {
    Digest::of("stream of a type", &[value::type_name::<T>().as_bytes()]).into()
}

/// Returns whether Smalti has derived the stream id of `D`, so that the application has not chosen
/// it.
pub(crate) fn has_derived_id<D: Datum>() -> bool {
    let stream = D::stream_id();
    stream == stream_of_schema(D::schema())
        || (D::schema() == serde_schema() && stream == stream_of_type::<D>())
}

/// Returns the [schema digest](Datum::schema) of all serde types.
#[must_use]
pub fn serde_schema() -> Digest {
    Digest::of("MessagePack with names", &[])
}

/// A message of raw bytes, which is sent without serialization.
///
/// A received message is a view of the receive buffer, not a copy, and large messages are also sent
/// without a copy. In [criteria](crate::streams::Criteria::field), the empty field name refers to
/// the bytes.
///
/// A received `Raw` keeps its whole segment (a batch of up to about 64 KiB of small messages) in
/// memory. Copy the bytes if you store them for a long time.
///
/// # Examples
/// ```
/// # mod smalti { pub use smalti_messaging::datum as streams; }
/// use smalti::streams::Raw;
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

    fn visit_fields(&self, fields: &mut Fields<'_>) {
        fields.bytes(&self.0);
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
        struct Chain(Vec<Chain>);

        let short = Chain(vec![Chain(Vec::new())]);
        assert!(Chain::decode(encoded(&short)).is_ok());
        // Each byte starts an array with one element.
        let error = Chain::decode(vec![0x91; 1 << 20].into()).unwrap_err();
        assert!(error.to_string().contains("nesting"), "{error}");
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
        assert_ne!(Vec::<Order>::stream_id(), Vec::<u64>::stream_id());
        assert_ne!(Raw::stream_id(), Bytes::stream_id());
    }
}
