//! The simulated transport. Each endpoint has a `link` state machine and a task that drives it.

mod connection;
mod endpoint;
mod paths;

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker, ready};

use endpoint::SimEndpoint;
use paths::EndpointPaths;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Instant;
use smalti_base::wire::Alpn;
use smalti_core::runtime::{BindError, BoxFuture, Endpoint, EndpointConfig};
use tokio::sync::{Notify, oneshot};

use super::socket::Socket;
use super::state::{BootId, Run};
use crate::link::{self, DialFailure, Event, Handle};
use crate::trace::{EventKind, digest};

/// Binds the socket of a host, and returns the endpoint and its driver task.
pub(super) fn bind(
    run: &Run,
    boot: BootId,
    config: &EndpointConfig,
) -> Result<(Arc<dyn Endpoint>, BoxFuture<'static, ()>), BindError> {
    let socket = Socket::bind_first(run, boot, &config.addresses)?;
    let rng = |label| ChaCha8Rng::from_seed(run.lock().next_seed(boot, label));
    let (machine_rng, paths_rng) = (rng("transport"), rng("ways"));
    let names = config
        .protocols
        .iter()
        .map(|protocol| Arc::from(protocol.as_str()))
        .collect();
    let shared = Arc::new(EndpointShared {
        run: run.clone(),
        boot,
        port: socket.port(),
        protocols: config.protocols.clone(),
        state: Mutex::new(EndpointState {
            machine: link::Endpoint::new(config.secret_key.peer_id(), names, machine_rng),
            paths: EndpointPaths::new(paths_rng),
            reported_address: SocketAddr::new(
                run.lock().addresses.address_of(boot.node),
                socket.port(),
            ),
            dials: BTreeMap::new(),
            connections: BTreeMap::new(),
            incoming: VecDeque::new(),
            released: false,
            driver: None,
            driver_exited: false,
        }),
        incoming: Notify::new(),
        drained: Notify::new(),
    });
    let endpoint: Arc<dyn Endpoint> = Arc::new(SimEndpoint(shared.clone()));
    Ok((endpoint, Box::pin(drive(shared, socket))))
}

struct EndpointShared {
    run: Run,
    boot: BootId,
    port: u16,
    protocols: Vec<Alpn>,
    state: Mutex<EndpointState>,
    incoming: Notify,
    drained: Notify,
}

struct EndpointState {
    machine: link::Endpoint,
    paths: EndpointPaths,
    /// The local address at the last check for address changes.
    reported_address: SocketAddr,
    dials: BTreeMap<Handle, oneshot::Sender<Result<(), DialFailure>>>,
    connections: BTreeMap<Handle, Arc<ConnectionWaiters>>,
    incoming: VecDeque<Handle>,
    /// Whether the endpoint handle has been dropped.
    released: bool,
    /// The waker of the driver while the driver is idle.
    driver: Option<Waker>,
    driver_exited: bool,
}

impl EndpointState {
    /// Handles timeouts and appends the outgoing packets to `transmits`. Returns the next deadline.
    fn handle_due(&mut self, now: Instant, transmits: &mut Vec<link::Transmit>) -> Instant {
        self.machine.handle_timeout(now);
        self.paths.due(now, transmits);
        while let Some(transmit) = self.machine.poll_transmit(now) {
            transmits.extend(self.paths.send(now, transmit));
        }
        let deadline = self
            .machine
            .poll_timeout()
            .map_or(Instant::FAR_FUTURE, |(at, _)| at);
        deadline.min(self.paths.next_due(now))
    }

    /// Wakes the driver if it is idle.
    fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }
}

/// The tasks that wait for events on one connection.
#[derive(Default)]
struct ConnectionWaiters {
    opened: Notify,
    allowed: Notify,
    datagram: Notify,
    closed: Notify,
    streams: Mutex<StreamWakers>,
}

#[derive(Default)]
struct StreamWakers {
    readers: BTreeMap<u64, Waker>,
    writers: BTreeMap<u64, Waker>,
    stoppers: BTreeMap<u64, Waker>,
}

impl ConnectionWaiters {
    fn wakers(&self) -> MutexGuard<'_, StreamWakers> {
        self.streams.lock().ignore_poison()
    }

    fn wake_all(&self) {
        let StreamWakers {
            readers,
            writers,
            stoppers,
        } = std::mem::take(&mut *self.wakers());
        for waker in readers
            .into_values()
            .chain(writers.into_values())
            .chain(stoppers.into_values())
        {
            waker.wake();
        }
        for notify in [&self.opened, &self.allowed, &self.datagram, &self.closed] {
            notify.notify_waiters();
        }
    }
}

