//! The task that runs the lease [`Client`] of one set of leases.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::StoreId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_collections::leases::{
    ClaimId, Client, Event, Failure, LeaseOperation, LeaseRequest, Moment, Settings, UpdateReply,
    WAITING_CLAIMS_MAX,
};
use smalti_collections::remote::{CollectionQuery, CollectionReply};
use smalti_collections::sessions::SessionId;
use smalti_collections::{AnyKey, AnyValue, ElementEncodeError, Operations};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::buggify::BuggifyPoint;
use crate::collections::kinds::TypedLeases;
use crate::collections::{Batch, CollectionAccess, QueryReplies};
use crate::groups::{
    ClosingGuard, CommandError, Condition, Executed, QueryError, ReadMode, Stopped,
};
use crate::observer::{Activity, Outcome, Span};
use crate::runtime::{BoxFuture, Runtime, oneshot};
use crate::task::timer::Timer;
use crate::task::{SessionTasks, Tasks, optional, warn_limited};
use crate::watch;

impl SessionTasks {
    /// Starts the task for the leases `id`. The task ends when the returned handle is dropped.
    pub(super) fn start_leases(
        &self,
        id: StoreId,
        table: Arc<CollectionAccess>,
        settings: Settings,
        in_use: Option<ClosingGuard>,
    ) -> Arc<LeaseTaskHandle> {
        let runtime = self.tasks.runtime();
        let random = runtime.seed("lease sessions").as_chunks().0[0];
        let (inputs, queue) = mpsc::unbounded_channel();
        let task = LeaseTaskHandle {
            runtime: runtime.clone(),
            table: table.clone(),
            settings,
            inputs,
            next_claim: AtomicU64::new(0),
            deadline: Arc::default(),
            _in_use: in_use,
        };
        let driver = LeaseDriver {
            tasks: self.tasks.clone(),
            id,
            table,
            grants: GrantWatch::default(),
            client: Client::new(settings, u64::from_le_bytes(random)),
            ttl: settings.ttl,
            deadline: task.deadline.clone(),
            requests: BTreeMap::new(),
            leases: BTreeMap::new(),
            close_waiters: Vec::new(),
            error: stopped(Stopped::ShutDown),
        };
        self.tasks
            .spawn("leases", driver.run(queue, self.stopping.clone()));
        Arc::new(task)
    }
}

/// The state of a granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseState {
    Held,
    Lost,
    Released,
}

pub(super) struct LeaseGrant {
    pub(super) token: u64,
    pub(super) session: SessionId,
    pub(super) state: watch::Receiver<LeaseState>,
}

type AcquireReply = oneshot::Sender<Result<Option<LeaseGrant>, Error>>;

enum Input {
    /// A request with its encoded size.
    Acquire(LeaseRequest, usize, AcquireReply),
    Release(ClaimId),
    /// Releases all leases. The sender is dropped when that is complete.
    Close(oneshot::Sender<()>),
}

/// Connects the application's handles and leases to the task.
pub(super) struct LeaseTaskHandle {
    runtime: Arc<dyn Runtime>,
    pub(super) table: Arc<CollectionAccess>,
    pub(super) settings: Settings,
    inputs: mpsc::UnboundedSender<Input>,
    next_claim: AtomicU64,
    /// A copy of [`Client::deadline`], so that `is_held` does not depend on the task being polled.
    deadline: Arc<Mutex<Moment>>,
    /// Marks the collection of a member as in use by the application.
    _in_use: Option<ClosingGuard>,
}

impl LeaseTaskHandle {
    /// Ends all leases and requests, and waits until their keys have been released.
    pub(super) async fn close(&self) {
        let (sender, closed) = oneshot::channel();
        let _ = self.inputs.send(Input::Close(sender));
        let _ = closed.await;
    }

    /// Revokes the lease that holds `key` with `token`, and returns whether there was one.
    pub(super) async fn revoke(&self, key: AnyKey, token: u64) -> Result<bool, Error> {
        let operation = LeaseOperation::Revoke(key, token);
        Ok(submit(&self.table, &operation).await?.output.is_some())
    }

