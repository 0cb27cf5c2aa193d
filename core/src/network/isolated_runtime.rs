//! A manually stepped runtime for unit tests of a single node. It has no network, simulated time
//! and an in-memory store.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Waker};

use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::{Alpn, CloseCode};
use smalti_consensus::storage::StorageError;
use smalti_consensus::testing::InMemoryStorage;

use super::NetworkBuilder;
use super::backend::Backend;
use crate::Network;
use crate::runtime::{
    BindError, BlockingWork, BoxFuture, Connection, DialError, Disk, DiskFile, Endpoint,
    EndpointConfig, Entropy, OpenStore, Spawner, Stores, TimeSource, Transport,
};

/// The simulated time per step.
const STEP: Duration = Duration::from_millis(50);

type Task = (&'static str, BoxFuture<'static, ()>);

/// A runtime whose tasks run only while a test steps it.
#[derive(Default)]
pub(crate) struct IsolatedRuntime {
    tasks: Mutex<Vec<Task>>,
    /// The simulated time, in nanoseconds.
    now: Arc<AtomicU64>,
    seeds: AtomicU64,
    /// If set, a thread may block, and reports here that it is about to.
    blocked: Option<mpsc::Sender<()>>,
}

/// Polls a future once with a no-op waker.
pub(crate) fn poll<F: Future + ?Sized>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

impl IsolatedRuntime {
    /// Creates a runtime on which a thread may block. The receiver of `blocked` must then step it.
    pub(crate) fn with_blocking(blocked: mpsc::Sender<()>) -> Self {
        Self {
            blocked: Some(blocked),
            ..Self::default()
        }
    }

    /// Starts a node without a data directory on this runtime.
    pub(crate) fn node(self: &Arc<Self>) -> Network {
        self.run(NetworkBuilder::new("test").build_on(self.clone()))
            .unwrap()
    }

    /// Starts a node with a data directory on this runtime.
    pub(crate) fn node_with_disk(self: &Arc<Self>) -> Network {
        let builder = NetworkBuilder::new("test").with_data_dir("data");
        self.run(builder.build_on(self.clone())).unwrap()
    }

    /// Removes and returns the tasks whose names satisfy `is_selected`. Dropping them cancels them.
    pub(crate) fn tasks(&self, is_selected: impl Fn(&str) -> bool) -> Vec<Task> {
        let mut tasks = self.tasks.lock().unwrap();
        tasks
            .extract_if(.., |(name, _)| is_selected(name))
            .collect()
    }

    /// Runs all tasks except those named `paused`, and advances time, until `future` is ready.
    /// Returns `None` if it is not ready within one simulated minute.
    pub(crate) fn run_without<F: Future>(&self, paused: &str, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        for _ in 0..60_000 / STEP.as_millis() {
            if let Poll::Ready(output) = poll(future.as_mut()) {
                return Some(output);
            }
            let mut tasks = self.tasks(|name| name != paused);
            tasks.retain_mut(|(_, task)| poll(task.as_mut()).is_pending());
            self.tasks.lock().unwrap().extend(tasks);
            let step = u64::try_from(STEP.as_nanos()).unwrap();
            self.now.fetch_add(step, Ordering::Relaxed);
        }
        None
    }

    /// Runs all tasks until `future` is ready. Panics if that takes more than one simulated minute.
    pub(crate) fn run<F: Future>(&self, future: F) -> F::Output {
        let output = self.run_without("", future);
        output.expect("the future completes within a minute")
    }
}

impl Spawner for IsolatedRuntime {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.tasks.lock().unwrap().push((name, task));
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        self.spawn(name, Box::pin(async move { work()() }));
    }

    fn may_block(&self) -> bool {
        self.blocked.as_ref().is_some_and(|it| it.send(()).is_ok())
    }
}

impl TimeSource for IsolatedRuntime {
    fn now(&self) -> Instant {
        Instant::from_nanos(self.now.load(Ordering::Relaxed))
    }

    fn wall(&self) -> WallTime {
        WallTime::default()
    }

    fn sleep_until(&self, deadline: Instant, _reason: &'static str) -> BoxFuture<'static, ()> {
        let now = self.now.clone();
        // No waker is needed, because all tasks are polled in each step.
        Box::pin(std::future::poll_fn(move |_| {
            let now = Instant::from_nanos(now.load(Ordering::Relaxed));
            if now >= deadline {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        }))
    }
}

impl Entropy for IsolatedRuntime {
    fn seed(&self, _label: &str) -> [u8; 32] {
        let mut seed = [0; 32];
        let number = self.seeds.fetch_add(1, Ordering::Relaxed);
        seed[..8].copy_from_slice(&number.to_le_bytes());
        seed
    }
}

impl Backend for IsolatedRuntime {}

impl Transport for IsolatedRuntime {
    fn bind(&self, _config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        Box::pin(std::future::ready(Ok(
            Arc::new(UnreachableEndpoint) as Arc<dyn Endpoint>
        )))
    }
}

impl Stores for IsolatedRuntime {
    fn open_store(
        &self,
        _directory: PathBuf,
        _network: NetworkId,
        configured_key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        let store = OpenStore {
            storage: Box::new(InMemoryStorage::new()),
            secret_key: configured_key.unwrap_or_else(|| SecretKey::from("alone")),
            disk: Arc::new(Sink),
            headroom: Arc::default(),
            is_new: true,
        };
        Box::pin(std::future::ready(Ok(store)))
    }
}

/// A directory, and a file in it, that discard all writes.
#[derive(Debug)]
struct Sink;

impl DiskFile for Sink {
    fn read_at(&self, _offset: u64, _into: &mut [u8]) -> io::Result<()> {
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    fn write_at(&self, _offset: u64, _bytes: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        Ok(0)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

impl Disk for Sink {
    fn open(&self, _name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn create(&self, _name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(Self))
    }

    fn rename(&self, _from: &str, _to: &str) -> io::Result<()> {
        Ok(())
    }

    fn remove(&self, _name: &str) -> io::Result<()> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(Vec::new())
    }

    fn describe(&self) -> String {
        "nowhere".to_owned()
    }
}

/// An endpoint that never connects.
struct UnreachableEndpoint;

impl Endpoint for UnreachableEndpoint {
    fn addresses(&self) -> Vec<SocketAddr> {
        Vec::new()
    }

    fn addresses_changed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    fn dial(
        &self,
        _peer: Option<PeerId>,
        _addresses: Vec<SocketAddr>,
        _protocol: Alpn,
    ) -> BoxFuture<'_, Result<Arc<dyn Connection>, DialError>> {
        Box::pin(std::future::pending())
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(std::future::pending())
    }

    fn close(&self, _code: CloseCode) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
}
