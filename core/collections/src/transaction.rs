//! One attempt of an optimistic transaction on a map.
//!
//! An attempt records what it has read, and buffers its writes. All of its reads hold at one
//! version. Its command repeats each read as a condition, so all reads also hold at the commit, and
//! the transaction is equivalent to running there. It is therefore harmless if a value changes and
//! changes back.
//!
//! A member answers all reads from one view. A gateway retains nothing between two queries, so a
//! client *revalidates*: if the version has changed, it selects all reads again, and compares them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use smalti_base::mutant;
use smalti_base::time::Duration;
use smalti_base::value::EncodeError;
use smalti_consensus::ids::Version;

use crate::contents::is_ordered;
use crate::element::type_mismatch;
use crate::remote::{ElementTypes, ROW_OVERHEAD, size_of_row};
use crate::select::{Direction, MapEntry, SELECTORS_MAX, Selector};
use crate::value::encoding;
use crate::{
    AnyChange, AnyKey, AnyValue, ExpectedValue, FrozenContents, MapChange, MapOperation,
    OnUnknownFields, Operations, Row, UndecodableValue, UnknownFields,
};

/// The size in bytes up to which a client repeats its earlier reads with each query. That costs
/// less than the second round trip which a change of the version would require.
const REPEATED_BYTES_MAX: usize = 4 << 10;

/// The reason why a read ends its attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttemptError {
    /// An earlier read no longer holds.
    #[error("another write has changed what this attempt has read, so the transaction restarts")]
    Conflict,
    /// The attempt would exceed [`SELECTORS_MAX`].
    #[error(
        "the transaction exceeds the maximum of {SELECTORS_MAX} keys and ranges that it may read; \
         nothing was changed, so read a range instead of its keys, or split the transaction"
    )]
    TooManyReads,
    /// The attempt has written a key of the range.
    #[error(
        "the transaction reads a range in which it has written a key; nothing was changed, so \
         read the range before the write"
    )]
    RangeContainsWrite,
    /// A key cannot be sent to the gateway.
    #[error(transparent)]
    Unencodable(EncodeError),
    /// The local types reject an entry.
    #[error(transparent)]
    Undecodable(UndecodableValue),
}

/// The new value of a key.
pub struct PendingWrite {
    /// The value.
    pub value: AnyValue,
    /// The TTL, which starts with the commit.
    pub ttl: Option<Duration>,
}

/// A read that an attempt has [accepted](Attempt::request).
pub enum RequestedRead {
    /// The result does not depend on the map.
    Local(Option<MapEntry>),
    /// The result is that of the attempt's selector with this index.
    Selected(usize),
}

/// The next query of a client.
pub struct AttemptQuery {
    /// The index of the first of these selectors among those of the attempt.
    pub first: usize,
    /// The selectors.
    pub selectors: Vec<Selector<Bytes>>,
}

/// The reads and the writes of one run of a transaction's body.
#[derive(Default)]
pub struct Attempt {
    /// The requested reads, in order.
    selectors: Vec<Selector<AnyKey>>,
    /// The index of the selector of each single key.
    key_selectors: BTreeMap<AnyKey, usize>,
    /// The results of the first selectors. The remaining selectors are pending.
    results: Vec<Vec<MapEntry>>,
    /// A version at which all results hold.
    version: Option<Version>,
    /// The size of the results that a client has received, in bytes.
    received_len: usize,
    /// Whether the last answer to a client had another version than the results before it.
    is_changing: bool,
    /// The last write of each key. `None` removes the key.
    writes: BTreeMap<AnyKey, Option<PendingWrite>>,
}

impl Attempt {
    /// Sets `key` at the commit, or removes it if `write` is `None`.
    pub fn write(&mut self, key: AnyKey, write: Option<PendingWrite>) {
        self.writes.insert(key, write);
    }

