//! The runtime of a simulated host.

use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use smalti_base::id::{NetworkId, SecretKey};
use smalti_base::time::{Instant, WallTime};
use smalti_consensus::storage::StorageError;
use smalti_core::Backend;
use smalti_core::buggify::BuggifyPoint;
use smalti_core::discovery::HostAddr;
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, DhtKeys, Endpoint, EndpointConfig, Entropy, LocalDiscovery,
    OpenStore, Presence, Spawner, Stores, TimeSource, Transport, Variation, run_blocking,
};

use super::alarm::Alarm;
use super::cached_time::CachedTime;
use super::local_discovery::{NoDiscovery, SimLocalDiscovery};
use super::state::{BootId, Run};
use super::waiting::sleep;
use super::{deployment, quic, stores};
use crate::hasher::digest;
use crate::intercept::reset_clock_reads;
use crate::time::{SimTime, whole_millis};
use crate::trace::EventKind;

/// The runtime of one boot of a host.
///
/// All calls are fenced, which means that they have no effect once the host has crashed. This
/// includes calls from the destructors of its tasks.
pub(super) struct SimRuntime {
    run: Run,
    boot: BootId,
    variation: Variation,
    executor: tokio::runtime::Handle,
}

impl SimRuntime {
    /// Creates the runtime for `boot`. Must be called on the executor of that host.
    pub(super) fn new(run: Run, boot: BootId) -> Self {
        let variation = run.lock().variation;
        Self {
            run,
            boot,
            variation,
            executor: tokio::runtime::Handle::current(),
        }
    }
}

impl TimeSource for SimRuntime {
    fn now(&self) -> Instant {
        self.run.lock().monotonic(self.boot)
    }

    fn wall(&self) -> WallTime {
        let state = self.run.lock();
        let now = state.sim_time(self.boot);
        state.host(self.boot.node).clock.wall(now)
    }

    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()> {
        let run = self.run.clone();
        let boot = self.boot;
        Box::pin(async move {
            let mut alarm = Alarm::default();
            poll_fn(|cx| poll_deadline(&run, boot, &mut alarm, cx, deadline)).await;
            let mut state = run.lock();
            if state.is_live(boot) {
                let now = state.sim_time(boot);
                let describe = || reason.to_owned();
                state
                    .trace
                    .record(now, boot.node, EventKind::Timer, digest(reason), describe);
            }
        })
    }
}

/// Returns `Ready` if the monotonic clock of the host has reached `deadline`, and otherwise arms
/// `alarm` for that time.
pub(super) fn poll_deadline(
    run: &Run,
    boot: BootId,
    alarm: &mut Alarm,
    cx: &mut Context<'_>,
    deadline: Instant,
) -> Poll<()> {
    if deadline == Instant::FAR_FUTURE {
        return Poll::Pending;
    }
    loop {
        let (now, due) = {
            let state = run.lock();
            // Recompute the deadline on each wake-up, because the drift of the clock may have
            // changed.
            let clock = &state.host(boot.node).clock;
            let now = state.sim_time(boot);
            if clock.monotonic(now) >= deadline {
                return Poll::Ready(());
            }
            (now, clock.when(deadline))
        };
        ready!(alarm.poll_at(cx, now, due));
        *alarm = Alarm::default();
    }
}

impl Entropy for SimRuntime {
    fn seed(&self, label: &str) -> [u8; 32] {
        self.run.lock().next_seed(self.boot, label)
    }

    fn variation(&self) -> Variation {
        self.variation
    }

    fn is_simulated(&self) -> bool {
        true
    }
}

impl Spawner for SimRuntime {
    #[expect(
        clippy::disallowed_methods,
        reason = "this implements the spawner of a simulated host"
    )]
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) {
        // Use the executor of this host, because the caller may be running on another host.
        self.executor
            .spawn(HostTask::new(self.run.clone(), self.boot, task));
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        let run = self.run.clone();
        let boot = self.boot;
        let disk = {
            let state = run.lock();
            if !state.is_live(boot) {
                return;
            }
            state.host(boot.node).disk.clone()
        };
        let failures = disk.failures();
        let end = work();
        let hangs = disk.take_hanging_read();
        let failures = disk.failures() - failures;
        let counts = disk.counts();
        let mut cost = disk.take_cost();
        if name.starts_with("group: ") {
            // These jobs need CPU time, during which the group handles other events.
            let now = run.lock().sim_time(boot);
            cost += std::time::Duration::from_micros(digest(&format!("{now:?}")) % 20_000);
        }
        {
            let mut state = run.lock();
            state.effects.disk_used(boot.node);
            if hangs {
                state.effects.read_hangs(boot.node);
            }
            if failures > 0 {
                state.effects.disk_failed(boot.node, failures);
            }
            let now = state.sim_time(boot);
            let text = format!("{name}: {counts:?}, {cost:?}");
            state
                .trace
                .record(now, boot.node, EventKind::Disk, digest(&text), || text);
        }
        let wait = async move {
            if !cost.is_zero() {
                sleep(cost).await;
            }
            while hangs && disk.do_event_reads_hang() {
                sleep(std::time::Duration::from_millis(100)).await;
            }
            run.lock().host(boot.node).disk.end_syncs(counts.changes());
            end();
        };
        self.spawn("disk", Box::pin(wait));
    }
}

