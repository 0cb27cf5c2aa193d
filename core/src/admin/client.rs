//! The client's side of the admin protocol.

use futures_util::future::try_join;
use smalti_base::id::{GroupId, PeerId};
use smalti_consensus::keys::{OperatorKeys, OperatorProof};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::protocol::{
    AdminAccepted, AdminMessage, AdminProtocol, Command, Exchange, OperationError, Request,
    VerifiedMember, exchange, pipe, proof_scope, recv_part, send_parts,
};
use crate::connections::link::Link;
use crate::connections::{Connections, LinkError};
use crate::groups::credentials;
use crate::groups::{
    Backup, BackupError, BackupInfo, GroupCredentials, Groups, Operation, OperationRefused,
};
use crate::tickets::Gate;

/// The client's side of one request for a group.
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
        let (keys, gate) = credentials::complete(groups.table(), credentials);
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
        // Safety: an operation can name a key, which only a writer may learn.
        if operation != Operation::Forget {
            self.request(Command::Verify).await?;
        }
        self.request(Command::Operate(operation)).await.map(drop)
    }

    pub(crate) async fn backup(
        self,
        out: &mut (dyn AsyncWrite + Send + Unpin),
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<BackupInfo, OperationError> {
        let (mut link, _) = self.request(Command::Backup).await?;
        let (mut writer, reader) = pipe();
        let receive = async move {
            let mut total = 0;
            while let Some(part) = recv_part(self.groups.tasks(), &mut link).await?
                && writer.write_all(&part).await.is_ok()
            {
                total += part.len() as u64;
                progress(total);
            }
            Ok::<_, OperationError>(())
        };
        // Safety: a failure of the peer must not cancel the copy, which would leave half a record
        // in `out`. The copy reaches the end of the pipe instead, and marks the backup as void.
        let mut failure = None;
        let receive = async {
            failure = receive.await.err();
            std::future::pending().await
        };
        let copied = crate::select! {
            copied = async { Backup::read_start(reader).await?.copy_to(out).await } => copied,
            never = receive => never,
        };
        copied.map_err(|error| match error {
            BackupError::Io(_) => error.into(),
            _ => failure.unwrap_or_else(|| error.into()),
        })
    }

    pub(crate) async fn restore(
        self,
        backup: Backup<'_>,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<(), OperationError> {
        let (link, _) = self.request(Command::Restore).await?;
        let (mut sender, mut receiver) = link.split();
        let (mut writer, reader) = pipe();
        let upload = async {
            let copy = async move { Ok(backup.copy_to(&mut writer).await?) };
            let send = async {
                let sent = send_parts(self.groups.tasks(), &mut sender, reader, progress);
                Ok::<_, OperationError>(sent.await?)
            };
            try_join(copy, send).await?;
            sender.send(&AdminMessage::End(Ok(()))).await?;
            std::future::pending().await
        };
        // The node may refuse the backup before it has received all of it.
        let response = crate::select! {
            response = receiver.recv() => response?,
            failed = upload => return failed,
        };
        match response {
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
    ) -> Result<(Link<AdminProtocol>, VerifiedMember), OperationError> {
        let peer = self.peer;
        let group = self.group;
        let request = |link: &Link<AdminProtocol>| {
            AdminMessage::Request(Request {
                group,
                command,
                proof: OperatorProof::new(&proof_scope(link, group), &self.keys),
            })
        };
        let Exchange { link, response } = exchange(self.connections, peer, request).await?;
        let scope = proof_scope(&link, group);
        let Some(AdminMessage::Answer(answer)) = response else {
            return Err(LinkError::NoResponse { peer }.into());
        };
        let AdminAccepted {
            proof,
            requires_tickets,
        } = answer?;
        // This command affects only the peer, which may lack the write key and the tickets.
        if command == Command::Operate(Operation::Forget) {
            return Ok((link, VerifiedMember { requires_tickets }));
        }
        // The peer must prove that it is a writer. Otherwise any peer could collect a backup, forge
        // data, or pretend to have run a command.
        let has_keys = proof.is_some_and(|proof| proof.is_valid(&scope, &self.keys));
        if !has_keys {
            return Err(OperationError::Unauthenticated);
        }
        match credentials::decide_tickets(self.groups.tasks(), self.gate.as_ref(), peer).await {
            Some(true) => Ok((link, VerifiedMember { requires_tickets })),
            Some(false) => Err(OperationError::Unauthenticated),
            // The peer has accepted the command, so it may have run.
            None if matches!(command, Command::Operate(_)) => {
                Err(LinkError::NoResponse { peer }.into())
            }
            None => Err(OperationRefused::TicketCheckTimedOut.into()),
        }
    }
}
