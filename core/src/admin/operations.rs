//! The protocol for admin commands, backups and restores.
//!
//! The operator sends one request, with a proof that it has the group's keys. The node authorizes
//! the request and answers with its own proof. The parts of a backup follow only after both proofs
//! are verified.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_consensus::keys::{AdminSession, MemberProof, OperatorKeys, OperatorProof};

use crate::connections::link::{Access, Link, Protocol};
use crate::connections::{Connections, LinkError, Listener, Permit};
use crate::groups::{
    Backup, BackupError, GroupCredentials, Groups, InvalidBackup, Keyring, Operation,
    OperationRefused,
};
use crate::task::{Tasks, warn_limited};
use crate::tickets::Gate;

/// The label of the TLS exporter that binds the proofs to their connection.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-smalti-admin";

/// The maximum number of backup bytes in one message.
const PART_LEN: usize = 64 << 10;

/// The maximum size of a received backup, in bytes.
const BACKUP_LEN_MAX: usize = 4 << 30;

/// The time after which a transfer without progress fails. It includes the wait for the first part,
/// during which the node may be taking a large backup.
const PART_TIMEOUT: Duration = Duration::from_secs(120);

/// The protocol between operators and nodes.
pub(crate) struct Operations;

impl Protocol for Operations {
    const ALPN: Alpn = Alpn::new("/smalti/operations/1");
    const ACCESS: Access = Access::Operators;
    const MESSAGE_LEN_MAX: usize = PART_LEN + (1 << 10);
    type Message = AdminMessage;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AdminMessage {
    /// The first message of the operator.
    Request(Request),
    /// The node's answer, which does not wait for the result of the command.
    Answer(Result<AdminAccepted, OperationRefused>),
    /// The next bytes of a backup.
    Part(Bytes),
    /// Ends a backup or a restore. `Ok` means that all parts were sent, or that the backup was
    /// restored.
    End(Result<(), BackupError>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    group: GroupId,
    command: Command,
    proof: OperatorProof,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    /// Only exchanges the proofs.
    Verify,
    Operate(Operation),
    /// The node sends the parts of a backup after its answer.
    Backup,
    /// The operator sends the parts of a backup after the answer.
    Restore,
}

impl Command {
    /// Returns whether the node that runs the command must be a writer of the group. A reader's
    /// state is not trusted, so almost all commands require a writer. The exception is `Skip`,
    /// because a reader that has stopped at a log entry must be able to skip that entry.
    const fn requires_writer(self) -> bool {
        !matches!(self, Self::Operate(Operation::Skip(_)))
    }

    /// Returns whether the command can take longer than the deadline of a [`Permit`].
    const fn is_slow(self) -> bool {
        matches!(
            self,
            Self::Backup | Self::Restore | Self::Operate(Operation::Delete)
        )
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdminAccepted {
    /// `None` if the node is a reader.
    proof: Option<Box<MemberProof>>,
    requires_tickets: bool,
}

/// A peer that has [proved](crate::Network::verify_member) that it is a writer of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedMember {
    /// Whether the peer requires tickets from the members of the group. If it does, pass the
    /// group's ticket validators to [`GroupCredentials::require_ticket`]. Without them,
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
    /// The peer has not proved that it is a writer of the group that the [`GroupCredentials`]
    /// describe. No backup data was sent or accepted.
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

/// The operators that the node is configured to accept. If this is `None`, the node accepts any
/// peer that has the credentials of a writer.
pub(crate) type Operators = Option<Arc<BTreeSet<PeerId>>>;

/// Serves admin commands until the node shuts down.
pub(crate) async fn serve(
    tasks: Tasks,
    groups: Groups,
    operators: Operators,
    listener: Listener<Operations>,
) {
    let answer = |link, request, permit| answer(link, request, permit, groups, operators);
    listener.serve(tasks, "answer an operator", answer).await;
}

async fn answer(
    mut link: Link<Operations>,
    first_message: AdminMessage,
    permit: Permit,
    groups: Groups,
    operators: Operators,
) {
    let operator = link.peer();
    let mut permit = Some(permit);
    let answered = run_request(&mut link, &groups, &operators, first_message, &mut permit).await;
    if let Err(error) = answered {
        tracing::debug!(operator = %operator.short(), %error, "failed to answer an admin command");
        return;
    }
    let (mut sender, _receiver) = link.split();
    sender.finish();
    // Hold the connection until the response is delivered. An error means that the peer left.
    let _ = sender.stopped().await;
}

/// Authorizes and runs the request in `first`, and sends the result.
async fn run_request(
    link: &mut Link<Operations>,
    groups: &Groups,
    operators: &Operators,
    first: AdminMessage,
    permit: &mut Option<Permit>,
) -> Result<(), LinkError> {
    let AdminMessage::Request(request) = first else {
        return Ok(());
    };
    let (peer, group, command) = (link.peer(), request.group, request.command);
    let session = session(link, group)?;
    let authorized = || authorize(groups, operators, peer, &session, &request);
    let answer = authorized().await;
    // Only an authorized command may exceed the deadline of the permit.
    let is_exempt = answer.is_ok() && command.is_slow();
    let exempt = permit.take_if(|_| is_exempt);
    let _reservation = exempt.and_then(Permit::without_deadline);
    let answer = match (answer, command) {
        (Ok(accepted), Command::Operate(operation)) => {
            groups.operate(group, operation).await.map(|()| accepted)
        }
        (answer, _) => answer,
    };
    let (tasks, operator, name) = (groups.tasks(), peer.short(), groups.name_of(group));
    match &answer {
        // Do not log these results, because they are a normal part of every `smalti group` command.
        Ok(_) | Err(OperationRefused::ReadOnly) if command == Command::Verify => {}
        Ok(_) => tracing::info!(%operator, group = %name, ?command, "admin command accepted"),
        Err(reason) => {
            warn_limited!(tasks, %operator, group = %name, ?command, %reason, "admin command refused");
        }
    }
    let is_accepted = answer.is_ok();
    link.send(&AdminMessage::Answer(answer)).await?;
    match command {
        Command::Backup if is_accepted => {
            let taken = groups.backup(group).await;
            let end = match taken {
                Ok(backup) => send_parts(groups.tasks(), link, &backup, &mut |_| {})
                    .await
                    .map(Ok)?,
                Err(error) => Err(error),
            };
            link.send(&AdminMessage::End(end)).await
        }
        Command::Restore if is_accepted => {
            let received = recv_parts(groups.tasks(), link, &mut |_| {}).await;
            // Authorize the operator again. It controls how long the upload takes, and its ticket
            // may have expired in the meantime.
            if let Err(reason) = authorized().await {
                warn_limited!(
                    tasks,
                    %operator,
                    group = %name,
                    ?command,
                    %reason,
                    "admin command refused"
                );
                return link.send(&AdminMessage::Answer(Err(reason))).await;
            }
            let end = match received {
                // Abort the restore if the link closes. The operator can no longer learn the
                // result, and may retry the restore on another node.
                Ok(backup) => crate::select! {
                    restored = groups.restore(group, &backup) => restored.map(drop),
                    _ = link.recv() => return Ok(()),
                },
                Err(OperationError::Link(error)) => return Err(error),
                Err(error) => Err(BackupError::Undecodable(error.to_string())),
            };
            if let Err(error) = &end {
                tracing::warn!(group = %name, %error, "failed to restore a backup");
            }
            link.send(&AdminMessage::End(end)).await
        }
        _ => Ok(()),
    }
}

/// Checks that `peer` may send the request, and returns this node's proof.
async fn authorize(
    groups: &Groups,
    operators: &Operators,
    peer: PeerId,
    session: &AdminSession,
    request: &Request,
) -> Result<AdminAccepted, OperationRefused> {
    if (operators.as_ref()).is_some_and(|named| !named.contains(&peer)) {
        return Err(OperationRefused::NotAnOperator);
    }
    let keyring = groups.keyring(request.group);
    let Keyring { key, access, gate } = keyring.ok_or(OperationRefused::NotAMember)?;
    // Admin commands can read, replace and delete all data. If the node has no list of operators,
    // the peer must therefore prove all the credentials of a writer.
    if operators.is_none() {
        if !request.proof.proves_group_key(session, &key) {
            return Err(OperationRefused::MissingGroupKey);
        }
        let verifier = access.verifier();
        if verifier.is_some_and(|it| !request.proof.proves_write_key(session, &it)) {
            return Err(OperationRefused::MissingWriteKey);
        }
        if !groups.has_tickets(gate.as_ref(), peer).await {
            return Err(OperationRefused::MissingTicket);
        }
    }
    if request.command.requires_writer() && !access.may_write() {
        return Err(OperationRefused::ReadOnly);
    }
    Ok(AdminAccepted {
        proof: MemberProof::new(session, &key, &access).map(Box::new),
        requires_tickets: gate.is_some(),
    })
}

fn session(link: &Link<Operations>, group: GroupId) -> Result<AdminSession, LinkError> {
    let connection = link.guard().connection();
    let exporter = connection.export_keying_material(EXPORTER_LABEL, b"")?;
    Ok(AdminSession { group, exporter })
}

/// Sends a backup, and reports the number of bytes sent so far to `progress`.
async fn send_parts(
    tasks: &Tasks,
    link: &mut Link<Operations>,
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
async fn recv_parts(
    tasks: &Tasks,
    link: &mut Link<Operations>,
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

/// The operator's side of one request.
pub(crate) struct AdminClient<'a> {
    connections: &'a Connections,
    groups: &'a Groups,
    peer: PeerId,
    group: GroupId,
    keys: OperatorKeys,
    /// Validates the peer's tickets.
    gate: Option<Gate>,
}

impl<'a> AdminClient<'a> {
    pub(crate) fn new(
        connections: &'a Connections,
        groups: &'a Groups,
        peer: PeerId,
        credentials: GroupCredentials,
    ) -> Self {
        let group = credentials.group();
        let (keys, gate) = groups.complete(credentials);
        Self {
            connections,
            groups,
            peer,
            group,
            keys,
            gate,
        }
    }

    pub(crate) async fn verify(self) -> Result<VerifiedMember, OperationError> {
        let (_link, member) = self.request(Command::Verify).await?;
        Ok(member)
    }

    pub(crate) async fn operate(self, operation: Operation) -> Result<(), OperationError> {
        self.request(Command::Operate(operation)).await.map(drop)
    }

    pub(crate) async fn backup(
        self,
        progress: &mut (dyn FnMut(usize) + Send),
    ) -> Result<Backup, OperationError> {
        let (mut link, _) = self.request(Command::Backup).await?;
        recv_parts(self.groups.tasks(), &mut link, progress).await
    }

    pub(crate) async fn restore(
        self,
        backup: &Backup,
        progress: &mut (dyn FnMut(usize) + Send),
    ) -> Result<(), OperationError> {
        let (mut link, _) = self.request(Command::Restore).await?;
        send_parts(self.groups.tasks(), &mut link, backup, progress).await?;
        link.send(&AdminMessage::End(Ok(()))).await?;
        match link.recv().await? {
            Some(AdminMessage::End(done)) => Ok(done?),
            Some(AdminMessage::Answer(Err(reason))) => Err(reason.into()),
            _ => Err(LinkError::NoResponse { peer: self.peer }.into()),
        }
    }

    /// Sends the request, and returns the link once the peer has accepted the request and proved
    /// its membership.
    async fn request(
        &self,
        command: Command,
    ) -> Result<(Link<Operations>, VerifiedMember), OperationError> {
        let (peer, group) = (self.peer, self.group);
        let mut link = self.connections.open::<Operations>(peer).await?;
        let session = session(&link, group)?;
        let request = Request {
            group,
            command,
            proof: OperatorProof::new(&session, &self.keys),
        };
        link.send(&AdminMessage::Request(request)).await?;
        let Some(AdminMessage::Answer(answer)) = link.recv().await? else {
            return Err(LinkError::NoResponse { peer }.into());
        };
        let AdminAccepted {
            proof,
            requires_tickets,
        } = answer?;
        // The peer must prove that it is a writer. Otherwise any peer could collect a backup, forge
        // one, or pretend to have run a command.
        if command.requires_writer() {
            let has_keys = proof.is_some_and(|proof| proof.is_valid(&session, &self.keys));
            if !has_keys || !self.groups.has_tickets(self.gate.as_ref(), peer).await {
                return Err(OperationError::Unauthenticated);
            }
        }
        Ok((link, VerifiedMember { requires_tickets }))
    }
}