impl EndpointShared {
    fn lock(&self) -> MutexGuard<'_, EndpointState> {
        self.state.lock().ignore_poison()
    }

    fn now(&self) -> Instant {
        self.run.lock().monotonic(self.boot)
    }

    /// Returns the current address of the endpoint.
    fn address(&self) -> SocketAddr {
        let ip = self.run.lock().addresses.address_of(self.boot.node);
        SocketAddr::new(ip, self.port)
    }

    fn trace(&self, operation: &'static str, handle: Handle) {
        let mut state = self.run.lock();
        if state.is_live(self.boot) {
            let now = state.sim_time(self.boot);
            let digest = digest(&(operation, handle));
            state
                .trace
                .record(now, self.boot.node, EventKind::Link, digest, || {
                    operation.to_owned()
                });
        }
    }
}

/// Moves packets between the socket and the state machine until the endpoint is closed or all
/// handles are dropped.
async fn drive(shared: Arc<EndpointShared>, socket: Socket) {
    let (mut transmits, mut events) = (Vec::new(), Vec::new());
    let mut deadline = Instant::FAR_FUTURE;
    poll_fn(|cx| {
        loop {
            let mut state = shared.lock();
            if state.driver.is_some() {
                ready!(socket.poll_readable_until(cx, deadline));
            }
            state.driver.get_or_insert_with(|| cx.waker().clone());
            let now = shared.now();
            while let Some(packet) = socket.receive() {
                state.receive(now, packet, &mut transmits);
            }
            deadline = state.handle_due(now, &mut transmits);
            events.extend(std::iter::from_fn(|| state.machine.poll_event()));
            drop(state);
            for transmit in transmits.drain(..) {
                socket.send(transmit.to, transmit.bytes);
            }
            events.drain(..).for_each(|event| dispatch(&shared, event));
            let mut state = shared.lock();
            let unused = state.released && state.connections.is_empty() && state.dials.is_empty();
            if state.machine.is_drained() || unused {
                state.driver_exited = true;
                return Poll::Ready(());
            }
        }
    })
    .await;
    shared.incoming.notify_waiters();
    shared.drained.notify_waiters();
}

fn dispatch(shared: &Arc<EndpointShared>, event: Event) {
    let handle = match event {
        Event::Connected(handle) => {
            shared.trace("connected", handle);
            let mut state = shared.lock();
            state.connections.insert(handle, Arc::default());
            if let Some(dial) = state.dials.remove(&handle) {
                // If the dial has been cancelled, its guard closes the connection.
                let _ = dial.send(Ok(()));
            }
            return;
        }
        Event::DialFailed(handle, failure) => {
            shared.trace("dial failed", handle);
            if let Some(dial) = shared.lock().dials.remove(&handle) {
                let _ = dial.send(Err(failure));
            }
            return;
        }
        Event::Incoming(handle) => {
            shared.trace("accepted", handle);
            let mut state = shared.lock();
            state.connections.insert(handle, Arc::default());
            state.incoming.push_back(handle);
            shared.incoming.notify_waiters();
            return;
        }
        Event::StreamOpened(handle)
        | Event::Readable(handle, _)
        | Event::Writable(handle, _)
        | Event::StreamsAllowed(handle)
        | Event::Datagram(handle)
        | Event::Closed(handle) => handle,
    };
    let Some(waiting) = shared.lock().connections.get(&handle).cloned() else {
        return;
    };
    match event {
        Event::StreamOpened(_) => waiting.opened.notify_waiters(),
        Event::StreamsAllowed(_) => waiting.allowed.notify_waiters(),
        Event::Datagram(_) => waiting.datagram.notify_waiters(),
        Event::Readable(_, stream) => {
            let waker = waiting.wakers().readers.remove(&stream);
            waker.into_iter().for_each(Waker::wake);
        }
        Event::Writable(_, stream) => {
            let (writer, stopper) = {
                let mut wakers = waiting.wakers();
                (
                    wakers.writers.remove(&stream),
                    wakers.stoppers.remove(&stream),
                )
            };
            writer.into_iter().chain(stopper).for_each(Waker::wake);
        }
        Event::Closed(_) => {
            shared.trace("closed", handle);
            waiting.wake_all();
        }
        Event::Connected(_) | Event::DialFailed(..) | Event::Incoming(_) => {}
    }
}

/// Waits until `attempt` returns a value, and retries after each notification.
async fn wait_for<T>(notify: &Notify, mut attempt: impl FnMut() -> Option<T>) -> T {
    loop {
        let mut notified = std::pin::pin!(notify.notified());
        // Register before the attempt, so that no notification is missed.
        notified.as_mut().enable();
        if let Some(done) = attempt() {
            return done;
        }
        notified.await;
    }
}
