//! A map with linearizable registers, atomic batches, TTLs and resumed watches. Members and
//! clients contribute to the same history.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeBounds};
use std::sync::mpsc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::collections::{
    Changed, CollectionClient, CollectionView, Map, MapChange, Reader, Watch, WriteError, Writer,
};
use smalti_core::groups::{
    CommandError, Executed, Generation, GenerationChangeCause, Index, Version,
};
use smalti_core::{Error, Network, select};
use smalti_sim::history::ClientId;
use smalti_sim::linearizability::{
    Checker, HistoryOf, Keyed, KeyedOp, Register, RegisterOp, RegisterOutput,
};
use smalti_sim::time::SimTime;
use smalti_sim::{
    AppResult, Control, Phase, Replica, Workload, phase, reached, sleep, wait_for_phase,
};

use crate::system::SECOND;
use crate::system::attempts::{Actor, OperationKind};
use crate::system::contract::Epoch;
use crate::system::run::{Failure, SystemRun, TimerLedger, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead};
use crate::values::Payload;

const MAP: &str = "map";
const REGISTERS: u64 = 3;
/// The number of log entries whose changes can exceed 32 KiB. No write has more than 512 bytes.
const LONG_RESULT_ENTRIES: u64 = 64;

const WRITE: OperationKind = OperationKind::command("write to the map").short();
const UPDATE: OperationKind = OperationKind::command("update of the map");
const SWAP: OperationKind = OperationKind::command("compare-and-swap in the map").short();
const BATCH: OperationKind = OperationKind::command("batch of the map");
const TTL_WRITE: OperationKind = OperationKind::command("write with a TTL");
const READ: OperationKind = OperationKind::query("strong read of the map").short();
const GET: OperationKind = OperationKind::query("read of one key").short();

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
type MapRange = (Bound<MapKey>, Bound<MapKey>);
/// The result of a strong read, unless it has failed.
type MapRead = Option<(Option<Version>, PlainMap)>;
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
    /// The hosts whose cache has reached the version of such a read.
    caught_up: RefCell<BTreeSet<String>>,
}

fn plain(view: &CollectionView<Entries>) -> PlainMap {
    view.iter().map(|(key, value)| (*key, value.0)).collect()
}

fn apply(contents: &mut PlainMap, changes: Vec<MapChange<MapKey, Payload>>) {
    for change in changes {
        match change {
            MapChange::Inserted(key, value) => contents.insert(key, value.0),
            MapChange::Removed(key) => contents.remove(&key),
            MapChange::Cleared => panic!("no write clears the map"),
        };
    }
}

async fn read_member(actor: Actor<'_>, map: &Reader<Entries>) -> MapRead {
    let view = actor.perform(READ, map.strong()).await.ok()?;
    Some((view.version(), plain(&view)))
}

async fn read_client(actor: Actor<'_>, map: &CollectionClient<Entries>) -> MapRead {
    let all = actor.perform(READ, map.range(.., usize::MAX)).await.ok()?;
    let contents = all.result.iter().map(|(key, value)| (*key, value.0));
    Some((all.version, contents.collect()))
}

/// Replaces `old` with `new` by means of `update`, which starts again after each competing write.
async fn swap_by_update<A>(
    actor: Actor<'_>,
    map: &Writer<Entries, A>,
    key: MapKey,
    old: Option<Payload>,
    new: Option<Payload>,
) -> Result<Executed<Option<Payload>>, CommandError<()>> {
    let (sender, seen) = mpsc::channel();
    let update = map.update(key, move |now| {
        // The closure can outlive a caller that has timed out.
        let _ = sender.send(now.map(|payload| payload.0));
        if now == old { new } else { now }
    });
    // A retry with a known value proves no competing write.
    let is_contended = |error: &CommandError<()>| {
        matches!(error, CommandError::Contended { .. })
            && BTreeSet::from_iter(seen.try_iter()).len() > 1
    };
    actor.request(UPDATE, update, is_contended).await
}

