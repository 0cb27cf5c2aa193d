//! The watches of clients.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use smalti_collections::Row;
use smalti_collections::remote::{CollectionQuery, CollectionReply, EncodedRange};
use smalti_consensus::Version;

use super::access::{CollectionAccess, QueryReplies};
use super::changes::{Changed, Lagged};
use crate::groups::{Queried, QueryError, ReadMode};
use crate::runtime::BoxFuture;

/// The changes of the next version, or the complete contents of the watched range.
type WatchItem<T> = Result<Changed<T>, Lagged<Changed<T>>>;

/// A client's watch of a collection, which continues at another gateway after a failure without a
/// gap or a duplicate.
///
/// The watch requests changes only while [`next`](Self::next) is called, about 1 MiB at a time. It
/// reports [`Lagged`] under the same conditions as a member's
/// [change stream](super::Reader::changes). The error contains the complete contents of the watched
/// range as insertions, which replace everything that the watch has yielded so far.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::*;
/// # async fn example(prices: CollectionClient<Map<String, u64>>) -> Result<(), smalti::Error> {
/// let mut watch = prices.watch(None);
/// loop {
///     match watch.next().await? {
///         Ok(next) => println!("apply {:?}", next.changes),
///         Err(lagged) => println!("replace the cache with {:?}", lagged.view.changes),
///     }
/// }
/// # }
/// ```
#[must_use = "a watch does nothing unless `next` is called"]
pub struct Watch<T> {
    access: Arc<CollectionAccess>,
    keys: Result<EncodedRange, QueryError>,
    /// The version of the last item that was received.
    since: Option<Version>,
    decode: Box<dyn Fn(Row) -> Result<T, QueryError> + Send + Sync>,
    query: Option<BoxFuture<'static, QueryReplies>>,
    received: VecDeque<WatchItem<Row>>,
}

impl<T> Watch<T> {
    pub(super) fn new(
        access: Arc<CollectionAccess>,
        keys: Result<EncodedRange, QueryError>,
        since: Option<Version>,
        decode: impl Fn(Row) -> Result<T, QueryError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            access,
            keys,
            since,
            decode: Box::new(decode),
            query: None,
            received: VecDeque::new(),
        }
    }

    /// Waits for the changes of the next version.
    ///
    /// # Errors
    /// - [`QueryError::Unreachable`] if the client has had no gateway for the command timeout. The
    ///   next call continues where this one has stopped.
    /// - [`QueryError::Undecodable`] if this node cannot decode a change. The watch stays before
    ///   that version.
    /// - [`QueryError::Invalid`] if the members have another key type.
    /// - [`QueryError::Stopped`] if the collection was deleted or the node has shut down.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// See [`Watch`].
    pub async fn next(&mut self) -> Result<WatchItem<T>, QueryError> {
        loop {
            let decode = |Changed { version, changes }: &Changed<Row>| {
                let changes = changes
                    .iter()
                    .cloned()
                    .map(&self.decode)
                    .collect::<Result<_, _>>()?;
                Ok::<_, QueryError>(Changed {
                    version: *version,
                    changes,
                })
            };
            let next = match self.received.front() {
                Some(Ok(rows)) => Ok(decode(rows)?),
                Some(Err(lagged)) => Err(Lagged {
                    view: decode(&lagged.view)?,
                }),
                None => {
                    self.receive().await?;
                    continue;
                }
            };
            self.received.pop_front();
            return Ok(next);
        }
    }

    async fn receive(&mut self) -> Result<(), QueryError> {
        let query = CollectionQuery::Changes(self.keys.clone()?, self.since);
        let replies = self
            .query
            .get_or_insert_with(|| self.access.query(ReadMode::Wait, &query))
            .await;
        self.query = None;
        let Queried { version, result } = replies?;
        for reply in result {
            match (reply, self.received.back_mut(), version) {
                (CollectionReply::Changes(version, rows), Some(Ok(last)), _)
                    if last.version == version =>
                {
                    last.changes.extend(rows);
                }
                (CollectionReply::Rows(rows), Some(Err(last)), _) => {
                    last.view.changes.extend(rows);
                }
                (CollectionReply::Changes(version, changes), ..) => {
                    self.received.push_back(Ok(Changed { version, changes }));
                }
                (CollectionReply::Rows(changes), _, Some(version)) => {
                    let view = Changed { version, changes };
                    self.received.push_back(Err(Lagged { view }));
                }
                _ => return Err(QueryError::Invalid("the result is malformed".to_owned())),
            }
        }
        self.since = version;
        Ok(())
    }
}

impl<T> fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("since", &self.since)
            .finish_non_exhaustive()
    }
}
