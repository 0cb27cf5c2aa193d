//! Remote reads, with which a node reads a collection without joining its group.
//!
//! After it has accepted the request, a writer of the collection sends the contents, and optionally
//! all later changes. Elements are sent as they were written, and the client converts them to JSON.

use std::fmt;
use std::future::poll_fn;

use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_base::value::to_json;
use smalti_base::wire::{self, FrameError};
use smalti_collections::{ChangeKind, Row};
use smalti_consensus::{COMMAND_LEN_MAX, Version};

use super::protocol::{AdminProtocol, OperationError, VerifiedMember};
use crate::collections::export::{CollectionKind, ExportedCollection};
use crate::collections::{ChangeFollower, ErasedView};
use crate::connections::LinkError;
use crate::connections::link::{Link, LinkReceiver, LinkSender};
use crate::groups::{Groups, OperationRefused};
use crate::runtime::Reservation;
use crate::task::Tasks;
use crate::tickets::{Gate, while_admitted};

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
pub(super) const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time after which the member drops a client that does not accept a response.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum time for sending the contents. It limits how long the member retains the old version
/// that it is sending.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// A message of the member. Responses are sent as payloads, because they are larger than the other
/// messages of the admin protocol.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The first response, unless the read is refused.
    Opened {
        kind: CollectionKind,
        is_online: bool,
    },
    /// Ends the read.
    Refused(OperationRefused),
    Snapshot(Option<Version>),
    Row(Option<Version>, Row),
    Synced,
    Heartbeat {
        is_online: bool,
    },
}

/// Sends the collection of `group` to an authorized client.
pub(super) async fn respond(
    groups: &Groups,
    link: &mut Link<AdminProtocol>,
    reservation: Option<&Reservation<PeerId>>,
    group: GroupId,
    watch: bool,
) -> Result<(), LinkError> {
    let (sender, receiver) = link.halves();
    let mut output = Output {
        tasks: groups.tasks(),
        sender,
        reservation,
    };
    let end = crate::select! {
        // The client sends nothing more, so this completes when the client leaves.
        _ = receiver.recv() => return Ok(()),
        end = output.collection(groups, group, watch) => end,
    };
    match end {
        Ok(()) => Ok(()),
        Err(Interrupted::Refused(refusal)) => output.send(&Response::Refused(refusal)).await,
        Err(Interrupted::Link(error)) => Err(error),
    }
}

/// The member's side of a read. It encodes one row at a time.
struct Output<'a> {
    tasks: &'a Tasks,
    sender: &'a mut LinkSender<AdminProtocol>,
    reservation: Option<&'a Reservation<PeerId>>,
}

/// The reason why the member ends a read.
#[derive(Debug, thiserror::Error)]
enum Interrupted {
    #[error(transparent)]
    Refused(#[from] OperationRefused),
    #[error(transparent)]
    Link(#[from] LinkError),
}

impl Output<'_> {
    /// Sends the contents and, if `watch` is set, the changes.
    async fn collection(
        &mut self,
        groups: &Groups,
        group: GroupId,
        watch: bool,
    ) -> Result<(), Interrupted> {
        let gate = groups
            .keyring(group)
            .ok_or(OperationRefused::NotAMember)?
            .gate;
        if groups.is_passive(group) {
            return Err(OperationRefused::Passive.into());
        }
        let peer = self.sender.peer();
        if let Some(log) = crate::logs::ExportedLog::find(groups, group) {
            let sending = self.dead_letters(groups, group, &log);
            let sent = while_admitted(gate.as_ref(), &peer, sending).await;
            return Ok(sent.ok_or(OperationRefused::MissingTicket)??);
        }
        let export =
            ExportedCollection::find(groups, group).ok_or(OperationRefused::NotACollection)?;
        let status = export.status.get();
        let followed = export.follow().filter(|_| status.stopped.is_none());
        let (seen, follower) = followed.ok_or(OperationRefused::NotAMember)?;
        let opened = Response::Opened {
            kind: export.kind,
            is_online: status.is_online,
        };
        let sending = async {
            self.send(&opened).await?;
            self.snapshot(seen).await?;
            match watch {
                true => self.changes(&export, follower).await,
                false => Ok(()),
            }
        };
        let sent = while_admitted(gate.as_ref(), &peer, sending).await;
        sent.ok_or(OperationRefused::MissingTicket)?
    }

    async fn dead_letters(
        &mut self,
        groups: &Groups,
        group: GroupId,
        log: &crate::logs::ExportedLog,
    ) -> Result<(), LinkError> {
        let (kind, is_online) = (CollectionKind::DeadLetters, groups.is_online(group));
        self.send(&Response::Opened { kind, is_online }).await?;
        self.send(&Response::Snapshot(None)).await?;
        let mut rows = std::pin::pin!(log.dead_letters(groups, group));
        while let Some(row) = futures_util::StreamExt::next(&mut rows).await {
            self.send(&Response::Row(None, row)).await?;
        }
        self.send(&Response::Synced).await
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
                Some(None) => return Err(OperationRefused::NotAMember.into()),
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
        if let Some(reservation) = self.reservation {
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
    receiver: LinkReceiver<AdminProtocol>,
    /// Unused, but retained because dropping the sender would end the read.
    _sender: LinkSender<AdminProtocol>,
    member: VerifiedMember,
    /// Validates the member's tickets.
    gate: Option<Gate>,
    kind: CollectionKind,
    is_online: bool,
    watch: bool,
    is_done: bool,
}

impl JsonReader {
    /// Waits for the first response on a link whose read `member` has accepted.
    pub(super) async fn open(
        tasks: Tasks,
        link: Link<AdminProtocol>,
        member: VerifiedMember,
        gate: Option<Gate>,
        watch: bool,
    ) -> Result<Self, OperationError> {
        let (sender, mut receiver) = link.split();
        let Response::Opened { kind, is_online } = receive(&tasks, &mut receiver).await? else {
            return Err(unexpected(&receiver));
        };
        Ok(Self {
            tasks,
            receiver,
            _sender: sender,
            member,
            gate,
            kind,
            is_online,
            watch,
            is_done: false,
        })
    }

    /// Returns the kind of the collection.
    #[must_use]
    pub const fn kind(&self) -> CollectionKind {
        self.kind
    }

    /// Returns whether the member follows a leader and has caught up. If not, its contents may be
    /// arbitrarily stale.
    #[must_use]
    pub const fn is_online(&self) -> bool {
        self.is_online
    }

    /// Returns whether the member requires tickets. If it does, use
    /// [`require_ticket`](crate::groups::GroupCredentials::require_ticket) to verify the member's
    /// own ticket.
    #[must_use]
    pub const fn requires_tickets(&self) -> bool {
        self.member.requires_tickets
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
                    let lease = priority.take_if(|_| self.kind == CollectionKind::Leases);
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
                    if std::mem::replace(&mut self.is_online, is_online) != is_online {
                        return Ok(JsonEvent::Online(is_online));
                    }
                }
                Response::Opened { .. } | Response::Refused(_) => {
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
    receiver: &mut LinkReceiver<AdminProtocol>,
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

fn unexpected(receiver: &LinkReceiver<AdminProtocol>) -> OperationError {
    let error = LinkError::Violation("unexpected response to a read".to_owned());
    receiver.violation(error).into()
}
