//! The protocol with which a node reads a collection without joining its group.
//!
//! The client sends one request with its proof. A writer of the collection answers with its own
//! proof, the contents, and optionally all later changes. Elements are sent as they were written,
//! and the client converts them to JSON.

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_base::value::to_json;
use smalti_base::wire::{self, Alpn, FrameError};
use smalti_collections::{ChangeKind, Row};
use smalti_consensus::keys::{AdminSession, MemberProof, OperatorProof};
use smalti_consensus::{COMMAND_LEN_MAX, Version};

use super::operations::OperationError;
use crate::collections::export::{CollectionKind, ExportedCollection};
use crate::collections::{ChangeFollower, ErasedView};
use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol};
use crate::connections::{Connections, LinkError, Listener, Permit};
use crate::groups::{GroupCredentials, Groups, Keyring, OperationRefused};
use crate::runtime::Reservation;
use crate::task::Tasks;
use crate::tickets::{Gate, while_admitted};

/// The label of the TLS exporter that binds the proofs to their connection.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-read";

/// The maximum size of a response in bytes. One queue entry can be as large as two commands,
/// because its priority and its value can be written separately.
const RESPONSE_LEN_MAX: usize = 2 * COMMAND_LEN_MAX + (4 << 10);

/// The number of bytes that each read is charged against its peer's request budget, in addition to
/// the response that is being sent. This limits a peer to about 128 concurrent reads.
const READ_COST: usize = 256 << 10;

/// The interval at which the member reports its status while there are no changes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The time without a response after which the client considers the member lost. It must exceed the
/// time for which the member may wait for the client's tickets.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time after which the member drops a client that does not accept a response.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum time for sending the contents. It limits how long the member retains the old version
/// that it is sending.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The protocol between remote readers and members.
pub(crate) struct Reads;

