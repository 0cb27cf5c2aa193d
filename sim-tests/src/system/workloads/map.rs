//! A map with linearizable registers, atomic batches, TTLs and resumed watches.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::collections::{CollectionView, Map, MapChange, Reader, Writer};
use smalti_core::groups::{Generation, Index, Version};
use smalti_core::{Network, select};
use smalti_sim::history::ClientId;
use smalti_sim::linearizability::{
    Checker, HistoryOf, Keyed, KeyedOp, Register, RegisterOp, RegisterOutput,
};
use smalti_sim::time::SimTime;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, phase, reached, wait_for_phase};

use crate::system::SECOND;
use crate::system::contract::Epoch;
use crate::system::run::{Failure, SystemRun, TimerLedger, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead};
use crate::values::Payload;

const MAP: &str = "map";
const REGISTERS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum MapKey {
    /// Each epoch has its own registers, because a permitted loss can reset them to any value.
    Register(Option<Epoch>, u64),
    /// Two keys that are always written in one batch.
    Pair(bool),
    /// A key with a TTL.
    Session(u64),
}

type Entries = Map<MapKey, Payload>;
type PlainMap = BTreeMap<MapKey, u64>;
type Registers = Keyed<MapKey, Register<Option<u64>>>;

pub(super) struct MapWorkload {
    run: SystemRun,
    history: RefCell<HistoryOf<Registers>>,
    /// The contents at each version that a read or a watch has observed.
    versions: RefCell<BTreeMap<(Generation, Index), PlainMap>>,
    /// The acknowledged keys with a TTL, and the earliest time at which each may expire.
    sessions: RefCell<BTreeMap<MapKey, (Confirmation, SimTime)>>,
    ttls: TimerLedger,
    /// The version and the contents that the watch of each host has stored outside the cluster.
    watches: RefCell<BTreeMap<String, (Option<Version>, PlainMap)>>,
    /// The result of the latest strong read of each host, after the writes have stopped.
    finals: RefCell<BTreeMap<String, PlainMap>>,
}

fn plain(view: &CollectionView<Entries>) -> PlainMap {
    view.iter().map(|(key, value)| (*key, value.0)).collect()
}

/// Returns whether `later` precedes `earlier` in the same generation.
fn regresses(earlier: Option<Version>, later: Option<Version>) -> bool {
    let pair = earlier.zip(later);
    pair.is_some_and(|(old, new)| old.generation == new.generation && new.index < old.index)
}