    /// Adds a read, which sees the writes so far.
    ///
    /// # Errors
    /// Fails if the attempt has too many reads, or has written a key of the range.
    pub fn request(&mut self, selector: Selector<AnyKey>) -> Result<RequestedRead, AttemptError> {
        match &selector {
            Selector::Key(key) => {
                if let Some(write) = self.writes.get(key) {
                    return Ok(RequestedRead::Local(write.as_ref().map(|it| MapEntry {
                        key: key.clone(),
                        value: it.value.clone(),
                    })));
                }
                if let Some(index) = self.key_selectors.get(key) {
                    return Ok(RequestedRead::Selected(*index));
                }
            }
            Selector::Range { keys, limit, .. } => {
                if *limit == 0 || !is_ordered(keys) {
                    return Ok(RequestedRead::Local(None));
                }
                if self.writes.range(keys.clone()).next().is_some() {
                    return Err(AttemptError::RangeContainsWrite);
                }
            }
        }
        let index = self.selectors.len();
        if index == SELECTORS_MAX {
            return Err(AttemptError::TooManyReads);
        }
        if let Selector::Key(key) = &selector {
            self.key_selectors.insert(key.clone(), index);
        }
        self.selectors.push(selector);
        Ok(RequestedRead::Selected(index))
    }

    /// Returns the entries that `read` has found, or `None` while it is pending.
    #[must_use]
    pub fn result<'a>(&'a self, read: &'a RequestedRead) -> Option<&'a [MapEntry]> {
        match read {
            RequestedRead::Local(entry) => Some(entry.as_slice()),
            RequestedRead::Selected(index) => self.results.get(*index).map(Vec::as_slice),
        }
    }

    /// Returns a version at which all results hold.
    #[must_use]
    pub const fn version(&self) -> Option<Version> {
        self.version
    }

    /// Answers the pending reads from a member's view, which must be the same in each call.
    pub fn answer_from(&mut self, view: &FrozenContents, version: Option<Version>) {
        let map = view.as_map().unwrap_or_else(|| type_mismatch());
        for selector in &self.selectors[self.results.len()..] {
            self.results.push(map.select(selector.clone()).collect());
        }
        self.version = version;
    }

    /// Returns the query with which a client answers the pending reads. Its answer must be
    /// [received](Self::receive) before the next call.
    ///
    /// # Errors
    /// Fails if a key cannot be encoded.
    pub fn next_query(&self) -> Result<AttemptQuery, AttemptError> {
        let repeats_all = self.is_changing || self.received_len <= REPEATED_BYTES_MAX;
        let first = if repeats_all { 0 } else { self.results.len() };
        let selectors = self.selectors[first..].iter();
        let selectors = selectors.map(|it| it.try_map(|key| encoding(key.element())));
        let selectors: Result<_, _> = selectors.collect();
        let selectors = selectors.map_err(AttemptError::Unencodable)?;
        Ok(AttemptQuery { first, selectors })
    }

    /// Records the `rows` of each selector of a query that started at `first`. The reads remain
    /// pending if the earlier ones must be revalidated.
    ///
    /// # Errors
    /// Fails if an earlier read no longer holds, or if an entry cannot be decoded.
    pub fn receive(
        &mut self,
        first: usize,
        rows: &[Vec<Row>],
        version: Option<Version>,
        types: &ElementTypes,
    ) -> Result<(), AttemptError> {
        let repeated = &self.results[first..];
        let (repeated_rows, new_rows) = rows.split_at(repeated.len());
        // Without a version, nothing shows that two answers come from the same contents.
        self.is_changing =
            !self.results.is_empty() && (version.is_none() || version != self.version);
        // Safety: the commit validates the reads too late. The body would already have seen a state
        // that never existed, and an attempt without writes has no commit.
        if self.is_changing && !mutant!(TransactionSkipsRevalidation) {
            if first > 0 {
                return Ok(());
            }
            let is_unchanged = |(entries, rows): (&Vec<MapEntry>, &Vec<Row>)| {
                entries
                    .iter()
                    .map(MapEntry::to_row)
                    .eq(rows.iter().cloned())
            };
            if !repeated.iter().zip(repeated_rows).all(is_unchanged) {
                return Err(AttemptError::Conflict);
            }
        }
        for rows in new_rows {
            let entries = rows.iter().map(|row| decode_entry(row, types));
            self.results.push(entries.collect::<Result<_, _>>()?);
            self.received_len += ROW_OVERHEAD + rows.iter().map(size_of_row).sum::<usize>();
        }
        self.version = version;
        Ok(())
    }

