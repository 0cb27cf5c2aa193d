//! Tests of the store, using a mock storage that records calls and injects failures.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use smalti_base::id::{Incarnation, NetworkId, SecretKey};
use smalti_base::time::{Instant, WallTime};
use smalti_consensus::ids::{Position, Runs, Term};
use smalti_consensus::storage::{HardState, StagedChunk};

use super::*;
use crate::runtime::{
    BindError, BlockingWork, BoxFuture, Endpoint, EndpointConfig, Entropy, OpenStore, Spawner,
    Stores, TimeSource, Transport,
};

/// A runtime without a network or any delays, whose tasks run only when the test polls them.
#[derive(Default)]
struct ManualRuntime(Mutex<Vec<BoxFuture<'static, ()>>>);

impl ManualRuntime {
    /// Polls each task once.
    fn poll_tasks(&self) {
        let mut tasks = std::mem::take(&mut *self.0.lock().unwrap());
        let mut context = Context::from_waker(Waker::noop());
        tasks.retain_mut(|task| task.as_mut().poll(&mut context).is_pending());
        self.0.lock().unwrap().extend(tasks);
    }
}

impl Spawner for ManualRuntime {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        self.0.lock().unwrap().push(task);
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        let task = async move {
            // As in production, a panic ends only this job.
            let _ = catch_unwind(AssertUnwindSafe(|| work()()));
        };
        self.spawn(name, Box::pin(task));
    }
}

impl TimeSource for ManualRuntime {
    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn wall(&self) -> WallTime {
        WallTime::default()
    }

    fn sleep_until(&self, _deadline: Instant, _reason: &'static str) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }
}

impl Entropy for ManualRuntime {
    fn seed(&self, _label: &str) -> [u8; 32] {
        [0; 32]
    }
}

impl Transport for ManualRuntime {
    fn bind(&self, _config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        let refusal = BindError::Configuration("there is no network".into());
        Box::pin(std::future::ready(Err(refusal)))
    }
}

impl Stores for ManualRuntime {
    fn open_store(
        &self,
        _directory: PathBuf,
        _network: NetworkId,
        _configured_key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        Box::pin(std::future::ready(Err(StorageError::Closed)))
    }
}

/// A storage that records its calls, and fails once or panics at the configured call.
struct MockStorage {
    log: Arc<Mutex<Vec<String>>>,
    fails_at: Option<&'static str>,
    panics_at: Option<&'static str>,
}

impl MockStorage {
    fn record(&mut self, call: String) -> Result<(), StorageError> {
        let is = |at: Option<&str>| at == Some(call.as_str());
        let fails = is(self.fails_at);
        let panics = is(self.panics_at);
        self.log.lock().unwrap().push(call);
        assert!(!panics, "as scripted");
        match self.fails_at.take_if(|_| fails) {
            Some(_) => Err(broken()),
            None => Ok(()),
        }
    }
}

impl Drop for MockStorage {
    fn drop(&mut self) {
        self.log.lock().unwrap().push("closed".to_owned());
    }
}

impl StorageEngine for MockStorage {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.record(format!("load {}", name(group)))?;
        Ok((*group == GroupId::from("a")).then(found))
    }

    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        self.record(format!("read {number} at {position} of {}", name(group)))?;
        Ok(None)
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        let boot = write.hard_state.map_or(0, |it| it.boot);
        self.record(format!("write {boot} of {}", name(group)))
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.record("sync".to_owned())
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.record(format!("forget {}", name(group)))
    }
}

fn name(group: &GroupId) -> &'static str {
    ["a", "b", "c"]
        .into_iter()
        .find(|name| GroupId::from(*name) == *group)
        .unwrap()
}

/// Returns the stored state of group `a`.
fn found() -> Recovered {
    Recovered {
        damage: None,
        last_written: smalti_consensus::ids::Index::ZERO,
        hard_state: hard_state(1),
        snapshot: None,
        entries: Vec::new(),
    }
}

fn hard_state(boot: u64) -> HardState {
    HardState {
        deletions: smalti_consensus::entries::Deletions::NONE,
        is_suspended: false,
        incarnation: Incarnation::from_bytes([7; 16]),
        boot,
        runs: Runs::NONE,
        generation: None,
        term: Term(0),
        vote: None,
        seals: [None; 4],
    }
}

