//! The reads of a client, which has no replica.

use std::borrow::Borrow;
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use smalti_base::value;
use smalti_collections::remote::{
    CollectionQuery, CollectionReply, ElementTypes, EncodedRange, RowQuery,
};
use smalti_collections::select::{Direction, Selector};
use smalti_collections::{Collection, Key, Row, UndecodableValue, Value};
use smalti_consensus::ids::Version;

use super::access::{CollectionAccess, malformed_result};
use super::handle::Writer;
use super::watch::Watch;
use super::{Cell, KeyBounds, Map, MapChange, Once, PriorityQueue, Set};
use crate::groups::{Gateway, Queried, QueryError, ReadMode};

/// A handle that reads and writes a collection without a replica, returned by
/// [`CollectionBuilder::client`](super::CollectionBuilder::client).
///
/// A client has the write methods of a [`Writer`] with the same guarantees, except those that pop
/// or remove by position. It also rejects a batch with such an operation. Its reads are
/// linearizable, take one round trip to its [`Gateway`] in addition to those of
/// [`Reader::strong`](super::Reader::strong), and transfer only the requested elements. They are
/// cancel safe. A client has at most 4,096 concurrent reads.
///
/// If the gateway fails while more than 1 MiB of results are in flight, a batch or a conditional
/// write can have an unknown outcome.
///
/// The methods of each kind of collection are listed at [`MapClient`](super::MapClient),
/// [`SetClient`](super::SetClient), [`VecClient`](super::VecClient),
/// [`PriorityQueueClient`](super::PriorityQueueClient), [`CellClient`](super::CellClient) and
/// [`OnceClient`](super::OnceClient).
///
/// The gateway rejects a write with a key or a value that it cannot decode, with
/// [`CommandError::Unencodable`](crate::groups::CommandError::Unencodable).
///
/// A client cannot pop because the result would be the only copy of the item, and could be lost
/// with the gateway. To distribute work to clients, use a [consumer
/// group](crate::logs::Log::consumer_group).
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// use smalti::collections::Map;
///
/// let prices = Map::<String, u64>::builder(&network, "prices").client().await?;
/// prices.insert("bread".into(), 310).await?;
/// assert_eq!(prices.get("bread").await?, Some(310));
/// # Ok(()) }
/// ```
pub type CollectionClient<C> = Writer<C, Gateway>;

/// The range of all keys.
const ALL: EncodedRange = (Bound::Unbounded, Bound::Unbounded);

/// Returns the range that contains only `key`.
fn only(key: Bytes) -> EncodedRange {
    (Bound::Included(key.clone()), Bound::Included(key))
}

fn encode<K: Serialize + ?Sized>(key: &K) -> Result<Bytes, QueryError> {
    let mut out = BytesMut::new();
    value::encode(key, &mut out).map_err(|error| QueryError::Invalid(error.to_string()))?;
    Ok(out.freeze())
}

fn encode_range<K: Serialize>(range: &impl RangeBounds<K>) -> Result<EncodedRange, QueryError> {
    let bound = |bound: Bound<&K>| {
        Ok(match bound {
            Bound::Included(key) => Bound::Included(encode(key)?),
            Bound::Excluded(key) => Bound::Excluded(encode(key)?),
            Bound::Unbounded => Bound::Unbounded,
        })
    };
    Ok((bound(range.start_bound())?, bound(range.end_bound())?))
}

fn encode_keys<K: Serialize>(range: impl KeyBounds<K>) -> Result<EncodedRange, QueryError> {
    encode_range(&range.into_key_bounds())
}

pub(super) fn decode<T: Value>(element: Option<&Bytes>) -> Result<T, QueryError> {
    let decoded = value::decode(element.map_or(&[], |bytes| bytes));
    decoded.map_err(|cause| QueryError::Undecodable(UndecodableValue::new(None, cause)))
}

fn decode_entry<K: Key, V: Value>(row: &Row) -> Result<(K, V), QueryError> {
    Ok((decode(row.key.as_ref())?, decode(row.value.as_ref())?))
}

/// Returns a function that decodes the rows of a `C`.
fn row_decoder<C: Collection>()
-> impl Fn(Row) -> Result<C::Change, QueryError> + Send + Sync + use<C> {
    let types = ElementTypes::of(C::empty());
    move |row| {
        types
            .change(&row)
            .map(C::change)
            .map_err(QueryError::Undecodable)
    }
}