    /// Returns the operations of the commit, or `None` if the attempt has no writes.
    ///
    /// # Errors
    /// Fails if `on_unknown` protects a value that the attempt has read, and replaces or removes.
    pub fn into_operations(
        self,
        on_unknown: OnUnknownFields,
    ) -> Result<Option<Operations>, UnknownFields> {
        if self.writes.is_empty() {
            return Ok(None);
        }
        let mut operations = Operations::default();
        // The counts come first, because the leader looks only at the first operation to find the
        // release that a command needs.
        let reads = self.selectors.iter().zip(&self.results);
        for count in reads.filter_map(|(selector, entries)| count_condition(selector, entries)) {
            // Safety: the conditions on the rows do not notice a new key in the range (a phantom).
            if !mutant!(TransactionOmitsCount) {
                operations.push(&count);
            }
        }
        // Safety: a value that has changed since it was read would make the writes obsolete.
        let omitted = usize::from(mutant!(TransactionOmitsCondition));
        for (key, value) in self.values_read().into_iter().skip(omitted) {
            // The stored bytes may differ from the local type's encoding of the value.
            let stored = value.map(AnyValue::to_bytes);
            if self.writes.contains_key(key)
                && let Some((stored, Ok(decoded))) =
                    stored.as_ref().zip(value.map(AnyValue::decoded))
                && !on_unknown.accepts(stored, decoded)
            {
                return Err(UnknownFields::new(Some(key)));
            }
            operations.push(&MapOperation::Require {
                key: key.clone(),
                expected: stored.map(Box::new).map(ExpectedValue::Bytes),
            });
        }
        push_writes(self.writes, &mut operations);
        Ok(Some(operations))
    }

    /// Returns the value of each key that a read has returned or has found absent.
    fn values_read(&self) -> BTreeMap<&AnyKey, Option<&AnyValue>> {
        let mut values = BTreeMap::new();
        for (selector, entries) in self.selectors.iter().zip(&self.results) {
            if let Selector::Key(key) = selector {
                values.insert(key, entries.first().map(|it| &it.value));
            } else {
                values.extend(entries.iter().map(|it| (&it.key, Some(&it.value))));
            }
        }
        values
    }
}

fn decode_entry(row: &Row, types: &ElementTypes) -> Result<MapEntry, AttemptError> {
    match types.change(row).map_err(AttemptError::Undecodable)? {
        AnyChange::Map(MapChange::Inserted(key, value)) => Ok(MapEntry { key, value }),
        _ => {
            let cause = smalti_base::value::DecodeError::custom("the row is no entry of a map");
            Err(AttemptError::Undecodable(UndecodableValue::new(
                None, cause,
            )))
        }
    }
}

/// Returns the condition that a range has no other keys than those of `entries`.
///
/// If the limit has ended the read, the keys beyond the last entry do not affect its result.
fn count_condition(selector: &Selector<AnyKey>, entries: &[MapEntry]) -> Option<MapOperation> {
    let Selector::Range {
        keys,
        limit,
        direction,
    } = selector
    else {
        return None;
    };
    let count = entries.len() as u64;
    let (mut start, mut end) = keys.clone();
    if let Some(last) = entries.last().filter(|_| count == *limit) {
        let bound = match direction {
            Direction::Ascending => &mut end,
            Direction::Descending => &mut start,
        };
        *bound = Bound::Included(last.key.clone());
    }
    Some(MapOperation::RequireCount((start, end), count))
}

/// Adds the writes as operations that do not return the previous values, which could exceed the
/// limit on results.
fn push_writes(writes: BTreeMap<AnyKey, Option<PendingWrite>>, operations: &mut Operations) {
    let mut inserted = Vec::new();
    let mut removed = Vec::new();
    let mut ttls = Vec::new();
    for (key, write) in writes {
        match write {
            Some(PendingWrite { value, ttl }) => {
                ttls.extend(ttl.map(|ttl| MapOperation::SetTtl(key.clone(), Some(ttl))));
                inserted.push((key, value));
            }
            None => removed.push(key),
        }
    }
    // A full disk permits a command without insertions.
    let insertion = (!inserted.is_empty()).then_some(MapOperation::Extend(inserted));
    let removal = (!removed.is_empty()).then_some(MapOperation::RemoveMany(removed));
    for operation in removal.into_iter().chain(insertion).chain(ttls) {
        operations.push(&operation);
    }
}
