//! Strictly serializable transactions on a map.
//!
//! [`Attempt`](smalti_collections::transaction::Attempt) decides what an attempt reads and commits.
//! `running` performs the I/O of one attempt, and `retries` repeats the attempts that have lost.

mod retries;
mod running;

use std::fmt;
use std::marker::PhantomData;

use smalti_base::error::Error;
use smalti_base::time::Duration;
use smalti_collections::select::{Direction, MapEntry, Selector};
use smalti_collections::transaction::PendingWrite;
use smalti_collections::{AnyKey, AnyValue, Collection, Key, Value};

use self::retries::TransactionRetries;
use self::running::{AttemptFailure, AttemptGuard, SharedAttempt};
use super::handle::Writer;
use super::keys::{KeyBounds, erased};
use super::kinds::Map;
use crate::groups::Queried;

impl<K: Key, V: Value, A> Writer<Map<K, V>, A> {
    /// Runs `body` as a strictly serializable transaction, and returns its result.
    ///
    /// The body reads and writes through a [`Transaction`]. Its reads are linearizable, and see one
    /// version of the map. If the body returns `Ok`, its writes are applied atomically, provided
    /// that no other write has changed a key or a range that it has read. Otherwise the body runs
    /// again, after a random backoff of at most a second. The body must therefore have no side
    /// effects.
    ///
    /// The result has the version of the commit. A body without writes appends nothing to the log,
    /// and its result has the version that it has read, if any. A body without writes never runs
    /// twice on a member, and on a client only if it reads in several steps.
    ///
    /// The first read takes as long as [`strong`](super::Reader::strong), and the commit as long as
    /// any write. On a client, each further read takes as long as the first, and may transfer the
    /// earlier results again, so prefer one [`get_many`](Transaction::get_many). If many tasks
    /// change one key, [`update`](Self::update) is much faster.
    ///
    /// An attempt reads at most 1,024 keys and ranges. If it writes, the keys and values that it
    /// has read and written share the limits of a [`Batch`](super::Batch): 8 MiB and 262,144
    /// operations and elements.
    ///
    /// **The first transaction that reads a range and writes raises the map to rules release 4.
    /// Its members can then no longer be rolled back to Smalti 0.1.0.**
    ///
    /// # Errors
    /// The transaction has had no effect unless the error
    /// [may have applied](Error::may_have_applied). A commit with an unknown outcome is never
    /// repeated.
    /// - The error of a [read](Transaction#errors), even if the body ignores it.
    /// - The error that the body returns.
    /// - [`CommandError::Contended`](crate::groups::CommandError::Contended) if other writers have
    ///   won every attempt until the command timeout. That timeout does not interrupt an attempt,
    ///   whose reads and commit have their own timeouts. A node that is farther from the leader
    ///   than the other writers can lose every attempt.
    /// - [`WriteError::UnknownFields`](super::WriteError::UnknownFields) if the body replaces or
    ///   removes a value that it has read, and that has data which `V` would drop.
    /// - [`WriteError::RulesTooOld`](super::WriteError::RulesTooOld) if the transaction needs
    ///   release 4, and a member runs 0.1.0, or a durable voter remains disconnected until the
    ///   command timeout. The message names that member.
    /// - The errors of [`commit`](Self::commit).
    ///
    /// # Cancel safety
    /// If the future is dropped, the whole transaction may still be applied, at most once.
    ///
    /// # Examples
    /// Transfer money between two accounts:
    /// ```no_run
    /// # async fn example(
    /// #     accounts: smalti::collections::MapClient<u32, u64>, from: u32, to: u32, amount: u64,
    /// # ) -> Result<(), smalti::Error> {
    /// let paid = accounts.transact(async |tx| {
    ///     let balance = tx.get_many([from, to]).await?[0].unwrap_or(0);
    ///     let Some(left) = balance.checked_sub(amount) else { return Ok(false) };
    ///     tx.insert(from, left);
    ///     tx.insert(to, tx.get(&to).await?.unwrap_or(0) + amount);
    ///     Ok(true)
    /// }).await?;
    /// println!("paid: {}", paid.result);
    /// # Ok(()) }
    /// ```
    pub async fn transact<T, F: Future<Output = Result<T, Error>>>(
        &self,
        mut body: impl FnMut(Transaction<K, V>) -> F,
    ) -> Result<Queried<T>, Error> {
        let mut retries = TransactionRetries::new(&self.access.access.commands);
        loop {
            let attempt = AttemptGuard::new(self.access.clone(), Map::<K, V>::empty);
            let transaction = Transaction {
                attempt: attempt.share(),
                types: PhantomData,
            };
            let failure = match body(transaction).await {
                Ok(result) => match attempt.commit().await {
                    Ok(version) => return Ok(Queried { version, result }),
                    Err(failure) => failure,
                },
                Err(error) => attempt.abort(error),
            };
            match failure {
                AttemptFailure::Temporary(cause) => retries.wait(cause).await?,
                AttemptFailure::Aborted(error) => return Err(error),
                AttemptFailure::Commit(error) => return Err(error.typed::<Map<K, V>>().into()),
            }
        }
    }
}