fn broken() -> StorageError {
    StorageError::Disk {
        operation: "testing",
        cause: "as scripted".to_owned(),
    }
}

/// Returns a write that is identified by `boot`.
fn write(boot: u64) -> Box<Write> {
    Box::new(Write {
        hard_state: Some(hard_state(boot)),
        ..Write::default()
    })
}

/// The store under test, and the log of its calls and callbacks.
struct Fixture {
    runtime: Arc<ManualRuntime>,
    tasks: Tasks,
    store: Store,
    log: Arc<Mutex<Vec<String>>>,
}

impl Fixture {
    fn new() -> Self {
        Self::with(None, None)
    }

    fn with(fails_at: Option<&'static str>, panics_at: Option<&'static str>) -> Self {
        let runtime = Arc::new(ManualRuntime::default());
        let log = Arc::default();
        let tasks = Tasks::new(runtime.clone());
        let storage = MockStorage {
            log: Arc::clone(&log),
            fails_at,
            panics_at,
        };
        let store = Store::new(&tasks, Box::new(storage));
        Self {
            runtime,
            tasks,
            store,
            log,
        }
    }

    /// Runs `future` to completion. It may need two rounds, because one round may already be in
    /// flight.
    fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let mut context = Context::from_waker(Waker::noop());
        for _ in 0..3 {
            if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
                return output;
            }
            self.runtime.poll_tasks();
        }
        panic!("two rounds were not enough");
    }

    fn open(&self, group: &'static str) -> Result<(GroupStore, Option<Recovered>), StorageError> {
        let log = Arc::clone(&self.log);
        let done: DurabilityCallback = Box::new(move |result| {
            log.lock().unwrap().push(match result {
                Ok(id) => format!("{group}: {} durable", id.0),
                Err(StorageError::Closed) => format!("{group}: closed"),
                Err(error) => format!("{group}: {error}"),
            });
        });
        self.wait(self.store.open(GroupId::from(group), done))
    }

    /// Opens a group and discards its stored state.
    fn opened(&self, group: &'static str) -> GroupStore {
        self.open(group).unwrap().0
    }

    /// Returns the log entries since the previous call.
    fn log(&self) -> Vec<String> {
        std::mem::take(&mut *self.log.lock().unwrap())
    }

    /// Runs one round and returns its log entries.
    fn round(&self) -> Vec<String> {
        self.runtime.poll_tasks();
        self.log()
    }
}

#[test]
fn one_sync_covers_all_groups_and_acknowledges_their_last_writes() {
    let fixture = Fixture::new();
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    let _c = fixture.opened("c");
    assert_eq!(fixture.log(), ["load a", "load b", "load c"]);
    a.write(WriteId(1), write(11));
    // The store was idle, so the first write started a round on its own.
    b.write(WriteId(1), write(21));
    a.write(WriteId(2), write(12));
    a.write(WriteId(3), write(13));
    assert_eq!(fixture.round(), ["write 11 of a", "sync", "a: 1 durable"]);
    let expected = [
        "write 21 of b",
        "write 12 of a",
        "write 13 of a",
        "sync",
        "a: 3 durable",
        "b: 1 durable",
    ];
    assert_eq!(fixture.round(), expected);
    assert_eq!(
        fixture.round(),
        [""; 0],
        "an empty queue must not cause a sync"
    );
    b.write(WriteId(2), write(22));
    assert_eq!(fixture.round(), ["write 22 of b", "sync", "b: 2 durable"]);
}

#[test]
fn a_queued_snapshot_does_not_delay_other_groups() {
    let fixture = Fixture::new();
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    fixture.log();
    for number in 1..=4 {
        let mut write = write(number);
        write.staged = Some(StagedChunk {
            position: Position::ZERO,
            number: number as u32,
            bytes: Bytes::from(vec![0; 1 << 20]).into(),
        });
        a.write(WriteId(number), write);
    }
    b.write(WriteId(1), write(21));
    assert_eq!(fixture.round()[0], "write 1 of a");
    assert_eq!(
        fixture.round()[..3],
        ["write 2 of a", "write 21 of b", "sync"]
    );
    assert_eq!(fixture.round()[..2], ["write 3 of a", "sync"]);
    assert_eq!(fixture.round()[..2], ["write 4 of a", "sync"]);
}