impl Protocol for Reads {
    const ALPN: Alpn = Alpn::new("/smalti/reads/1");
    const ACCESS: Access = Access::GroupKeys;
    const MESSAGE_LEN_MAX: usize = 4 << 10;
    type Message = ReadRequest;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadRequest {
    group: GroupId,
    /// Whether the member also sends all later changes after the contents.
    watch: bool,
    proof: OperatorProof,
}

/// A message of the member. Responses are sent as payloads, because they are larger than requests.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    ReadAccepted(Box<ReadAccepted>),
    /// Ends the read, before or after it was accepted.
    Refused(OperationRefused),
    Snapshot(Option<Version>),
    Row(Option<Version>, Row),
    Synced,
    Heartbeat {
        is_online: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReadAccepted {
    proof: MemberProof,
    kind: CollectionKind,
    is_online: bool,
    requires_tickets: bool,
}

/// Serves remote readers for as long as the node runs.
pub(crate) async fn serve(tasks: Tasks, groups: Groups, listener: Listener<Reads>) {
    let answer = |link, request, permit| answer(link, request, permit, groups);
    listener.serve(tasks, "serve a remote reader", answer).await;
}

async fn answer(link: Link<Reads>, request: ReadRequest, permit: Permit, groups: Groups) {
    let peer = link.peer();
    if let Err(error) = respond(link, &request, permit, &groups).await {
        tracing::debug!(peer = %peer.short(), %error, "remote read failed");
    }
}

async fn respond(
    link: Link<Reads>,
    request: &ReadRequest,
    permit: Permit,
    groups: &Groups,
) -> Result<(), LinkError> {
    let (peer, session) = (link.peer(), session(&link, request.group)?);
    let (sender, mut receiver) = link.split();
    let mut output = Output {
        tasks: groups.tasks(),
        sender,
        reservation: None,
    };
    let end = match authorize(groups, peer, &session, request).await {
        Err(refusal) => Err(refusal),
        Ok((accepted, export, gate)) => {
            // Only an authorized read may exceed the deadline of the permit.
            output.reservation = permit.without_deadline();
            output.send(&Response::ReadAccepted(accepted)).await?;
            crate::select! {
                // The client sends nothing more, so this completes when the client leaves.
                _ = receiver.recv() => return Ok(()),
                end = output.collection(&export, gate.as_ref(), request.watch) => end?,
            }
        }
    };
    if let Err(refusal) = end {
        output.send(&Response::Refused(refusal)).await?;
    }
    output.sender.finish();
    // Holds the connection until the client has received everything.
    let received = output.sender.stopped();
    output.tasks.timeout(SEND_TIMEOUT, "read", received).await;
    Ok(())
}

/// Checks that `peer` has the credentials that a reader of the collection needs. The check also
/// applies to the operators that this node is configured to accept.
async fn authorize(
    groups: &Groups,
    peer: PeerId,
    session: &AdminSession,
    request: &ReadRequest,
) -> Result<(Box<ReadAccepted>, Arc<ExportedCollection>, Option<Gate>), OperationRefused> {
    let keyring = groups.keyring(request.group);
    let Keyring { key, access, gate } = keyring.ok_or(OperationRefused::NotAMember)?;
    if !request.proof.proves_group_key(session, &key) {
        return Err(OperationRefused::MissingGroupKey);
    }
    let export =
        ExportedCollection::find(groups, request.group).ok_or(OperationRefused::NotACollection)?;
    // If this node lacks the write key, it cannot prove to the client that its state is authentic,
    // so it refuses the read.
    let proof = MemberProof::new(session, &key, &access).ok_or(OperationRefused::ReadOnly)?;
    if !groups.has_tickets(gate.as_ref(), peer).await {
        return Err(OperationRefused::MissingTicket);
    }
    let status = export.status.get();
    if status.stopped.is_some() {
        return Err(OperationRefused::NotAMember);
    }
    let accepted = ReadAccepted {
        proof,
        kind: export.kind,
        is_online: status.is_online,
        requires_tickets: gate.is_some(),
    };
    Ok((Box::new(accepted), export, gate))
}

fn session(link: &Link<Reads>, group: GroupId) -> Result<AdminSession, LinkError> {
    let connection = link.guard().connection();
    let exporter = connection.export_keying_material(EXPORTER_LABEL, b"")?;
    Ok(AdminSession { group, exporter })
}

/// The member's side of a read. It encodes one row at a time.
struct Output<'a> {
    tasks: &'a Tasks,
    sender: LinkSender<Reads>,
    reservation: Option<Reservation<PeerId>>,
}

/// The reason why the member ends a read.
enum Interrupted {
    Refused(OperationRefused),
    Link(LinkError),
}

impl From<LinkError> for Interrupted {
    fn from(error: LinkError) -> Self {
        Self::Link(error)
    }
}

impl Output<'_> {
    /// Sends the contents and, if `watch` is set, the changes. Returns the reason for an early end.
    async fn collection(
        &mut self,
        export: &ExportedCollection,
        gate: Option<&Gate>,
        watch: bool,
    ) -> Result<Result<(), OperationRefused>, LinkError> {
        let Some((seen, follower)) = export.follow() else {
            return Ok(Err(OperationRefused::NotAMember));
        };
        let peer = self.sender.peer();
        let sending = async {
            self.snapshot(seen).await?;
            match watch {
                true => self.changes(export, follower).await,
                false => Ok(()),
            }
        };
        match while_admitted(gate, &peer, sending).await {
            None => Ok(Err(OperationRefused::MissingTicket)),
            Some(Ok(())) => Ok(Ok(())),
            Some(Err(Interrupted::Refused(refusal))) => Ok(Err(refusal)),
            Some(Err(Interrupted::Link(error))) => Err(error),
        }
    }

    async fn snapshot(&mut self, seen: ErasedView) -> Result<(), LinkError> {
        let (tasks, peer) = (self.tasks, self.sender.peer());
        let sending = async {
            self.send(&Response::Snapshot(seen.version)).await?;
            for change in seen.contents.as_changes() {
                self.send(&Response::Row(None, Row::of(&change))).await?;
            }
            self.send(&Response::Synced).await
        };
        let sent = tasks.timeout(SNAPSHOT_TIMEOUT, "read", sending).await;
        sent.ok_or(LinkError::NoResponse { peer })?
    }

    async fn changes(
        &mut self,
        export: &ExportedCollection,
        mut follower: ChangeFollower,
    ) -> Result<(), Interrupted> {
        let runtime = self.tasks.runtime();
        let mut heartbeat = runtime.now() + HEARTBEAT_INTERVAL;
        loop {
            let next = crate::select! {
                () = runtime.sleep_until(heartbeat, "read heartbeat") => None,
                next = poll_fn(|cx| follower.poll(cx)) => Some(next),
            };
            match next {
                Some(Some(Ok(next))) => {
                    for change in &next.changes {
                        let row = Row::of(change);
                        self.send(&Response::Row(Some(next.version), row)).await?;
                    }
                }
                Some(Some(Err(seen))) => self.snapshot(seen).await?,
                Some(None) => return Err(Interrupted::Refused(OperationRefused::NotAMember)),
                None => {
                    let is_online = export.status.get().is_online;
                    self.send(&Response::Heartbeat { is_online }).await?;
                    heartbeat = runtime.now() + HEARTBEAT_INTERVAL;
                }
            }
        }
    }