/// One attempt of a transaction on a map, which [`transact`](Writer::transact) passes to its body.
///
/// All reads of an attempt see one version of the map, even if the attempt fails later. Writes are
/// buffered until the body returns, and the last write of a key wins. Reads may run concurrently,
/// and are cancel safe.
///
/// # Errors
/// A failed read ends the attempt without effect, whatever the body returns. Later reads then fail
/// too, as they do after the body has returned.
/// - [`FailedPrecondition`](crate::ErrorKind::FailedPrecondition) on a client, if another write has
///   changed the result of an earlier read. The body then runs again.
/// - [`InvalidInput`](crate::ErrorKind::InvalidInput) if the attempt exceeds 1,024 distinct keys
///   and ranges, or reads a range in which it has written a key.
/// - A [`QueryError`](crate::groups::QueryError) if no quorum is reachable within the command
///   timeout, if a value cannot be decoded, or if the gateway of a client runs Smalti 0.1.0.
///
/// # Panics
/// A write panics if the body has already returned `Ok`, because it could not be applied any more.
///
/// # Examples
/// Admit at most 100 guests, despite concurrent writers:
/// ```no_run
/// # async fn example(guests: smalti::collections::MapWriter<String, u64>)
/// #     -> Result<(), smalti::Error> {
/// use smalti::collections::Prefix;
///
/// let admitted = guests.transact(async |tx| {
///     let has_room = tx.range(Prefix("party/"), 100).await?.len() < 100;
///     if has_room {
///         tx.insert("party/ada".to_owned(), 1);
///     }
///     Ok(has_room)
/// }).await?;
/// # Ok(()) }
/// ```
pub struct Transaction<K, V> {
    attempt: SharedAttempt,
    types: PhantomData<fn(K, V) -> V>,
}

impl<K: Key, V: Value> Transaction<K, V> {
    /// Returns the value of `key`, including the writes of this attempt.
    ///
    /// A key that the attempt has already read or written needs no round trip.
    ///
    /// # Errors
    /// Fails like [any read](Self#errors), which ends the attempt without effect.
    ///
    /// # Examples
    /// See [`transact`](Writer::transact).
    pub async fn get<Q: ToOwned<Owned = K> + ?Sized>(&self, key: &Q) -> Result<Option<V>, Error> {
        let values = self.get_many([key.to_owned()]);
        Ok(values.await?.pop().flatten())
    }

    /// Returns the value of each of `keys` in their order, including the writes of this attempt. A
    /// client reads all keys with one query.
    ///
    /// # Errors
    /// Fails like [any read](Self#errors), which ends the attempt without effect.
    ///
    /// # Examples
    /// See [`transact`](Writer::transact).
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<V>>, Error> {
        let selectors = keys
            .into_iter()
            .map(AnyKey::new)
            .map(Selector::Key)
            .collect();
        let results = self.attempt.read(selectors).await?;
        let value = |mut entries: Vec<MapEntry>| Some(entries.pop()?.value.into_owned());
        Ok(results.into_iter().map(value).collect())
    }

