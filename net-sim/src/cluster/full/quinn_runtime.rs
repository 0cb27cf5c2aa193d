//! Quinn's runtime on a simulated host.

use std::future::Future;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use quinn::{AsyncTimer, AsyncUdpSocket};
use tokio::runtime::Handle;

use super::super::runtime::HostTask;
use super::super::state::{BootId, Run};
use crate::time::SimTime;

/// The timers and tasks of one boot of a host.
pub(super) struct HostRuntime {
    pub(super) run: Run,
    pub(super) boot: BootId,
    executor: Handle,
    /// A reading of the executor's clock and the corresponding simulated time.
    origin: (QuinnInstant, SimTime),
}

/// The time type of quinn. Only differences are meaningful, because the origin comes from the real
/// clock.
#[expect(
    clippy::disallowed_types,
    reason = "quinn's runtime trait has this type"
)]
type QuinnInstant = std::time::Instant;

impl HostRuntime {
    pub(super) fn new(run: &Run, boot: BootId, executor: &Handle) -> Arc<Self> {
        let now = run.lock().sim_time(boot);
        let origin = (executor_time(), now);
        Arc::new(Self {
            run: run.clone(),
            boot,
            executor: executor.clone(),
            origin,
        })
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "this implements the spawner of a simulated host"
    )]
    pub(super) fn spawn_task(&self, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.executor
            .spawn(HostTask::new(self.run.clone(), self.boot, task));
    }
}

#[expect(
    clippy::disallowed_types,
    reason = "the executor's clock is the simulated one"
)]
fn executor_time() -> QuinnInstant {
    tokio::time::Instant::now().into_std()
}

impl fmt::Debug for HostRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostRuntime({})", self.boot.node)
    }
}

impl quinn::Runtime for HostRuntime {
    fn new_timer(&self, deadline: QuinnInstant) -> Pin<Box<dyn AsyncTimer>> {
        let _context = self.executor.enter();
        quinn::TokioRuntime.new_timer(deadline)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.spawn_task(future);
    }

    fn wrap_udp_socket(&self, _socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "a simulated host has no real socket",
        ))
    }

    fn now(&self) -> QuinnInstant {
        // Do not read the executor's clock, because destructors call this after the executor has
        // been dropped.
        let now = self.run.lock().sim_time(self.boot);
        self.origin.0 + now.since(self.origin.1)
    }
}
