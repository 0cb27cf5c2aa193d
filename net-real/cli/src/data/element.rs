//! Converts the keys and values on the command line to the encoding of a collection or a log.

use std::ops::Bound;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde::Serialize;
use serde_json::Value;
use smalti::collections::{KeyBounds, Prefix};
use smalti::primitives::{Bytes, BytesMut};
use smalti_core::internal::raw::{CollectionKind, EncodedRange, RawClient};

use super::failed;
use crate::Failure;

/// The options that select a range of keys instead of one key.
#[derive(Debug, Args)]
pub(crate) struct RangeArguments {
    /// Select the keys that start with this string
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["key", "from", "to"])]
    prefix: Option<String>,

    /// Select the keys from this one on
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    from: Option<String>,

    /// Select the keys below this one
    #[arg(long, value_name = "KEY", conflicts_with = "key")]
    to: Option<String>,
}

impl RangeArguments {
    pub(super) const fn is_set(&self) -> bool {
        self.prefix.is_some() || self.from.is_some() || self.to.is_some()
    }

    /// Returns the selected keys of the collection `name`, which are all keys by default.
    pub(super) async fn find(
        &self,
        client: &RawClient,
        name: &str,
    ) -> Result<EncodedRange, Failure> {
        if let Some(prefix) = &self.prefix {
            check_keys(client, name)?;
            let (start, end) = Prefix(prefix).into_key_bounds();
            let encoded = |key: String| encode(&key).expect("a string can always be encoded");
            return Ok((start.map(encoded), end.map(encoded)));
        }
        let mut keys = (Bound::Unbounded, Bound::Unbounded);
        if let Some(from) = &self.from {
            keys.0 = Bound::Included(find_key(client, name, from).await?);
        }
        if let Some(to) = &self.to {
            keys.1 = Bound::Excluded(find_key(client, name, to).await?);
        }
        Ok(keys)
    }
}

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
    check_keys(client, name)?;
    client.key(candidates(text)).await.map_err(failed)
}

fn check_keys(client: &RawClient, name: &str) -> Result<(), Failure> {
    use CollectionKind::{Cell, Once};
    if matches!(client.kind(), CollectionKind::Vec | Cell | Once) {
        let message = format!("collection '{name}' has no keys; omit the key");
        return Err(Failure::Impossible(message));
    }
    Ok(())
}