    /// Returns the first `limit` entries whose keys are in `range`, in ascending order.
    ///
    /// The transaction conflicts with every write that changes this result, including the insertion
    /// of a key. It does not conflict with writes beyond the last of `limit` entries.
    ///
    /// # Errors
    /// Fails like [any read](Self#errors), which ends the attempt without effect. In particular,
    /// the attempt must not have written a key in `range`.
    ///
    /// # Examples
    /// See [`Transaction`].
    pub async fn range(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Vec<(K, V)>, Error> {
        self.entries(range, limit, Direction::Ascending).await
    }

    /// Returns the last `limit` entries whose keys are in `range`, in descending order.
    ///
    /// The transaction conflicts with every write that changes this result.
    ///
    /// # Errors
    /// Fails like [`range`](Self::range).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(invoices: smalti::collections::MapWriter<u64, String>)
    /// #     -> Result<(), smalti::Error> {
    /// // Number the invoices without gaps.
    /// let number = invoices.transact(async |tx| {
    ///     let next = tx.range_rev(.., 1).await?.first().map_or(1, |(last, _)| last + 1);
    ///     tx.insert(next, "3 tiles".to_owned());
    ///     Ok(next)
    /// }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn range_rev(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
    ) -> Result<Vec<(K, V)>, Error> {
        self.entries(range, limit, Direction::Descending).await
    }

    async fn entries(
        &self,
        range: impl KeyBounds<K>,
        limit: usize,
        direction: Direction,
    ) -> Result<Vec<(K, V)>, Error> {
        let selector = Selector::Range {
            keys: erased(range),
            limit: limit as u64,
            direction,
        };
        let results = self.attempt.read(vec![selector]).await?;
        let typed = |MapEntry { key, value }| (key.into_owned(), value.into_owned());
        Ok(results.into_iter().flatten().map(typed).collect())
    }

    /// Sets the value of `key` at the commit. If the key had a TTL, it no longer expires.
    ///
    /// # Panics
    /// Panics if the body has already returned `Ok`.
    ///
    /// # Examples
    /// See [`transact`](Writer::transact).
    #[track_caller]
    pub fn insert(&self, key: K, value: V) {
        let value = AnyValue::new(value);
        let write = PendingWrite { value, ttl: None };
        self.attempt.write(AnyKey::new(key), Some(write));
    }

    /// Sets the value of `key` at the commit, with a [TTL](Writer::insert_with_ttl) that starts
    /// then. The expiry of a key conflicts with other transactions like a removal.
    ///
    /// # Panics
    /// Panics if the body has already returned `Ok`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(seats: smalti::collections::MapWriter<u32, String>)
    /// #     -> Result<(), smalti::Error> {
    /// let minute = std::time::Duration::from_secs(60);
    /// let reserved = seats.transact(async |tx| {
    ///     let are_free = tx.get_many([7, 8]).await? == [None, None];
    ///     if are_free {
    ///         tx.insert_with_ttl(7, "ada".to_owned(), minute);
    ///         tx.insert_with_ttl(8, "ada".to_owned(), minute);
    ///     }
    ///     Ok(are_free)
    /// }).await?;
    /// # Ok(()) }
    /// ```
    #[track_caller]
    pub fn insert_with_ttl(&self, key: K, value: V, ttl: Duration) {
        let write = PendingWrite {
            value: AnyValue::new(value),
            ttl: Some(ttl),
        };
        self.attempt.write(AnyKey::new(key), Some(write));
    }

    /// Removes `key` at the commit.
    ///
    /// # Panics
    /// Panics if the body has already returned `Ok`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(prices: smalti::collections::MapWriter<String, u64>)
    /// #     -> Result<(), smalti::Error> {
    /// prices.transact(async |tx| {
    ///     if let Some(price) = tx.get("rye").await? {
    ///         tx.remove("rye".to_owned());
    ///         tx.insert("rye bread".to_owned(), price);
    ///     }
    ///     Ok(())
    /// }).await?;
    /// # Ok(()) }
    /// ```
    #[track_caller]
    pub fn remove(&self, key: K) {
        self.attempt.write(AnyKey::new(key), None);
    }
}

impl<K, V> fmt::Debug for Transaction<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}
