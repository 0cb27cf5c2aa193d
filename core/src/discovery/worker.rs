//! The worker that drives the discovery state machine.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_base::wire::PeerAddr;
use smalti_discovery as machine;
use smalti_discovery::paths::Reachability;
use smalti_discovery::{
    BootstrapPeer, Catalog, Command, Config, Identity, Input, ListingChange, Message, Output,
    RequestError, RequestId, SessionId, SyncMessage,
};
use tokio::sync::mpsc;

use super::handle::{ClockSkewReport, Discovery, DiscoveryParts};
use super::isolation::BootstrapErrors;
use super::links::{Gossip, GossipLinkId, Links};
use super::peer_log::PeerLog;
use super::sessions::{CatalogSync, Sessions};
use super::shared::SharedMachine;
use crate::connections::link::{Link, Protocol};
use crate::connections::{Connections, Listener};
use crate::discovery::ticket_store::TicketStore;
use crate::runtime::oneshot;
use crate::task::Tasks;
use crate::task::driver::{MachineHost, drive};
use crate::task::events::EventSender;
use crate::watch;

/// The capacity of the worker's event queue. Links and handles wait while it is full.
const EVENTS_MAX: usize = 1_024;

/// An event for the discovery worker.
pub(super) enum Event {
    LinkUp {
        link: Link<Gossip>,
        opened_by_us: bool,
    },
    Identified {
        placeholder: PeerId,
        peer: PeerId,
    },
    LinkFailed(PeerId),
    LinkLost(GossipLinkId),
    Message {
        link: GossipLinkId,
        message: Message,
    },
    SessionUp(Link<CatalogSync>),
    SessionMessage {
        session: SessionId,
        message: SyncMessage,
    },
    SessionEnded {
        session: SessionId,
        cause: Option<Arc<str>>,
    },
    Rtt {
        peer: PeerId,
        sample: Option<Duration>,
    },
    Handshake(PeerId, Duration),
    /// A handle has changed the node's entry, which moves the state machine's next timeout.
    LocalChanged,
    Request {
        command: Command,
        reply: oneshot::Sender<Result<(), RequestError>>,
    },
}

/// The listeners of discovery's protocols.
pub(crate) struct DiscoveryListeners {
    pub(crate) gossip: Listener<Gossip>,
    pub(crate) catalog: Listener<CatalogSync>,
}

/// Starts discovery. The node immediately announces itself and dials its bootstrap peers.
pub(crate) fn start(
    tasks: &Tasks,
    connections: &Connections,
    listeners: DiscoveryListeners,
    identity: Identity,
    config: Config,
) -> Discovery {
    let tasks = tasks.child();
    let (events, queue) = mpsc::channel(EVENTS_MAX);
    let subscribers = EventSender::new(config.events_backlog);
    let listening = subscribers.downgrade();
    let local = identity.secret_key.peer_id();
    let runtime = tasks.runtime().clone();
    let rng = ChaCha8Rng::from_seed(runtime.seed("discovery"));
    let now = runtime.now();
    let without_id = config.bootstrap.iter().filter(|peer| peer.id.is_none());
    let without_id = without_id.map(|peer| (peer.peer_or_placeholder().id, peer.clone()));
    let without_id = without_id.collect();
    let bootstrap_errors = BootstrapErrors::new(local, &config.bootstrap);
    let machine = machine::Discovery::new(now, identity, config, rng);
    runtime.record_name(machine.local());
    let machine = SharedMachine::new(now, machine, runtime.clone());
    let catalog = machine.catalog();

    // These tasks are cancelled as soon as the node has left. Link tasks are not, because they
    // deliver the leave message.
    let receiving = tasks.child();
    accept(&receiving, listeners, &events);
    let sampling = report_handshakes(connections.clone(), events.clone());
    receiving.spawn("report handshakes", sampling);
    let watched = catalog.clone();
    let clock = ClockSkewReport::default();
    let worker = DiscoveryWorker {
        links: Links::new(
            tasks.child(),
            receiving.clone(),
            connections.clone(),
            events.clone(),
            catalog.clone(),
            local,
            bootstrap_errors.clone(),
        ),
        without_id,
        sessions: Sessions::new(
            receiving.clone(),
            connections.clone(),
            events.clone(),
            catalog.clone(),
        ),
        connections: connections.clone(),
        events: events.clone(),
        receiving: receiving.clone(),
        replies: BTreeMap::new(),
        peer_log: PeerLog::default(),
        completed: Vec::new(),
        requests: 0,
        catalog,
        catalog_changed: None,
        rtt_measured: false,
        subscribers,
        clock: clock.clone(),
        left: false,
    };
    let handle = Discovery::new(DiscoveryParts {
        local,
        tasks: tasks.clone(),
        renewals: receiving,
        connections: connections.clone(),
        requests: events,
        entry: machine.local_entry(),
        catalog: watched,
        catalog_with_rtts: machine.catalog_with_rtts(),
        subscribers: listening,
        clock,
        bootstrap_errors,
        ticket_store: TicketStore::new(runtime.seed("tickets of this run")),
    });
    let driver_tasks = tasks.clone();
    tasks.spawn("discovery", async move {
        drive(&driver_tasks, machine, worker, queue).await;
    });
    handle
}

