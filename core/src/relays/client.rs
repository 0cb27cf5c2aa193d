//! The relay client, which registers this node with relays and requests relayed paths to peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_discovery::paths::{Reachability, RelayedPath, is_synthetic};
use smalti_discovery::relays::{Input, LinkId, Output, RELAYS_MAX, RelaySelection};
use smalti_discovery::{Catalog, LocalChange, Selection};
use tokio::sync::mpsc;

use super::{PathParameters, RelayMessage, RelayMode, RelayProtocol};
use crate::connections::{Connections, RelayRequest};
use crate::discovery::Discovery;
use crate::runtime::{ConnectionError, Endpoint};
use crate::task::Tasks;
use crate::task::driver::{MachineHost, drive};

/// The timeout of a request to a relay.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The capacity of the worker's event queue. Senders wait while it is full.
const EVENTS_MAX: usize = 16;

/// A shared handle to the node's relay client.
#[derive(Clone)]
pub(crate) struct Relays {
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    endpoint: Arc<dyn Endpoint>,
    mode: Arc<RelayMode>,
    /// Whether this node is a relay itself, and therefore needs no relay.
    relays: bool,
}

enum Event {
    Catalog(Catalog),
    Link(Input),
}

/// Carries out the outputs of [`RelaySelection`].
struct RelayWorker {
    client: Relays,
    /// The peers that are relays and that the [`RelayMode`] allows.
    candidates: Selection,
    links: BTreeMap<LinkId, Tasks>,
    events: mpsc::Sender<Event>,
}

impl MachineHost for RelayWorker {
    type Machine = RelaySelection;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        Some(match event {
            Event::Catalog(catalog) => {
                let is_listed = |relay: &PeerId| catalog.get(relay).is_some();
                self.client
                    .connections
                    .update_relays(|it| it.catalog_changed(is_listed));
                self.candidates.update(&catalog, |entry| {
                    Reachability::of(entry).is_relay && self.client.mode.allows(entry.id())
                });
                let relays = self.candidates.peers().map(|entry| *entry.id());
                Input::CatalogChanged {
                    relays: relays.map(|relay| (relay, catalog.rtt(&relay))).collect(),
                    local_addresses: self.client.endpoint.addresses(),
                }
            }
            Event::Link(input) => {
                if let Input::Lost(link) = &input {
                    self.links.remove(link);
                }
                input
            }
        })
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Connect { link, relay } => {
                let client = self.client.clone();
                let events = self.events.clone();
                let tasks = client.tasks.child();
                tasks.spawn("stay within reach", async move {
                    client.register(link, relay, &events).await;
                    // Sending fails only if the node is shutting down.
                    let _ = events.send(Event::Link(Input::Lost(link))).await;
                });
                self.links.insert(link, tasks);
            }
            Output::Disconnect(link) => {
                if let Some(tasks) = self.links.remove(&link) {
                    tasks.cancel();
                }
            }
            Output::Announce(announcement) => {
                self.client.announce(&Reachability {
                    is_relay: false,
                    via_relays: announcement.relays,
                    public_address: announcement.public_address,
                });
            }
        }
    }

    fn end_turn(&mut self, _: &RelaySelection) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

impl Relays {
    pub(crate) fn new(
        tasks: Tasks,
        connections: Connections,
        discovery: Discovery,
        endpoint: Arc<dyn Endpoint>,
        mode: RelayMode,
        relays: bool,
    ) -> Self {
        Self {
            tasks,
            connections,
            discovery,
            endpoint,
            mode: Arc::new(mode),
            relays,
        }
    }

    /// Serves the requests of dials that need a relayed path.
    pub(crate) async fn serve_requests(self, mut requests: mpsc::UnboundedReceiver<RelayRequest>) {
        while let Some(RelayRequest {
            peer,
            reply: answer,
        }) = requests.recv().await
        {
            let relays = self.clone();
            self.tasks.spawn("find a relay", async move {
                // The receiver is dropped if the direct dial has succeeded in the meantime.
                let _ = answer.send(relays.find(peer).await);
            });
        }
    }

