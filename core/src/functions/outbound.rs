//! Drives the caller's end of the shared streams, of which a node has one for each peer that it
//! calls.
//!
//! One lock holds a stream's [`CallerStream`] and the wakers of its calls. The task that has an
//! input runs the state machine, and executes its outputs under that lock.
//!
//! Most calls end within one period of the failure detector, and need no timer of their own. The
//! stream marks its highest id twice in each period, and wakes the calls up to the previous mark.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use smalti_base::Machine;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_messaging::functions::call::Failure;
use smalti_messaging::functions::caller_stream::{
    CallerInput, CallerOutput, CallerStream, QueuedCall, SharedOutcome, StartedCall,
};
use smalti_messaging::functions::{CallId, IdMap, Message};
use tokio::sync::Notify;

use super::attempt::{CallStream, lost};
use super::call::{FunctionProtocol, READ_BATCH, unexpected_message};
use crate::connections::link::LinkReceiver;
use crate::connections::{ConnectionGuard, Connections, LinkError};
use crate::runtime::coop::Budgeted;
use crate::runtime::oneshot;
use crate::task::timer::Timer;
use crate::task::{Tasks, optional};
use crate::tickets::Gate;

/// The shared streams of a node's callers.
pub(super) struct Outbound {
    tasks: Tasks,
    connections: Connections,
    /// The latest stream to each peer.
    streams: Mutex<BTreeMap<PeerId, Arc<SharedStream>>>,
}

impl Outbound {
    pub(super) fn new(tasks: Tasks, connections: Connections) -> Arc<Self> {
        Arc::new(Self {
            tasks,
            connections,
            streams: Mutex::default(),
        })
    }

    /// Queues a call on the stream to `peer`, and opens a stream if none accepts the call. `gate`
    /// checks the ticket that the call requires of the handler.
    pub(super) fn start(
        self: &Arc<Self>,
        peer: PeerId,
        gate: Option<&Gate>,
        mut call: QueuedCall,
    ) -> SharedCall {
        let mut streams = self.streams.lock().ignore_poison();
        if let Some(stream) = streams.get(&peer) {
            match stream.start(gate, call) {
                Ok(started) => return started,
                Err(refused) => call = refused,
            }
        }
        let stream = SharedStream::new(self.tasks.clone(), peer);
        let started = stream.start(gate, call);
        streams.insert(peer, stream.clone());
        // If the node is shutting down, the driver is dropped immediately, and takes the lock.
        drop(streams);
        let outbound = self.clone();
        let driver = StreamDriver { outbound, stream };
        self.tasks.spawn("shared stream of calls", driver.run());
        started.expect("a new stream accepts calls")
    }
}

struct SharedStream {
    tasks: Tasks,
    peer: PeerId,
    resources: Mutex<StreamResources>,
    /// Wakes the driver if there is a batch to write, or if the stream has ended.
    has_work: Notify,
}

struct StreamResources {
    machine: CallerStream,
    /// The connection, while the stream is open.
    connection: Option<ConnectionGuard>,
    wakers: IdMap<Waker>,
    /// The ids of the calls that are not late yet.
    recent: Range<CallId>,
    /// The gates of the calls that require a ticket.
    gates: BTreeMap<CallId, Gate>,
    fetches: BTreeMap<CallId, Fetch>,
}

/// The stream of a call that has moved.
enum Fetch {
    /// Dropping the sender ends the task that opens the stream.
    Opening {
        _task: oneshot::Sender<()>,
    },
    Open(Box<CallStream>),
}

