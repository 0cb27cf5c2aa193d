//! The messages of the admin protocol.
//!
//! Each link carries one request. An inspection is answered with reports. Any other request
//! concerns a group, and contains a proof that the client has the group's keys. The node authorizes
//! the request and answers with its own proof. The parts of a backup follow the answer.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::{Alpn, WireVersion, bounded_list};
use smalti_consensus::keys::{MemberProof, OperatorProof, ProofProtocol, ProofScope};
use smalti_discovery::GROUPS_MAX;
use tokio::io::{AsyncReadExt, DuplexStream};

use super::inspection::Report;
use crate::connections::link::{Access, Link, LinkSender, Protocol};
use crate::connections::{Connections, LinkError};
use crate::groups::{BackupError, ConsumerGroupChange, Operation, OperationRefused};
use crate::task::Tasks;

/// The maximum number of backup bytes in one message.
const PART_LEN: usize = 64 << 10;

/// The time after which a transfer without progress fails. It includes the wait for the first part,
/// during which the node may be taking a large backup.
pub(super) const PART_TIMEOUT: Duration = Duration::from_secs(120);

/// The protocol for inspections, admin commands, backups and restores.
pub(crate) struct AdminProtocol;

impl Protocol for AdminProtocol {
    const ALPN: Alpn = Alpn::new("/smalti/admin/1");
    const ACCESS: Access = Access::PerRequest;
    // The largest message is the report of a log, whose consumer groups take up to 80 KiB.
    const MESSAGE_LEN_MAX: usize = 2 * PART_LEN;
    type Message = AdminMessage;

