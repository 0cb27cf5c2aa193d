//! The reads, writes and watches of the map.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti::Error;
use smalti::collections::{
    Changed, CollectionView, Lagged, Map, MapChange, MapClient, MapReader, Version, Writer,
};
use smalti_sim::timeout;

use super::model::{Insertion, KEYS, KeyOperation, MapContents, MapRow, MapState, PAIR};
use super::transactions::TransactionBody;
use crate::api::actions::{Argument, MapCall};
use crate::api::handles::{AppHandle, HandleNeed, OpenRequest, TypedHandle};
use crate::api::journal::{CallRecord, HandleRole, Journal, Method};
use crate::api::process::AppProcess;

/// The only key that has a TTL, so that an expiry explains no loss of another key.
const EXPIRING: u8 = 2;
const TTL: Duration = Duration::from_secs(1);
const LARGE_KEYS: RangeInclusive<u8> = 5..=8;
static PADDING: [u8; 150_000] = [0; _];

/// A value, whose id is the index of the call that has written it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(in crate::api) struct MapValue {
    id: u64,
    balance: i64,
    padding: Bytes,
}

impl MapValue {
    const fn small(id: u64) -> Self {
        Self::of(MapRow { id, balance: 0 })
    }

    pub(super) const fn of(MapRow { id, balance }: MapRow) -> Self {
        Self {
            id,
            balance,
            padding: Bytes::new(),
        }
    }

    pub(super) const fn row(&self) -> MapRow {
        MapRow {
            id: self.id,
            balance: self.balance,
        }
    }
}

type WatchItem = Result<Changed<MapChange<u8, MapValue>>, Lagged<MapChange<u8, MapValue>>>;

fn id_of(value: Option<&MapValue>) -> Option<u64> {
    value.map(|value| value.id)
}

fn state_of(view: &CollectionView<Map<u8, MapValue>>) -> Option<MapState> {
    Some(MapState {
        version: view.version()?,
        contents: view
            .iter()
            .map(|(key, value)| (*key, value.row()))
            .collect(),
    })
}

fn apply(contents: &mut MapContents, changes: Vec<MapChange<u8, MapValue>>) {
    for change in changes {
        match change {
            MapChange::Inserted(key, value) => drop(contents.insert(key, value.row())),
            MapChange::Removed(key) => drop(contents.remove(&key)),
            MapChange::Cleared => contents.clear(),
        }
    }
}

impl AppHandle {
    /// Checks that a member that is online has the writes that were acknowledged before its open.
    pub(in crate::api) fn check_caught_up(&self, journal: &mut Journal) {
        let Some(version) = self.replica().and_then(MapReader::version) else {
            return;
        };
        let record = journal.handle(self.index());
        let is_earlier = |call: &&CallRecord| {
            call.period.until < record.period.from && call.method != Method::Read
        };
        let mut earlier = journal
            .calls
            .iter()
            .filter(is_earlier)
            .filter_map(|call| call.version);
        if earlier.any(|it| it.generation == version.generation && it.index > version.index) {
            let node = journal.process(record.process).node;
            journal.fail(format!(
                "a member is online although it lacks an acknowledged write (on n{node})"
            ));
        }
    }

    pub(super) fn replica(&self) -> Option<&MapReader<u8, MapValue>> {
        match &self.typed {
            TypedHandle::MapWriter(map) => Some(map),
            TypedHandle::MapReader(map) => Some(map),
            _ => None,
        }
    }
}

impl AppProcess {
    pub(in crate::api) async fn call_map(
        &self,
        call: MapCall,
        argument: Argument,
    ) -> Result<(), Error> {
        let need = match call {
            MapCall::Read | MapCall::Query | MapCall::Select | MapCall::Watch => HandleNeed::Any,
            MapCall::LocalRead => HandleNeed::Member,
            _ => HandleNeed::WriterOrClient,
        };
        let mut handle = self.select(argument, need).await?;
        if handle.is_writer() && TransactionBody::requires_client(call, argument) {
            handle = self.open(OpenRequest::of(HandleRole::Client)).await?;
            self.forget(&handle);
        }
        self.call_map_with(&handle, call, argument).await
    }

