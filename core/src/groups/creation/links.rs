//! Moves messages between links and the state machine.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::PeerId;
use smalti_base::wire::{Alpn, WireVersion};
use smalti_consensus::creation::{RegistrarReply, RegistrarRequest};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Creation;
use super::host::Event;
use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol, linger_expired};
use crate::connections::{LinkError, Listener};
use crate::task::Tasks;

/// The maximum number of unsent messages, which is enough for a full table. A peer that reads too
/// slowly loses its link.
const UNSENT_MAX: usize = 16_384;
/// The maximum number of received messages of one link that wait for the state machine.
const UNHANDLED_MAX: usize = 64;

/// The protocol between clients and registrars.
pub(crate) struct Registrations;

impl Protocol for Registrations {
    const ALPN: Alpn = Alpn::new("/smalti/registrations/1");
    const ACCESS: Access = Access::GroupKeys;
    const MESSAGE_LEN_MAX: usize = 256 << 10;
    type Message = RegistrationMessage;

    fn since(message: &RegistrationMessage) -> WireVersion {
        match message {
            RegistrationMessage::Request(request) => request.since(),
            RegistrationMessage::Reply(reply) => reply.since(),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RegistrationMessage {
    Request(RegistrarRequest),
    Reply(RegistrarReply),
}

/// The role of this node on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LinkRole {
    Client,
    Registrar,
}

/// Distinguishes a link from earlier links with the same peer and role.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegistrationLinkId {
    pub(super) key: (PeerId, LinkRole),
    pub(super) number: u64,
}

/// The state machine's end of a link. Dropping it closes the link after the queued messages.
pub(super) struct RegistrationLink {
    pub(super) number: u64,
    pub(super) queue: mpsc::Sender<RegistrationMessage>,
    pub(super) closed: CancellationToken,
    _closing: DropGuard,
}

pub(super) async fn accept(mut listener: Listener<Registrations>, creation: Creation) {
    while let Some(link) = listener.accept().await {
        creation.push(Event::Opened(Box::new(link), LinkRole::Registrar));
    }
}

pub(super) fn spawn(
    tasks: &Tasks,
    link: Link<Registrations>,
    id: RegistrationLinkId,
    creation: Creation,
) -> RegistrationLink {
    let (queue, queued) = mpsc::channel(UNSENT_MAX);
    let closing = CancellationToken::new();
    let closed = CancellationToken::new();
    let connection = link.guard().connection().clone();
    let is_overdue = linger_expired(tasks.clone(), closing.clone(), connection);
    let (sender, receiver) = link.split();
    let guard = closed.clone().drop_guard();
    tasks.spawn("registration link", async move {
        let result = crate::select! {
            result = send(sender, queued) => result,
            () = is_overdue => Ok(()),
            result = receive(receiver, id, &creation) => result,
        };
        if let Err(error) = result {
            tracing::debug!(peer = %id.key.0.short(), %error, "registration link lost");
        }
        creation.push(Event::Closed(id));
        drop(guard);
    });
    RegistrationLink {
        number: id.number,
        queue,
        closed,
        _closing: closing.drop_guard(),
    }
}

async fn send(
    mut sender: LinkSender<Registrations>,
    mut queued: mpsc::Receiver<RegistrationMessage>,
) -> Result<(), LinkError> {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, UNHANDLED_MAX).await > 0 {
        for mut message in batch.drain(..) {
            if !sender.supports(&message) {
                match &mut message {
                    // An older registrar has no use for a report of the voters.
                    RegistrationMessage::Request(_) => continue,
                    RegistrationMessage::Reply(reply) => reply.downgrade(),
                }
            }
            sender.queue(&message)?;
        }
        sender.flush().await?;
    }
    sender.finish();
    sender.stopped().await.map(drop)
}

async fn receive(
    mut receiver: LinkReceiver<Registrations>,
    id: RegistrationLinkId,
    creation: &Creation,
) -> Result<(), LinkError> {
    let budget = Arc::new(Semaphore::new(UNHANDLED_MAX));
    while let Some(message) = receiver.recv().await? {
        if let Ok(permit) = budget.clone().acquire_owned().await {
            creation.push(Event::Message(id, message, permit));
        }
    }
    Ok(())
}
