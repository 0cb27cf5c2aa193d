//! Converts the keys on the command line to the encoding of a collection.

use std::ops::Bound;

use clap::Args;
use smalti::collections::{KeyBounds, Prefix};
use smalti::primitives::Bytes;
use smalti_core::internal::raw::{CollectionKind, EncodedRange, RawClient};

use super::failed;
use super::operand::Operand;
use super::untyped::Untyped;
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
    pub(super) fn read(self) -> Result<SelectedKeys, Failure> {
        Ok(SelectedKeys {
            prefix: self.prefix,
            from: Operand::read_key(self.from.as_deref())?,
            to: Operand::read_key(self.to.as_deref())?,
        })
    }
}

/// The parsed [`RangeArguments`].
pub(super) struct SelectedKeys {
    prefix: Option<String>,
    from: Option<Operand>,
    to: Option<Operand>,
}

impl SelectedKeys {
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
            let encoded = |key: String| Untyped::String(key).encode();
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

/// Returns the members' encoding of `key` in the collection `name`.
pub(super) async fn find_key(
    client: &RawClient,
    name: &str,
    key: &Operand,
) -> Result<Bytes, Failure> {
    check_keys(client, name)?;
    client.key(key.encodings()).await.map_err(failed)
}

fn check_keys(client: &RawClient, name: &str) -> Result<(), Failure> {
    use CollectionKind::{Cell, Once};
    if matches!(client.kind(), CollectionKind::Vec | Cell | Once) {
        let message = format!("collection '{name}' has no keys; omit the key");
        return Err(Failure::Impossible(message));
    }
    Ok(())
}