    pub(in crate::api) async fn call_map_with(
        &self,
        handle: &AppHandle,
        call: MapCall,
        argument: Argument,
    ) -> Result<(), Error> {
        match (call, &handle.typed) {
            (MapCall::Query, TypedHandle::MapClient(map)) => self.query(handle, map).await,
            (MapCall::Read | MapCall::Query, _) => self.read(handle).await.map(drop),
            (MapCall::Select, _) => self.select_rows(handle, argument).await,
            (MapCall::Watch, _) => self.watch(handle).await,
            (MapCall::LocalRead, _) => {
                self.read_locally(handle);
                Ok(())
            }
            (_, TypedHandle::MapWriter(map)) => {
                self.write_repeatedly(handle, map, call, argument).await
            }
            (_, TypedHandle::MapClient(map)) => {
                self.write_repeatedly(handle, map, call, argument).await
            }
            _ => unreachable!("{call:?} requires a handle that writes to a map"),
        }
    }

    async fn write_repeatedly<A>(
        &self,
        handle: &AppHandle,
        map: &Writer<Map<u8, MapValue>, A>,
        call: MapCall,
        argument: Argument,
    ) -> Result<(), Error> {
        if matches!(call, MapCall::Transact | MapCall::TransactRange) {
            return self.transact_together(handle, map, call, argument).await;
        }
        if call == MapCall::InsertLarge {
            self.journal().map.has_large_values = true;
            for key in LARGE_KEYS.cycle().take(argument.repetitions()) {
                self.write(handle, map, call, argument, key).await?;
            }
            return Ok(());
        }
        self.write(handle, map, call, argument, argument.key())
            .await?;
        if call == MapCall::Expire && argument.key() == 0 {
            let call = self.begin(Method::Write, Some(handle.index()));
            self.journal()
                .map
                .access(call.index, EXPIRING, KeyOperation::Expire(TTL));
            call.end_at(map.set_ttl(EXPIRING, Some(TTL)).await, |it| {
                Some(it.version)
            })?;
        }
        Ok(())
    }

