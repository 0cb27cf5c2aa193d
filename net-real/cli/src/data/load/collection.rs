//! Writes lines to a map, a set or a cell.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use smalti::groups::{QueryError, Version};
use smalti_core::internal::raw::{CollectionKind, EncodedWrite, RawClient};

use super::input::Fields;
use super::{PartlyStored, Sink};
use crate::Failure;
use crate::data::failed;
use crate::data::write::{explain, is_mistyped, unwritable};

/// The number of keys that the gateway converts concurrently.
const CONCURRENT_KEYS: usize = 256;

/// A collection, to which each batch is committed atomically.
pub(super) struct CollectionSink {
    client: RawClient,
    version: Option<Version>,
}

impl CollectionSink {
    pub(super) fn new(client: RawClient, name: &str) -> Result<Self, Failure> {
        use CollectionKind::{Cell, Map, Set};
        if !matches!(client.kind(), Map | Set | Cell) {
            return Err(unwritable(&client, name));
        }
        let version = None;
        Ok(Self { client, version })
    }

    /// Returns the version of the last write, as it is printed.
    pub(super) fn version(&self) -> Option<u64> {
        self.version.map(|it| it.index.0)
    }

    /// Replaces each key with the members' encoding of it, which differs if the fields of a struct
    /// have another order, for example.
    async fn convert_keys(&self, writes: &mut [EncodedWrite]) -> Result<(), QueryError> {
        let converted = stream::iter(writes).map(|write| async move {
            if let EncodedWrite::Insert(Some(key), _) = write {
                match self.client.key(vec![key.clone()]).await {
                    Ok(converted) => *key = converted,
                    // The write of this key fails with the same reason.
                    Err(QueryError::Invalid(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        });
        converted.buffered(CONCURRENT_KEYS).try_collect().await
    }
}

impl Sink for CollectionSink {
    type Item = EncodedWrite;

    fn parser(&self) -> impl Fn(Fields) -> Result<EncodedWrite, String> + Send + 'static {
        let kind = self.client.kind();
        move |Fields { key, value }| {
            let expected = match (kind, &key, &value) {
                (CollectionKind::Map, Some(_), Some(_))
                | (CollectionKind::Set, Some(_), None)
                | (CollectionKind::Cell, None, Some(_)) => {
                    return Ok(EncodedWrite::Insert(key, value));
                }
                (CollectionKind::Map, ..) => "a map needs the fields `key` and `value`",
                (CollectionKind::Set, ..) => "a set needs the field `key`, and no `value`",
                _ => "a cell needs the field `value`, and no `key`",
            };
            Err(format!("a line for {expected}"))
        }
    }

    async fn store(&mut self, mut writes: Vec<EncodedWrite>) -> Result<(), PartlyStored<Failure>> {
        let mut stored = 0;
        let mut len_max = writes.len();
        let mut has_converted_keys = false;
        while stored < writes.len() {
            let len = len_max.min(writes.len() - stored);
            match self.client.commit(&writes[stored..][..len]).await {
                Ok(version) => {
                    self.version = Some(version);
                    stored += len;
                }
                // The conversion costs a query per key, and keys that `get` has printed need none.
                Err(error) if is_mistyped(&error) && !has_converted_keys => {
                    has_converted_keys = true;
                    let converted = self.convert_keys(&mut writes[stored..]).await;
                    converted.map_err(|error| PartlyStored {
                        stored,
                        uncertain: 0,
                        error: failed(error),
                    })?;
                }
                // The gateway does not report which write it has rejected, so bisect the batch.
                Err(error) if is_mistyped(&error) && len > 1 => len_max = len / 2,
                Err(error) => {
                    return Err(PartlyStored {
                        stored,
                        uncertain: if error.may_have_applied() { len } else { 0 },
                        error: explain(error),
                    });
                }
            }
        }
        Ok(())
    }
}