/// Forwards incoming links and sessions to the worker.
fn accept(tasks: &Tasks, mut listeners: DiscoveryListeners, events: &mpsc::Sender<Event>) {
    let gossip = events.clone();
    tasks.spawn("accept gossip links", async move {
        while let Some(link) = listeners.gossip.accept().await {
            if gossip
                .send(Event::LinkUp {
                    link,
                    opened_by_us: false,
                })
                .await
                .is_err()
            {
                return;
            }
        }
    });
    let sessions = events.clone();
    tasks.spawn("accept catalog sessions", async move {
        while let Some(link) = listeners.catalog.accept().await {
            if sessions.send(Event::SessionUp(link)).await.is_err() {
                return;
            }
        }
    });
}

struct DiscoveryWorker {
    receiving: Tasks,
    connections: Connections,
    events: mpsc::Sender<Event>,
    links: Links,
    /// The bootstrap peers without an id, by placeholder id.
    without_id: BTreeMap<PeerId, BootstrapPeer>,
    sessions: Sessions,
    /// The reply channels of pending requests.
    replies: BTreeMap<RequestId, oneshot::Sender<Result<(), RequestError>>>,
    peer_log: PeerLog,
    /// The results of the requests that have completed in this turn.
    completed: Vec<(RequestId, Result<(), RequestError>)>,
    requests: u64,
    catalog: watch::Receiver<Catalog>,
    /// `Some` if the catalog has changed in this turn, and `Some(true)` if the change affects more
    /// than timestamps.
    catalog_changed: Option<bool>,
    /// Whether an RTT was measured in this turn.
    rtt_measured: bool,
    subscribers: EventSender<machine::Event>,
    clock: ClockSkewReport,
    left: bool,
}

impl MachineHost for DiscoveryWorker {
    type Machine = SharedMachine;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        match event {
            Event::LinkUp { link, opened_by_us } => {
                let peer = link.peer();
                self.links
                    .adopt(link, opened_by_us)
                    .then_some(Input::Connected(peer))
            }
            Event::Identified { placeholder, peer } => {
                Some(Input::Identified { placeholder, peer })
            }
            Event::LinkFailed(peer) => Some(Input::ConnectFailed(peer)),
            Event::LinkLost(link) => {
                if !self.links.is_current(link) {
                    return None;
                }
                self.links.close(link.peer);
                Some(Input::Disconnected(link.peer))
            }
            Event::Message { link, message } => {
                self.links.is_current(link).then_some(Input::Message {
                    from: link.peer,
                    message,
                })
            }
            Event::SessionUp(link) => {
                let peer = link.peer();
                let session = self.sessions.adopt(link);
                Some(Input::SyncOpened { session, peer })
            }
            Event::SessionMessage { session, message } => self
                .sessions
                .is_open(session)
                .then_some(Input::SyncMessage { session, message }),
            Event::SessionEnded { session, cause } => self
                .sessions
                .close(session)
                .then_some(Input::SyncClosed { session, cause }),
            Event::Handshake(peer, rtt) => {
                self.rtt_measured = true;
                Some(Input::Handshake { peer, rtt })
            }
            Event::Rtt { peer, sample } => {
                self.rtt_measured |= sample.is_some();
                Some(Input::Rtt { peer, sample })
            }
            Event::LocalChanged => None,
            Event::Request { command, reply } => {
                match &command {
                    Command::Dial(peers) => peers.iter().for_each(|peer| self.learn(peer)),
                    Command::Listing(ListingChange::Listed(peer)) => self.learn(peer),
                    _ => {}
                }
                self.requests += 1;
                let request = RequestId(self.requests);
                self.replies.insert(request, reply);
                Some(Input::Request { request, command })
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Connect(peer) => match self.without_id.get(&peer.id) {
                Some(at) => self.links.connect_at(peer.id, at.clone()),
                None => {
                    self.connections.addresses().learn(&peer);
                    self.links.connect(peer.id);
                }
            },
            Output::Disconnect(peer) => self.links.close(peer),
            Output::Send(peer, message) => self.links.send(peer, &message),
            Output::SyncOpen { session, peer } => {
                self.connections.addresses().learn(&peer);
                self.sessions.connect(session, peer.id);
            }
            Output::SyncSend { session, message } => self.sessions.send(session, &message),
            Output::SyncClose { session } => {
                self.sessions.close(session);
            }
            Output::Probe(peer) => {
                self.connections.addresses().learn(&peer);
                self.probe(peer.id);
            }
            Output::Event(event) => self.publish_event(event),
            Output::CatalogChanged { content } => {
                self.catalog_changed = Some(content || self.catalog_changed == Some(true));
            }
            Output::Done { request, result } => self.completed.push((request, result)),
            Output::Left => {
                self.links.close_all();
                self.receiving.cancel();
                self.left = true;
            }
        }
    }

