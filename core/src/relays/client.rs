//! The relay client, which registers this node with relays and requests relayed paths to peers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_discovery::paths::{Reachable, RelayedPath, is_made_up};
use smalti_discovery::relays::{Input, LinkId, Output, RELAYS_MAX, RelaySelection};
use smalti_discovery::{Catalog, LocalChange, Selection};
use tokio::sync::mpsc;

use super::{Message, RelayMode, Relaying, Told};
use crate::connections::{Connections, Detour};
use crate::discovery::Discovery;
use crate::runtime::Endpoint;
use crate::task::Tasks;
use crate::task::driver::{Host, drive};

/// The timeout of a request to a relay.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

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
struct Worker {
    client: Relays,
    /// The peers that are relays and that the [`RelayMode`] allows.
    candidates: Selection,
    links: BTreeMap<LinkId, Tasks>,
    events: mpsc::Sender<Event>,
}

impl Host for Worker {
    type Machine = RelaySelection;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        Some(match event {
            Event::Catalog(catalog) => {
                self.candidates.update(&catalog, |entry| {
                    Reachable::of(entry).relays && self.client.mode.allows(entry.id())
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
                let (client, events) = (self.client.clone(), self.events.clone());
                let tasks = client.tasks.child();
                tasks.spawn("stay within reach", async move {
                    client.stay(link, relay, &events).await;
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
                self.client.say(&Reachable {
                    relays: false,
                    through: announcement.relays,
                    seen: announcement.public_address,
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
        (mode, relays): (RelayMode, bool),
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
    pub(crate) async fn serve_requests(self, mut detours: mpsc::UnboundedReceiver<Detour>) {
        while let Some(Detour { peer, answer }) = detours.recv().await {
            let relays = self.clone();
            self.tasks.spawn("find a relay", async move {
                // The receiver is dropped if the direct dial has succeeded in the meantime.
                let _ = answer.send(relays.find(peer).await);
            });
        }
    }

    /// Maintains and announces links to relays until the node shuts down. A node that is a relay
    /// itself only announces that.
    pub(crate) async fn run(self) {
        if self.relays {
            let reachable = Reachable {
                relays: true,
                ..Reachable::default()
            };
            return self.say(&reachable);
        }
        let (events, queue) = mpsc::channel(EVENTS_MAX);
        let (mut catalog, sender) = (self.discovery.catalog_watch(), events.clone());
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
        let worker = Worker {
            client: self,
            candidates: Selection::default(),
            links: BTreeMap::new(),
            events,
        };
        drive(&tasks, machine, worker, queue).await;
    }

    fn say(&self, said: &Reachable) {
        let change = LocalChange::SetExtension(Reachable::EXTENSION, said.to_bytes());
        if let Err(error) = self.discovery.change(change) {
            tracing::debug!(%error, "failed to announce relays");
        }
    }

    /// Registers this node with `relay`, and handles the relay's messages until the link ends.
    async fn stay(&self, id: LinkId, relay: PeerId, events: &mpsc::Sender<Event>) {
        let Ok(mut link) = self.connections.open::<Relaying>(relay).await else {
            return;
        };
        let address = link.lease().connection().remote_address();
        if link.send(&Message::Stay).await.is_err() {
            return;
        }
        while let Ok(Some(message)) = link.recv().await {
            match message {
                Message::Way(peer, told) => drop(self.open(address, peer, &told)),
                Message::Seen(address) => {
                    let observed = Input::Observed { link: id, address };
                    // Sending fails only if the node is shutting down.
                    let _ = events.send(Event::Link(observed)).await;
                }
                Message::Stay | Message::Reach(_) | Message::NoWay(_) => {}
            }
        }
    }

    /// Opens a relayed path to `peer`, and returns its synthetic address.
    fn open(&self, relay: SocketAddr, peer: PeerId, told: &Told) -> Option<SocketAddr> {
        let ways = self.endpoint.relay_paths()?;
        let mut candidates = self.connections.addresses().addresses(peer);
        candidates.insert(0, told.seen);
        candidates.retain(|address| !is_made_up(address));
        let address = ways.open(RelayedPath {
            relay,
            to_peer: told.to_peer,
            from_peer: told.from_peer,
            secret: told.secret,
            candidates,
        });
        tracing::debug!(peer = %peer.short(), %relay, %address, "relayed path opened");
        Some(address)
    }

    /// Returns a synthetic address that reaches `peer` through one of its relays, or `None` if no
    /// relay provides a path.
    async fn find(&self, peer: PeerId) -> Option<SocketAddr> {
        let catalog = self.discovery.catalog();
        let through = Reachable::of(catalog.get(&peer)?).through;
        for relay in through.into_iter().take(RELAYS_MAX) {
            if !self.mode.allows(&relay) || relay == self.discovery.local_id() {
                continue;
            }
            let asked = self
                .tasks
                .timeout(ANSWERS_WITHIN, "relay", self.ask(relay, peer));
            if let Some(Some(address)) = asked.await {
                return Some(address);
            }
        }
        None
    }

    async fn ask(&self, relay: PeerId, peer: PeerId) -> Option<SocketAddr> {
        let mut link = self.connections.open::<Relaying>(relay).await.ok()?;
        let address = link.lease().connection().remote_address();
        link.send(&Message::Reach(peer)).await.ok()?;
        match link.recv().await {
            Ok(Some(Message::Way(to, told))) if to == peer => self.open(address, peer, &told),
            _ => None,
        }
    }
}
