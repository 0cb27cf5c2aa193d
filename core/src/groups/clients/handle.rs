//! The public handles of a client.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use smalti_base::error::{Error, ErrorKind, shutting_down};
use smalti_base::id::{GroupId, PeerId, UniqueId};
use smalti_base::text::Name;
use smalti_base::time::{Duration, Instant};
use smalti_base::value;
use smalti_base::wire::WireVersion;
use smalti_consensus::clients::{FollowEnd, Service};
use smalti_consensus::entries::{COMMAND_LEN_MAX, Difference};
use smalti_consensus::ids::Version;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::DropGuard;

use super::access::decode_parts;
use super::search::MemberSearch;
use super::worker::{ClientState, ClientWorker, ReadKind, ReadRequest, ServingGateway};
use crate::groups::member::commands::CommandQueue;
use crate::groups::member::machine_query::MachineQuery;
use crate::groups::member::wait::WaitProgress;
use crate::groups::state::adapter::Adapter;
use crate::groups::{
    CommandError, CommandSender, Consistency, Executed, GroupBuilder, GroupCredentials, Groups,
    Queried, QueryError, ReadAnswer, ReadMode, StateMachine,
};
use crate::runtime::{BoxFuture, oneshot};
use crate::task::HandleGuard;
use crate::watch;

/// The size in bytes of the encoded bounds for which a watch occupies one slot.
const WATCH_SLOT_LEN: usize = 128;

/// The number of lagged watches that reload their contents at the same time, so that they leave the
/// slots of reads to the application.
const RELOADS_MAX: usize = 256;

/// The minimum time between two requests of one [`GroupClient::wait_for`], which limits its cost on
/// a busy group.
const WAIT_INTERVAL: Duration = Duration::from_millis(50);

/// A client's connection to a group, through one member at a time.
///
/// A client has no disk, no vote and no copy of the group's state. It sends its commands and reads
/// to a member, its *gateway*. If the gateway fails, the client continues at another member, and
/// each command is still applied at most once. A client that writes moves to the leader.
///
/// The clients of collections, logs, leases and state machines dereference to this type. Clones
/// share the connection, which closes when the last one is dropped.
///
/// # Examples
/// ```no_run
/// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
/// use smalti::collections::Map;
///
/// let prices = Map::<String, u64>::builder(&network, "prices").client().await?;
/// println!("connected to {:?}", prices.peer());
/// # Ok(()) }
/// ```
///
/// # Sessions
/// A group has sessions for 4,096 writing clients, and a further client evicts the least recently
/// used session. The evicted client opens a new session, but its pending writes end with an unknown
/// outcome. A client closes its session when its last handle is dropped, or when its node shuts
/// down. The session of a client that has crashed ends only when newer ones evict it.
///
/// A session retains up to 1 MiB of results for a failover, and drops them after ten minutes
/// without a write. If a result is needed but no longer retained, the write fails with
/// [`OutputLost`](crate::groups::CommandError::OutputLost), which means that it was applied. For a
/// batch or a conditional write, only the result shows whether it had an effect, so the outcome is
/// unknown. To prevent this, keep fewer writes with large results in flight.
///
/// # Limits
/// - A member serves about 16,000 idle clients of all its groups together. Beyond that, it
///   disconnects the oldest ones, which then connect again.
/// - A command waits behind the client's own large commands to the same group, even if it renews a
///   lease. Use a separate client for bulk writes.
/// - A short read does not queue behind the client's long results, but shares their path. A read in
///   the middle of a burst also waits while the gateway tries the others, which can require a disk
///   read for each. Send urgent reads before or after a burst.
/// - A path that becomes much slower delays everything in its buffers, including the renewals of
///   leases, so use a longer TTL on such a path. A path that becomes longer is used fully only by
///   new connections.
#[derive(Clone)]
pub struct Gateway(Arc<ClientShared>);

