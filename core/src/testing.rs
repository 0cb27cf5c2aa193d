//! Exposes private decoders to tests and fuzz targets.
//!
//! This module requires the `testing` feature. Applications do not need it.

use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::wire::{decode, encode};

use crate::admin::{inspection, protocol, reads};
use crate::relays;
pub use crate::store::records::{RecordReader, encode_record};

/// Decodes a message and encodes it again. Returns `None` if the bytes are not a message.
pub type Transcoder = fn(&[u8]) -> Option<Vec<u8>>;

/// The transcoder for the messages of the admin protocol.
pub const ADMIN: Transcoder = transcode::<protocol::AdminMessage>;
/// The transcoder for the reports of an inspection.
pub const INSPECTION: Transcoder = transcode::<inspection::Report>;
/// The transcoder for the responses to a request to read a collection.
pub const READ_RESPONSE: Transcoder = transcode::<reads::Response>;
/// The transcoder for the messages between a relay and its clients.
pub const RELAY: Transcoder = transcode::<relays::RelayMessage>;

/// The [`Transcoder`] for `T`.
///
/// # Panics
/// Panics if a decoded value cannot be encoded.
#[must_use]
pub fn transcode<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    let value: T = decode(bytes).ok()?;
    Some(encode(&value).expect("a decoded value can be encoded"))
}
