//! The gossip links, one to each neighbour in the overlay.

use std::collections::BTreeMap;
use std::future::Future;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::wire::Alpn;
use smalti_discovery::{BootstrapPeer, Catalog, MESSAGE_BYTES_MAX, Message, SignedPeerEntry};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::isolation::BootstrapErrors;
use super::worker::Event;
use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol, linger_expired};
use crate::connections::{Connections, LinkError};
use crate::task::Tasks;
use crate::watch;

/// The gossip protocol between neighbours in the overlay.
pub(crate) struct Gossip;

impl Protocol for Gossip {
    const ALPN: Alpn = Alpn::new("/smalti/gossip/1");
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = MESSAGE_BYTES_MAX;
    type Message = Message<SignedPeerEntry>;
}

/// The maximum number of queued messages per neighbour. A neighbour that exceeds it is
/// disconnected.
const QUEUED_MESSAGES_MAX: usize = 256;

/// The node's gossip links, at most one per peer.
pub(super) struct Links {
    /// The tasks of open links, which must remain running to deliver the leave message.
    tasks: Tasks,
    /// All other tasks, which are cancelled as soon as the node has left.
    receiving: Tasks,
    connections: Connections,
    events: mpsc::Sender<Event>,
    catalog: watch::Receiver<Catalog>,
    local: PeerId,
    bootstrap_errors: BootstrapErrors,
    open: BTreeMap<PeerId, OpenGossipLink>,
    /// A counter for link ids, so that events of a previous link are not attributed to the current
    /// one.
    links_opened: u64,
}

/// The id of a gossip link. The number distinguishes successive links to the same peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GossipLinkId {
    pub(super) peer: PeerId,
    number: u64,
}

struct OpenGossipLink {
    id: GossipLinkId,
    opened_by: PeerId,
    /// The send queue. Dropping it makes the link's task flush and stop. It is `None` if the
    /// neighbour was disconnected for reading too slowly. The link then remains registered until
    /// the worker has handled the disconnection.
    queue: Option<mpsc::Sender<Bytes>>,
    /// Starts the timeout for the final flush when it is dropped.
    _closing: DropGuard,
}

impl OpenGossipLink {
    fn is_ending(&self) -> bool {
        self.queue.as_ref().is_none_or(mpsc::Sender::is_closed)
    }
}

impl Links {
    pub(super) fn new(
        tasks: Tasks,
        receiving: Tasks,
        connections: Connections,
        events: mpsc::Sender<Event>,
        catalog: watch::Receiver<Catalog>,
        local: PeerId,
        bootstrap_errors: BootstrapErrors,
    ) -> Self {
        Self {
            tasks,
            receiving,
            connections,
            events,
            catalog,
            local,
            bootstrap_errors,
            open: BTreeMap::new(),
            links_opened: 0,
        }
    }

    /// Opens a link to `peer` in the background.
    pub(super) fn connect(&self, peer: PeerId) {
        let connections = self.connections.clone();
        let events = self.events.clone();
        let errors = self.bootstrap_errors.clone();
        self.receiving.spawn("open gossip link", async move {
            let opened = connections.open::<Gossip>(peer).await;
            errors.record(peer, opened.as_ref().err());
            let event = match opened {
                Ok(link) => Event::LinkUp {
                    link,
                    opened_by_us: true,
                },
                Err(error) => {
                    tracing::debug!(peer = %peer.short(), %error, "failed to open gossip link");
                    Event::LinkFailed(peer)
                }
            };
            // Sending fails only if the worker has stopped.
            let _ = events.send(event).await;
        });
    }

    /// Opens a link in the background to any node that responds at `at`. The state machine knows
    /// that node by the placeholder id `placeholder`.
    pub(super) fn connect_at(&self, placeholder: PeerId, at: BootstrapPeer) {
        let connections = self.connections.clone();
        let events = self.events.clone();
        let errors = self.bootstrap_errors.clone();
        self.receiving.spawn("open gossip link", async move {
            let opening = async {
                let peer = connections.identify(&at, Gossip::ALPN).await?.id;
                connections.open::<Gossip>(peer).await
            };
            let opened = opening.await;
            errors.record(placeholder, opened.as_ref().err());
            match opened {
                Ok(link) => {
                    let peer = link.peer();
                    // Sending fails only if the worker has stopped.
                    let _ = events.send(Event::Identified { placeholder, peer }).await;
                    let opened_by_us = true;
                    let _ = events.send(Event::LinkUp { link, opened_by_us }).await;
                }
                Err(error) => {
                    tracing::debug!(%at, %error, "failed to open gossip link");
                    let _ = events.send(Event::LinkFailed(placeholder)).await;
                }
            }
        });
    }