impl CollectionAccess {
    /// Reads the elements that `query` selects, and converts each with `convert`.
    pub(super) async fn rows<T>(
        &self,
        mode: ReadMode,
        query: RowQuery,
        convert: impl Fn(Row) -> Result<T, QueryError>,
    ) -> Result<Queried<Vec<T>>, QueryError> {
        let Queried { version, result } = self.query(mode, &CollectionQuery::Rows(query)).await?;
        let rows = result.into_iter().flat_map(|reply| match reply {
            CollectionReply::Rows(rows) => rows,
            _ => Vec::new(),
        });
        Ok(Queried {
            version,
            result: rows.map(convert).collect::<Result<_, _>>()?,
        })
    }

    pub(crate) async fn count(&self, keys: EncodedRange) -> Result<u64, QueryError> {
        let replies = self.query(ReadMode::Strong, &CollectionQuery::Count(keys));
        match replies.await?.result[..] {
            [CollectionReply::Count(count)] => Ok(count),
            _ => Err(malformed_result()),
        }
    }

    /// Reads the first `limit` entries of a map or of leases in `range`.
    pub(crate) async fn entries<K: Key, V: Value>(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Queried<Vec<(K, V)>>, QueryError> {
        let entry = |row: Row| decode_entry(&row);
        self.rows(
            ReadMode::Strong,
            RowQuery::entries(encode_keys(range)?, limit),
            entry,
        )
        .await
    }

    /// Watches the entries of a map or of leases in `range`.
    pub(crate) fn watch_entries<K: Key, V: Value>(
        self: &Arc<Self>,
        range: impl KeyBounds<K>,
        since: Option<Version>,
    ) -> Watch<MapChange<K, V>> {
        Watch::of_client(self, encode_keys(range), since, row_decoder::<Map<K, V>>())
    }

    /// Reads the bytes of the value of `key`.
    pub(super) fn stored<K: Serialize + ?Sized>(
        &self,
        mode: ReadMode,
        key: &K,
    ) -> impl Future<Output = Result<Option<Bytes>, QueryError>> + Send + use<'_, K> {
        let key = encode(key);
        async move {
            let rows = self.rows(mode, RowQuery::entries(only(key?), 1), |row| Ok(row.value));
            Ok(rows.await?.result.pop().flatten())
        }
    }

    /// Reads the value of `key` linearizably.
    pub(crate) fn value<K: Serialize + ?Sized, V: Value>(
        &self,
        key: &K,
    ) -> impl Future<Output = Result<Option<V>, QueryError>> + Send + use<'_, K, V> {
        let stored = self.stored(ReadMode::Strong, key);
        async move { stored.await?.map(|bytes| decode(Some(&bytes))).transpose() }
    }
}

impl<C: Collection> Writer<C, Gateway> {
    /// Returns the number of elements.
    ///
    /// # Errors
    /// - [`QueryError::Unreachable`] if no member with a quorum answers within the command timeout.
    /// - [`QueryError::Invalid`] if the members have another key type.
    /// - [`QueryError::Busy`] if the client has too many reads.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{} prices", prices.len().await?);
    /// # Ok(()) }
    /// ```
    pub async fn len(&self) -> Result<u64, QueryError> {
        self.access.count(ALL).await
    }

    /// Returns whether the collection has no elements.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// assert!(prices.is_empty().await?);
    /// # Ok(()) }
    /// ```
    pub async fn is_empty(&self) -> Result<bool, QueryError> {
        Ok(self.len().await? == 0)
    }

    /// Returns the changes that turn an empty collection into the current one, and the version at
    /// which a [watch](Self::watch) continues. The result holds the whole collection in memory.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let contents = prices.contents().await?;
    /// let mut changes = prices.watch(contents.version);
    /// # Ok(()) }
    /// ```
    pub async fn contents(&self) -> Result<Queried<Vec<C::Change>>, QueryError> {
        self.access
            .rows(
                ReadMode::Strong,
                RowQuery::entries(ALL, usize::MAX),
                row_decoder::<C>(),
            )
            .await
    }

    /// Returns a watch of the changes after the version `since`, or from the beginning if `since`
    /// is `None`.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let mut watch = prices.watch(None);
    /// println!("{:?}", watch.next().await);
    /// # Ok(()) }
    /// ```
    pub fn watch(&self, since: impl Into<Option<Version>>) -> Watch<C::Change> {
        Watch::of_client(&self.access, Ok(ALL), since.into(), row_decoder::<C>())
    }
}

