//! The production backend on one thread, with counters for packets, syncs and wakeups.

use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use smalti::backend::{Backend, QuicRuntime};
use smalti::internal::udp::{RecvMeta, Transmit};
use smalti::internal::{AsyncUdpSocket, OsDisk, UdpPoller, runtime_with_socket};
use smalti_base::id::{NetworkId, SecretKey};
use smalti_base::time::{Instant, WallTime};
use smalti_consensus::storage::StorageError;
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, Disk, DiskFile, Endpoint, EndpointConfig, Entropy,
    OpenStore, Spawner, Stores, TimeSource, Transport,
};
use smalti_core::{Wal, WalOptions};

/// The totals of all nodes of a cluster.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// The UDP datagrams that were sent.
    pub(crate) packets: AtomicU64,
    /// The syncs of files.
    pub(crate) syncs: AtomicU64,
    /// The polls of operations and of the nodes' tasks, and the calls of blocking work.
    pub(crate) wakeups: AtomicU64,
}

impl Counters {
    /// Runs `future`, and counts each poll as a wakeup.
    pub(crate) async fn count_polls(&self, mut future: impl Future<Output = ()> + Unpin) {
        let counted = poll_fn(|cx| {
            self.wakeups.fetch_add(1, Ordering::Relaxed);
            Pin::new(&mut future).poll(cx)
        });
        counted.await;
    }
}

/// A backend that runs blocking work in a task, so that the allocations of the work are counted,
/// and so that the size of a batch does not depend on the speed of the disk.
pub(crate) struct CountingBackend {
    quic: QuicRuntime,
    counters: Arc<Counters>,
}

impl CountingBackend {
    pub(crate) fn new(counters: Arc<Counters>) -> Arc<Self> {
        let of_socket = counters.clone();
        let quic = runtime_with_socket(move |socket| Arc::new(Counted::new(socket, &of_socket)));
        Arc::new(Self { quic, counters })
    }
}

impl Backend for CountingBackend {}

impl Transport for CountingBackend {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        self.quic.bind(config)
    }
}

impl TimeSource for CountingBackend {
    fn now(&self) -> Instant {
        self.quic.now()
    }

    fn wall(&self) -> WallTime {
        WallTime::default() + self.now().since(Instant::ZERO)
    }

    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()> {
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
        let counters = self.counters.clone();
        let counted = async move { counters.count_polls(task).await };
        self.quic.spawn(name, Box::pin(counted));
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        self.spawn(name, Box::pin(async { work()() }));
    }
}

impl Stores for CountingBackend {
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        Box::pin(async move {
            let disk = Counted::new(OsDisk::open(directory)?, &self.counters);
            let new_key = || SecretKey::from_bytes(self.seed("key"));
            Wal::open(Arc::new(disk), &WalOptions::new(network, key), new_key).map(OpenStore::from)
        })
    }
}

/// A socket, a directory or a file whose operations are counted.
#[derive(Debug)]
struct Counted<T> {
    inner: T,
    counters: Arc<Counters>,
}

impl<T> Counted<T> {
    fn new(inner: T, counters: &Arc<Counters>) -> Self {
        let counters = counters.clone();
        Self { inner, counters }
    }
}

impl AsyncUdpSocket for Counted<Arc<dyn AsyncUdpSocket>> {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let len = transmit.contents.len();
        let packets = transmit.segment_size.map_or(1, |size| len.div_ceil(size));
        let counter = &self.counters.packets;
        counter.fetch_add(packets as u64, Ordering::Relaxed);
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

impl Disk for Counted<OsDisk> {
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.inner.open(name)?;
        Ok(Arc::new(Counted::new(file, &self.counters)))
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.inner.create(name)?;
        Ok(Arc::new(Counted::new(file, &self.counters)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inner.remove(name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn describe(&self) -> String {
        self.inner.describe()
    }
}

impl DiskFile for Counted<Arc<dyn DiskFile>> {
    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.inner.read_at(offset, into)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.inner.write_at(offset, bytes)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    /// Only counts the sync, because no test crashes.
    fn sync(&self) -> io::Result<()> {
        self.counters.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}
