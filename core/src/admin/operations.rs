//! Orders of operators to groups, from another node: hand over leadership, let a dead voter go, go on without a quorum, pass over an entry;
//! and backups, from a group and back.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use smalti_base::id::{GroupId, PeerId};
use smalti_base::wire::Alpn;

use crate::connections::link::{Access, Link, Protocol};
use crate::connections::{Connections, LinkError, Listener, Permit};
use crate::groups::{Backup, BackupError, Groups, NotABackup, Operation, OperationRefused};
use crate::task::Tasks;

/// So many bytes of a backup are in one message.
const PART_LEN: usize = 64 << 10;

/// The longest backup that is taken in, in bytes.
const BACKUP_LEN_MAX: usize = 4 << 30;

/// The protocol between operators and nodes.
pub(crate) struct Operations;

impl Protocol for Operations {
    const ALPN: Alpn = Alpn::new("/smalti/operations/1");
    const ACCESS: Access = Access::Operators;
    const MESSAGE_LEN_MAX: usize = PART_LEN + (1 << 10);
    type Message = Message;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The node that opens the link sends it once.
    Ask(GroupId, Operation),
    /// The answer. It does not wait for what follows.
    Answer(Result<(), OperationRefused>),
    /// In place of `Ask`: the operator wants a backup of a group. After the answer come its parts.
    Backup(GroupId),
    /// In place of `Ask`: the operator has one that is to be put back. After the answer it sends its parts.
    Restore(GroupId),
    /// The next bytes of a backup.
    Part(Bytes),
    /// All parts of a backup were sent, or it has been put back; or why not.
    End(Result<(), BackupError>),
}

