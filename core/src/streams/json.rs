//! Consumes a stream of any type as JSON.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::value;
use smalti_messaging::datum::{Datum, DecodeError, EncodeError};

/// A message of any type, converted to one line of JSON.
///
/// Use this type to consume a stream whose type you do not know. It cannot be produced.
///
/// The format is that of `serde_json`, with these exceptions:
/// - Byte strings, and integers that require more than 64 bits, are base64 strings.
/// - A map whose keys are not strings or integers is an array of `[key, value]` pairs.
/// - Non-finite floats are the strings `"NaN"`, `"inf"` and `"-inf"`.
/// - A unit struct is an empty array.
/// - A message with a custom encoding, such as [`Raw`](super::Raw), is `{"base64":"..."}`.
///
/// Control characters are escaped, so the text is safe to print.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::streams::Json;
///
/// let mut orders = network.streams().consumer::<Json>().with_stream_id("orders").build()?;
/// while let Some(order) = orders.recv().await {
///     println!("{order}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Json(String);

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Datum for Json {
    /// Producers recognize this digest, and accept the consumer regardless of their own digest.
    fn schema() -> Digest {
        Digest::of("any message", &[])
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(Self(value::to_json(&bytes)))
    }

    fn encode(&self, _: &mut BytesMut) -> Result<(), EncodeError> {
        Err(EncodeError::custom("`Json` can only be consumed"))
    }
}

/// The MessagePack encoding of a message of any type. A message with a custom encoding is a byte
/// string. Like [`Json`], this type can only be consumed.
#[derive(Debug)]
pub struct EncodedMessage(pub Bytes);

impl Datum for EncodedMessage {
    fn schema() -> Digest {
        Json::schema()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(Self(bytes))
    }

    fn encode(&self, _: &mut BytesMut) -> Result<(), EncodeError> {
        Err(EncodeError::custom("`EncodedMessage` can only be consumed"))
    }
}

/// Wraps a message of a custom encoding in a value if `D` accepts every encoding. The message
/// itself could be valid MessagePack by coincidence.
#[inline]
pub(super) fn wrap_opaque<D: Datum>(message: Bytes) -> Bytes {
    let mut out = BytesMut::new();
    let wrapped = if TypeId::of::<D>() == TypeId::of::<Json>() {
        value::encode(&BTreeMap::from([("base64", message)]), &mut out)
    } else if TypeId::of::<D>() == TypeId::of::<EncodedMessage>() {
        value::encode(&message, &mut out)
    } else {
        return message;
    };
    wrapped.expect("bytes can always be encoded");
    out.freeze()
}
