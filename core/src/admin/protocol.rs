//! The messages of the admin protocol.
//!
//! Each link carries one request. An inspection is answered with reports. Any other request
//! concerns a group, and contains a proof that the client has the group's keys. The node authorizes
//! the request and answers with its own proof. The parts of a backup or the contents of a
//! collection follow the answer.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::GroupId;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_consensus::keys::{AdminSession, MemberProof, OperatorProof};

use super::inspection::Report;
use crate::connections::LinkError;
use crate::connections::link::{Access, Link, Protocol};
use crate::groups::{Backup, BackupError, InvalidBackup, Operation, OperationRefused};
use crate::task::Tasks;

/// The label of the TLS exporter that binds the proofs to their connection.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-admin";

/// The maximum number of backup bytes in one message.
const PART_LEN: usize = 64 << 10;

/// The maximum size of a received backup, in bytes.
const BACKUP_LEN_MAX: usize = 4 << 30;

/// The time after which a transfer without progress fails. It includes the wait for the first part,
/// during which the node may be taking a large backup.
pub(super) const PART_TIMEOUT: Duration = Duration::from_secs(120);

/// The protocol for inspections, remote reads, admin commands, backups and restores.
pub(crate) struct AdminProtocol;

impl Protocol for AdminProtocol {
    const ALPN: Alpn = Alpn::new("/smalti/admin/1");
    const ACCESS: Access = Access::PerRequest;
    const MESSAGE_LEN_MAX: usize = PART_LEN + (1 << 10);
    type Message = AdminMessage;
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
    /// The node sends the contents of a collection after its answer.
    Read {
        /// Whether the node also sends all later changes.
        watch: bool,
    },
}

impl Command {
    /// Returns whether the node that runs the command must be a writer of the group. A reader's
    /// state is not trusted, so almost all commands require a writer. The exception is `Skip`,
    /// because a reader that has stopped at a log entry must be able to skip that entry.
    pub(super) const fn requires_writer(self) -> bool {
        !matches!(self, Self::Operate(Operation::Skip(_)))
    }

    /// Returns whether the command can take longer than the deadline of a request.
    pub(super) const fn is_slow(self) -> bool {
        matches!(
            self,
            Self::Backup | Self::Restore | Self::Read { .. } | Self::Operate(Operation::Delete)
        )
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdminAccepted {
    /// `None` if the node is a reader.
    pub(super) proof: Option<Box<MemberProof>>,
    pub(super) requires_tickets: bool,
}

/// A peer that has [proved](crate::Network::verify_member) that it is a writer of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedMember {
    /// Whether the peer requires tickets from the members of the group. If it does, pass the
    /// group's ticket validators to
    /// [`require_ticket`](crate::groups::GroupCredentials::require_ticket). Without them,
    /// verification also accepts a node that has the keys but no ticket.
    pub requires_tickets: bool,
}

/// The error returned by an admin command or a remote read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperationError {
    /// The node refused the request.
    #[error(transparent)]
    Refused(#[from] OperationRefused),
    /// The peer has not proved that it is a writer of the group that the credentials describe. No
    /// backup data was sent or accepted.
    #[error("the node has not proved that it is a writer of the group with the given credentials")]
    Unauthenticated,
    /// The node failed to take or restore the backup.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node sent data that is not a valid backup.
    #[error("the node sent an invalid backup: {0}")]
    InvalidBackup(#[from] InvalidBackup),
    /// The node is unreachable or did not respond. The operation may have taken effect.
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// Returns the session to which the proofs on `link` are bound.
pub(super) fn session(
    link: &Link<AdminProtocol>,
    group: GroupId,
) -> Result<AdminSession, LinkError> {
    let connection = link.guard().connection();
    let exporter = connection.export_keying_material(EXPORTER_LABEL, b"")?;
    Ok(AdminSession { group, exporter })
}

/// Sends a backup, and reports the number of bytes sent so far to `progress`.
pub(super) async fn send_parts(
    tasks: &Tasks,
    link: &mut Link<AdminProtocol>,
    backup: &Backup,
    progress: &mut (dyn FnMut(usize) + Send),
) -> Result<(), LinkError> {
    let (bytes, peer) = (backup.to_bytes(), link.peer());
    for start in (0..bytes.len()).step_by(PART_LEN) {
        let end = bytes.len().min(start + PART_LEN);
        let part = AdminMessage::Part(bytes.slice(start..end));
        let sent = tasks
            .timeout(PART_TIMEOUT, "backup part", link.send(&part))
            .await;
        sent.ok_or(LinkError::NoResponse { peer })??;
        progress(end);
    }
    Ok(())
}

/// Receives a backup, and reports the number of bytes received so far to `progress`.
pub(super) async fn recv_parts(
    tasks: &Tasks,
    link: &mut Link<AdminProtocol>,
    progress: &mut (dyn FnMut(usize) + Send),
) -> Result<Backup, OperationError> {
    let mut bytes = BytesMut::new();
    loop {
        let next = tasks
            .timeout(PART_TIMEOUT, "backup part", link.recv())
            .await;
        match next.transpose()?.flatten() {
            Some(AdminMessage::Part(part)) if bytes.len() + part.len() > BACKUP_LEN_MAX => {
                return Err(InvalidBackup::TooLong.into());
            }
            Some(AdminMessage::Part(part)) => {
                bytes.extend_from_slice(&part);
                progress(bytes.len());
            }
            Some(AdminMessage::End(end)) => {
                end?;
                return Ok(Backup::from_bytes(&bytes)?);
            }
            Some(_) => return Err(InvalidBackup::NotABackup.into()),
            None => {
                let peer = link.peer();
                return Err(LinkError::NoResponse { peer }.into());
            }
        }
    }
}
