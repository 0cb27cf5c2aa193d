//! Encoding and decoding of values with postcard.

use bytes::BytesMut;
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The error returned if a value cannot be encoded. Nothing was sent or written.
///
/// The wire format is not self-describing, so it does not support every serde attribute.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// The `Serialize` implementation returned an error.
    #[error("the value cannot be encoded: {0}")]
    Failed(postcard::Error),
    /// The value omits a field because of `#[serde(skip_serializing_if)]`.
    #[error(
        "field `{field}` of `{type_name}` is skipped, which the format does not support; remove \
         `skip_serializing_if`"
    )]
    SkippedField {
        /// The name of the struct or variant.
        type_name: &'static str,
        /// The name of the field.
        field: &'static str,
    },
    /// The length of a map or sequence is not known in advance. This includes structs that have a
    /// field with `#[serde(flatten)]`.
    #[error(
        "a map or sequence has an unknown length; remove `flatten`, or collect the elements \
         before sending"
    )]
    UnknownLength,
    /// The type requires a self-describing format, as with `#[serde(untagged)]`,
    /// `#[serde(tag = "..")]` and `#[serde(flatten)]`.
    #[error(
        "`{type_name}` cannot be read back, because the format is not self-describing; remove \
         `untagged`, `tag` or `flatten`"
    )]
    SelfDescribing {
        /// The name of the type, or of a type that contains it.
        type_name: Box<str>,
    },
    /// A variant would be decoded as a different variant, because an earlier variant has
    /// `#[serde(skip)]`.
    #[error(
        "`{type_name}::{variant}` would be decoded as another variant; move variants with `skip` to the \
         end of the enum"
    )]
    VariantShifted {
        /// The name of the enum.
        type_name: &'static str,
        /// The name of an affected variant.
        variant: &'static str,
    },
    /// The type's `Deserialize` implementation rejects the output of its `Serialize`
    /// implementation.
    #[error("`{type_name}` cannot be read back: {error}")]
    Unreadable {
        /// The name of the type.
        type_name: Box<str>,
        /// The decoding error.
        error: DecodeError,
    },
    /// Decoding the encoded value produces a different value.
    #[error(
        "`{type_name}` changes when it is decoded and encoded again; replace any `HashMap` or \
         `HashSet` with `BTreeMap` or `BTreeSet`, and check that `Serialize` and `Deserialize` match"
    )]
    RoundTripMismatch {
        /// The name of the type.
        type_name: Box<str>,
    },
    /// The type's `Serialize` or `Deserialize` implementation panicked.
    #[error("the value's `Serialize` or `Deserialize` implementation panicked")]
    Panicked,
}

/// The error returned if bytes are not an encoded value of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The input is truncated or contains an invalid value.
    #[error("the bytes are not a value of the expected type: {0}")]
    Malformed(postcard::Error),
    /// The value is followed by this number of extra bytes.
    #[error("{0} trailing bytes after the value")]
    TrailingBytes(usize),
    /// The value is nested more than 256 levels deep, or has over a million more elements than the
    /// input has bytes. These limits apply to application types. See
    /// [`decode_bounded`](super::decode_bounded).
    #[error("the value nests too deeply, or has far more elements than bytes")]
    Unbounded,
}

/// Encodes `value`.
///
/// # Errors
/// Returns [`EncodeError::Failed`] if serialization fails, which never happens for Smalti's own
/// messages.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, EncodeError> {
    postcard::to_stdvec(value).map_err(EncodeError::Failed)
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// Returns [`EncodeError::Failed`] if serialization fails. `out` may then end with a partial
/// encoding, which the caller must truncate.
pub fn encode_into<T: Serialize + ?Sized>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    postcard::serialize_with_flavor(value, Appender(out)).map_err(EncodeError::Failed)
}

/// Returns the length of the encoding of `value` in bytes.
///
/// # Errors
/// Returns [`EncodeError::Failed`] if serialization fails.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> Result<usize, EncodeError> {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default())
        .map_err(EncodeError::Failed)
}

/// Returns whether the encoding of `value` equals `bytes`. The comparison does not allocate, and
/// stops at the first difference.
pub fn is_encoded_as<T: Serialize + ?Sized>(value: &T, bytes: &[u8]) -> bool {
    postcard::serialize_with_flavor(value, Comparer(bytes)) == Ok(true)
}

/// A postcard flavor that compares the output with the remaining expected bytes.
struct Comparer<'a>(&'a [u8]);

impl Flavor for Comparer<'_> {
    type Output = bool;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        match self.0.split_first() {
            Some((first, rest)) if *first == byte => {
                self.0 = rest;
                Ok(())
            }
            _ => Err(postcard::Error::SerializeBufferFull),
        }
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        let rest = self.0.strip_prefix(bytes);
        self.0 = rest.ok_or(postcard::Error::SerializeBufferFull)?;
        Ok(())
    }

    fn finalize(self) -> postcard::Result<bool> {
        Ok(self.0.is_empty())
    }
}

/// A postcard flavor that appends whole slices. Postcard's own flavor for growable buffers appends
/// one byte at a time. The methods are inlined, because types in other crates call them for each
/// field.
struct Appender<'a>(&'a mut BytesMut);

impl Flavor for Appender<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        // `put_u8` is not inlined, and calls `memcpy` for a single byte.
        self.0.extend_from_slice(&[byte]);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    #[inline]
    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Decodes a value from all of `bytes`.
///
/// # Errors
/// Returns a [`DecodeError`] if the value is malformed or is followed by more bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(DecodeError::Malformed)?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(DecodeError::TrailingBytes(rest.len()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    enum Shape {
        Unit,
        Tuple(u8, i64),
        Named {
            text: String,
            list: Vec<Option<u32>>,
            map: BTreeMap<u16, Box<Shape>>,
        },
    }

    fn shapes() -> impl Strategy<Value = Shape> {
        let leaf = prop_oneof![
            Just(Shape::Unit),
            any::<(u8, i64)>().prop_map(|(a, b)| Shape::Tuple(a, b)),
        ];
        leaf.prop_recursive(3, 16, 4, |inner| {
            (
                any::<String>(),
                any::<Vec<Option<u32>>>(),
                prop::collection::btree_map(any::<u16>(), inner.prop_map(Box::new), 0..4),
            )
                .prop_map(|(text, list, map)| Shape::Named { text, list, map })
        })
    }

    proptest! {
        #[test]
        fn values_round_trip(shape in shapes()) {
            let bytes = encode(&shape).unwrap();
            prop_assert_eq!(decode::<Shape>(&bytes).unwrap(), shape.clone());
            let mut appended = BytesMut::from(&[7][..]);
            encode_into(&shape, &mut appended).unwrap();
            prop_assert_eq!(&appended[1..], &bytes[..]);
            prop_assert_eq!(encoded_len(&shape).unwrap(), bytes.len());
            prop_assert!(is_encoded_as(&shape, &bytes));
            prop_assert!(!is_encoded_as(&shape, &bytes[1..]) && !is_encoded_as(&shape, &appended));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode::<Shape>(&bytes);
        }

        #[test]
        fn trailing_bytes_are_rejected(shape in shapes(), extra in 1..5usize) {
            let mut bytes = encode(&shape).unwrap();
            bytes.extend(vec![0; extra]);
            prop_assert_eq!(decode::<Shape>(&bytes), Err(DecodeError::TrailingBytes(extra)));
        }
    }
}
