//! Consumes a stream of any type as JSON.

use std::fmt;

use bytes::{Bytes, BytesMut};
use smalti_base::id::Digest;
use smalti_base::schema::{Compatibility, Schema, to_json};
use smalti_messaging::datum::{Datum, DecodeError, EncodeError};

/// A message of any type, converted to one line of JSON with the schema of its producer.
///
/// Use this type to consume a stream whose type you do not know. It cannot be produced.
///
/// The format is that of `serde_json`, with these exceptions:
/// - Byte strings are base64 strings, and `[u8; 32]`, the encoding of ids, is a hexadecimal string.
/// - A map whose keys are not strings or integers is an array of `[key, value]` pairs.
/// - Non-finite floats are the strings `"NaN"`, `"inf"` and `"-inf"`.
/// - Data without a usable schema, such as [`Raw`](super::Raw), is `{"base64":"..."}`.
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
    /// Producers recognize this digest, and accept the consumer even if they have no schema.
    fn schema() -> Digest {
        Digest::of("any message", &[])
    }

    fn fit(_: &Schema) -> Compatibility {
        Compatibility {
            is_readable: true,
            differences: Vec::new(),
        }
    }

    fn decode_as(bytes: Bytes, writer: &Schema) -> Result<Self, DecodeError> {
        Ok(Self(to_json(&bytes, Some(writer))))
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(Self(to_json(&bytes, None)))
    }

    fn encode(&self, _: &mut BytesMut) -> Result<(), EncodeError> {
        Err(EncodeError::custom("`Json` can only be consumed"))
    }
}