#[test]
fn group_loads_its_state_and_cannot_be_opened_twice() {
    let fixture = Fixture::new();
    let (a, a_found) = fixture.open("a").unwrap();
    assert_eq!(a_found, Some(found()));
    let (_b, b_found) = fixture.open("b").unwrap();
    assert_eq!(b_found, None);
    let refused = fixture.open("a").map(drop);
    assert!(matches!(refused, Err(StorageError::Inconsistent { .. })));
    a.write(WriteId(1), write(1));
    fixture.round();
    drop(a);
    assert!(
        fixture.open("a").is_ok(),
        "dropping a group must not close the store"
    );
}

#[test]
fn writes_of_a_dropped_handle_precede_later_requests() {
    let fixture = Fixture::new();
    let a = fixture.opened("a");
    a.write(WriteId(1), write(11));
    drop(a);
    fixture.log();
    let again = fixture.opened("a");
    let expected = ["write 11 of a", "sync", "a: 1 durable", "load a"];
    assert_eq!(fixture.log(), expected);
    again.write(WriteId(1), write(12));
    assert_eq!(fixture.round(), ["write 12 of a", "sync", "a: 1 durable"]);
}

#[test]
fn deletion_is_durable_and_follows_earlier_writes() {
    let fixture = Fixture::new();
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    a.write(WriteId(1), write(11));
    b.write(WriteId(1), write(21));
    fixture.log();
    assert_eq!(fixture.wait(a.forget()), Ok(()));
    let expected = [
        "write 11 of a",
        "sync",
        "a: 1 durable",
        "write 21 of b",
        "forget a",
        "sync",
        "b: 1 durable",
    ];
    assert_eq!(fixture.log(), expected);
}

#[test]
fn a_failed_sync_is_repeated_before_its_writes_are_acknowledged() {
    let fixture = Fixture::with(Some("sync"), None);
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    fixture.log();
    a.write(WriteId(1), write(11));
    b.write(WriteId(1), write(21));
    assert_eq!(fixture.round(), ["write 11 of a", "sync"]);
    assert_eq!(fixture.round(), [""; 0], "the round waits for its retry");
    assert_eq!(fixture.round(), ["sync", "a: 1 durable"]);
    assert_eq!(fixture.round(), ["write 21 of b", "sync", "b: 1 durable"]);
}

#[test]
fn a_failure_during_a_shutdown_is_reported_to_every_group() {
    let fixture = Fixture::with(Some("sync"), None);
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    fixture.log();
    fixture.store.stop_retrying();
    a.write(WriteId(1), write(11));
    let log = fixture.round();
    assert_eq!(log[..2], ["write 11 of a", "sync"]);
    assert_eq!(log[2..], ["a", "b"].map(|it| format!("{it}: {}", broken())));

    a.write(WriteId(2), write(12));
    assert_eq!(fixture.open("c").map(drop), Err(StorageError::Closed));
    assert_eq!(fixture.wait(b.forget()), Err(StorageError::Closed));
    fixture.wait(fixture.store.close());
    assert_eq!(fixture.log(), ["closed"]);
}

#[test]
fn a_rejected_write_discards_only_the_later_writes_of_its_group() {
    let fixture = Fixture::with(Some("write 12 of a"), None);
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    for number in 1..=3 {
        a.write(WriteId(number), write(10 + number));
    }
    b.write(WriteId(1), write(21));
    fixture.round();
    let error = format!("a: {}", broken());
    let expected = [
        "write 12 of a",
        "write 21 of b",
        "sync",
        &error,
        "b: 1 durable",
    ];
    assert_eq!(fixture.round(), expected);
    a.write(WriteId(4), write(14));
    assert_eq!(fixture.round(), [""; 0]);
}

#[test]
fn a_failed_load_affects_only_its_group() {
    let fixture = Fixture::with(Some("load b"), None);
    let a = fixture.opened("a");
    assert_eq!(fixture.open("b").map(drop), Err(broken()));
    fixture.log();
    a.write(WriteId(1), write(11));
    assert_eq!(fixture.round(), ["write 11 of a", "sync", "a: 1 durable"]);
    assert!(fixture.open("b").is_ok());
}