    /// Sends one response. If the future is dropped, the next call completes the frame.
    async fn send(&mut self, response: &Response) -> Result<(), LinkError> {
        let encoded = wire::encode(response).map_err(FrameError::from)?;
        if let Some(reservation) = &self.reservation {
            reservation.set_cost(READ_COST + encoded.len());
        }
        self.sender.queue_payload(&encoded, RESPONSE_LEN_MAX)?;
        drop(encoded);
        let peer = self.sender.peer();
        let sent = self
            .tasks
            .timeout(SEND_TIMEOUT, "read", self.sender.flush());
        sent.await.ok_or(LinkError::NoResponse { peer })?
    }
}

/// An entry or a change of a collection, with each element as one line of JSON.
///
/// See [`Json`](crate::streams::Json) for the format of the elements.
///
/// # Examples
/// ```no_run
/// # use smalti::collections::JsonReader;
/// # async fn example(mut reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::JsonEvent;
///
/// while let Some(event) = reader.recv().await? {
///     if let JsonEvent::Change(change) = event {
///         println!("{:?} = {:?}", change.key, change.value);
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JsonChange {
    /// The version that contains the change, or `None` for an entry of a snapshot.
    pub version: Option<Version>,
    /// The effect of the change.
    pub kind: ChangeKind,
    /// The key of a map or a queue, or the item of a set.
    pub key: Option<String>,
    /// The priority in a queue.
    pub priority: Option<String>,
    /// The holder of a lease, with the fields `holder`, `token` and `ttl_ms`.
    pub lease: Option<String>,
    /// The value.
    pub value: Option<String>,
}

/// An event of a [`JsonReader`].
///
/// # Examples
/// ```no_run
/// # use smalti::collections::JsonReader;
/// # async fn example(mut reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
/// use smalti::collections::JsonEvent;
///
/// while let Some(event) = reader.recv().await? {
///     if event == JsonEvent::Synced {
///         println!("received the complete snapshot");
///     }
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum JsonEvent {
    /// The complete contents at this version follow, and replace everything received so far.
    ///
    /// This is the first event. It occurs again if the reader has lagged behind the member's change
    /// history, or if the group has switched to another generation.
    Snapshot(Option<Version>),
    /// An entry of a snapshot, or a later change.
    Change(JsonChange),
    /// The snapshot is complete.
    Synced,
    /// The member has lost or regained contact with a leader. See [`JsonReader::is_online`].
    Online(bool),
}

/// Receives a collection from one member, without joining its group or knowing its types.
///
/// Create it with [`Network::read_json`](crate::Network::read_json).
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     network: smalti::Network,
/// #     peer: smalti::PeerId,
/// #     credentials: smalti::groups::GroupCredentials,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// let watch = false;
/// let mut reader = network.read_json(peer, credentials, watch).await?;
/// while let Some(event) = reader.recv().await? {
///     println!("{event:?}");
/// }
/// # Ok(()) }
/// ```
pub struct JsonReader {
    tasks: Tasks,
    receiver: LinkReceiver<Reads>,
    /// Unused, but retained because dropping the sender would end the read.
    _sender: LinkSender<Reads>,
    /// Validates the member's tickets.
    gate: Option<Gate>,
    accepted: Box<ReadAccepted>,
    watch: bool,
    is_done: bool,
}

impl JsonReader {
    pub(crate) async fn open(
        connections: &Connections,
        groups: &Groups,
        peer: PeerId,
        credentials: GroupCredentials,
        watch: bool,
    ) -> Result<Self, OperationError> {
        let (group, tasks) = (credentials.group(), groups.tasks().clone());
        let (keys, gate) = groups.complete(credentials);
        let request = || async {
            let mut link = connections.open::<Reads>(peer).await?;
            let session = session(&link, group)?;
            let request = ReadRequest {
                group,
                watch,
                proof: OperatorProof::new(&session, &keys),
            };
            link.send(&request).await?;
            let (sender, mut receiver) = link.split();
            let Response::ReadAccepted(accepted) = receive(&tasks, &mut receiver).await? else {
                return Err(unexpected(&receiver));
            };
            Ok::<_, OperationError>((session, sender, receiver, accepted))
        };
        let (session, sender, receiver, accepted) = match request().await {
            // Retry once, because the peer may have closed an idle connection while the request was
            // in flight.
            Err(OperationError::Link(LinkError::Connection(_) | LinkError::Stream(_))) => {
                request().await?
            }
            result => result?,
        };
        let has_keys = accepted.proof.is_valid(&session, &keys);
        if !has_keys || !groups.has_tickets(gate.as_ref(), peer).await {
            return Err(OperationError::Unauthenticated);
        }
        Ok(Self {
            tasks,
            receiver,
            _sender: sender,
            gate,
            accepted,
            watch,
            is_done: false,
        })
    }

