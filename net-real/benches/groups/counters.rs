//! A backend that counts storage syncs, and counters for the resource usage of the process.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use smalti::backend::QuicRuntime;
use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_base::time::{Instant as NodeInstant, WallTime};
use smalti_consensus::{DownloadPart, Position, Recovered, Storage, StorageError, Write};
use smalti_core::Bytes;
use smalti_core::network::Backend;
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, Endpoint, EndpointConfig, Entropy, OpenStore, Spawner,
    Stores, TimeSource, Transport,
};

use super::common::cpu_time;

/// The number of syncs and their total duration.
#[derive(Debug, Default)]
pub(crate) struct SyncCounter {
    count: AtomicU64,
    nanos: AtomicU64,
}

impl SyncCounter {
    /// Returns the number of syncs so far and their total duration.
    pub(crate) fn so_far(&self) -> (u64, Duration) {
        let nanos = self.nanos.load(Ordering::Relaxed);
        let count = self.count.load(Ordering::Relaxed);
        (count, Duration::from_nanos(nanos))
    }
}

/// A QUIC backend whose stores count their syncs.
pub(crate) struct CountingBackend {
    quic: QuicRuntime,
    syncs: Arc<SyncCounter>,
}

impl CountingBackend {
    pub(crate) fn new(syncs: Arc<SyncCounter>) -> Arc<Self> {
        let quic = QuicRuntime::new();
        Arc::new(Self { quic, syncs })
    }
}

impl Backend for CountingBackend {}

impl Transport for CountingBackend {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        self.quic.bind(config)
    }
}

impl TimeSource for CountingBackend {
    fn now(&self) -> NodeInstant {
        self.quic.now()
    }

    fn wall(&self) -> WallTime {
        self.quic.wall()
    }

    fn sleep_until(&self, deadline: NodeInstant, reason: &'static str) -> BoxFuture<'static, ()> {
        self.quic.sleep_until(deadline, reason)
    }
}

impl Entropy for CountingBackend {
    fn seed(&self, label: &str) -> [u8; 32] {
        self.quic.seed(label)
    }
}

impl Spawner for CountingBackend {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.quic.spawn(name, task);
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        self.quic.blocking(name, work);
    }
}

impl Stores for CountingBackend {
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        configured_key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        Box::pin(async move {
            let opened = self
                .quic
                .open_store(directory, network, configured_key)
                .await?;
            let storage = Box::new(CountedStorage {
                inner: opened.storage,
                syncs: self.syncs.clone(),
            });
            Ok(OpenStore { storage, ..opened })
        })
    }
}

struct CountedStorage {
    inner: Box<dyn Storage>,
    syncs: Arc<SyncCounter>,
}

impl Storage for CountedStorage {
    fn load(&mut self, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
        self.inner.load(group)
    }

    fn read_chunk(
        &mut self,
        group: &GroupId,
        position: Position,
        number: u32,
    ) -> Result<Option<Bytes>, StorageError> {
        self.inner.read_chunk(group, position, number)
    }

    fn write_download(
        &mut self,
        group: &GroupId,
        part: &mut DownloadPart,
    ) -> Result<(), StorageError> {
        self.inner.write_download(group, part)
    }

    fn write(&mut self, group: &GroupId, write: Write) -> Result<(), StorageError> {
        self.inner.write(group, write)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        let start = Instant::now();
        let synced = self.inner.sync();
        let nanos = start.elapsed().as_nanos() as u64;
        self.syncs.count.fetch_add(1, Ordering::Relaxed);
        self.syncs.nanos.fetch_add(nanos, Ordering::Relaxed);
        synced
    }

    fn forget(&mut self, group: &GroupId) -> Result<(), StorageError> {
        self.inner.forget(group)
    }
}

/// The resource usage of this process, which includes all three nodes and the caller.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    pub(crate) cpu: Duration,
    /// The number of voluntary context switches.
    sleeps: u64,
}

impl Cost {
    pub(crate) fn so_far() -> Self {
        let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten();
        let sleeps = tasks.flatten().filter_map(|task| {
            let status = std::fs::read_to_string(task.path().join("status")).ok()?;
            let line = status.lines().find(|it| it.starts_with("voluntary_ctxt"))?;
            line.split_whitespace().nth(1)?.parse::<u64>().ok()
        });
        Self {
            cpu: cpu_time(),
            sleeps: sleeps.sum(),
        }
    }

    /// Formats the usage since this sample, divided by `count`.
    pub(crate) fn per_operation(self, count: u64) -> String {
        let now = Self::so_far();
        let cpu = (now.cpu - self.cpu).as_secs_f64() * 1e6 / count as f64;
        let sleeps = now.sleeps.saturating_sub(self.sleeps) as f64 / count as f64;
        format!("{cpu:.2} us of CPU time, {sleeps:.2} context switches each")
    }
}