struct ClientShared {
    groups: Groups,
    credentials: GroupCredentials,
    queue: Arc<CommandQueue>,
    command_timeout: Duration,
    state: watch::Receiver<ClientState>,
    reads: mpsc::UnboundedSender<ReadRequest>,
    next_read: AtomicU64,
    reloads: Arc<Semaphore>,
    signature: UniqueId,
    allows_stale: bool,
    _slot: OwnedSemaphorePermit,
    _closing: DropGuard,
    _handle: HandleGuard,
}

impl AsRef<CommandQueue> for ClientShared {
    fn as_ref(&self) -> &CommandQueue {
        &self.queue
    }
}

/// The group of a new client, and the options of that client.
struct ClientOptions {
    groups: Groups,
    name: Name,
    credentials: GroupCredentials,
    timeout: Duration,
    allows_stale: bool,
}

impl ClientOptions {
    /// Starts the worker, and waits for its first gateway. The future is boxed so that it is
    /// compiled in this crate.
    fn connect(self) -> BoxFuture<'static, Result<Gateway, Error>> {
        Box::pin(async move {
            let Self {
                groups,
                credentials,
                allows_stale,
                ..
            } = self;
            let slot = groups.client_slots().client()?;
            let (submitted, submissions) = mpsc::unbounded_channel();
            let (reads, requests) = mpsc::unbounded_channel();
            let (state_sender, mut state) = watch::channel(ClientState::default());
            let tasks = groups.context().tasks.clone();
            let closing = groups.context().shutdown.child_token();
            let sink = move |submission| submitted.send(submission).is_ok();
            let queue = CommandQueue::new(self.name, &tasks, groups.context().local, sink);
            // No handle exists before the first gateway has reported the versions.
            queue.knows_voters.store(true, Ordering::Relaxed);
            let service = Service::Gateway { allows_stale };
            let name = queue.name.clone();
            let search = MemberSearch::new(groups.clone(), name, credentials.clone(), service);
            let worker = ClientWorker::new(queue.clone(), self.timeout, state_sender, search);
            groups
                .context()
                .clients
                .spawn("client", worker.run(submissions, requests, closing.clone()));
            let closing = closing.drop_guard();

            let is_refused = |state: &ClientState| {
                let is_unauthorized = |end: &FollowEnd| match end {
                    FollowEnd::Refused(refusal) => refusal.is_unauthorized(),
                    end => matches!(end, FollowEnd::Violation(_)),
                };
                state.have_all_failed
                    && !state.failures.is_empty()
                    && state.failures.values().all(is_unauthorized)
            };
            let is_decided = |it: &ClientState| it.gateway.is_some() || is_refused(it);
            let decided = async { state.wait_for(is_decided).await.map(|it| it.clone()) };
            let decided = tasks.timeout(self.timeout, "first gateway", decided).await;
            let decided = decided.unwrap_or_else(|| Ok(state.borrow().clone()));
            let decided = decided.map_err(|_| shutting_down())?;
            let Some(ServingGateway { status, .. }) = decided.gateway else {
                let kind = if is_refused(&decided) {
                    ErrorKind::PermissionDenied
                } else {
                    ErrorKind::Unavailable
                };
                let name = &queue.name;
                let reason = decided.explain(&groups);
                return Err(Error::new(
                    kind,
                    format!("failed to connect to '{name}': {reason}"),
                ));
            };
            Ok(Gateway(Arc::new(ClientShared {
                _handle: groups.tasks().open_handle(),
                groups,
                credentials,
                queue,
                command_timeout: self.timeout,
                state,
                reads,
                next_read: AtomicU64::new(0),
                reloads: Arc::new(Semaphore::new(RELOADS_MAX)),
                signature: status.signature,
                allows_stale,
                _slot: slot,
                _closing: closing,
            })))
        })
    }
}

/// See [`raw::connect`](crate::internal::raw::connect).
pub(crate) async fn connect(
    groups: &Groups,
    name: &str,
    credentials: GroupCredentials,
    consistency: Consistency,
    timeout: Duration,
) -> Result<Gateway, Error> {
    let options = ClientOptions {
        groups: groups.clone(),
        name: name.into(),
        credentials,
        timeout,
        allows_stale: consistency == Consistency::Weak,
    };
    options.connect().await
}