    /// Requests a key, and withdraws the request if the future is dropped.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        key: AnyKey,
        value: AnyValue,
        may_wait: bool,
    ) -> Result<Option<(LeaseGrant, ClaimGuard)>, Error> {
        let id = self.next_claim.fetch_add(1, Ordering::Relaxed);
        let request = LeaseRequest {
            id,
            may_wait,
            key,
            value,
        };
        // An invalid request must not fail the others in its batch.
        let mut encoded = Operations::default();
        encoded.push(&request);
        if let Some(error) = encoded.error() {
            return Err(failure(
                ErrorKind::InvalidInput,
                match error {
                    ElementEncodeError::Unencodable(error) => error.to_string(),
                    ElementEncodeError::Unordered => {
                        "the key does not compare equal to itself".to_owned()
                    }
                },
            ));
        }
        let (reply, result) = oneshot::channel();
        let claim = ClaimGuard {
            task: self.clone(),
            id,
        };
        // If the task has ended, the reply sender is dropped.
        let _ = self
            .inputs
            .send(Input::Acquire(request, encoded.encoded_len(), reply));
        let grant = result.await.map_err(|_| stopped(Stopped::ShutDown))??;
        Ok(grant.map(|grant| (grant, claim)))
    }
}

/// Releases a lease, or withdraws a request, when it is dropped.
pub(super) struct ClaimGuard {
    task: Arc<LeaseTaskHandle>,
    id: ClaimId,
}

impl ClaimGuard {
    /// Replaces the value of the claim, and returns whether the claim holds its key.
    pub(super) async fn set_value(
        &self,
        session: SessionId,
        value: AnyValue,
    ) -> Result<bool, Error> {
        let operation = LeaseOperation::SetValue(session, self.id, value);
        Ok(submit(&self.task.table, &operation).await?.output.is_some())
    }

    pub(super) fn is_session_valid(&self) -> bool {
        let deadline = *self.task.deadline.lock().ignore_poison();
        !now(&*self.task.runtime).has_reached(deadline)
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        let _ = self.task.inputs.send(Input::Release(self.id));
    }
}

fn submit(
    table: &Arc<CollectionAccess>,
    operation: &LeaseOperation,
) -> BoxFuture<'static, Result<Executed<UpdateReply>, Error>> {
    let table = table.clone();
    let mut batch = Batch::<TypedLeases<(), ()>>::new();
    let reply = batch.push::<UpdateReply>(operation);
    Box::pin(async move {
        let Executed { version, output } = table.commit("update_leases", batch.operations).await?;
        let output = output
            .get(&reply)
            .map_err(CommandError::<()>::Undecodable)?;
        Ok(Executed { version, output })
    })
}

fn now(runtime: &dyn Runtime) -> Moment {
    Moment {
        monotonic: runtime.now(),
        wall: runtime.wall(),
    }
}

/// Returns the error of a request for a key.
///
/// The error never reports an effect. If the request was applied, it is withdrawn in the background
/// or expires after the TTL, so a retry is always safe.
pub(super) fn failure(kind: ErrorKind, cause: impl std::fmt::Display) -> Error {
    Error::new(kind, format!("failed to acquire the key: {cause}"))
}

fn stopped(reason: Stopped) -> Error {
    failure(ErrorKind::Stopped, reason)
}

/// Follows a replica of the table, which is that of the gateway if this node is a client.
#[derive(Default)]
struct GrantWatch {
    /// The session and the claims that `query` waits for.
    watched: Option<(SessionId, Vec<ClaimId>)>,
    query: Option<BoxFuture<'static, QueryReplies>>,
    /// The tokens that the replica has shown for claims that still wait.
    granted: BTreeMap<(SessionId, ClaimId), u64>,
}