    /// Maintains links to relays, and announces those relays in this node's entry, until the node
    /// shuts down. If this node is itself a relay, it needs no such links and only announces that
    /// it is a relay.
    pub(crate) async fn run(self) {
        if self.relays {
            let reachable = Reachability {
                is_relay: true,
                ..Reachability::default()
            };
            return self.announce(&reachable);
        }
        let (events, queue) = mpsc::channel(EVENTS_MAX);
        let mut catalog = self.discovery.catalog_watch_with_rtts();
        let sender = events.clone();
        self.tasks.spawn("watch for relays", async move {
            let mut current = Ok(catalog.current());
            while let Ok(changed) = current
                && sender.send(Event::Catalog(changed)).await.is_ok()
            {
                current = catalog.changed().await;
            }
        });
        let rng = ChaCha8Rng::from_seed(self.tasks.runtime().seed("relay selection"));
        let machine = RelaySelection::new(self.discovery.local_id(), rng);
        let tasks = self.tasks.clone();
        let worker = RelayWorker {
            client: self,
            candidates: Selection::default(),
            links: BTreeMap::new(),
            events,
        };
        drive(&tasks, machine, worker, queue).await;
    }

    fn announce(&self, reachability: &Reachability) {
        let change = LocalChange::SetExtension(Reachability::EXTENSION, reachability.to_bytes());
        if let Err(error) = self.discovery.change(change) {
            tracing::debug!(%error, "failed to announce relays");
        }
    }

    /// Registers this node with `relay`, and handles the relay's messages until the link ends.
    async fn register(&self, id: LinkId, relay: PeerId, events: &mpsc::Sender<Event>) {
        let Ok(mut link) = self.connections.open::<RelayProtocol>(relay).await else {
            return;
        };
        let address = link.guard().connection().remote_address();
        if link.send(&RelayMessage::Register).await.is_err() {
            return;
        }
        while let Ok(Some(message)) = link.recv().await {
            match message {
                RelayMessage::Path(peer, parameters) => {
                    self.open(relay, address, peer, &parameters);
                }
                RelayMessage::ObservedAddress(address) => {
                    let observed = Input::Observed { link: id, address };
                    // Sending fails only if the node is shutting down.
                    let _ = events.send(Event::Link(observed)).await;
                }
                RelayMessage::Register | RelayMessage::RequestPath(_) | RelayMessage::NoPath(_) => {
                }
            }
        }
        let reason = link.guard().connection().close_reason();
        if let Some(ConnectionError::ClosedByPeer { code, .. }) = reason {
            self.connections
                .update_relays(|it| it.link_closed(relay, code));
        }
    }

    /// Opens a relayed path to `peer`, and returns its synthetic address.
    fn open(
        &self,
        id: PeerId,
        relay: SocketAddr,
        peer: PeerId,
        parameters: &PathParameters,
    ) -> Option<SocketAddr> {
        let paths = self.endpoint.relay_paths()?;
        self.connections.record_relayed_path(id, relay);
        let mut candidates = self.connections.addresses().addresses(peer);
        candidates.insert(0, parameters.observed);
        candidates.retain(|address| !is_synthetic(address));
        let address = paths.open(RelayedPath {
            relay,
            to_peer: parameters.to_peer,
            from_peer: parameters.from_peer,
            secret: parameters.secret,
            candidates,
        });
        tracing::debug!(peer = %peer.short(), %relay, %address, "relayed path opened");
        Some(address)
    }

    /// Returns a synthetic address that reaches `peer` through one of its relays, or `None` if no
    /// relay provides a path.
    async fn find(&self, peer: PeerId) -> Option<SocketAddr> {
        let catalog = self.discovery.catalog();
        let listed = Reachability::of(catalog.get(&peer)?).via_relays;
        let mut through = Vec::from_iter(listed.into_iter().take(RELAYS_MAX));
        // The peer may still list a relay that has left.
        through.sort_by_key(|relay| catalog.get(relay).is_none());
        for relay in through {
            if !self.mode.allows(&relay) || relay == self.discovery.local_id() {
                continue;
            }
            let response =
                self.tasks
                    .timeout(REQUEST_TIMEOUT, "relay", self.request_path(relay, peer));
            if let Some(Some(address)) = response.await {
                return Some(address);
            }
        }
        None
    }

    async fn request_path(&self, relay: PeerId, peer: PeerId) -> Option<SocketAddr> {
        let mut link = self.connections.open::<RelayProtocol>(relay).await.ok()?;
        let address = link.guard().connection().remote_address();
        link.send(&RelayMessage::RequestPath(peer)).await.ok()?;
        match link.recv().await {
            Ok(Some(RelayMessage::Path(to, parameters))) if to == peer => {
                self.open(relay, address, peer, &parameters)
            }
            _ => None,
        }
    }
}