impl<M: StateMachine> GroupBuilder<M> {
    /// Connects to the group as a client, which executes commands without joining the group.
    ///
    /// The client uses the keys, the required tickets and the command timeout of this builder. It
    /// needs no data directory, and never creates the group.
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`] if no member with a leader is found within the command timeout.
    /// - [`ErrorKind::PermissionDenied`] if all members refuse this node's credentials.
    /// - [`ErrorKind::Incompatible`] if the group has another state machine.
    /// - [`ErrorKind::LimitExceeded`] if this node already has 320 clients.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(network: smalti::Network) -> Result<(), smalti::Error> {
    /// let key = smalti::GroupKey::named("scheduler");
    /// let client = network.groups().with_key(key).client().await?;
    /// client.execute(()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn client(self) -> Result<GroupClient<M>, Error> {
        let ours = self.machine.signature();
        let gateway = self.connect().await?;
        match gateway.signature() {
            theirs if theirs == ours => Ok(GroupClient {
                gateway,
                machine: PhantomData,
            }),
            theirs => {
                let difference = Difference::Machine { ours, theirs };
                Err(Error::new(ErrorKind::Incompatible, difference.to_string()))
            }
        }
    }

    /// Connects to the group, whatever its state machine is.
    pub(crate) async fn connect(self) -> Result<Gateway, Error> {
        let timeout = self.options.command_timeout;
        let (groups, name, credentials) = self.into_reader()?;
        let options = ClientOptions {
            groups,
            name,
            credentials,
            timeout,
            allows_stale: false,
        };
        options.connect().await
    }
}

/// Cancels a read unless it has been answered.
struct ReadGuard {
    gateway: Gateway,
    unanswered: Option<u64>,
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        if let Some(id) = self.unanswered {
            // Sending fails only if the client has stopped.
            let _ = self.gateway.0.reads.send(ReadRequest::Cancel(id));
        }
    }
}

/// Makes a client detect the failure of its gateway quickly, even if no request is pending.
pub(crate) struct GatewayHold(mpsc::UnboundedSender<ReadRequest>);

impl GatewayHold {
    pub(super) fn new(gateway: &Gateway) -> Self {
        // Sending fails only if the client has stopped.
        let _ = gateway.0.reads.send(ReadRequest::Hold);
        Self(gateway.0.reads.clone())
    }
}

impl Drop for GatewayHold {
    fn drop(&mut self) {
        let _ = self.0.send(ReadRequest::Release);
    }
}

/// The permission of a client to have one watch at its gateway.
pub(crate) struct WatchSlot {
    gateway: Gateway,
    /// The id of the last request.
    id: Option<u64>,
    _permit: OwnedSemaphorePermit,
}

impl WatchSlot {
    /// Requests the next changes immediately. The previous request must have ended.
    pub(crate) fn request(
        &mut self,
        keys: Bytes,
        since: Option<Version>,
    ) -> impl Future<Output = Result<ReadAnswer, QueryError>> + use<> {
        let id = self.id.insert(self.gateway.next_read_id());
        self.gateway.start(*id, ReadKind::Watch(since), keys)
    }

    /// Returns the position of the last request once it has reached `version` without a change.
    /// The receiver fails if the request ends first.
    pub(crate) fn set_target(&self, version: Version) -> oneshot::ReplyReceiver<Version> {
        let (reply, reached) = oneshot::channel();
        if let Some(id) = self.id {
            let request = ReadRequest::Target(id, version, reply);
            // If the client has stopped, the request fails too.
            let _ = self.gateway.0.reads.send(request);
        }
        reached
    }

    /// Returns the permits to reload the contents after a lag.
    pub(crate) fn reloads(&self) -> Arc<Semaphore> {
        self.gateway.0.reloads.clone()
    }
}

impl Gateway {
    /// Returns the id of the group.
    #[must_use]
    pub fn group_id(&self) -> GroupId {
        self.0.credentials.group()
    }

    /// Returns the member that serves this client, or `None` during a failover.
    #[must_use]
    pub fn peer(&self) -> Option<PeerId> {
        Some(self.0.state.borrow().gateway?.peer)
    }

    /// Returns the leader according to the gateway, or `None` if the gateway cannot reach one.
    #[must_use]
    pub fn leader(&self) -> Option<PeerId> {
        Some(self.0.state.borrow().gateway?.status.leader?.0.peer)
    }

    /// Returns whether the gateway requires tickets. If it does, the client should
    /// [require](GroupCredentials::require_ticket) them too, so that a node without a ticket cannot
    /// pose as a member.
    #[must_use]
    pub fn requires_tickets(&self) -> bool {
        self.0.state.borrow().requires_tickets
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.0.state.borrow().is_in_memory
    }

    pub(crate) fn signature(&self) -> UniqueId {
        self.0.signature
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.0.groups
    }

    /// Returns the credentials with which the client has connected.
    #[must_use]
    pub(crate) fn credentials(&self) -> &GroupCredentials {
        &self.0.credentials
    }

    pub(crate) fn commands(&self) -> CommandSender {
        CommandSender {
            queue: self.0.clone(),
            command_timeout: self.0.command_timeout,
        }
    }

    /// Sends a query to the gateway, and repeats it after a failover. Cancel safe.
    pub(super) async fn read(
        &self,
        mode: ReadMode,
        query: Bytes,
    ) -> Result<ReadAnswer, QueryError> {
        if query.len() > COMMAND_LEN_MAX {
            return Err(QueryError::Invalid(format!(
                "it exceeds the maximum of {COMMAND_LEN_MAX} bytes"
            )));
        }
        let mode = match mode {
            ReadMode::Strong if self.0.allows_stale => ReadMode::Weak,
            mode => mode,
        };
        self.start(self.next_read_id(), ReadKind::Read(mode), query)
            .await
    }

    /// Sends a query that gateways serve since the wire version `since`. Cancel safe.
    ///
    /// An older gateway would report a malformed query, so the error names the member to upgrade.
    pub(super) async fn read_since(
        &self,
        since: WireVersion,
        mode: ReadMode,
        query: Bytes,
    ) -> Result<ReadAnswer, QueryError> {
        let mut state = self.0.state.clone();
        let outdated = async {
            let state = state.wait_for(|it| it.gateway_before(since).is_some());
            state.await.ok()?.gateway_before(since)
        };
        // The worker publishes each gateway before the answers of that gateway.
        crate::select! {
            outdated = outdated => Err(match outdated {
                Some(peer) => QueryError::Invalid(format!(
                    "member {} runs a version of Smalti without this operation; upgrade that member",
                    peer.short()
                )),
                None => QueryError::Stopped(self.0.queue.stop_reason()),
            }),
            answer = self.read(mode, query) => answer,
        }
    }

    /// Returns the gateway if its wire version precedes `since`.
    pub(super) fn peer_before(&self, since: WireVersion) -> Option<PeerId> {
        self.0.state.borrow().gateway_before(since)
    }

    /// Sends a plain query to an application's state machine, and returns the encoded result.
    pub(super) async fn query_machine(
        &self,
        mode: ReadMode,
        query: Bytes,
    ) -> Result<Queried<Bytes>, QueryError> {
        machine_result(self.read(mode, query).await?)
    }

    /// Sends `request` to an application's state machine, and returns the encoded result.
    pub(super) async fn request_machine(
        &self,
        mode: ReadMode,
        request: MachineQuery,
    ) -> Result<Queried<Bytes>, QueryError> {
        let answer = self.read_since(MachineQuery::SINCE, mode, request.encode());
        machine_result(answer.await?)
    }

    /// Reserves the slots for a watch whose encoded keys have `len` bytes.
    pub(super) fn watch_slot(&self, len: usize) -> Result<WatchSlot, QueryError> {
        let count = len.div_ceil(WATCH_SLOT_LEN).try_into().unwrap_or(u32::MAX);
        let permit = self.0.groups.client_slots().watches(count);
        Ok(WatchSlot {
            gateway: self.clone(),
            id: None,
            _permit: permit.ok_or(QueryError::TooManyWatches)?,
        })
    }

    fn next_read_id(&self) -> u64 {
        self.0.next_read.fetch_add(1, Ordering::Relaxed)
    }

    fn start(
        &self,
        id: u64,
        kind: ReadKind,
        query: Bytes,
    ) -> impl Future<Output = Result<ReadAnswer, QueryError>> + use<> {
        let (reply, answer) = oneshot::channel();
        // If the client has stopped, the request is dropped and `answer` fails.
        let _ = self
            .0
            .reads
            .send(ReadRequest::Start(id, kind, query, reply));
        let guard = ReadGuard {
            gateway: self.clone(),
            unanswered: Some(id),
        };
        async move {
            let mut guard = guard;
            let answer = answer.await;
            guard.unanswered = None;
            answer.unwrap_or_else(|_| Err(QueryError::Stopped(guard.gateway.0.queue.stop_reason())))
        }
    }
}

fn machine_result(answer: ReadAnswer) -> Result<Queried<Bytes>, QueryError> {
    let version = answer.version;
    let result = decode_parts::<Bytes>(answer)?.concat().into();
    Ok(Queried { version, result })
}

fn encode_query(query: &impl Serialize) -> Result<Bytes, QueryError> {
    let mut encoded = BytesMut::new();
    value::encode(query, &mut encoded).map_err(|it| QueryError::Invalid(it.to_string()))?;
    Ok(encoded.freeze())
}

fn decode_result<R: DeserializeOwned>(encoded: &Queried<Bytes>) -> Result<Queried<R>, QueryError> {
    let result = value::decode(encoded).map_err(|it| QueryError::Invalid(it.to_string()))?;
    let version = encoded.version;
    Ok(Queried { version, result })
}

impl fmt::Debug for Gateway {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Gateway");
        debug
            .field("group", &self.0.queue.name)
            .field("peer", &self.peer())
            .finish_non_exhaustive()
    }
}

/// A client of a group with the state machine `M`, returned by [`GroupBuilder::client`].
///
/// Commands and queries have the same guarantees as those of a [member](crate::Group), also if the
/// [gateway](Gateway) fails. Clones share one session.
///
/// # Examples
/// ```no_run
/// # async fn example(client: smalti::groups::GroupClient<smalti::groups::NoOp>)
/// #     -> Result<(), smalti::Error> {
/// let executed = client.execute(()).await?;
/// println!("applied at index {}", executed.version.index);
/// # Ok(()) }
/// ```
pub struct GroupClient<M> {
    gateway: Gateway,
    machine: PhantomData<fn(M) -> M>,
}

impl<M: StateMachine> GroupClient<M> {
    /// Executes a command exactly once, and returns the state machine's output.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Group::execute`](crate::Group::execute). If no member
    /// is reachable, a command that was not sent fails with [`CommandError::TimedOut`]. If the
    /// gateway cannot decode the command, the error is [`CommandError::Unencodable`].
    ///
    /// # Cancel safety
    /// If the future is dropped, the command may still be applied, at most once.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: smalti::groups::GroupClient<smalti::groups::NoOp>)
    /// #     -> Result<(), smalti::Error> {
    /// client.execute(()).await?;
    /// # Ok(()) }
    /// ```
    pub async fn execute(
        &self,
        command: M::Command,
    ) -> Result<Executed<M::Output>, CommandError<M::Command>> {
        self.gateway
            .commands()
            .execute::<Adapter<M>>("execute", command)
            .await
    }

