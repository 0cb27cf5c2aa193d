//! The client of a collection whose types are unknown.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smalti_collections::leases::UpdateReply;
use smalti_collections::remote::{
    CollectionQuery, CollectionReply, EncodedRange, EncodedRevocation, EncodedWrite,
    KEY_CANDIDATES_MAX, RowQuery,
};
use smalti_collections::reply::{Layout, WasPresent};
use smalti_collections::{Encode, Operations, Row};
use smalti_consensus::ids::Version;

use super::Batch;
use super::access::{CollectionAccess, malformed_result};
use super::collection_kind::CollectionKind;
use super::config::CollectionConfig;
use super::error::WriteError;
use super::watch::Watch;
use crate::groups::{CommandError, Executed, Gateway, GroupAccess, Queried, QueryError, ReadMode};

/// The kinds of collections that accept an [`EncodedWrite`].
const WRITABLE: &[CollectionKind] = &[
    CollectionKind::Map,
    CollectionKind::Set,
    CollectionKind::Cell,
];

/// A [client](super::CollectionClient) for tools that do not know the types of a collection.
///
/// Its keys and values are encoded as MessagePack. The keys of a `Vec` are its indexes. Its methods
/// fail under the same conditions as those of a typed client, and have the same cancel safety.
#[derive(Clone)]
pub struct RawClient {
    access: Arc<CollectionAccess>,
    kind: CollectionKind,
}

impl RawClient {
    /// Returns a client, or `None` if the group is not a collection.
    #[must_use]
    pub fn new(gateway: &Gateway) -> Option<Self> {
        let kind = CollectionKind::of(gateway.signature())?;
        let config = CollectionConfig::default();
        let access = CollectionAccess::new(GroupAccess::client(gateway), &config, None);
        Some(Self { access, kind })
    }

    /// Returns the kind of the collection.
    #[must_use]
    pub const fn kind(&self) -> CollectionKind {
        self.kind
    }

    /// Returns the members' encoding of the first of `candidates` that has their key type. The
    /// other methods accept only keys in that encoding.
    ///
    /// # Errors
    /// [`QueryError::Invalid`] if no candidate has the key type, or if there are more than 8.
    pub async fn key(&self, candidates: Vec<Bytes>) -> Result<Bytes, QueryError> {
        if candidates.len() > KEY_CANDIDATES_MAX {
            return Err(QueryError::Invalid(format!(
                "the number of candidates exceeds the maximum of {KEY_CANDIDATES_MAX}"
            )));
        }
        match self
            .access
            .query(ReadMode::Weak, &CollectionQuery::Key(candidates))
            .await?
            .result
            .pop()
        {
            Some(CollectionReply::Key(key)) => Ok(key),
            _ => Err(malformed_result()),
        }
    }

    /// Returns the first `limit` elements in `keys`, with their values if `with_values` is set.
    ///
    /// # Errors
    /// [`QueryError::Unreachable`] if no member answers in time.
    pub async fn rows(&self, query: RowQuery) -> Result<Queried<Vec<Row>>, QueryError> {
        self.access.rows(ReadMode::Strong, query, Ok).await
    }

    /// Returns the number of elements in `keys`.
    ///
    /// # Errors
    /// [`QueryError::Unreachable`] if no member answers in time.
    pub async fn count(&self, keys: EncodedRange) -> Result<u64, QueryError> {
        self.access.count(keys).await
    }

    /// Returns a watch of `keys` after the version `since`.
    pub fn watch(&self, keys: EncodedRange, since: Option<Version>) -> Watch<Row> {
        Watch::of_client(&self.access, Ok(keys), since, Ok)
    }

    /// Sets the value of a key in a map, inserts an item without a value into a set, or sets the
    /// value of a cell without a key.
    ///
    /// # Errors
    /// The write is rejected if the members cannot decode it, or if the collection has another
    /// kind.
    pub async fn insert(
        &self,
        key: Option<Bytes>,
        value: Option<Bytes>,
    ) -> Result<Version, WriteError<()>> {
        Ok(self
            .write::<WasPresent>(EncodedWrite::Insert(key, value))
            .await?
            .version)
    }

    /// Applies `writes` to a map, a set or a cell atomically and in order.
    ///
    /// # Errors
    /// Fails under the same conditions as [`insert`](Self::insert).
    pub async fn commit(&self, writes: &[EncodedWrite]) -> Result<Version, WriteError<()>> {
        let mut operations = self.operations(WRITABLE)?;
        for write in writes {
            operations.push(write);
        }
        Ok(self.access.commit("write", operations).await?.version)
    }

    /// Removes a key from a map or a set, or the value from a cell, and returns whether it was
    /// present.
    ///
    /// # Errors
    /// Fails under the same conditions as [`insert`](Self::insert).
    pub async fn remove(&self, key: Option<Bytes>) -> Result<Executed<bool>, WriteError<()>> {
        self.write::<WasPresent>(EncodedWrite::Remove(key)).await
    }

    /// Removes a range of keys from a map, and returns their number.
    ///
    /// # Errors
    /// Fails under the same conditions as [`insert`](Self::insert).
    pub async fn remove_range(&self, keys: EncodedRange) -> Result<Executed<u64>, WriteError<()>> {
        self.write::<u64>(EncodedWrite::RemoveRange(keys)).await
    }

    /// Revokes the lease that holds `key` with `token`, and returns whether there was one.
    ///
    /// # Errors
    /// Fails under the same conditions as [`insert`](Self::insert).
    pub async fn revoke(&self, key: Bytes, token: u64) -> Result<bool, WriteError<()>> {
        let revocation = EncodedRevocation { key, token };
        let revoked = self.submit::<UpdateReply>(&[CollectionKind::Leases], revocation);
        Ok(revoked.await?.output.is_some())
    }

    async fn write<L: Layout>(
        &self,
        write: EncodedWrite,
    ) -> Result<Executed<L::Output>, WriteError<()>> {
        self.submit::<L>(WRITABLE, write).await
    }

    /// Returns an empty list for the operations of these `kinds` of collections.
    fn operations(&self, kinds: &[CollectionKind]) -> Result<Operations, WriteError<()>> {
        // The numbers of the operations have other meanings in the other kinds.
        if !kinds.contains(&self.kind) {
            return Err(CommandError::Refused(Batch::of(Operations::default())).into());
        }
        Ok(Operations::default())
    }

    /// Submits an operation of these `kinds` of collections.
    async fn submit<L: Layout>(
        &self,
        kinds: &[CollectionKind],
        operation: impl Encode,
    ) -> Result<Executed<L::Output>, WriteError<()>> {
        let mut batch = Batch::<super::Cell<()>>::of(self.operations(kinds)?);
        let index = batch.push::<L>(&operation);
        let Executed { version, output } = self.access.commit("write", batch.operations).await?;
        let output = output.get(&index).map_err(CommandError::Undecodable)?;
        Ok(Executed { version, output })
    }
}

impl fmt::Debug for RawClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawClient")
            .field("kind", &self.kind)
            .finish_non_exhaustive()
    }
}