impl SharedStream {
    fn new(tasks: Tasks, peer: PeerId) -> Arc<Self> {
        Arc::new(Self {
            resources: Mutex::new(StreamResources {
                machine: CallerStream::new(tasks.runtime().now()),
                connection: None,
                wakers: IdMap::default(),
                recent: 0..0,
                gates: BTreeMap::new(),
                fetches: BTreeMap::new(),
            }),
            tasks,
            peer,
            has_work: Notify::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, StreamResources> {
        self.resources.lock().ignore_poison()
    }

    fn start(
        self: &Arc<Self>,
        gate: Option<&Gate>,
        call: QueuedCall,
    ) -> Result<SharedCall, QueuedCall> {
        self.update(|it| {
            let StartedCall { id, is_delayed } = it.machine.start(call)?;
            it.recent.end = id + 1;
            it.gates.extend(gate.map(|gate| (id, gate.clone())));
            Ok(SharedCall {
                stream: self.clone(),
                id,
                is_delayed,
            })
        })
    }

    fn handle(self: &Arc<Self>, input: CallerInput) {
        let now = self.tasks.runtime().now();
        self.update(|it| it.machine.handle(now, input));
    }

    /// Runs `step`, and executes the outputs of the state machine.
    fn update<T>(self: &Arc<Self>, step: impl FnOnce(&mut StreamResources) -> T) -> T {
        let resources = &mut *self.lock();
        let result = step(resources);
        while let Some(output) = resources.machine.poll_output() {
            match output {
                CallerOutput::Wake(id) => {
                    if let Some(waker) = resources.wakers.remove(id) {
                        waker.wake();
                    }
                }
                CallerOutput::Write => self.has_work.notify_one(),
                CallerOutput::Fetch { id, token } => {
                    let connection = resources.connection.clone();
                    let connection = connection.expect("only an open stream receives messages");
                    resources
                        .fetches
                        .insert(id, self.fetch(connection, id, token));
                }
                CallerOutput::EndFetch(id) => drop(resources.fetches.remove(&id)),
                CallerOutput::Violation => {
                    if let Some(connection) = &resources.connection {
                        connection.report_violation(&unexpected_message());
                    }
                }
                CallerOutput::End => {
                    resources.connection = None;
                    self.has_work.notify_one();
                }
            }
        }
        result
    }

    /// Wakes each call once, at most `period` after its start. Never returns.
    ///
    /// Liveness: this needs a task that only its timer wakes. A task that a caller has woken may
    /// have to wait for that caller's thread, and the calls would then miss their timeouts.
    async fn wake_late_calls(self: Arc<Self>, period: Duration) {
        let runtime = self.tasks.runtime();
        loop {
            let marked = self.lock().recent.clone();
            let tick = runtime.now() + period / 2;
            runtime.sleep_until(tick, "late calls").await;
            let resources = &mut *self.lock();
            resources.recent.start = marked.end;
            for (_, waker) in resources.wakers.range_mut(marked) {
                waker.wake_by_ref();
            }
        }
    }

    fn fetch(self: &Arc<Self>, connection: ConnectionGuard, id: CallId, token: u64) -> Fetch {
        let stream = self.clone();
        let (_task, ended) = oneshot::channel();
        self.tasks.spawn("fetch a reply", async move {
            let fetched = crate::select! {
                _ = ended => return,
                fetched = CallStream::fetch(&connection, token) => fetched,
            };
            let now = stream.tasks.runtime().now();
            stream.update(|it| {
                let result = fetched.map_err(|error| lost(&error)).map(|opened| {
                    if let Some(fetch) = it.fetches.get_mut(&id) {
                        *fetch = Fetch::Open(opened);
                    }
                });
                it.machine.handle(now, CallerInput::FetchEnded(id, result));
            });
        });
        Fetch::Opening { _task }
    }
}

/// A call on a shared stream. Dropping it cancels the call.
pub(super) struct SharedCall {
    stream: Arc<SharedStream>,
    id: CallId,
    /// Whether the call waits for the stream to open, or behind a backlog.
    pub(super) is_delayed: bool,
}

impl SharedCall {
    /// Runs `check`, and registers the task of the call unless there is a result.
    fn poll<T>(
        &self,
        cx: &Context<'_>,
        check: impl FnOnce(&mut StreamResources) -> Option<T>,
    ) -> Poll<T> {
        let resources = &mut *self.stream.lock();
        let Some(result) = check(resources) else {
            resources.wakers.insert(self.id, cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(result)
    }

    /// Waits until a call that is not delayed has an outcome or is late, which it is after at most
    /// one period of the failure detector. Cancel safe.
    pub(super) fn ended_or_late(&self) -> impl Future<Output = ()> {
        let check = |it: &mut StreamResources| {
            (it.machine.has_outcome(self.id) || !it.recent.contains(&self.id)).then_some(())
        };
        poll_fn(move |cx| self.poll(cx, check))
    }

    /// Waits until a delayed call has left the queue. Cancel safe.
    pub(super) async fn written(&self) {
        poll_fn(|cx| self.poll(cx, |it| (!it.machine.is_queued(self.id)).then_some(()))).await;
    }

    /// Waits for the outcome, which is returned only once. Cancel safe.
    pub(super) fn outcome(&self) -> impl Future<Output = SharedOutcome> {
        Budgeted::new(poll_fn(|cx| {
            self.poll(cx, |it| it.machine.take_outcome(self.id))
        }))
    }

    /// Returns the stream of a call whose outcome is [`SharedOutcome::Fetched`].
    pub(super) fn take_fetched(&self) -> Result<Box<CallStream>, Failure> {
        match self.stream.lock().fetches.remove(&self.id) {
            Some(Fetch::Open(stream)) => Ok(stream),
            Some(Fetch::Opening { .. }) | None => Err(Failure::Unknown),
        }
    }

    /// See [`CallerStream::take_back`].
    pub(super) fn take_back(&self) -> bool {
        self.stream.update(|it| it.machine.take_back(self.id))
    }

    /// See [`CallerStream::withdraw`].
    pub(super) fn withdraw(&self) -> SharedOutcome {
        self.stream.update(|it| {
            it.wakers.remove(self.id);
            it.gates.remove(&self.id);
            it.machine.withdraw(self.id)
        })
    }
}

impl Drop for SharedCall {
    fn drop(&mut self) {
        self.withdraw();
    }
}

/// The task of one stream. Dropping it ends the stream's calls.
struct StreamDriver {
    outbound: Arc<Outbound>,
    stream: Arc<SharedStream>,
}

impl StreamDriver {
    async fn run(self) {
        crate::select! {
            result = self.exchange() => if let Err(error) = result {
                let peer = self.stream.peer.short();
                tracing::debug!(%peer, %error, "lost a shared stream of calls");
            },
            () = self.run_timer() => {},
        }
    }

    /// Handles the timeouts until the stream has ended.
    async fn run_timer(&self) {
        let runtime = self.stream.tasks.runtime();
        let mut timer = Timer::new(runtime.clone());
        loop {
            let Some(timeout) = self.stream.lock().machine.poll_timeout() else {
                return;
            };
            // No input makes the timeout earlier.
            timer.until(Some(timeout)).await;
            let now = runtime.now();
            self.stream.update(|it| it.machine.handle_timeout(now));
        }
    }

    async fn exchange(&self) -> Result<(), LinkError> {
        let stream = &self.stream;
        let peer = stream.peer;
        let connections = &self.outbound.connections;
        let link = connections.open::<FunctionProtocol>(peer).await?;
        let connection = link.guard().clone();
        stream.lock().connection = Some(connection.clone());
        let mut retired = pin!(connection.retired().fuse());
        let (mut sender, mut receiver) = link.split();
        sender.queue(&Message::Share)?;
        let (_timer, ended) = oneshot::channel::<()>();
        let timer = stream
            .clone()
            .wake_late_calls(connections.liveness().period());
        stream.tasks.spawn("wake late calls", async move {
            crate::select! {
                _ = ended => {},
                () = timer => {},
            }
        });
        stream.handle(CallerInput::Opened);
        let mut batch = Vec::new();
        let mut has_batch = false;
        loop {
            let is_writing = sender.unsent() > 0;
            crate::select! {
                message = receiver.recv() => {
                    let first = match message {
                        // The handler has not even read `Share`, so no call has started.
                        Err(error) if error.is_request_timeout() => {
                            stream.handle(CallerInput::Rejected);
                            return Err(error);
                        }
                        message => message?.ok_or(LinkError::NoResponse { peer })?,
                    };
                    if !self.receive(first, &mut receiver)? {
                        return Ok(());
                    }
                },
                flushed = optional(is_writing.then(|| sender.flush())) => flushed?,
                () = optional((has_batch && !is_writing).then(|| std::future::ready(()))) => {
                    connection.check_open()?;
                    has_batch = self.next_batch(&mut batch);
                    batch.drain(..).try_for_each(|message| sender.queue(&message))?;
                },
                () = retired.as_mut() => stream.handle(CallerInput::GoAway),
                () = stream.has_work.notified() => {
                    if !stream.lock().machine.is_open() {
                        return Ok(());
                    }
                    has_batch = true;
                },
            }
        }
    }

    /// Handles `first` and the messages that have arrived with it. Returns whether the stream is
    /// still open.
    fn receive(
        &self,
        first: Message,
        receiver: &mut LinkReceiver<FunctionProtocol>,
    ) -> Result<bool, LinkError> {
        let now = self.stream.tasks.runtime().now();
        let mut next = Some(first);
        for left in (0..READ_BATCH).rev() {
            let Some(message) = next.take() else { break };
            let is_open = self.stream.update(|it| {
                it.machine.handle(now, CallerInput::Received(message));
                it.machine.is_open()
            });
            if !is_open {
                return Ok(false);
            }
            if left > 0 {
                next = receiver.try_recv()?;
            }
        }
        Ok(true)
    }

    /// Appends the next messages to `batch`, and returns whether there are more.
    fn next_batch(&self, batch: &mut Vec<Message>) -> bool {
        let now = self.stream.tasks.runtime().now();
        self.stream.update(|it| {
            let admits = |gate: &Gate| gate.admits(&self.stream.peer);
            let has_ticket = |id| it.gates.get(&id).is_none_or(admits);
            it.machine.next_batch(now, has_ticket, batch);
            it.machine.has_batch()
        })
    }
}

impl Drop for StreamDriver {
    fn drop(&mut self) {
        self.stream.handle(CallerInput::Lost);
        let peer = self.stream.peer;
        let mut streams = self.outbound.streams.lock().ignore_poison();
        if streams
            .get(&peer)
            .is_some_and(|latest| Arc::ptr_eq(latest, &self.stream))
        {
            streams.remove(&peer);
        }
    }
}
