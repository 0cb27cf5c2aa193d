//! Values to bytes and back.

use bytes::BytesMut;
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value cannot be encoded. Nothing was sent or written.
///
/// The encoding has no names in it, so that it cannot carry all that serde can tell.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodeError {
    /// Its `Serialize` fails.
    #[error("the value cannot be encoded: {0}")]
    Failed(postcard::Error),
    /// A field is left out of this value, by `#[serde(skip_serializing_if)]`.
    #[error(
        "`{field}` of `{of}` is left out, and what follows would be read in its place: remove `skip_serializing_if` there"
    )]
    FieldLeftOut {
        /// The struct or variant.
        of: &'static str,
        /// The field.
        field: &'static str,
    },
    /// A map or sequence does not say how long it is. Structs do so that have a field with `#[serde(flatten)]`.
    #[error(
        "a map or sequence does not say how long it is: remove `flatten`, or collect it before it is sent"
    )]
    UnknownLength,
    /// The type asks the data what they are, as with `#[serde(untagged)]`, `#[serde(tag = "..")]` and `#[serde(flatten)]`.
    #[error(
        "`{of}` cannot be read back, since the bytes do not say what they are: remove `untagged`, `tag` or `flatten`"
    )]
    SelfDescribing {
        /// The type, or the one that it is in.
        of: Box<str>,
    },
    /// A variant would be read as another one, since one before it has `#[serde(skip)]`.
    #[error(
        "`{of}::{variant}` would be read as another variant: move those with `skip` to the end of the enum"
    )]
    VariantShifted {
        /// The enum.
        of: &'static str,
        /// The first variant that was found to be.
        variant: &'static str,
    },
    /// The type's own `Deserialize` does not take what its `Serialize` gives.
    #[error("`{of}` cannot be read back: {error}")]
    Unreadable {
        /// The type.
        of: Box<str>,
        /// Why.
        error: DecodeError,
    },
    /// The type's own `Deserialize` makes another value of what its `Serialize` gives.
    #[error("`{of}` is read back as another value: its `Serialize` and `Deserialize` do not match")]
    OtherValue {
        /// The type.
        of: Box<str>,
    },
    /// The type's own code panics.
    #[error("the code of its type panics when the value is encoded, or read back")]
    Panicked,
}

/// Bytes are not an encoded value of the expected type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// They end early, or some part is not what it must be.
    #[error("the bytes are not a value of the expected type: {0}")]
    Malformed(postcard::Error),
    /// More follows the value.
    #[error("{0} bytes follow the value")]
    TrailingBytes(usize),
    /// They nest deeper than 256 levels, or stand for a million elements more than there are bytes. Only where a type is not ours:
    /// see [`decode_bounded`](super::decode_bounded).
    #[error("the value nests too deeply, or has far more elements than bytes")]
    Unbounded,
}

/// The encoding of `value`.
///
/// # Errors
/// [`EncodeError`] where the type cannot be encoded; our own messages always can.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, EncodeError> {
    postcard::to_stdvec(value).map_err(EncodeError::Failed)
}

/// Appends the encoding of `value` to `out`.
///
/// # Errors
/// [`EncodeError`]; `out` then ends with a part of the encoding, which the caller cuts off.
pub fn encode_into<T: Serialize + ?Sized>(
    value: &T,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    postcard::serialize_with_flavor(value, Appender(out)).map_err(EncodeError::Failed)
}

/// How many bytes the encoding of `value` has.
///
/// # Errors
/// [`EncodeError`] where the type cannot be encoded.
pub fn encoded_len<T: Serialize + ?Sized>(value: &T) -> Result<usize, EncodeError> {
    postcard::serialize_with_flavor(value, postcard::ser_flavors::Size::default())
        .map_err(EncodeError::Failed)
}

/// Whether the encoding of `value` is `bytes`. Nothing is allocated, and the first byte that differs is the end.
pub fn is_encoded_as<T: Serialize + ?Sized>(value: &T, bytes: &[u8]) -> bool {
    postcard::serialize_with_flavor(value, Comparer(bytes)) == Ok(true)
}

/// Compares what is written with the bytes that are left.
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

/// Appends slices whole, where postcard's own flavor for growing buffers goes byte by byte. Inlined into the types of
/// other crates, for which it is called for each field.
struct Appender<'a>(&'a mut BytesMut);

impl Flavor for Appender<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        // `put_u8` is not inlined, and calls `memcpy` for the one byte.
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

/// The value that `bytes` encode, all of them.
///
/// # Errors
/// [`DecodeError`] for any other bytes.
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
        fn what_follows_a_value_is_refused(shape in shapes(), extra in 1..5usize) {
            let mut bytes = encode(&shape).unwrap();
            bytes.extend(vec![0; extra]);
            prop_assert_eq!(decode::<Shape>(&bytes), Err(DecodeError::TrailingBytes(extra)));
        }
    }
}