    async fn write<A>(
        &self,
        handle: &AppHandle,
        map: &Writer<Map<u8, MapValue>, A>,
        kind: MapCall,
        argument: Argument,
        key: u8,
    ) -> Result<(), Error> {
        let removes = matches!(kind, MapCall::Remove | MapCall::RemoveMany);
        let call = self.begin(
            if removes {
                Method::Removal
            } else {
                Method::Write
            },
            Some(handle.index()),
        );
        let index = call.index;
        let id = index.0 as u64;
        let mut value = MapValue::small(id);
        let access = |key, operation| self.journal().map.access(index, key, operation);
        let put = KeyOperation::Put(Some(id));
        let put_if = |expected| KeyOperation::PutIf { expected, new: id };
        let saw =
            |key, previous: Option<&MapValue>| self.journal().map.saw(index, key, id_of(previous));
        // An update reports the previous value only to its closure.
        let previous = Arc::new(Mutex::new(None));
        let update = {
            let previous = previous.clone();
            move |old| {
                *previous.lock().expect("the lock is not poisoned") = old;
                Some(MapValue::small(id))
            }
        };
        let saw_update = |key| {
            saw(
                key,
                previous.lock().expect("the lock is not poisoned").as_ref(),
            );
        };
        let write = async {
            Ok::<Version, Error>(match (kind, argument.variant()) {
                (MapCall::Insert | MapCall::InsertLarge, _) => {
                    if kind == MapCall::InsertLarge {
                        value.padding = Bytes::from_static(&PADDING);
                    }
                    access(key, put);
                    let written = map.insert(key, value).await?;
                    saw(key, written.output.as_ref());
                    written.version
                }
                (MapCall::Remove, _) => {
                    access(key, KeyOperation::Put(None));
                    let removed = map.remove(key).await?;
                    saw(key, removed.output.as_ref());
                    removed.version
                }
                (MapCall::CompareExchange, _) => {
                    let last_read = self.last_read.borrow().clone();
                    let expected = last_read.and_then(|state| Some(state.contents.get(&key)?.id));
                    access(key, put_if(expected));
                    let result = map
                        .compare_exchange(key, expected.map(MapValue::small), Some(value))
                        .await?;
                    let is_exchanged = result.is_ok();
                    let (Ok(found) | Err(found)) = result;
                    if is_exchanged != (id_of(found.output.as_ref()) == expected) {
                        self.fail("compare_exchange contradicts the value that it returns");
                    }
                    saw(key, found.output.as_ref());
                    found.version
                }
                (MapCall::Update, _) => {
                    access(key, put);
                    let version = map.update(key, update).await?.version;
                    saw_update(key);
                    version
                }
                (MapCall::Commit, _) => {
                    let mut batch = map.batch();
                    for key in PAIR {
                        access(key, put);
                        batch.insert(key, value.clone());
                    }
                    map.commit(batch).await?.version
                }
                (MapCall::Extend, _) => {
                    PAIR.into_iter().for_each(|key| access(key, put));
                    map.extend(PAIR.map(|key| (key, value.clone())))
                        .await?
                        .version
                }
                (MapCall::RemoveMany, 2) => {
                    (0..KEYS).for_each(|key| access(key, KeyOperation::Put(None)));
                    map.clear().await?.version
                }
                (MapCall::RemoveMany, 1) => {
                    LARGE_KEYS.for_each(|key| access(key, KeyOperation::Put(None)));
                    map.remove_range(LARGE_KEYS).await?.version
                }
                (MapCall::RemoveMany, _) => {
                    PAIR.into_iter()
                        .for_each(|key| access(key, KeyOperation::Put(None)));
                    map.remove_many(PAIR).await?.version
                }
                (MapCall::Expire, variant) => {
                    access(EXPIRING, if variant == 1 { put_if(None) } else { put });
                    access(EXPIRING, KeyOperation::Expire(TTL));
                    match variant {
                        0 => {
                            let written = map.insert_with_ttl(EXPIRING, value, TTL).await?;
                            saw(EXPIRING, written.output.as_ref());
                            written.version
                        }
                        1 => {
                            let result =
                                map.insert_if_absent_with_ttl(EXPIRING, value, TTL).await?;
                            saw(
                                EXPIRING,
                                result.as_ref().err().map(|present| &present.output),
                            );
                            result
                                .map_or_else(|present| present.version, |inserted| inserted.version)
                        }
                        _ => {
                            let version = map.update_with_ttl(EXPIRING, TTL, update).await?.version;
                            saw_update(EXPIRING);
                            version
                        }
                    }
                }
                _ => unreachable!("{kind:?} is not a single write"),
            })
        };
        let version = call.end_at(write.await, |version| Some(*version))?;
        self.reach(handle, version);
        self.read_locally(handle);
        Ok(())
    }

    /// Records that the local reads of `handle` must include `version` from now on.
    pub(super) fn reach(&self, handle: &AppHandle, version: Version) {
        let is_later =
            |last: &Version| last.generation == version.generation && last.index > version.index;
        handle
            .last_version
            .set(handle.last_version.get().filter(is_later).or(Some(version)));
    }

    /// Returns whether the latest strong read has returned a key whose TTL has yet to remove it.
    pub(in crate::api) fn has_read_expiring_key(&self) -> bool {
        let last_read = self.last_read.borrow();
        last_read
            .as_ref()
            .is_some_and(|state| state.contents.contains_key(&EXPIRING))
    }

    /// Makes the next watch start at the earliest known state of the current generation, so that
    /// the oracles also see the states that no read has returned.
    pub(in crate::api) fn rewind(&self) {
        let last_read = self.last_read.take();
        let generation = last_read.map(|state| state.version.generation);
        let first = generation.and_then(|it| self.journal().map.first_state(it));
        self.last_read.replace(first);
    }

    pub(super) fn read_locally(&self, handle: &AppHandle) {
        let Some(map) = handle
            .replica()
            .filter(|map| map.status().stopped.is_none())
        else {
            return;
        };
        let Some(state) = state_of(&map.view()) else {
            return;
        };
        let version = state.version;
        if handle
            .last_version
            .get()
            .is_some_and(|last| last.generation == version.generation && last.index > version.index)
        {
            self.fail("a local read lacks a version that its handle has returned");
        }
        self.reach(handle, version);
        self.journal().observe(self.index, &state);
    }