    /// Returns the kind of the collection.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::JsonReader;
    /// # async fn example(reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::CollectionKind;
    ///
    /// if reader.kind() == CollectionKind::PriorityQueue {
    ///     println!("priority, key, value");
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn kind(&self) -> CollectionKind {
        self.accepted.kind
    }

    /// Returns whether the member follows a leader and has caught up. If not, its contents may be
    /// arbitrarily stale.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::JsonReader;
    /// # async fn example(reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
    /// if !reader.is_online() {
    ///     println!("warning: the contents may be stale");
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.accepted.is_online
    }

    /// Returns whether the member requires tickets. If it does, use
    /// [`GroupCredentials::require_ticket`] to verify the member's own ticket.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::JsonReader;
    /// # async fn example(reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
    /// if reader.requires_tickets() {
    ///     println!("pass a validator to verify the member's ticket");
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn requires_tickets(&self) -> bool {
        self.accepted.requires_tickets
    }

    /// Waits for the next event. Returns `None` after the snapshot if the reader does not watch the
    /// collection, and after an error.
    ///
    /// # Errors
    /// - [`OperationError::Refused`] if this node's ticket has expired, or if the collection has
    ///   stopped on the member.
    /// - [`OperationError::Unauthenticated`] if the member's ticket has expired.
    /// - [`OperationError::Link`] if the connection fails or the member sends nothing for 10 s. The
    ///   member also ends a read that makes no progress for 60 s.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```no_run
    /// # use smalti::collections::JsonReader;
    /// # async fn example(mut reader: JsonReader) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::collections::JsonEvent;
    ///
    /// while let Some(event) = reader.recv().await? {
    ///     if let JsonEvent::Change(change) = event {
    ///         println!("{:?} = {:?}", change.key, change.value);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn recv(&mut self) -> Result<Option<JsonEvent>, OperationError> {
        if self.is_done {
            return Ok(None);
        }
        let (peer, gate) = (self.receiver.peer(), self.gate.clone());
        let event = while_admitted(gate.as_ref(), &peer, self.next_event()).await;
        let event = event.unwrap_or(Err(OperationError::Unauthenticated));
        self.is_done = event.is_err() || (!self.watch && event == Ok(JsonEvent::Synced));
        event.map(Some)
    }

    async fn next_event(&mut self) -> Result<JsonEvent, OperationError> {
        loop {
            match receive(&self.tasks, &mut self.receiver).await? {
                Response::Snapshot(version) => return Ok(JsonEvent::Snapshot(version)),
                Response::Row(version, row) => {
                    let mut priority = row.priority.as_deref().map(to_json);
                    let lease = priority.take_if(|_| self.accepted.kind == CollectionKind::Leases);
                    return Ok(JsonEvent::Change(JsonChange {
                        version,
                        kind: row.kind,
                        key: row.key.as_deref().map(to_json),
                        priority,
                        lease,
                        value: row.value.as_deref().map(to_json),
                    }));
                }
                Response::Synced => return Ok(JsonEvent::Synced),
                Response::Heartbeat { is_online } => {
                    if std::mem::replace(&mut self.accepted.is_online, is_online) != is_online {
                        return Ok(JsonEvent::Online(is_online));
                    }
                }
                Response::ReadAccepted(_) | Response::Refused(_) => {
                    return Err(unexpected(&self.receiver));
                }
            }
        }
    }
}

impl fmt::Debug for JsonReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JsonReader")
            .field("peer", &self.receiver.peer())
            .field("kind", &self.kind())
            .finish_non_exhaustive()
    }
}

/// Receives the next response, and turns a refusal into an error. Cancel safe.
async fn receive(
    tasks: &Tasks,
    receiver: &mut LinkReceiver<Reads>,
) -> Result<Response, OperationError> {
    let peer = receiver.peer();
    let frame = receiver.recv_payload(RESPONSE_LEN_MAX);
    let frame = tasks.timeout(RECEIVE_TIMEOUT, "read", frame).await;
    let frame = frame.transpose()?.flatten();
    let frame = frame.ok_or(LinkError::NoResponse { peer })?;
    match wire::decode(&frame).map_err(|error| receiver.violation(error.into()))? {
        Response::Refused(refusal) => Err(refusal.into()),
        response => Ok(response),
    }
}

fn unexpected(receiver: &LinkReceiver<Reads>) -> OperationError {
    let error = LinkError::Violation("unexpected response to a read".to_owned());
    receiver.violation(error).into()
}