fn client_name(host: &str) -> String {
    format!("the client on {host}")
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
            caught_up: RefCell::default(),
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

    /// Checks that a durable map has not been recovered without the operator.
    fn check_recoveries(&self, map: &Reader<Entries>) {
        for change in map.take_generation_changes() {
            if let GenerationChangeCause::LostQuorum { is_proved, .. } = change.cause {
                assert!(
                    !self.run.setup.is_durable() || (self.run.has_operator.get() && !is_proved),
                    "a durable map was recovered without the operator"
                );
            }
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
        let actor = self.run.member(replica);
        let local = async |key| map.get(&key);
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            self.check_recoveries(map);
            let written = match (writer.filter(|_| phase() < Phase::Check), self.run.roll(10)) {
                (Some(writer), 0..=3) => self.write_register(actor, client, writer, local).await,
                (Some(writer), 4) => self.write_pair(actor, writer, local).await,
                (Some(writer), 5) => self.write_session(actor, writer).await,
                _ => {
                    let read = self
                        .read(client, replica.name(), read_member(actor, map))
                        .await;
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

    /// Like `operate`, but through a gateway.
    async fn operate_as_client(
        &self,
        actor: Actor<'_>,
        name: &str,
        map: &CollectionClient<Entries>,
    ) -> Failure {
        let client = ClientId(self.run.unique() as u32);
        let mut seen = None;
        let remote = async |key| actor.perform(GET, map.get(&key)).await.ok()?;
        let mut gateway = map.peer();
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            let version = match (phase() < Phase::Check, self.run.roll(10)) {
                (true, 0..=3) => self.write_register(actor, client, map, remote).await,
                (true, 4) => self.write_pair(actor, map, remote).await,
                (true, 5) => self.write_session(actor, map).await,
                _ => self.read(client, name, read_client(actor, map)).await,
            };
            assert!(
                !regresses(seen, version),
                "the operations of a client go backwards"
            );
            seen = version.or(seen);
            if version.is_some() && std::mem::replace(&mut gateway, map.peer()) != gateway {
                reached("a client changed its gateway");
            }
        }
    }

    async fn write_register<A>(
        &self,
        actor: Actor<'_>,
        client: ClientId,
        map: &Writer<Entries, A>,
        get: impl AsyncFn(MapKey) -> Option<Payload>,
    ) -> Option<Version> {
        let run = &self.run;
        let epoch = self.run.epoch();
        let key = MapKey::Register(epoch, run.roll(REGISTERS));
        let expected = get(key).await.map(|payload| payload.0);
        let value = run.unique();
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
            RegisterOp::Write(None) => {
                let write = actor.perform(WRITE, map.remove(key)).await;
                write.map(|write| done(write.version)).map_err(Error::from)
            }
            RegisterOp::Write(_) => {
                let write = actor.perform(WRITE, map.insert(key, Payload(value))).await;
                write.map(|write| done(write.version)).map_err(Error::from)
            }
            _ if run.roll(2) == 0 => {
                let old = expected.map(Payload);
                let new = Some(Payload(value));
                let update = swap_by_update(actor, map, key, old, new).await;
                let swapped =
                    update.map(|it| (it.version, RegisterOutput::Swapped(it.output == new)));
                swapped.map_err(Error::from)
            }
            _ => {
                let swap = map.compare_exchange(key, expected.map(Payload), Some(Payload(value)));
                let swap = actor.perform(SWAP, swap).await;
                swap.map_err(Error::from).map(|result| match result {
                    Ok(write) => (write.version, RegisterOutput::Swapped(true)),
                    Err(write) => (write.version, RegisterOutput::Swapped(false)),
                })
            }
        };
        let mut history = self.history.borrow_mut();
        match result {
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

    async fn write_pair<A>(
        &self,
        actor: Actor<'_>,
        map: &Writer<Entries, A>,
        get: impl AsyncFn(MapKey) -> Option<Payload>,
    ) -> Option<Version> {
        let value = Payload(self.run.unique());
        let mut batch = map.batch();
        batch.insert(MapKey::Pair(false), value);
        batch.require(MapKey::Pair(true), get(MapKey::Pair(true)).await);
        batch.insert(MapKey::Pair(true), value);
        let is_refusal = |error: &_| matches!(error, WriteError::ConditionFailed { .. });
        let committed = actor.request(BATCH, map.commit(batch), is_refusal).await;
        Some(committed.ok()?.version)
    }

    async fn write_session<A>(
        &self,
        actor: Actor<'_>,
        map: &Writer<Entries, A>,
    ) -> Option<Version> {
        let run = &self.run;
        let epoch = self.run.epoch();
        let id = run.unique();
        let ttl = run.timer_delay();
        // A clock runs at most 1 % fast, and the time of the run lags by at most one step.
        let expiry = run.now() + (ttl * 98 / 100).saturating_sub(SECOND / 50);
        let write = map.insert_with_ttl(MapKey::Session(id), Payload(id), ttl);
        let version = actor.perform(TTL_WRITE, write).await.ok()?.version;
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
        name: &str,
        strong: impl Future<Output = MapRead>,
    ) -> Option<Version> {
        let run = &self.run;
        let is_final = phase() == Phase::Check;
        let read = StrongRead::begin(run);
        let began = run.elapsed();
        let (version, contents) = strong.await?;
        let sessions = contents.keys().filter_map(|key| match key {
            MapKey::Session(id) => Some(*id),
            _ => None,
        });
        self.ttls.check(run, began, sessions);
        self.record_contents(version, &contents);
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
        let generation = version.map(|version| version.generation);
        for (key, (confirmation, expiry)) in &*self.sessions.borrow() {
            let is_required = now < *expiry && confirmation.is_binding(run, read.began, generation);
            assert!(
                !is_required || contents.contains_key(key),
                "a strong read lacks {key:?}, whose TTL has not passed"
            );
        }
        if is_final {
            self.finals.borrow_mut().insert(name.to_owned(), contents);
        }
        version
    }

    /// Rebuilds the contents from changes. The watch often resumes from its stored version, also
    /// after a restart of the process.
    async fn watch(
        &self,
        actor: Actor<'_>,
        name: &str,
        start: impl Fn(Option<Version>) -> Watch<MapChange<MapKey, Payload>>,
    ) -> Failure {
        loop {
            let mut watch = start(self.watched_version(name));
            for _ in 0..=self.run.roll(16) {
                match watch.next().await.ok_or("the watch has ended")? {
                    Ok(changed) => {
                        self.record_backlog(actor, changed.version);
                        self.record_change(name, changed);
                    }
                    Err(lagged) => {
                        let mut contents = PlainMap::new();
                        apply(&mut contents, lagged.contents);
                        self.record_lag(name, Some(lagged.version), contents);
                    }
                }
            }
            drop(watch);
            self.run.pause().await;
        }
    }

    /// Brings the cache of a range up to the versions of strong reads, and compares it with them.
    async fn catch_up(
        &self,
        actor: Actor<'_>,
        name: &str,
        start: impl Fn(MapRange) -> Watch<MapChange<MapKey, Payload>>,
        read: impl AsyncFn() -> MapRead,
    ) -> Failure {
        let run = &self.run;
        loop {
            let keys = match run.roll(2) {
                0 => (Bound::Unbounded, Bound::Unbounded),
                _ => (
                    Bound::Included(MapKey::Pair(false)),
                    Bound::Included(MapKey::Pair(true)),
                ),
            };
            let mut watch = start(keys);
            let mut cache = PlainMap::new();
            let mut replaced_at = None;
            for _ in 0..=run.roll(16) {
                sleep(run.duration(Duration::ZERO, 4 * SECOND)).await;
                let is_final = phase() == Phase::Check;
                let Some((Some(target), mut expected)) = read().await else {
                    continue;
                };
                let exceeds =
                    |it: Version| it.generation != target.generation || it.index > target.index;
                while let Some(next) = watch.next_until(target).await? {
                    match next {
                        Ok(changed) => {
                            assert!(!exceeds(changed.version), "a watch passes its target");
                            self.record_backlog(actor, changed.version);
                            apply(&mut cache, changed.changes);
                        }
                        Err(lagged) => {
                            replaced_at = Some(lagged.version);
                            cache.clear();
                            apply(&mut cache, lagged.contents);
                        }
                    }
                }
                expected.retain(|key, _| keys.contains(key));
                assert!(
                    replaced_at.is_some_and(exceeds) || cache == expected,
                    "a watch has {cache:?} instead of {expected:?} at {target:?}"
                );
                self.caught_up
                    .borrow_mut()
                    .extend(is_final.then(|| name.to_owned()));
            }
        }
    }

    fn watched_version(&self, name: &str) -> Option<Version> {
        self.watches.borrow().get(name)?.0
    }

    fn record_change(&self, name: &str, changed: Changed<MapChange<MapKey, Payload>>) {
        let mut watches = self.watches.borrow_mut();
        let (version, contents) = watches.entry(name.to_owned()).or_default();
        let next = changed.version;
        let follows =
            version.is_none_or(|old| old.generation == next.generation && old.index < next.index);
        assert!(follows, "a watch yields {next:?} after {version:?}");
        *version = Some(next);
        apply(contents, changed.changes);
        self.record_contents(*version, contents);
    }

    /// Records a long result if a watch has yielded a `version` that is far behind the group.
    fn record_backlog(&self, actor: Actor<'_>, version: Version) {
        let Version { generation, index } = version;
        let far = Index(index.0 + LONG_RESULT_ENTRIES);
        let later = (generation, far)..=(generation, Index(u64::MAX));
        if self.versions.borrow().range(later).next().is_some() {
            actor.record_long_result(&[READ, GET]);
        }
    }

    fn record_lag(&self, name: &str, version: Option<Version>, contents: PlainMap) {
        reached("a watch lagged");
        assert!(
            !regresses(self.watched_version(name), version),
            "a watch regresses"
        );
        self.record_contents(version, &contents);
        self.watches
            .borrow_mut()
            .insert(name.to_owned(), (version, contents));
    }

    async fn member(&self, network: &Network, replica: &Replica) -> Failure {
        let config = self.run.setup.collection_config();
        let builder = Entries::builder(network, MAP).with_config(config);
        let (map, writer) = if is_server(replica) {
            let writer = opening(replica, builder.online_writer()).await?;
            (writer.reader(), Some(writer))
        } else {
            (opening(replica, builder.online_reader()).await?, None)
        };
        let watch_range = |keys| map.watch_range(keys, None);
        let actor = self.run.member(replica);
        let read = async || read_member(actor, &map).await;
        select! {
            failure = self.operate(replica, &map, writer.as_ref()) => failure,
            failure = self.watch(actor, replica.name(), |since| map.watch(since)) => failure,
            failure = self.catch_up(actor, replica.name(), watch_range, read) => failure,
        }
    }

    async fn client(&self, network: &Network, replica: &Replica) -> Failure {
        let config = || self.run.setup.collection_config();
        let connect = async || {
            Entries::builder(network, MAP)
                .with_config(config())
                .client()
                .await
        };
        let actor = self.run.client(replica);
        let map = actor.connect(connect).await?;
        let name = client_name(replica.name());
        let watch_range = |keys| map.watch_range(keys, None);
        let read = async || read_client(actor, &map).await;
        select! {
            failure = self.operate_as_client(actor, &name, &map) => failure,
            failure = self.watch(actor, &name, |since| map.watch(since)) => failure,
            failure = self.catch_up(actor, &name, watch_range, read) => failure,
        }
    }
}

impl Workload for MapWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        serve(&replica, async {
            select! {
                failure = self.member(&network, &replica) => failure,
                failure = self.client(&network, &replica) => failure,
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
        let mut hosts = self.run.replicas(control);
        if self.run.setup.has_clients {
            hosts.extend(
                self.run
                    .replicas(control)
                    .iter()
                    .map(|host| client_name(host)),
            );
        }
        let has_converged = || {
            let finals = self.finals.borrow();
            let watches = self.watches.borrow();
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
        let have_caught_up = || hosts.iter().all(|it| self.caught_up.borrow().contains(it));
        let goal = "all watches reach the version of a read";
        self.run
            .eventually(control, goal, have_caught_up, || self.caught_up.take())
            .await?;
        let checker = Checker::new(Keyed::new(Register::new(None)));
        checker.check(&self.history.borrow()).assert_linearizable();
        Ok(())
    }
}