/// The reads of a [`MapClient`](super::MapClient).
impl<K: Key, V: Value> Writer<Map<K, V>, Gateway> {
    /// Returns the value of `key`. `Q` must have the same encoding as `K`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", prices.get("bread").await?);
    /// # Ok(()) }
    /// ```
    pub async fn get<Q: Serialize + ?Sized>(&self, key: &Q) -> Result<Option<V>, QueryError>
    where
        K: Borrow<Q>,
    {
        self.access.value(key).await
    }

    /// Returns the value of each of `keys` in their order, all at one version of the map.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if a value cannot be decoded.
    /// [`QueryError::Invalid`] also results from more than 1,024 keys, and from a gateway that runs
    /// Smalti 0.1.0.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let basket = prices.get_many(["bread".to_owned(), "milk".to_owned()]).await?;
    /// println!("total: {}", basket.iter().flatten().sum::<u64>());
    /// # Ok(()) }
    /// ```
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Queried<Vec<Option<V>>>, QueryError> {
        let mut selectors = Vec::new();
        for key in keys {
            selectors.push(Selector::Key(encode(&key)?));
        }
        let Queried { version, result } = self.access.select(selectors).await?;
        let value = |rows: &Vec<Row>| rows.first().map(|it| decode(it.value.as_ref())).transpose();
        let result = result.iter().map(value).collect::<Result<_, _>>()?;
        Ok(Queried { version, result })
    }

    /// Returns the first `limit` entries whose keys are in `range`, in ascending order, and the
    /// version of the map.
    ///
    /// To read the next page, exclude the last key of this one. Pages may have different versions.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// use std::ops::Bound::{Excluded, Unbounded};
    ///
    /// let mut page = prices.range(.., 100).await?.result;
    /// while let Some((last, _)) = page.last() {
    ///     println!("{page:?}");
    ///     page = prices.range((Excluded(last.clone()), Unbounded), 100).await?.result;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn range(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Queried<Vec<(K, V)>>, QueryError> {
        self.access.entries(range, limit).await
    }

    /// Returns the last `limit` entries whose keys are in `range`, in descending order, and the
    /// version of the map.
    ///
    /// To read the next page, exclude the last key of this one. Pages may have different versions.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    /// [`QueryError::Invalid`] also results from a gateway that runs Smalti 0.1.0.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(builds: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// use std::ops::Bound::Excluded;
    ///
    /// let newest = builds.range_rev(Prefix("build/"), 20).await?.result;
    /// if let Some((last, _)) = newest.last() {
    ///     let (start, _) = Prefix("build/").into_key_bounds();
    ///     let older = builds.range_rev((start, Excluded(last.clone())), 20).await?.result;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn range_rev(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Queried<Vec<(K, V)>>, QueryError> {
        let selector = Selector::Range {
            keys: encode_keys(range)?,
            limit: limit as u64,
            direction: Direction::Descending,
        };
        let Queried { version, result } = self.access.select(vec![selector]).await?;
        let result = result
            .iter()
            .flatten()
            .map(decode_entry)
            .collect::<Result<_, _>>()?;
        Ok(Queried { version, result })
    }

    /// Like [`range`](Self::range), but the gateway sends only the keys.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if a key cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let names = prices.range_keys("b".., 100).await?;
    /// # Ok(()) }
    /// ```
    pub async fn range_keys(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Queried<Vec<K>>, QueryError> {
        let key = |row: Row| decode(row.key.as_ref());
        self.access
            .rows(
                ReadMode::Strong,
                RowQuery::keys(encode_keys(range)?, limit),
                key,
            )
            .await
    }

    /// Returns the number of keys in `range`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len).
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let first = prices.range_keys(Prefix("fruit/"), 10).await?.result;
    /// println!("{first:?} of {}", prices.count(Prefix("fruit/")).await?);
    /// # Ok(()) }
    /// ```
    pub async fn count(&self, range: impl KeyBounds<K>) -> Result<u64, QueryError> {
        self.access.count(encode_keys(range)?).await
    }

    /// Returns a [watch](Self::watch) of `key`, which also yields [`MapChange::Cleared`].
    ///
    /// # Examples
    /// See [`watch_range`](Self::watch_range).
    pub fn watch_key(&self, key: K, since: impl Into<Option<Version>>) -> Watch<MapChange<K, V>> {
        self.watch_range(key.clone()..=key, since)
    }

    /// Returns a [watch](Self::watch) of the keys in `range`, which also yields
    /// [`MapChange::Cleared`]. The gateway sends no changes of other keys.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(prices: CollectionClient<Map<String, u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let current = prices.range(Prefix("fruit/"), usize::MAX).await?;
    /// let mut watch = prices.watch_range(Prefix("fruit/"), current.version);
    /// # Ok(()) }
    /// ```
    pub fn watch_range(
        &self,
        range: impl KeyBounds<K>,
        since: impl Into<Option<Version>>,
    ) -> Watch<MapChange<K, V>> {
        self.access.watch_entries(range, since.into())
    }
}

