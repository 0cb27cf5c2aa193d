//! Quinn's runtime on a simulated host.

use std::future::Future;
use std::net::UdpSocket;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use quinn::{AsyncTimer, AsyncUdpSocket};
use smalti_base::time::Instant;
use tokio::runtime::Handle;

use super::super::alarm::{Alarm, ExecutorInstant};
use super::super::runtime::{HostTask, poll_deadline};
use super::super::state::{BootId, Run};

/// The time type of quinn. Only differences are meaningful, because the origin comes from the real
/// clock.
#[expect(
    clippy::disallowed_types,
    reason = "quinn's runtime trait has this type"
)]
type QuinnInstant = std::time::Instant;

/// The timers and tasks of one boot of a host. They use the host's monotonic clock, which may
/// drift.
#[derive(Clone)]
pub(super) struct HostRuntime {
    run: Run,
    boot: BootId,
    executor: Handle,
    /// The instant that corresponds to zero on the monotonic clock.
    origin: QuinnInstant,
}

impl HostRuntime {
    pub(super) fn new(run: &Run, boot: BootId, executor: &Handle) -> Arc<Self> {
        Arc::new(Self {
            run: run.clone(),
            boot,
            executor: executor.clone(),
            origin: ExecutorInstant::now().into_std(),
        })
    }
}

impl fmt::Debug for HostRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HostRuntime({})", self.boot.node)
    }
}

impl quinn::Runtime for HostRuntime {
    fn new_timer(&self, deadline: QuinnInstant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(QuinnTimer {
            host: self.clone(),
            deadline,
            alarm: Alarm::default(),
        })
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "this implements the spawner of a simulated host"
    )]
    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.executor
            .spawn(HostTask::new(self.run.clone(), self.boot, future));
    }

    fn wrap_udp_socket(&self, _socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "a simulated host has no real socket",
        ))
    }

    fn now(&self) -> QuinnInstant {
        let now = self.run.lock().monotonic(self.boot);
        self.origin + std::time::Duration::from_nanos(now.as_nanos())
    }
}

/// A timer that works with and without tokio's timers.
struct QuinnTimer {
    host: HostRuntime,
    deadline: QuinnInstant,
    alarm: Alarm,
}

impl fmt::Debug for QuinnTimer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuinnTimer({})", self.host.boot.node)
    }
}

impl AsyncTimer for QuinnTimer {
    /// Sets the deadline, which takes effect at the next poll. Quinn polls after every reset.
    fn reset(mut self: Pin<&mut Self>, deadline: QuinnInstant) {
        self.deadline = deadline;
    }

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let timer = self.get_mut();
        let host = &timer.host;
        let deadline = Instant::ZERO + timer.deadline.saturating_duration_since(host.origin);
        poll_deadline(&host.run, host.boot, &mut timer.alarm, cx, deadline)
    }
}
