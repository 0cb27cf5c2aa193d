//! Encoding and decoding of protocol messages with postcard.

use bytes::BytesMut;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

/// The error returned if a protocol message cannot be encoded. Nothing was sent or written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the value cannot be encoded: {0}")]
pub struct WireEncodeError(postcard::Error);

/// The error returned if bytes are not an encoded value of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WireDecodeError {
    /// The input is truncated or contains an invalid value.
    #[error("the bytes are not a value of the expected type: {0}")]
    Malformed(postcard::Error),
    /// The value is followed by this number of extra bytes.
    #[error("{0} trailing bytes after the value")]
    TrailingBytes(usize),
}

/// Encodes `value`.
///
/// # Errors
/// Returns [`WireEncodeError`] if serialization fails, which never happens for Smalti's own
/// messages.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, WireEncodeError> {
    postcard::to_stdvec(value).map_err(WireEncodeError)
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// Returns [`WireEncodeError`] if serialization fails. `out` may then end with a partial
/// encoding, which the caller must truncate.
pub fn encode_into<T: Serialize + ?Sized>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), WireEncodeError> {
    postcard::serialize_with_flavor(value, Appender(out)).map_err(WireEncodeError)
}

/// Returns the length of the encoding of `value` in bytes.
///
/// # Errors
/// Returns [`WireEncodeError`] if serialization fails.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> Result<usize, WireEncodeError> {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default())
        .map_err(WireEncodeError)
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
/// Returns a [`WireDecodeError`] if the value is malformed or is followed by more bytes.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, WireDecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(WireDecodeError::Malformed)?;
    if rest.is_empty() {
        Ok(value)
    } else {
        Err(WireDecodeError::TrailingBytes(rest.len()))
    }
}

/// Decodes a value from the start of `bytes`, and advances `bytes` past that value.
///
/// # Errors
/// Returns [`WireDecodeError::Malformed`] if the value is malformed. `bytes` is then unchanged.
pub fn take<'a, T: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<T, WireDecodeError> {
    let (value, rest) = postcard::take_from_bytes(bytes).map_err(WireDecodeError::Malformed)?;
    *bytes = rest;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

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
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode::<Shape>(&bytes);
        }

        #[test]
        fn trailing_bytes_are_rejected(shape in shapes(), extra in 1..5usize) {
            let mut bytes = encode(&shape).unwrap();
            bytes.extend(vec![0; extra]);
            prop_assert_eq!(decode::<Shape>(&bytes), Err(WireDecodeError::TrailingBytes(extra)));
        }
    }
}