impl GrantWatch {
    /// Watches the `waiting` claims that have no grant yet.
    fn watch(&mut self, table: &CollectionAccess, mut waiting: Option<(SessionId, Vec<ClaimId>)>) {
        let mut granted = std::mem::take(&mut self.granted);
        if let Some((session, claims)) = &mut waiting {
            let known = |claim: &ClaimId| granted.remove_entry(&(*session, *claim));
            self.granted.extend(claims.iter().filter_map(known));
            claims.retain(|claim| !self.granted.contains_key(&(*session, *claim)));
        }
        let waiting = waiting.filter(|(_, claims)| !claims.is_empty());
        if waiting != self.watched {
            let query = waiting
                .clone()
                .map(|(session, claims)| CollectionQuery::Grants(session, claims));
            self.query = query.map(|query| table.query(ReadMode::Wait, &query));
            self.watched = waiting;
        }
    }

    /// Waits for the next grants. Cancel safe.
    async fn next(&mut self) -> Result<(), QueryError> {
        let replies = optional(self.query.as_mut()).await;
        let (session, _) = self.watched.take().unwrap_or_default();
        self.query = None;
        if let Some(CollectionReply::Grants(grants)) = replies?.result.pop() {
            self.granted.extend(
                grants
                    .into_iter()
                    .map(|(claim, token)| ((session, claim), token)),
            );
        }
        Ok(())
    }
}

struct LeaseDriver {
    tasks: Tasks,
    id: StoreId,
    table: Arc<CollectionAccess>,
    grants: GrantWatch,
    client: Client,
    ttl: Duration,
    deadline: Arc<Mutex<Moment>>,
    requests: BTreeMap<ClaimId, AcquireReply>,
    leases: BTreeMap<ClaimId, (watch::Sender<LeaseState>, u64, Span)>,
    close_waiters: Vec<oneshot::Sender<()>>,
    /// The error for requests that fail.
    error: Error,
}

impl LeaseDriver {
    async fn run(
        mut self,
        mut inputs: mpsc::UnboundedReceiver<Input>,
        stopping: CancellationToken,
    ) {
        let runtime = self.tasks.runtime().clone();
        let mut timer = Timer::new(runtime.clone());
        let mut ended = Condition::when(&self.table.access.commands.status, |_| false);
        let mut command = None;
        let mut closed: Option<Stopped> = None;
        let mut hold = None;
        loop {
            let moment = now(&*runtime);
            let granted = |session, claim| self.grants.granted.get(&(session, claim)).copied();
            self.client.observe(moment, granted);
            self.deliver_events(closed.is_some());
            // This point follows the grants, because a short lease sees no further turn.
            if !self.leases.is_empty()
                && BuggifyPoint::LostLease.fires_in(&self.table.access.commands.name)
            {
                let wall = self.client.deadline().wall;
                self.client.observe(Moment { wall, ..moment }, |_, _| None);
                self.deliver_events(closed.is_some());
            }
            if self.client.is_finished() {
                break;
            }
            if let Some(operation) = self.client.poll_command(moment) {
                command = Some(submit(&self.table, &operation));
            }
            self.grants.watch(&self.table, self.client.waiting());
            // The next renewal must not have to wait for a failover.
            if self.leases.is_empty() {
                hold = None;
            } else if hold.is_none() {
                hold = self.table.access.hold_gateway();
            }
            let timeout = self
                .client
                .poll_timeout(moment.monotonic)
                .map(|at| (at, "leases"));
            let is_open = closed.is_none();
            let reason = crate::select! {
                result = optional(command.as_mut()) => {
                    command = None;
                    let reply = result.map_err(|error| self.failed(&error));
                    let reply = reply.map(|it| (it.version.generation, it.output));
                    self.client.completed(now(&*runtime), reply);
                    None
                },
                () = optional(is_open.then(|| stopping.cancelled())) => Some(Stopped::ShutDown),
                input = optional(is_open.then(|| inputs.recv())) => match input {
                    Some(input) => {
                        self.handle(input);
                        while let Ok(input) = inputs.try_recv() {
                            self.handle(input);
                        }
                        (!self.close_waiters.is_empty()).then_some(Stopped::Left)
                    }
                    None => Some(Stopped::Left),
                },
                end = optional(is_open.then_some(&mut ended)) => end.err(),
                // After any other error, the next turn asks again. A renewal would fail too.
                granted = self.grants.next() => match granted {
                    Err(QueryError::Stopped(reason)) if is_open => Some(reason),
                    _ => None,
                },
                _ = timer.until(timeout) => None,
            };
            if let Some(reason) = reason {
                self.error = stopped(reason.clone());
                closed = Some(reason);
                self.client.close();
            }
        }
        // If the group has stopped but the node is still running, answer all later requests with
        // the reason for the stop.
        let is_reportable = |reason: &Stopped| !matches!(reason, Stopped::ShutDown);
        if let Some(reason) = closed.filter(is_reportable) {
            let tasks = self.tasks.clone();
            drop(self);
            tasks.spawn("stopped leases", async move {
                while let Some(Some(input)) = stopping.run_until_cancelled(inputs.recv()).await {
                    if let Input::Acquire(_, _, reply) = input {
                        let _ = reply.send(Err(stopped(reason.clone())));
                    }
                }
            });
        }
    }