impl Stores for SimRuntime {
    fn open_store(
        &self,
        directory: PathBuf,
        network: NetworkId,
        configured_key: Option<SecretKey>,
    ) -> BoxFuture<'_, Result<OpenStore, StorageError>> {
        let run = self.run.clone();
        let boot = self.boot;
        run.lock().host_mut(boot.node).retains_key |= configured_key.is_some();
        let opening = run_blocking(self, "open the store", move || {
            stores::open(&run, boot, &directory, network, configured_key)
        });
        Box::pin(async move { opening.await.unwrap_or(Err(StorageError::Closed)) })
    }
}

impl Backend for SimRuntime {}

impl Transport for SimRuntime {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        Box::pin(async move { quic::bind(&self.run, self.boot, &self.executor, config) })
    }

    /// Resolves host names, deployment names, and names that were set with `Control::point_dns`.
    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        let found = deployment::resolve(&mut self.run.lock(), self.boot, host.name());
        let with_port = |ip| SocketAddr::new(ip, host.port());
        let result = if found.is_empty() {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(found.into_iter().map(with_port).collect())
        };
        Box::pin(std::future::ready(result))
    }

    fn host_name(&self) -> Option<String> {
        Some(self.run.lock().host(self.boot.node).name.to_string())
    }

    /// Returns a constant, so that a run does not depend on the name of the test binary.
    fn executable_name(&self) -> Option<String> {
        Some("simulation".to_owned())
    }

    fn search_mdns(&self, presence: Presence) -> io::Result<Box<dyn LocalDiscovery>> {
        if !self.run.lock().uses_local_discovery {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let discovery = SimLocalDiscovery::new(self.run.clone(), self.boot, presence);
        Ok(Box::new(discovery))
    }

    /// Simulates the DHT with local discovery. If the hosts use bootstrap peers, the search finds
    /// no peers.
    fn search_dht(
        &self,
        presence: Presence,
        _keys: DhtKeys,
    ) -> io::Result<Box<dyn LocalDiscovery>> {
        if self.run.lock().uses_local_discovery {
            Ok(Box::new(SimLocalDiscovery::new(
                self.run.clone(),
                self.boot,
                presence,
            )))
        } else {
            Ok(Box::new(NoDiscovery))
        }
    }
}

/// A task of a host. The task never runs after a crash, and waits for its turn on a slow host.
pub(super) struct HostTask<F> {
    run: Run,
    boot: BootId,
    task: F,
    /// The time of the next poll on a slow host, and the timer for it.
    turn: Option<(SimTime, Alarm)>,
}

impl<F> HostTask<F> {
    pub(super) const fn new(run: Run, boot: BootId, task: F) -> Self {
        Self {
            run,
            boot,
            task,
            turn: None,
        }
    }
}

impl<F: Future + Unpin> Future for HostTask<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self {
            run,
            boot,
            task,
            turn,
        } = self.get_mut();
        let now = {
            let mut state = run.lock();
            if !state.is_live(*boot) {
                return Poll::Pending;
            }
            if state.draw_if_enabled(BuggifyPoint::TaskOrder) {
                // A task that wakes itself moves to the end of the run queue.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let now = state.sim_time(*boot);
            let host = state.host_mut(boot.node);
            if !host.may_poll(now) {
                return Poll::Pending;
            }
            if host.cpu.is_slow() && turn.is_none() {
                // Round down. Otherwise every poll would take a whole millisecond, however low its
                // cost.
                let wait = whole_millis(host.cpu.enqueue(now).since(now));
                *turn = Some((now + wait, Alarm::default()));
                state.effects.slowed_down(boot.node);
            }
            now
        };
        if let Some((at, alarm)) = turn {
            ready!(alarm.poll_at(cx, now, *at));
            *turn = None;
        }
        let _cached_time = CachedTime::enter(now);
        reset_clock_reads();
        Pin::new(task).poll(cx)
    }
}
