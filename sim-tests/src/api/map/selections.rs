//! The reads of several keys at one version: `get_many` and `range_rev`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use smalti::Error;
use smalti::collections::{MapReader, Version};

use super::calls::MapValue;
use super::model::{ACCOUNTS, KEYS, MapContents, PAIR, check_invariants};
use crate::api::actions::Argument;
use crate::api::handles::{AppHandle, TypedHandle};
use crate::api::journal::{CallIndex, Method};
use crate::api::process::AppProcess;

/// The argument of `get_many`, which is unsorted and repeats a key.
const MANY_KEYS: [u8; 7] = [
    PAIR[1],
    ACCOUNTS[2],
    0,
    ACCOUNTS[0],
    ACCOUNTS[1],
    PAIR[0],
    0,
];
const REVERSED_KEYS: RangeInclusive<u8> = 1..=KEYS - 2;

/// The keys that some reads have covered, and the rows that were present.
#[derive(Debug, Default)]
pub(super) struct SelectedRows {
    pub(super) keys: BTreeSet<u8>,
    pub(super) contents: MapContents,
}

impl SelectedRows {
    fn add(&mut self, key: u8, value: Option<&MapValue>) -> Result<(), &'static str> {
        let row = value.map(MapValue::row);
        if !self.keys.insert(key) && self.contents.get(&key) != row.as_ref() {
            return Err("one key has two values at one version");
        }
        self.contents.extend(row.map(|row| (key, row)));
        Ok(())
    }

    /// Adds and checks the `values` that a read of `keys` has returned.
    pub(super) fn add_values(
        &mut self,
        keys: &[u8],
        values: &[Option<MapValue>],
    ) -> Result<(), &'static str> {
        if keys.len() != values.len() {
            return Err("get_many does not return one value for each key");
        }
        for (key, value) in keys.iter().zip(values) {
            self.add(*key, value.as_ref())?;
        }
        self.check()
    }

    /// Adds and checks the `rows` of a range, whose `keys` are in the order of the read. A read
    /// that has reached its `limit` covers no key after its last row.
    pub(super) fn add_range(
        &mut self,
        keys: impl Iterator<Item = u8>,
        limit: usize,
        rows: &[(u8, MapValue)],
    ) -> Result<(), &'static str> {
        let mut remaining = rows.iter().peekable();
        for key in keys {
            if rows.len() - remaining.len() == limit {
                break;
            }
            let row = remaining.next_if(|(found, _)| *found == key);
            self.add(key, row.map(|(_, value)| value))?;
        }
        if remaining.next().is_some() {
            return Err("a range has a row that violates its bounds, its order or its limit");
        }
        self.check()
    }

    fn check(&self) -> Result<(), &'static str> {
        check_invariants(&self.contents, |key| self.keys.contains(key))
    }
}

impl AppProcess {
    pub(super) async fn select_rows(
        &self,
        handle: &AppHandle,
        argument: Argument,
    ) -> Result<(), Error> {
        let TypedHandle::MapClient(map) = &handle.typed else {
            self.select_locally(handle.replica().expect("the handle belongs to a map"));
            return Ok(());
        };
        let call = self.begin(Method::Read, Some(handle.index()));
        let index = call.index;
        let mut rows = SelectedRows::default();
        let (version, checked) = if argument.key() == 0 {
            let read = call.end_at(map.get_many(MANY_KEYS).await, |read| read.version)?;
            (read.version, rows.add_values(&MANY_KEYS, &read.result))
        } else {
            let limit = argument.row_limit();
            let read = map.range_rev(REVERSED_KEYS, limit).await;
            let read = call.end_at(read, |read| read.version)?;
            (
                read.version,
                rows.add_range(REVERSED_KEYS.rev(), limit, &read.result),
            )
        };
        if let Err(violation) = checked {
            self.fail(format_args!("{violation}: {rows:?}"));
        }
        self.record_read(index, version, rows);
        Ok(())
    }

    /// Records the result of a linearizable read of some keys.
    pub(super) fn record_read(
        &self,
        call: CallIndex,
        version: Option<Version>,
        rows: SelectedRows,
    ) {
        let Some(version) = version else {
            return self.fail("a strong read has no version");
        };
        let mut journal = self.journal();
        journal
            .map
            .saw_all(call, rows.keys.iter().copied(), &rows.contents);
        journal.observe_rows(self.index, version, rows);
    }

    fn select_locally(&self, map: &MapReader<u8, MapValue>) {
        let view = map.view();
        let reversed = REVERSED_KEYS
            .rev()
            .filter_map(|key| Some((key, view.get(&key)?.clone())));
        if map.get_many(MANY_KEYS) != MANY_KEYS.map(|key| view.get(&key).cloned())
            || !map.range_rev(REVERSED_KEYS).eq(reversed)
        {
            self.fail("a local read of several keys contradicts the view");
        }
    }
}