    /// Reads the whole map linearizably.
    async fn read(&self, handle: &AppHandle) -> Result<Option<MapState>, Error> {
        let call = self.begin(Method::Read, Some(handle.index()));
        let index = call.index;
        let result = match (&handle.typed, handle.replica()) {
            (TypedHandle::MapClient(map), _) => map.range(.., usize::MAX).await.map(|read| {
                Some(MapState {
                    version: read.version?,
                    contents: read
                        .result
                        .iter()
                        .map(|(key, value)| (*key, value.row()))
                        .collect(),
                })
            }),
            (_, Some(map)) => map.strong().await.map(|view| state_of(&view)),
            (_, None) => unreachable!("the handle belongs to a map"),
        };
        let Some(state) = call.end_at(result, |state| state.as_ref().map(|it| it.version))? else {
            self.fail("a strong read has no version");
            return Ok(None);
        };
        let mut journal = self.journal();
        journal.map.saw_all(index, 0..KEYS, &state.contents);
        journal.observe(self.index, &state);
        self.reach(handle, state.version);
        self.last_read.replace(Some(state.clone()));
        Ok(Some(state))
    }

    /// Checks the narrow queries of a client against two surrounding reads of the same version.
    async fn query(&self, handle: &AppHandle, map: &MapClient<u8, MapValue>) -> Result<(), Error> {
        let Some(before) = self.read(handle).await? else {
            return Ok(());
        };
        let begin = || self.begin(Method::Read, Some(handle.index()));
        let expected = &before.contents;
        let mut contents = MapContents::new();
        apply(&mut contents, begin().end(map.contents().await)?.result);
        let is_consistent = contents == *expected
            && id_of(begin().end(map.get(&0).await)?.as_ref()) == expected.get(&0).map(|it| it.id)
            && begin().end(map.len().await)? == expected.len() as u64
            && begin().end(map.is_empty().await)? == expected.is_empty()
            && begin().end(map.count(..2).await)? == expected.range(..2).count() as u64
            && begin()
                .end(map.range_keys(1.., 2).await)?
                .result
                .iter()
                .eq(expected.keys().filter(|key| **key >= 1).take(2));
        if self
            .read(handle)
            .await?
            .is_some_and(|after| after == before)
            && !is_consistent
        {
            self.fail("a query contradicts the reads before and after it");
        }
        Ok(())
    }

    /// Resumes a watch at the previous read of this process, and follows the map for a moment.
    async fn watch(&self, handle: &AppHandle) -> Result<(), Error> {
        let earlier = self.last_read.borrow().clone();
        let Some(target) = self.read(handle).await? else {
            return Ok(());
        };
        let mut state = earlier.unwrap_or_else(|| target.clone());
        let mut watch = match (&handle.typed, handle.replica()) {
            (TypedHandle::MapClient(map), _) => map.watch(state.version),
            (_, Some(map)) => map.watch(state.version),
            (_, None) => unreachable!("the handle belongs to a map"),
        };
        loop {
            let call = self.begin(Method::Watch, Some(handle.index()));
            match call.end(watch.next_until(target.version).await)? {
                Some(item) => self.follow(&mut state, item),
                None => break,
            }
        }
        let is_behind = state.version.generation == target.version.generation
            && state.version.index <= target.version.index;
        if is_behind && state.contents != target.contents {
            self.fail("a watch ends before it has yielded the changes up to a read");
        }
        while let Some(Some(item)) = timeout(Duration::from_millis(500), watch.next()).await {
            self.follow(&mut state, item);
        }
        Ok(())
    }

    fn follow(&self, state: &mut MapState, item: WatchItem) {
        match item {
            Ok(Changed { version, changes }) => {
                if version.generation != state.version.generation
                    || version.index <= state.version.index
                {
                    self.fail("a watch yields a change twice or out of order");
                }
                for change in &changes {
                    if let MapChange::Inserted(key, value) = change {
                        self.journal().observe_insertion(Insertion {
                            key: *key,
                            id: value.id,
                            version,
                        });
                    }
                }
                self.journal().map.lasted(state, version.index);
                state.version = version;
                apply(&mut state.contents, changes);
            }
            Err(Lagged { version, contents }) => {
                state.version = version;
                state.contents.clear();
                apply(&mut state.contents, contents);
            }
        }
        self.journal().observe(self.index, state);
    }
}