    fn since(message: &AdminMessage) -> WireVersion {
        match message {
            AdminMessage::Report(Report::Diverged(..) | Report::Machine(..)) => WireVersion::V18,
            AdminMessage::Request(Request {
                command:
                    Command::Operate(Operation::ConsumerGroup {
                        change: ConsumerGroupChange::UnsetMaxDeliveries,
                        ..
                    }),
                ..
            })
            | AdminMessage::Answer(Err(
                OperationRefused::RulesTooOld
                | OperationRefused::TicketCheckTimedOut
                | OperationRefused::NodeLacksTicket,
            )) => WireVersion::V18,
            _ => WireVersion::V17,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminMessage {
    /// Requests a command for a group.
    Request(Request),
    /// The node's answer, which does not wait for the result of the command.
    Answer(Result<AdminAccepted, OperationRefused>),
    /// The next bytes of a backup.
    Part(Bytes),
    /// Ends a backup or a restore. `Ok` means that all parts were sent, or that the backup was
    /// restored.
    End(Result<(), BackupError>),
    /// Requests an inspection, which every member of the network may do.
    Inspect,
    /// One part of an inspection, which is complete when the stream ends.
    Report(Report),
    /// Requests only the reports of these groups.
    InspectGroups(
        #[serde(deserialize_with = "bounded_list::vec::<_, _, GROUPS_MAX>")] Vec<GroupId>,
    ),
}

impl AdminMessage {
    /// Returns whether the peer may receive this request twice. The other requests follow a
    /// verification, so their connection is not idle.
    fn is_repeatable(&self) -> bool {
        !matches!(self, Self::Request(Request { command: Command::Operate(operation), .. })
            if *operation != Operation::Forget)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(super) group: GroupId,
    pub(super) command: Command,
    pub(super) proof: OperatorProof,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Command {
    /// Only exchanges the proofs.
    Verify,
    Operate(Operation),
    /// The node sends the parts of a backup after its answer.
    Backup,
    /// The operator sends the parts of a backup after the answer.
    Restore,
}

impl Command {
    /// Returns whether the command can take longer than the deadline of a request.
    pub(super) const fn is_slow(self) -> bool {
        match self {
            Self::Backup | Self::Restore | Self::Operate(Operation::Forget) => true,
            Self::Operate(operation) => operation.waits_for_quorum(),
            Self::Verify => false,
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdminAccepted {
    /// `None` if the node stores the group without running it.
    pub(super) proof: Option<Box<MemberProof>>,
    pub(super) requires_tickets: bool,
}

/// A peer that has [proved](crate::admin::Admin::verify_member) that it is a writer of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedMember {
    /// Whether the peer requires tickets from the members of the group. If it does, pass the
    /// group's ticket validators to
    /// [`require_ticket`](crate::groups::GroupCredentials::require_ticket). Without them,
    /// verification also accepts a node that has the keys but no ticket.
    pub requires_tickets: bool,
}

/// The error returned by an admin command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OperationError {
    /// The node refused the request.
    #[error(transparent)]
    Refused(#[from] OperationRefused),
    /// The peer has not proved that it is a writer of the group that the credentials describe. No
    /// backup data was sent or accepted.
    #[error("the node has not proved that it is a writer of the group with the given credentials")]
    Unauthenticated,
    /// The backup could not be taken, transferred or restored.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node is unreachable or did not respond. The operation may have taken effect.
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// A link, and the first message that the peer has sent on it.
pub(super) struct Exchange {
    pub(super) link: Link<AdminProtocol>,
    pub(super) response: Option<AdminMessage>,
}

/// Opens a link to `peer`, sends the request that `build` returns for it, and awaits the response.
///
/// A request can cross the peer's close of an unused connection, and is then sent once more.
pub(super) async fn exchange(
    connections: &Connections,
    peer: PeerId,
    build: impl Fn(&Link<AdminProtocol>) -> AdminMessage,
) -> Result<Exchange, LinkError> {
    let mut may_repeat = true;
    loop {
        let attempt = async {
            let mut link = connections.open::<AdminProtocol>(peer).await?;
            let request = build(&link);
            may_repeat &= request.is_repeatable();
            link.send(&request).await?;
            let response = link.recv().await?;
            Ok::<_, LinkError>(Exchange { link, response })
        };
        match attempt.await {
            Err(error) if may_repeat && error.is_routine_close() => may_repeat = false,
            result => return result,
        }
    }
}

/// Returns the scope of the proofs on `link`.
pub(super) fn proof_scope(link: &Link<AdminProtocol>, group: GroupId) -> ProofScope {
    ProofScope {
        kind: ProofProtocol::Admin,
        group,
        binding: link.guard().binding(),
    }
}

/// Returns the two ends of a buffer between a link and the reader or writer of a backup.
pub(super) fn pipe() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(4 * PART_LEN)
}

/// Sends the bytes of `pipe` until its writer is dropped, and reports their number to `progress`.
pub(super) async fn send_parts(
    tasks: &Tasks,
    sender: &mut LinkSender<AdminProtocol>,
    mut pipe: DuplexStream,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<(), LinkError> {
    let peer = sender.connection().peer();
    let mut total = 0;
    let mut buffer = vec![0; PART_LEN];
    while let Ok(len @ 1..) = pipe.read(&mut buffer).await {
        let part = AdminMessage::Part(Bytes::copy_from_slice(&buffer[..len]));
        let sent = tasks.timeout(PART_TIMEOUT, "backup part", sender.send(&part));
        sent.await.ok_or(LinkError::NoResponse { peer })??;
        total += len as u64;
        progress(total);
    }
    Ok(())
}

/// Receives the next part of a backup, or `None` at its end.
pub(super) async fn recv_part(
    tasks: &Tasks,
    link: &mut Link<AdminProtocol>,
) -> Result<Option<Bytes>, OperationError> {
    let next = tasks.timeout(PART_TIMEOUT, "backup part", link.recv());
    match next.await.transpose()?.flatten() {
        Some(AdminMessage::Part(part)) => Ok(Some(part)),
        Some(AdminMessage::End(end)) => Ok(end.map(|()| None)?),
        Some(AdminMessage::Answer(Err(reason))) => Err(reason.into()),
        Some(_) => Err(BackupError::NotABackup.into()),
        None => Err(LinkError::NoResponse { peer: link.peer() }.into()),
    }
}