    fn end_turn(&mut self, machine: &SharedMachine) -> ControlFlow<()> {
        if let Some(content) = self.catalog_changed.take() {
            // Do not wake watchers if entries were only renewed. In a network of thousands of
            // nodes, renewals occur constantly.
            machine.publish(content, std::mem::take(&mut self.rtt_measured));
        }
        // Reply after publishing the catalog, so that a caller observes its own change.
        for (request, result) in self.completed.drain(..) {
            if let Some(reply) = self.replies.remove(&request) {
                // Sending fails only if the caller has stopped waiting.
                let _ = reply.send(result);
            }
        }
        if self.left {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}

/// Reports the round-trip time of each handshake to the state machine.
fn report_handshakes(
    connections: Connections,
    events: mpsc::Sender<Event>,
) -> impl Future<Output = ()> {
    let mut handshakes = connections.handshakes();
    async move {
        loop {
            // The periodic probe measures a peer whose handshake was missed. The channel stays
            // open.
            if let Ok(peer) = handshakes.recv().await
                && let Some(rtt) = connections.rtt(peer)
            {
                let _ = events.send(Event::Handshake(peer, rtt)).await;
            }
        }
    }
}

impl DiscoveryWorker {
    /// Stores the addresses of a peer that is about to be dialled, so that a dial in progress can
    /// use them. If such a dial exists, the state machine does not start another.
    fn learn(&self, peer: &PeerAddr) {
        // Unsigned addresses must not replace the addresses in the peer's entry.
        if self.catalog.borrow().get(&peer.id).is_none() {
            self.connections.addresses().learn(peer);
        }
    }

    /// Measures the round-trip time to `peer` on an existing connection, or on a new one if there
    /// is none.
    fn probe(&self, peer: PeerId) {
        let connections = self.connections.clone();
        let events = self.events.clone();
        self.receiving.spawn("probe", async move {
            let sample = match connections.rtt(peer) {
                Some(rtt) => Some(rtt),
                None => match connections.guard(peer, CatalogSync::ALPN).await {
                    Ok(guard) => Some(guard.connection().rtt()),
                    Err(_) => None,
                },
            };
            let _ = events.send(Event::Rtt { peer, sample }).await;
        });
    }

    fn publish_event(&mut self, event: machine::Event) {
        let addresses = self.connections.addresses();
        match &event {
            machine::Event::PeerDiscovered(entry) | machine::Event::PeerUpdated(entry) => {
                self.receiving.runtime().record_name(entry);
                self.peer_log.seen(self.receiving.runtime().now(), entry);
                // The handshake may have preceded the peer's entry.
                if matches!(event, machine::Event::PeerDiscovered(_))
                    && self.connections.rtt(*entry.id()).is_some()
                {
                    self.probe(*entry.id());
                }
                addresses.set_announced(*entry.id(), entry.addresses());
                addresses.set_public(*entry.id(), Reachability::of(entry).public_address);
            }
            machine::Event::PeerDeparted(peer) => {
                self.peer_log.left(peer);
                addresses.forget(*peer);
            }
            machine::Event::ClockBehind { peers, at_least } => {
                let now = self.receiving.runtime().now();
                let mut clock = self.clock.lock().ignore_poison();
                *clock = Some((now, *at_least));
                drop(clock);
                tracing::warn!(
                    peers,
                    ?at_least,
                    "local clock is behind most peers; correct the clock"
                );
            }
            machine::Event::DuplicateIdentity { addresses, .. } => {
                tracing::error!(
                    ?addresses,
                    "another running node has the same secret key; stop one of the two"
                );
            }
            // The tickets worker logs `TicketRejected`.
            _ => {}
        }
        self.subscribers.send(event);
    }
}
