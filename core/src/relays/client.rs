//! Keeps this node within reach of relays, and asks them for ways to others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use smalti_base::id::PeerId;
use smalti_base::time::Duration;
use smalti_discovery::paths::{Reachable, Way, is_made_up};
use smalti_discovery::{Catalog, LocalChange, Selection};
use tokio::sync::mpsc;

use super::{Message, RELAYS_KEPT, RelayMode, Relaying, Told};
use crate::connections::{Connections, Detour};
use crate::discovery::Discovery;
use crate::runtime::Endpoint;
use crate::task::Tasks;

/// How long a relay has to answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

/// The time until a relay is tried again that could not be reached, or has ended the link.
const RETRY: Duration = Duration::from_secs(5);

/// The relays of a node. A clone is the same.
#[derive(Clone)]
pub(crate) struct Relays {
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    endpoint: Arc<dyn Endpoint>,
    mode: Arc<RelayMode>,
    /// Whether this node relays for others, and so needs no relay.
    relays: bool,
}

/// Where a relay sees this node, which can be reached through it then. `None`: the relay is lost.
type News = (PeerId, Option<SocketAddr>);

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

    /// Finds ways for whoever dials in vain.
    pub(crate) async fn answer(self, mut detours: mpsc::UnboundedReceiver<Detour>) {
        while let Some(Detour { peer, answer }) = detours.recv().await {
            let relays = self.clone();
            self.tasks.spawn("find a relay", async move {
                // Nobody listens where the peer has answered meanwhile.
                let _ = answer.send(relays.find(peer).await);
            });
        }
    }

    /// Keeps links with relays, and says so, for as long as the node runs.
    pub(crate) async fn run(self) {
        let mut said = Reachable {
            relays: self.relays,
            ..Reachable::default()
        };
        if self.relays {
            self.say(&said).await;
            return;
        }
        let mut watch = self.discovery.catalog_watch();
        let (news, mut told) = mpsc::unbounded_channel::<News>();
        let mut kept: BTreeMap<PeerId, Tasks> = BTreeMap::new();
        // Those that did not answer, or have ended the link. They may stay in the catalog for minutes.
        let mut lost = BTreeSet::new();
        let mut seen: BTreeMap<PeerId, SocketAddr> = BTreeMap::new();
        let mut relays = Selection::default();
        loop {
            let catalog = watch.current();
            relays.update(&catalog, |entry| {
                Reachable::of(entry).relays && self.mode.allows(entry.id())
            });
            let found = self.found(&catalog, &relays, &kept, &lost);
            kept.retain(|relay, task| {
                let stays = found.contains(relay);
                if !stays {
                    task.cancel();
                }
                stays
            });
            for relay in found {
                kept.entry(relay)
                    .or_insert_with(|| self.keep(relay, news.clone()));
            }
            seen.retain(|relay, _| kept.contains_key(relay));
            // Another took the place of the rest, which may be well again.
            lost.retain(|relay| kept.contains_key(relay));
            crate::select! {
                changed = watch.changed() => if changed.is_err() { return },
                news = told.recv() => match news {
                    Some((relay, Some(address))) if kept.contains_key(&relay) => {
                        lost.remove(&relay);
                        seen.insert(relay, address);
                    }
                    Some((relay, None)) => {
                        lost.insert(relay);
                        seen.remove(&relay);
                    }
                    // This one was given up meanwhile.
                    Some((_, Some(_))) => {}
                    // The sender is here.
                    None => return,
                },
            }
            let now = self.reachable(&seen);
            if now != said {
                self.say(&now).await;
                said = now;
            }
        }
    }

    /// The relays that this node keeps links with: the nearest, and those that it has as long as they answer.
    fn found(
        &self,
        catalog: &Catalog,
        relays: &Selection,
        kept: &BTreeMap<PeerId, Tasks>,
        lost: &BTreeSet<PeerId>,
    ) -> BTreeSet<PeerId> {
        let mut relays: Vec<PeerId> = relays.peers().map(|entry| *entry.id()).collect();
        let distance = |relay: &PeerId| catalog.rtt(relay).map(|rtt| rtt.as_millis() / 10);
        // Of those that are as near, others take others.
        let own = self.discovery.local_id();
        let apart = |relay: &PeerId| {
            let pairs = relay.as_bytes().iter().zip(own.as_bytes());
            pairs.map(|(one, other)| one ^ other).collect::<Vec<u8>>()
        };
        relays.sort_by_cached_key(|relay| {
            let is_new = !kept.contains_key(relay);
            let distance = distance(relay).unwrap_or(u128::MAX);
            (lost.contains(relay), is_new, distance, apart(relay))
        });
        relays.into_iter().take(RELAYS_KEPT).collect()
    }

    /// The node's announcement where relays see it at these addresses.
    fn reachable(&self, seen: &BTreeMap<PeerId, SocketAddr>) -> Reachable {
        let own = self.endpoint.addresses();
        let is_new = |address: &&SocketAddr| !own.contains(address) && !address.ip().is_loopback();
        let mut addresses = seen.values().filter(is_new);
        // A router that uses another port for each destination leads nobody else from there.
        let first = addresses.next().copied();
        let is_same = addresses.all(|address| Some(*address) == first);
        Reachable {
            relays: self.relays,
            through: seen.keys().copied().collect(),
            seen: first.filter(|_| is_same),
        }
    }

    async fn say(&self, said: &Reachable) {
        let change = LocalChange::SetExtension(Reachable::EXTENSION, said.to_bytes());
        if let Err(error) = self.discovery.change(change).await {
            tracing::debug!(%error, "the relays of this node are not announced");
        }
    }

    /// Keeps a link with a relay until what it gives is cancelled.
    fn keep(&self, relay: PeerId, news: mpsc::UnboundedSender<News>) -> Tasks {
        let (tasks, relays) = (self.tasks.child(), self.clone());
        tasks.spawn("stay within reach", async move {
            loop {
                relays.stay(relay, &news).await;
                // Nobody listens only where the node shuts down.
                let _ = news.send((relay, None));
                let runtime = relays.tasks.runtime();
                let next = runtime.now() + RETRY;
                runtime.sleep_until(next, "next try at a relay").await;
            }
        });
        tasks
    }

    /// Can be reached through `relay` until the link ends.
    async fn stay(&self, relay: PeerId, news: &mpsc::UnboundedSender<News>) {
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
                Message::Seen(address) => drop(news.send((relay, Some(address)))),
                Message::Stay | Message::Reach(_) | Message::NoWay(_) => {}
            }
        }
    }

    /// Takes note of a way to `peer`. Gives the address that stands for it.
    fn open(&self, relay: SocketAddr, peer: PeerId, told: &Told) -> Option<SocketAddr> {
        let ways = self.endpoint.ways()?;
        let mut candidates = self.connections.addresses().addresses(peer);
        candidates.insert(0, told.seen);
        candidates.retain(|address| !is_made_up(address));
        let address = ways.open(Way {
            relay,
            to_peer: told.to_peer,
            from_peer: told.from_peer,
            secret: told.secret,
            candidates,
        });
        tracing::debug!(peer = %peer.short(), %relay, %address, "a peer can be reached through a relay");
        Some(address)
    }

    /// An address that stands for `peer`, by a relay of it. `None`: it has none that answers.
    async fn find(&self, peer: PeerId) -> Option<SocketAddr> {
        let catalog = self.discovery.catalog();
        let through = Reachable::of(catalog.get(&peer)?).through;
        for relay in through.into_iter().take(RELAYS_KEPT) {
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