/// The reads of a [`SetClient`](super::SetClient).
impl<T: Key> Writer<Set<T>, Gateway> {
    /// Returns whether the set contains `item`. `Q` must have the same encoding as `T`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(users: CollectionClient<Set<String>>)
    /// #     -> Result<(), smalti::Error> {
    /// assert!(users.contains("ada").await?);
    /// # Ok(()) }
    /// ```
    pub async fn contains<Q: Serialize + ?Sized>(&self, item: &Q) -> Result<bool, QueryError>
    where
        T: Borrow<Q>,
    {
        let rows = self
            .access
            .rows(ReadMode::Strong, RowQuery::keys(only(encode(item)?), 1), Ok);
        Ok(!rows.await?.is_empty())
    }

    /// Returns the first `limit` items in `range`, in ascending order, and the version of the set.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(users: CollectionClient<Set<String>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", users.range(.., 100).await?.result);
    /// # Ok(()) }
    /// ```
    pub async fn range(
        &self,
        range: impl KeyBounds<T>,
        limit: usize,
    ) -> Result<Queried<Vec<T>>, QueryError> {
        let item = |row: Row| decode(row.key.as_ref());
        self.access
            .rows(
                ReadMode::Strong,
                RowQuery::keys(encode_keys(range)?, limit),
                item,
            )
            .await
    }
}

/// The reads of a [`VecClient`](super::VecClient).
impl<T: Value> Writer<super::Vec<T>, Gateway> {
    /// Returns the item at `index`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(lines: CollectionClient<Vec<String>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", lines.get(0).await?);
    /// # Ok(()) }
    /// ```
    pub async fn get(&self, index: usize) -> Result<Option<T>, QueryError> {
        self.access.value(&index).await
    }

    /// Returns the items whose indexes are in `range`, and the version of the vector.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(lines: CollectionClient<Vec<String>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", lines.range(..100).await?.result);
    /// # Ok(()) }
    /// ```
    pub async fn range(
        &self,
        range: impl RangeBounds<usize>,
    ) -> Result<Queried<Vec<T>>, QueryError> {
        let item = |row: Row| decode(row.value.as_ref());
        self.access
            .rows(
                ReadMode::Strong,
                RowQuery::entries(encode_range(&range)?, usize::MAX),
                item,
            )
            .await
    }
}

/// The reads of a [`PriorityQueueClient`](super::PriorityQueueClient).
impl<P: Key, K: Key, V: Value> Writer<PriorityQueue<P, K, V>, Gateway> {
    /// Returns the value of `key`. `Q` must have the same encoding as `K`.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(jobs: CollectionClient<PriorityQueue<u8, u64, String>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", jobs.get(&7).await?);
    /// # Ok(()) }
    /// ```
    pub async fn get<Q: Serialize + ?Sized>(&self, key: &Q) -> Result<Option<V>, QueryError>
    where
        K: Borrow<Q>,
    {
        self.access.value(key).await
    }
}

/// The reads of a [`CellClient`](super::CellClient).
impl<T: Value> Writer<Cell<T>, Gateway> {
    /// Returns the value, if one has been written.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(limit: CollectionClient<Cell<u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", limit.get().await?);
    /// # Ok(()) }
    /// ```
    pub async fn get(&self) -> Result<Option<T>, QueryError> {
        self.access.value(&()).await
    }
}

/// The reads of a [`OnceClient`](super::OnceClient).
impl<T: Value> Writer<Once<T>, Gateway> {
    /// Returns the value, if one has been written.
    ///
    /// # Errors
    /// Fails under the same conditions as [`len`](Self::len), and if an element cannot be decoded.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::*;
    /// # async fn example(limit: CollectionClient<Once<u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// println!("{:?}", limit.get().await?);
    /// # Ok(()) }
    /// ```
    pub async fn get(&self) -> Result<Option<T>, QueryError> {
        self.access.value(&()).await
    }
}

impl<C: Collection> fmt::Debug for Writer<C, Gateway> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CollectionClient").field(&**self).finish()
    }
}