#[test]
fn storage_panic_fails_the_store() {
    let fixture = Fixture::with(None, Some("sync"));
    let a = fixture.opened("a");
    fixture.log();
    a.write(WriteId(1), write(11));
    let log = fixture.round();
    assert_eq!(log[..3], ["write 11 of a", "sync", "closed"]);
    assert!(log[3].starts_with("a: failed to access"), "{}", log[3]);
    a.write(WriteId(2), write(12));
    assert_eq!(fixture.round(), [""; 0]);
    assert_eq!(fixture.open("b").map(drop), Err(StorageError::Closed));
    fixture.wait(fixture.store.close());
}

#[test]
fn close_makes_queued_writes_durable() {
    let fixture = Fixture::new();
    let a = fixture.opened("a");
    let b = fixture.opened("b");
    fixture.log();
    a.write(WriteId(1), write(11));
    let closing = fixture.store.close();
    fixture.wait(closing);
    let expected = [
        "write 11 of a",
        "sync",
        "a: 1 durable",
        "a: closed",
        "b: closed",
        "closed",
    ];
    assert_eq!(fixture.log(), expected);
    fixture.wait(fixture.tasks.ended());
    a.write(WriteId(2), write(12));
    assert_eq!(fixture.open("c").map(drop), Err(StorageError::Closed));
    assert_eq!(fixture.wait(b.forget()), Err(StorageError::Closed));
    fixture.wait(fixture.store.close());
    assert_eq!(fixture.round(), [""; 0]);
}

#[test]
fn dropping_all_handles_closes_the_store_after_queued_writes() {
    let Fixture {
        runtime,
        tasks,
        store,
        log,
    } = Fixture::new();
    let fixture = Fixture {
        store: store.clone(),
        runtime,
        tasks,
        log,
    };
    let a = fixture.opened("a");
    a.write(WriteId(1), write(11));
    fixture.tasks.cancel();
    drop((a, store));
    let Fixture {
        runtime,
        tasks,
        store,
        log,
    } = fixture;
    drop(store);
    // One turn executes the write, and the next closes the store.
    runtime.poll_tasks();
    runtime.poll_tasks();
    let log = log.lock().unwrap().clone();
    let expected = ["load a", "write 11 of a", "sync", "a: 1 durable", "closed"];
    assert_eq!(log, expected);
    assert!(futures_util::FutureExt::now_or_never(tasks.ended()).is_some());
}

#[test]
fn cancelled_open_releases_the_group() {
    let fixture = Fixture::new();
    let done: DurabilityCallback = Box::new(|_| ());
    let mut opening = Box::pin(fixture.store.open(GroupId::from("a"), done));
    let mut context = Context::from_waker(Waker::noop());
    assert!(opening.as_mut().poll(&mut context).is_pending());
    drop(opening);
    assert!(fixture.open("a").is_ok());
}

#[test]
fn panicking_waker_does_not_stop_the_store() {
    struct Panics;

    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            panic!("as scripted");
        }
    }

    let fixture = Fixture::new();
    let b = fixture.opened("b");
    let mut opening = Box::pin(fixture.store.open(GroupId::from("a"), Box::new(|_| ())));
    let waker = Waker::from(Arc::new(Panics));
    let polled = opening.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());
    fixture.round();
    b.write(WriteId(1), write(21));
    assert_eq!(fixture.round(), ["write 21 of b", "sync", "b: 1 durable"]);
}

#[test]
fn concurrent_close_calls_both_wait() {
    let fixture = Fixture::new();
    let mut closings = [fixture.store.close(), fixture.store.close()].map(Box::pin);
    let mut context = Context::from_waker(Waker::noop());
    let mut count_closed = || {
        let polled = closings.iter_mut().map(|it| it.as_mut().poll(&mut context));
        polled.filter(Poll::is_ready).count()
    };
    assert_eq!(count_closed(), 0);
    assert_eq!(fixture.round(), ["closed"]);
    assert_eq!(count_closed(), 2);
}