    /// Runs a query on the gateway, which must [serve queries](GroupBuilder::serve_queries).
    ///
    /// A [`Weak`](Consistency::Weak) query may be stale, but within a generation it sees this
    /// client's commands and everything that the client has read before.
    ///
    /// # Errors
    /// - [`QueryError::Unreachable`] if no member answers within the command timeout.
    /// - [`QueryError::Invalid`] if the gateway serves no queries, if one side cannot decode the
    ///   query or the result, or if the query exceeds 8 MiB or the result 16 MiB.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: smalti::groups::GroupClient<smalti::groups::NoOp>)
    /// #     -> Result<(), smalti::Error> {
    /// let queried = client.query((), smalti::Consistency::Strong).await?;
    /// # Ok(()) }
    /// ```
    pub async fn query(
        &self,
        query: M::Query,
        consistency: Consistency,
    ) -> Result<Queried<M::QueryResult>, QueryError>
    where
        M::Query: Serialize,
        M::QueryResult: DeserializeOwned,
    {
        let query = encode_query(&query)?;
        let mode = match consistency {
            Consistency::Weak => ReadMode::Weak,
            Consistency::Strong => ReadMode::Strong,
        };
        decode_result(&self.gateway.query_machine(mode, query).await?)
    }

    /// Waits until the result of `query` satisfies `holds`, and returns that result.
    ///
    /// The gateway must [serve queries](GroupBuilder::serve_queries), but the client needs no write
    /// key. The results have the guarantees of [`Group::wait_for`](crate::Group::wait_for). The
    /// gateway sends the next result once its state has changed, and at most about every 50 ms, so
    /// a state that does not last can be missed. Each result is transferred in full.
    ///
    /// The method has no timeout. It continues at another member if the gateway fails, and also
    /// waits while no member is reachable.
    ///
    /// # Errors
    /// - [`QueryError::Stopped`] if the node shuts down or the group is deleted.
    /// - [`QueryError::Invalid`] for the same reasons as in [`query`](Self::query), or if the call
    ///   must wait at a gateway with Smalti 0.1. The error then names the member to upgrade.
    /// - [`QueryError::Busy`] if this client already has 4,096 reads and waits.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::groups::{GroupClient, StateMachine};
    /// # async fn example(counter: GroupClient<impl StateMachine<Query = (), QueryResult = u64>>)
    /// #     -> Result<(), smalti::Error> {
    /// let count = counter.wait_for((), |count| *count >= 100).await?;
    /// println!("the counter has reached {}", count.result);
    /// # Ok(()) }
    /// ```
    pub async fn wait_for(
        &self,
        query: M::Query,
        mut holds: impl FnMut(&M::QueryResult) -> bool,
    ) -> Result<Queried<M::QueryResult>, QueryError>
    where
        M::Query: Serialize,
        M::QueryResult: DeserializeOwned,
    {
        let mut wait = ClientWait {
            gateway: &self.gateway,
            query: encode_query(&query)?,
            progress: WaitProgress::default(),
            requested_at: None,
        };
        loop {
            let queried = decode_result(&wait.next().await?)?;
            if holds(&queried.result) {
                return Ok(queried);
            }
        }
    }
}

/// The requests of one [`GroupClient::wait_for`].
struct ClientWait<'a> {
    gateway: &'a Gateway,
    query: Bytes,
    progress: WaitProgress,
    /// The time of the last request that waits for a change.
    requested_at: Option<Instant>,
}