    fn handle(&mut self, input: Input) {
        match input {
            Input::Acquire(_, _, reply) if self.requests.len() >= WAITING_CLAIMS_MAX => {
                let cause =
                    format!("this node has the maximum of {WAITING_CLAIMS_MAX} waiting requests");
                let _ = reply.send(Err(failure(ErrorKind::LimitExceeded, cause)));
            }
            Input::Acquire(request, len, reply) => {
                self.requests.insert(request.id, reply);
                self.client.acquire(request, len);
            }
            Input::Release(claim) => {
                self.requests.remove(&claim);
                if let Some((_, _, span)) = self.leases.get_mut(&claim) {
                    span.end(Outcome::Ok);
                }
                self.client.release(claim);
            }
            Input::Close(waiter) => self.close_waiters.push(waiter),
        }
    }

    fn failed(&mut self, error: &Error) -> Failure {
        tracing::debug!(leases = %self.id.label(), %error, "lease command failed");
        self.error = failure(error.kind(), error);
        Failure {
            may_have_applied: error.may_have_applied(),
        }
    }

    fn deliver_events(&mut self, is_closing: bool) {
        let mut replies = Vec::new();
        while let Some(event) = self.client.poll_event() {
            match event {
                Event::Granted(claim, token) => {
                    let (sender, state) = watch::channel(LeaseState::Held);
                    let span = Span::start(Activity::Lease(self.id, self.ttl));
                    self.leases.insert(claim, (sender, token, span));
                    let session = self.client.session();
                    let grant = LeaseGrant {
                        token,
                        session,
                        state,
                    };
                    replies.push((claim, Ok(Some(grant))));
                }
                Event::Denied(claim) => replies.push((claim, Ok(None))),
                Event::Failed(claim) => replies.push((claim, Err(self.error.clone()))),
                Event::Released(claim) => {
                    if let Some((state, ..)) = self.leases.remove(&claim) {
                        state.send_replace(LeaseState::Released);
                    }
                }
                Event::Lost(claim) => {
                    let Some((state, token, mut span)) = self.leases.remove(&claim) else {
                        continue;
                    };
                    state.send_replace(LeaseState::Lost);
                    if is_closing {
                        span.end(Outcome::Ok);
                    } else {
                        span.end(Outcome::Failed(&"lost"));
                        let leases = self.id.label();
                        warn_limited!(self.tasks, %leases, token, "lease lost");
                    }
                }
            }
        }
        // Publish the deadline after marking leases as lost, so that it cannot revive a lost lease.
        // Publish it before sending the replies, because a newly granted lease needs the new
        // deadline.
        *self.deadline.lock().ignore_poison() = self.client.deadline();
        for (claim, result) in replies {
            // If the waiter has been dropped, its release is already queued.
            if let Some(reply) = self.requests.remove(&claim) {
                let _ = reply.send(result);
            }
        }
    }
}

/// Nothing renews the leases once the task has ended.
impl Drop for LeaseDriver {
    fn drop(&mut self) {
        for (state, ..) in self.leases.values() {
            state.send_replace(LeaseState::Lost);
        }
    }
}