    /// Registers a new link, and returns whether it has become the current link to its peer.
    ///
    /// If both ends open a link simultaneously, the link opened by the lower peer id wins, so both
    /// ends make the same choice. If one end opens two links, the second replaces the first,
    /// because a node opens a second link only after losing its first.
    pub(super) fn adopt(&mut self, link: Link<Gossip>, opened_by_us: bool) -> bool {
        let peer = link.peer();
        let opened_by = if opened_by_us { self.local } else { peer };
        if let Some(current) = self.open.get(&peer)
            && current.opened_by != opened_by
            && current.opened_by < opened_by
            && !current.is_ending()
        {
            return false;
        }
        self.links_opened += 1;
        let id = GossipLinkId {
            peer,
            number: self.links_opened,
        };
        let (queue, queued) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let events = self.events.clone();
        let catalog = self.catalog.clone();
        let closing = CancellationToken::new();
        let connection = link.guard().connection().clone();
        let closed = linger_expired(self.tasks.clone(), closing.clone(), connection);
        self.tasks.spawn(
            "gossip link",
            run(id, link, queued, closed, events, catalog),
        );
        self.open.insert(
            peer,
            OpenGossipLink {
                id,
                opened_by,
                queue: Some(queue),
                _closing: closing.drop_guard(),
            },
        );
        true
    }

    /// Returns whether `id` is the current link to its peer.
    pub(super) fn is_current(&self, id: GossipLinkId) -> bool {
        self.open.get(&id.peer).is_some_and(|open| open.id == id)
    }

    /// Sends `message` if the link is up. Disconnects a neighbour that reads too slowly.
    pub(super) fn send(&mut self, peer: PeerId, message: &Message) {
        let Some(link) = self.open.get_mut(&peer) else {
            return;
        };
        let Some(queue) = &link.queue else {
            return;
        };
        if let Err(mpsc::error::TrySendError::Full(_)) = queue.try_send(message.encode()) {
            tracing::debug!(peer = %peer.short(), "a neighbour reads too slowly");
            link.queue = None;
            let id = link.id;
            let events = self.events.clone();
            self.receiving.spawn("report slow neighbour", async move {
                let _ = events.send(Event::LinkLost(id)).await;
            });
        }
    }

    /// Flushes and closes the link to `peer`.
    pub(super) fn close(&mut self, peer: PeerId) {
        self.open.remove(&peer);
    }

    /// Flushes and closes all links.
    pub(super) fn close_all(&mut self) {
        self.open.clear();
    }
}

/// Runs a link until either end closes it.
async fn run(
    id: GossipLinkId,
    link: Link<Gossip>,
    queued: mpsc::Receiver<Bytes>,
    closed: impl Future<Output = ()>,
    events: mpsc::Sender<Event>,
    catalog: watch::Receiver<Catalog>,
) {
    let (sender, receiver) = link.split();
    let lost = crate::select! {
        result = send(sender, queued) => result.is_err(),
        () = closed => false,
        result = receive(id, receiver, &events, &catalog) => {
            if let Err(error) = result {
                tracing::debug!(peer = %id.peer.short(), %error, "gossip link lost");
            }
            true
        },
    };
    if lost {
        let _ = events.send(Event::LinkLost(id)).await;
    }
}

async fn send(
    mut sender: LinkSender<Gossip>,
    mut queued: mpsc::Receiver<Bytes>,
) -> Result<(), LinkError> {
    let mut batch = Vec::new();
    while queued.recv_many(&mut batch, QUEUED_MESSAGES_MAX).await > 0 {
        for message in batch.drain(..) {
            sender.queue_encoded(&message)?;
        }
        sender.flush().await?;
    }
    sender.finish();
    sender.stopped().await?;
    Ok(())
}

async fn receive(
    id: GossipLinkId,
    mut receiver: LinkReceiver<Gossip>,
    events: &mpsc::Sender<Event>,
    catalog: &watch::Receiver<Catalog>,
) -> Result<(), LinkError> {
    while let Some(frame) = receiver.recv_frame().await? {
        let known = catalog.borrow().clone();
        match Message::decode(&frame, &known) {
            Ok(message) => {
                if events
                    .send(Event::Message { link: id, message })
                    .await
                    .is_err()
                {
                    // The worker has stopped. Keep the link open so that the queued messages are
                    // still sent.
                    std::future::pending::<()>().await;
                }
            }
            Err(error) => return Err(receiver.violation(LinkError::Violation(error.to_string()))),
        }
    }
    Ok(())
}