impl MapWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            history: RefCell::default(),
            versions: RefCell::default(),
            sessions: RefCell::default(),
            ttls: TimerLedger::default(),
            watches: RefCell::default(),
            finals: RefCell::default(),
        }
    }

    /// Checks that no batch is torn, and that all hosts see the same contents at one version.
    fn record_contents(&self, version: Option<Version>, contents: &PlainMap) {
        let pair = [false, true].map(|side| contents.get(&MapKey::Pair(side)));
        assert_eq!(pair[0], pair[1], "a batch was applied in part");
        if let Some(Version { generation, index }) = version {
            let mut versions = self.versions.borrow_mut();
            let first = versions.entry((generation, index));
            let first = first.or_insert_with(|| contents.clone());
            assert_eq!(first, contents, "the contents at index {index} differ");
        }
    }

    async fn operate(
        &self,
        replica: &Replica,
        map: &Reader<Entries>,
        writer: Option<&Writer<Entries>>,
    ) -> Failure {
        let client = ClientId(self.run.unique() as u32);
        let mut seen = None;
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            let written = match (writer.filter(|_| phase() < Phase::Check), self.run.roll(10)) {
                (Some(writer), 0..=3) => self.write_register(client, writer).await,
                (Some(writer), 4) => self.write_pair(writer).await,
                (Some(writer), 5) => self.write_session(writer).await,
                _ => {
                    let read = self.read(client, replica, map).await;
                    assert!(!regresses(seen, read), "a strong read is stale");
                    continue;
                }
            };
            if written.is_some() {
                self.run.record_progress(MAP, replica);
            }
            let view = map.view();
            assert!(
                !regresses(written, view.version()),
                "a local read lacks a write"
            );
            assert!(
                !regresses(seen, view.version()),
                "a local read is not monotonic"
            );
            seen = view.version();
            self.record_contents(seen, &plain(&view));
        }
    }

    async fn write_register(&self, client: ClientId, map: &Writer<Entries>) -> Option<Version> {
        let (run, epoch) = (&self.run, self.run.epoch());
        let key = MapKey::Register(epoch, run.roll(REGISTERS));
        let value = run.unique();
        let expected = map.get(&key).map(|payload| payload.0);
        let op = match run.roll(8) {
            0 => RegisterOp::Write(None),
            1..=3 => RegisterOp::Write(Some(value)),
            _ => RegisterOp::CompareAndSwap(expected, Some(value)),
        };
        let recorded = KeyedOp {
            key,
            op: op.clone(),
        };
        let id = self.history.borrow_mut().call(client, recorded, run.now());
        let done = |version| (version, RegisterOutput::Done);
        let result = match op {
            RegisterOp::Write(None) => map.remove(key).await.map(|write| done(write.version)),
            RegisterOp::Write(_) => {
                let write = map.insert(key, Payload(value)).await;
                write.map(|write| done(write.version))
            }
            _ => {
                let swap = map.compare_exchange(key, expected.map(Payload), Some(Payload(value)));
                swap.await.map(|result| match result {
                    Ok(write) => (write.version, RegisterOutput::Swapped(true)),
                    Err(write) => (write.version, RegisterOutput::Swapped(false)),
                })
            }
        };
        let mut history = self.history.borrow_mut();
        match result.map_err(smalti_core::Error::from) {
            Ok((version, output)) => {
                match epoch {
                    None => history.failed(id),
                    Some(_) if run.is_protected(epoch) => history.returned(id, output, run.now()),
                    Some(_) => history.unknown(id),
                }
                return Some(version);
            }
            Err(error) if error.may_have_applied() && epoch.is_some() => history.unknown(id),
            Err(_) => history.failed(id),
        }
        None
    }

    async fn write_pair(&self, map: &Writer<Entries>) -> Option<Version> {
        let value = Payload(self.run.unique());
        let mut batch = map.batch();
        batch.insert(MapKey::Pair(false), value);
        batch.require(MapKey::Pair(true), map.get(&MapKey::Pair(true)));
        batch.insert(MapKey::Pair(true), value);
        Some(map.commit(batch).await.ok()?.version)
    }

    async fn write_session(&self, map: &Writer<Entries>) -> Option<Version> {
        let (run, epoch) = (&self.run, self.run.epoch());
        let id = run.unique();
        let ttl = run.timer_delay();
        // A clock runs at most 1 % fast, and the time of the run lags by at most one step.
        let expiry = run.now() + (ttl * 98 / 100).saturating_sub(SECOND / 50);
        let write = map.insert_with_ttl(MapKey::Session(id), Payload(id), ttl);
        let version = write.await.ok()?.version;
        let confirmation = Confirmation::new(run, epoch, Some(version.generation));
        self.sessions
            .borrow_mut()
            .insert(MapKey::Session(id), (confirmation, expiry));
        self.ttls.record(run, epoch, id, ttl);
        Some(version)
    }

    /// Reads all registers and sessions linearizably.
    async fn read(
        &self,
        client: ClientId,
        replica: &Replica,
        map: &Reader<Entries>,
    ) -> Option<Version> {
        let (run, is_final) = (&self.run, phase() == Phase::Check);
        let read = StrongRead::begin(run);
        let began = run.elapsed();
        let view = map.strong().await.ok()?;
        let contents = plain(&view);
        let sessions = contents.keys().filter_map(|key| match key {
            MapKey::Session(id) => Some(*id),
            _ => None,
        });
        self.ttls.check(run, began, sessions);
        self.record_contents(view.version(), &contents);
        let now = run.now();
        if run.is_protected(read.epoch) {
            let mut history = self.history.borrow_mut();
            for key in (0..REGISTERS).map(|number| MapKey::Register(read.epoch, number)) {
                let op = KeyedOp {
                    key,
                    op: RegisterOp::Read,
                };
                let id = history.call(client, op, read.began);
                history.returned(id, RegisterOutput::Value(contents.get(&key).copied()), now);
            }
        }
        let generation = view.version().map(|version| version.generation);
        for (key, (confirmation, expiry)) in &*self.sessions.borrow() {
            let is_required = now < *expiry && confirmation.is_binding(run, read.began, generation);
            assert!(
                !is_required || contents.contains_key(key),
                "a strong read lacks {key:?}, whose TTL has not passed"
            );
        }
        if is_final {
            self.finals
                .borrow_mut()
                .insert(replica.name().to_owned(), contents);
        }
        view.version()
    }

    /// Rebuilds the contents from changes. The watch often resumes from its stored version, also
    /// after a restart of the process.
    async fn watch(&self, replica: &Replica, map: &Reader<Entries>) -> Failure {
        let host = replica.name();
        loop {
            let stored = self.watches.borrow().get(host).cloned();
            let (mut version, mut contents) = stored.unwrap_or_default();
            let mut changes = map.changes(version);
            for _ in 0..=self.run.roll(8) {
                match changes.next().await.ok_or("the watch has ended")? {
                    Ok(changed) => {
                        let follows = version.is_none_or(|old| {
                            old.generation == changed.version.generation
                                && old.index < changed.version.index
                        });
                        assert!(
                            follows,
                            "a watch yields {:?} after {version:?}",
                            changed.version
                        );
                        version = Some(changed.version);
                        for change in changed.changes {
                            match change {
                                MapChange::Inserted(key, value) => contents.insert(key, value.0),
                                MapChange::Removed(key) => contents.remove(&key),
                                other => panic!("no write causes {other:?}"),
                            };
                        }
                    }
                    Err(lagged) => {
                        reached("a watch lagged");
                        assert!(
                            !regresses(version, lagged.view.version()),
                            "a watch regresses"
                        );
                        version = lagged.view.version();
                        contents = plain(&lagged.view);
                    }
                }
                self.record_contents(version, &contents);
                let stored = (version, contents.clone());
                self.watches.borrow_mut().insert(host.to_owned(), stored);
            }
            drop(changes);
            self.run.pause().await;
        }
    }
}

