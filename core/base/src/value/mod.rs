//! The encoding of application values: messages, commands, events and the contents of collections.
//!
//! Values are [MessagePack](https://msgpack.org) with the names of fields and variants, so that
//! another version of a type can decode them. The codec reports itself to serde as human-readable.
//! serde assumes that mode inside `flatten`, `tag` and `untagged`, so types such as `IpAddr` would
//! otherwise be unreadable there. Protocol messages use [`wire`](crate::wire) instead.

mod bounded;
mod checked;
mod error;
pub mod hash;
mod json;
mod lossless;
mod order;
mod sequences;

use std::io;
use std::marker::PhantomData;

use bytes::BytesMut;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

pub use self::bounded::DEPTH_MAX;
use self::checked::Checked;
pub use self::error::{DecodeError, EncodeError, type_name};
pub use self::json::{opaque_json, to_json};
use self::lossless::{FloatEquality, retains};
pub use self::lossless::{event_fingerprint, is_contained, is_lossless, state_fingerprint};
pub use self::order::{SequenceOrder, encode_event};

/// Appends the encoding of `value` to `out`, without checking that it can be decoded.
///
/// # Errors
/// Fails if the `Serialize` implementation fails, or if the value contains a `Some` that would be
/// decoded as `None`. `out` is unchanged after an error.
#[inline]
pub fn encode<T: Serialize + ?Sized>(value: &T, out: &mut BytesMut) -> Result<(), EncodeError> {
    let start = out.len();
    write(value, BufferSink(out)).map_err(|error| {
        out.truncate(start);
        EncodeError::of::<T>(&error)
    })
}

/// Appends the encoding of `value` to `out`, and returns the value that a reader decodes from it.
///
/// # Errors
/// Fails like [`encode`], and also if `T` cannot [decode all of the encoding](decode_lossless).
/// `out` is unchanged after an error.
pub fn encode_readable<T: Serialize + DeserializeOwned>(
    value: &T,
    out: &mut BytesMut,
) -> Result<T, EncodeError> {
    let start = out.len();
    encode(value, out)?;
    decode_lossless(&out[start..]).map_err(|error| {
        out.truncate(start);
        EncodeError::unreadable(&error)
    })
}

/// Decodes a value from all of `bytes`, which may be untrusted.
///
/// # Errors
/// Fails if the bytes are not exactly one value of type `T`, or if the value is nested more than
/// [`DEPTH_MAX`] levels deep.
#[inline]
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    bounded::decode(PhantomData, bytes).map_err(|error| DecodeError::of::<T>(&error))
}

/// Decodes a value, and checks that it retains all data in `bytes`. See [`is_lossless`].
///
/// # Errors
/// Fails like [`decode`], and also if `T` has ignored or changed a part of the value.
pub fn decode_lossless<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let value = decode(bytes)?;
    check_lossless(bytes, &value)?;
    Ok(value)
}

/// Decodes a value, and rejects the fields that `T` does not have.
///
/// serde skips the unknown fields of a type with `flatten`, `tag` or `untagged` in a copy of the
/// value, so this function cannot detect those. [`decode_handwritten`] does.
///
/// # Errors
/// Fails like [`decode`], and also at an unknown field, which the error names.
pub fn decode_strict<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    bounded::decode_strict(PhantomData, bytes).map_err(|error| DecodeError::of::<T>(&error))
}

/// Decodes a value that was converted from JSON, in which `5` can stand for a float, and `0.1` for
/// an `f32`.
///
/// # Errors
/// Fails like [`decode_strict`], and also if `T` has ignored or changed any other part.
pub fn decode_handwritten<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let value = decode_strict(bytes)?;
    let is_retained = retains(bytes, &value, FloatEquality::AsSpelled);
    is_retained.then_some(value).ok_or_else(lossy::<T>)
}

/// Checks that `decoded` retains all data in `written`. See [`is_lossless`].
///
/// # Errors
/// Fails if `T` has ignored or changed a part of the value.
pub fn check_lossless<T: Serialize>(written: &[u8], decoded: &T) -> Result<(), DecodeError> {
    is_lossless(written, decoded)
        .then_some(())
        .ok_or_else(lossy::<T>)
}

fn lossy<T>() -> DecodeError {
    let reason = "the type ignores or changes a part of the value, such as an unknown field";
    DecodeError::of::<T>(&reason)
}

/// Returns whether `bytes` are one MessagePack value within the limits. No type can decode other
/// bytes, so all versions of an application agree on the result.
#[must_use]
pub fn is_well_formed(bytes: &[u8]) -> bool {
    decode::<IgnoredAny>(bytes).is_ok()
}

/// Returns whether the encoding of `value` equals `bytes`. The comparison stops at the first
/// difference.
pub fn is_encoded_as<T: Serialize + ?Sized>(value: &T, bytes: &[u8]) -> bool {
    let mut comparer = Comparer(bytes);
    write(value, &mut comparer).is_ok() && comparer.0.is_empty()
}

#[inline]
fn write<T: Serialize + ?Sized>(
    value: &T,
    sink: impl Sink,
) -> Result<(), rmp_serde::encode::Error> {
    let serializer = rmp_serde::Serializer::new(SinkWriter(sink));
    Checked::new(value).serialize(&mut serializer.with_struct_map().with_human_readable())
}

/// A destination of encoded bytes.
trait Sink {
    /// Takes the next bytes. Returns `None` to stop the encoder.
    fn put(&mut self, bytes: &[u8]) -> Option<()>;
}

struct BufferSink<'a>(&'a mut BytesMut);

impl Sink for BufferSink<'_> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        self.0.extend_from_slice(bytes);
        Some(())
    }
}

/// The remaining bytes that the encoder is expected to produce.
struct Comparer<'a>(&'a [u8]);

impl Sink for &mut Comparer<'_> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        self.0 = self.0.strip_prefix(bytes)?;
        Some(())
    }
}

struct SinkWriter<S>(S);

impl<S: Sink> io::Write for SinkWriter<S> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.put(bytes).ok_or_else(|| io::ErrorKind::Other.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
