//! Converts the keys and values on the command line to the encoding of a collection or a log.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::Value;
use smalti::primitives::{Bytes, BytesMut};
use smalti_core::internal::raw::{CollectionKind, RawClient};

use super::failed;
use crate::Failure;

fn encode(value: &impl Serialize) -> Option<Bytes> {
    let mut out = BytesMut::new();
    smalti_base::value::encode(value, &mut out).ok()?;
    Some(out.freeze())
}

/// Returns `text` as JSON, or as a string if it is not valid JSON.
pub(super) fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

/// Returns the encodings that `text` can stand for, most likely first. The types of the members
/// decide whether `5` is a number or a string. Byte strings and 128-bit integers are shown in
/// base64.
pub(super) fn candidates(text: &str) -> Vec<Bytes> {
    let json = parse(text);
    let bytes = STANDARD.decode(json.as_str().unwrap_or(text)).ok();
    let all = [
        encode(&json),
        encode(&text),
        bytes.and_then(|it| encode(&Bytes::from(it))),
    ];
    let mut all = Vec::from_iter(all.into_iter().flatten());
    all.dedup();
    all
}

/// Returns the key that `text` stands for in the collection `name`.
pub(super) async fn find_key(client: &RawClient, name: &str, text: &str) -> Result<Bytes, Failure> {
    use CollectionKind::{Cell, Once};
    if matches!(client.kind(), CollectionKind::Vec | Cell | Once) {
        let message = format!("collection '{name}' has no keys; omit the key");
        return Err(Failure::Impossible(message));
    }
    client.key(candidates(text)).await.map_err(failed)
}
