//! Catalog sync sessions, each of which uses one stream for the duration of the exchange.

use std::collections::BTreeMap;

use bytes::Bytes;
use smalti_base::id::PeerId;
use smalti_base::wire::Alpn;
use smalti_discovery::{Catalog, MESSAGE_BYTES_MAX, SessionId, SignedPeerEntry, SyncMessage};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::worker::Event;
use crate::connections::link::{Access, Link, LinkReceiver, LinkSender, Protocol, linger_expired};
use crate::connections::{Connections, LinkError};
use crate::task::Tasks;
use crate::watch;

/// The catalog sync protocol.
pub(crate) struct CatalogSync;

impl Protocol for CatalogSync {
    const ALPN: Alpn = Alpn::new("/smalti/catalog/1");
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = MESSAGE_BYTES_MAX;
    type Message = SyncMessage<SignedPeerEntry>;
}

/// The maximum number of queued messages per session. It exceeds the number that one side sends in
/// one turn of the exchange, even for a very large catalog.
const QUEUED_MESSAGES_MAX: usize = 1_024;

/// The node's open sync sessions.
pub(super) struct Sessions {
    tasks: Tasks,
    connections: Connections,
    events: mpsc::Sender<Event>,
    catalog: watch::Receiver<Catalog>,
    open: BTreeMap<SessionId, OpenSession>,
    incoming: u64,
}

struct OpenSession {
    /// The send queue. Dropping it makes the session's task flush and stop.
    queue: mpsc::Sender<Bytes>,
    /// Starts the timeout for the final flush when it is dropped.
    _closing: DropGuard,
}

/// The state of a session's task.
struct SessionTask {
    session: SessionId,
    queued: mpsc::Receiver<Bytes>,
    closing: CancellationToken,
    tasks: Tasks,
    events: mpsc::Sender<Event>,
    catalog: watch::Receiver<Catalog>,
}

impl Sessions {
    pub(super) fn new(
        tasks: Tasks,
        connections: Connections,
        events: mpsc::Sender<Event>,
        catalog: watch::Receiver<Catalog>,
    ) -> Self {
        Self {
            tasks,
            connections,
            events,
            catalog,
            open: BTreeMap::new(),
            incoming: 0,
        }
    }

    /// Opens a session with `peer` in the background.
    pub(super) fn connect(&mut self, session: SessionId, peer: PeerId) {
        let task = self.begin(session);
        let connections = self.connections.clone();
        self.tasks.spawn("catalog session", async move {
            match connections.open::<CatalogSync>(peer).await {
                Ok(link) => task.run(link).await,
                Err(error) => task.end(peer, Err(error)).await,
            }
        });
    }

    /// Accepts a session that a peer has opened.
    pub(super) fn adopt(&mut self, link: Link<CatalogSync>) -> SessionId {
        self.incoming += 1;
        let session = SessionId::Incoming(self.incoming);
        let task = self.begin(session);
        self.tasks.spawn("catalog session", task.run(link));
        session
    }

    fn begin(&mut self, session: SessionId) -> SessionTask {
        let (queue, queued) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let closing = CancellationToken::new();
        let task = SessionTask {
            session,
            queued,
            closing: closing.clone(),
            tasks: self.tasks.clone(),
            events: self.events.clone(),
            catalog: self.catalog.clone(),
        };
        let _closing = closing.drop_guard();
        self.open.insert(session, OpenSession { queue, _closing });
        task
    }

    pub(super) fn is_open(&self, session: SessionId) -> bool {
        self.open.contains_key(&session)
    }

    /// Sends `message`. Ends the session if the peer reads too slowly.
    pub(super) fn send(&mut self, session: SessionId, message: &SyncMessage) {
        let Some(OpenSession { queue, .. }) = self.open.get(&session) else {
            return;
        };
        // Ignore a closed queue. It means that the session has just ended, and the state machine
        // learns of that from an event.
        if let Err(mpsc::error::TrySendError::Full(_)) = queue.try_send(message.encode()) {
            tracing::debug!(?session, "catalog sync peer reads too slowly");
            let events = self.events.clone();
            self.tasks.spawn("report stalled session", async move {
                let cause = Some("the peer reads too slowly".into());
                let _ = events.send(Event::SessionEnded { session, cause }).await;
            });
        }
    }

    /// Flushes and closes the session. Returns whether it was open.
    pub(super) fn close(&mut self, session: SessionId) -> bool {
        self.open.remove(&session).is_some()
    }
}

impl SessionTask {
    /// Runs the session until both ends have finished, or one fails.
    async fn run(mut self, link: Link<CatalogSync>) {
        let peer = link.peer();
        let (sender, receiver) = link.split();
        let connection = sender.connection().clone();
        let closed = linger_expired(self.tasks.clone(), self.closing.clone(), connection);
        let result = crate::select! {
            result = send(sender, &mut self.queued) => result,
            result = receive(self.session, receiver, &self.events, &self.catalog) => result,
            () = closed => Ok(()),
        };
        self.end(peer, result).await;
    }

    async fn end(self, peer: PeerId, result: Result<(), LinkError>) {
        let cause = result.err().map(|error| {
            tracing::debug!(peer = %peer.short(), %error, "catalog session ended early");
            error.to_string().into()
        });
        let session = self.session;
        let _ = self
            .events
            .send(Event::SessionEnded { session, cause })
            .await;
    }
}

async fn send(
    mut sender: LinkSender<CatalogSync>,
    queued: &mut mpsc::Receiver<Bytes>,
) -> Result<(), LinkError> {
    while let Some(message) = queued.recv().await {
        sender.queue_encoded(&message)?;
        sender.flush().await?;
    }
    sender.finish();
    sender.stopped().await.map(drop)
}

async fn receive(
    session: SessionId,
    mut receiver: LinkReceiver<CatalogSync>,
    events: &mpsc::Sender<Event>,
    catalog: &watch::Receiver<Catalog>,
) -> Result<(), LinkError> {
    while let Some(frame) = receiver.recv_frame().await? {
        let known = catalog.borrow().clone();
        match SyncMessage::decode(&frame, &known) {
            Ok(message) => {
                if events
                    .send(Event::SessionMessage { session, message })
                    .await
                    .is_err()
                {
                    return Ok(());
                }
            }
            Err(error) => return Err(receiver.violation(LinkError::Violation(error.to_string()))),
        }
    }
    Ok(())
}