/// A node has not done what an operator wants.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperationError {
    /// The node refuses.
    #[error(transparent)]
    Refused(#[from] OperationRefused),
    /// The backup was not taken, or not put back.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node sends something else than a backup.
    #[error("what the node sends cannot be used: {0}")]
    NotABackup(#[from] NotABackup),
    /// The node cannot be asked, or does not answer. It may have done it.
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// Those that a node takes orders from.
#[derive(Clone, Default)]
pub(crate) struct Operators {
    /// By their ids.
    pub(crate) named: Arc<BTreeSet<PeerId>>,
    /// Whether all peers are operators, as each has proved the network's secret.
    pub(crate) are_all: bool,
}

/// Does what operators want, for as long as the node runs.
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
    question: Message,
    permit: Permit,
    groups: Groups,
    operators: Operators,
) {
    let operator = link.peer();
    drop(permit);
    let answered = obey(&mut link, &groups, &operators, question).await;
    if let Err(error) = answered {
        tracing::debug!(operator = %operator.short(), %error, "an operator was not answered");
        return;
    }
    let (mut sender, _receiver) = link.split();
    sender.finish();
    // The connection is kept until the answer is there. An error means that nobody waits for it.
    let _ = sender.stopped().await;
}

/// Does what an operator wants, and says what has come of it.
async fn obey(
    link: &mut Link<Operations>,
    groups: &Groups,
    operators: &Operators,
    question: Message,
) -> Result<(), LinkError> {
    let operator = link.peer();
    let is_named = operators.named.contains(&operator);
    let (group, wanted) = match &question {
        Message::Ask(group, operation) => (*group, format!("{operation:?}")),
        Message::Backup(group) => (*group, "Backup".to_owned()),
        Message::Restore(group) => (*group, "Restore".to_owned()),
        _ => return Ok(()),
    };
    let done = match &question {
        _ if !is_named && !operators.are_all => Err(OperationRefused::NotAnOperator),
        Message::Ask(group, operation) => groups.operate(*group, is_named, *operation).await,
        // An operator that knows the network's secret need not know the group's key.
        _ if !is_named => Err(OperationRefused::Unnamed),
        _ => Ok(()),
    };
    let (operator, short) = (operator.short(), group.short());
    match &done {
        Ok(()) => tracing::warn!(%operator, group = %short, %wanted, "an operator is obeyed"),
        Err(why) => {
            tracing::warn!(%operator, group = %short, %wanted, %why, "an operator was refused");
        }
    }
    link.send(&Message::Answer(done)).await?;
    match question {
        Message::Backup(_) if done.is_ok() => {
            let taken = groups.backup(group).await;
            let end = match taken {
                Ok(backup) => send_parts(link, &backup, &mut |_| {}).await.map(Ok)?,
                Err(error) => Err(error),
            };
            link.send(&Message::End(end)).await
        }
        Message::Restore(_) if done.is_ok() => {
            let end = match recv_parts(link, &mut |_| {}).await {
                // An operator whose link has ended does not know what comes of it, and may try again elsewhere.
                Ok(backup) => crate::select! {
                    restored = groups.restore(group, &backup) => restored.map(drop),
                    _ = link.recv() => return Ok(()),
                },
                Err(OperationError::Link(error)) => return Err(error),
                Err(error) => Err(BackupError::Unreadable(error.to_string())),
            };
            if let Err(error) = &end {
                tracing::warn!(group = %short, %error, "a backup was not put back");
            }
            link.send(&Message::End(end)).await
        }
        _ => Ok(()),
    }
}

/// Sends a backup; `told` learns how many bytes are on their way.
async fn send_parts(
    link: &mut Link<Operations>,
    backup: &Backup,
    told: &mut (dyn FnMut(usize) + Send),
) -> Result<(), LinkError> {
    let bytes = backup.to_bytes();
    for start in (0..bytes.len()).step_by(PART_LEN) {
        let end = bytes.len().min(start + PART_LEN);
        link.send(&Message::Part(bytes.slice(start..end))).await?;
        told(end);
    }
    Ok(())
}

/// Takes in a backup; `told` learns how many bytes are there.
async fn recv_parts(
    link: &mut Link<Operations>,
    told: &mut (dyn FnMut(usize) + Send),
) -> Result<Backup, OperationError> {
    let mut bytes = BytesMut::new();
    loop {
        match link.recv().await? {
            Some(Message::Part(part)) if bytes.len() + part.len() > BACKUP_LEN_MAX => {
                return Err(NotABackup::TooLong.into());
            }
            Some(Message::Part(part)) => {
                bytes.extend_from_slice(&part);
                told(bytes.len());
            }
            Some(Message::End(end)) => {
                end?;
                return Ok(Backup::from_bytes(&bytes)?);
            }
            Some(_) => return Err(NotABackup::Other.into()),
            None => {
                let peer = link.peer();
                return Err(LinkError::Unanswered { peer }.into());
            }
        }
    }
}

/// Has `peer` do something with one of its groups.
pub(crate) async fn ask(
    connections: &Connections,
    peer: PeerId,
    group: GroupId,
    operation: Operation,
) -> Result<(), OperationError> {
    begin(connections, peer, &Message::Ask(group, operation)).await?;
    Ok(())
}

/// Has `peer` take a backup of one of its groups.
pub(crate) async fn backup(
    connections: &Connections,
    peer: PeerId,
    group: GroupId,
    told: &mut (dyn FnMut(usize) + Send),
) -> Result<Backup, OperationError> {
    let mut link = begin(connections, peer, &Message::Backup(group)).await?;
    recv_parts(&mut link, told).await
}

/// Has `peer` put a backup back into one of its groups.
pub(crate) async fn restore(
    connections: &Connections,
    peer: PeerId,
    (group, backup): (GroupId, &Backup),
    told: &mut (dyn FnMut(usize) + Send),
) -> Result<(), OperationError> {
    let mut link = begin(connections, peer, &Message::Restore(group)).await?;
    send_parts(&mut link, backup, told).await?;
    link.send(&Message::End(Ok(()))).await?;
    match link.recv().await? {
        Some(Message::End(done)) => Ok(done?),
        _ => Err(LinkError::Unanswered { peer }.into()),
    }
}

/// Opens a link with a question that the peer does not refuse.
async fn begin(
    connections: &Connections,
    peer: PeerId,
    question: &Message,
) -> Result<Link<Operations>, OperationError> {
    let mut link = connections.open::<Operations>(peer).await?;
    link.send(question).await?;
    match link.recv().await? {
        Some(Message::Answer(done)) => {
            done?;
            Ok(link)
        }
        _ => Err(LinkError::Unanswered { peer }.into()),
    }
}