impl Workload for MapWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        serve(&replica, async {
            let config = self.run.setup.collection_config();
            let builder = Entries::builder(&network, MAP).with_config(config);
            let (map, writer) = if is_server(&replica) {
                let writer = opening(&replica, builder.online_writer()).await?;
                (writer.reader(), Some(writer))
            } else {
                (opening(&replica, builder.online_reader()).await?, None)
            };
            select! {
                failure = self.operate(&replica, &map, writer.as_ref()) => failure,
                failure = self.watch(&replica, &map) => failure,
            }
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(MAP);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, MAP).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let hosts = self.run.replicas(control);
        let has_converged = || {
            let (finals, watches) = (self.finals.borrow(), self.watches.borrow());
            let Some(first) = finals.get(&hosts[0]) else {
                return false;
            };
            let is_equal = |host| {
                let watched = watches.get(host).map(|(_, contents)| contents);
                finals.get(host) == Some(first) && watched == Some(first)
            };
            let is_session = |key: &MapKey| matches!(key, MapKey::Session(_));
            hosts.iter().all(is_equal) && !first.keys().any(is_session)
        };
        let goal = "all keys expire, and all reads and watches agree";
        let state = || (self.finals.take(), self.watches.take());
        self.run
            .eventually(control, goal, has_converged, state)
            .await?;
        let checker = Checker::new(Keyed::new(Register::new(None)));
        checker.check(&self.history.borrow()).assert_linearizable();
        Ok(())
    }
}