impl ClientWait<'_> {
    /// Returns the current result at first, and then the result after each change.
    async fn next(&mut self) -> Result<Queried<Bytes>, QueryError> {
        let gateway = self.gateway;
        let tasks = &gateway.0.queue.tasks;
        loop {
            let query = self.query.clone();
            let result = if let Some(seen) = self.progress.seen() {
                let elapsed = self.requested_at.map(|at| tasks.runtime().now().since(at));
                if let Some(rest) = elapsed.and_then(|it| WAIT_INTERVAL.checked_sub(it)) {
                    tasks.sleep(rest, "wait_for").await;
                }
                self.requested_at = Some(tasks.runtime().now());
                let request = MachineQuery::After(seen, query);
                gateway.request_machine(ReadMode::Wait, request).await
            } else {
                gateway.query_machine(ReadMode::Strong, query).await
            };
            match result {
                Ok(queried) if self.progress.accept(queried.version) => return Ok(queried),
                Ok(_) | Err(QueryError::Unreachable(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl<M> Deref for GroupClient<M> {
    type Target = Gateway;

    fn deref(&self) -> &Gateway {
        &self.gateway
    }
}

impl<M> Clone for GroupClient<M> {
    fn clone(&self) -> Self {
        Self {
            gateway: self.gateway.clone(),
            machine: PhantomData,
        }
    }
}

impl<M> fmt::Debug for GroupClient<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GroupClient").field(&self.gateway).finish()
    }
}
