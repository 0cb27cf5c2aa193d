//! Executes the outputs of the creation state machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;

use smalti_base::id::{GroupId, PeerId};
use smalti_base::sync::IgnorePoison;
use smalti_base::wire::PeerAddr;
use smalti_consensus::creation::{
    Bootstrap, GroupInput, GroupOutput, GroupSettings, Input, Output,
};
use smalti_discovery::BootstrapPeer;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::links::{
    self, LinkRole, RegistrationLink, RegistrationLinkId, RegistrationMessage, Registrations,
};
use super::{CatalogMark, Creation, OutputSink, catalog, deletions, file};
use crate::connections::Connections;
use crate::connections::link::{Link, Protocol};
use crate::discovery::Discovery;
use crate::runtime::{Disk, oneshot};
use crate::task::{Tasks, driver};
use crate::tickets::Gate;

/// The part of an inspection that describes the registrations at this node.
#[derive(Default)]
pub(crate) struct DurableGroups {
    /// See [`Bootstrap::bootstrap_peers`].
    pub(crate) bootstrap_peers: Vec<Option<PeerId>>,
    /// See [`Bootstrap::durable_groups`].
    pub(crate) registered: Option<Vec<(GroupId, String)>>,
    /// See [`Bootstrap::silent_members`].
    pub(crate) silent_members: BTreeSet<PeerId>,
}

pub(super) enum Event {
    Input(Input),
    Join(GroupId, Box<GroupSettings>, Option<Gate>, OutputSink),
    ListGroups(oneshot::Sender<DurableGroups>),
    Opened(Box<Link<Registrations>>, LinkRole),
    Message(
        RegistrationLinkId,
        RegistrationMessage,
        OwnedSemaphorePermit,
    ),
    Closed(RegistrationLinkId),
    /// The sender is dropped once all links are closed.
    ShutDown(mpsc::Sender<()>),
}

struct CreationGroup {
    worker: OutputSink,
    gate: Option<Gate>,
    /// Dropping the guard cancels the ticket check of the latest tombstones.
    checking: Option<DropGuard>,
}

pub(super) struct CreationHost {
    tasks: Tasks,
    connections: Connections,
    discovery: Discovery,
    list: Vec<BootstrapPeer>,
    disk: Option<Arc<dyn Disk>>,
    creation: Creation,
    groups: BTreeMap<GroupId, CreationGroup>,
    /// The callers that receive the durable groups at the end of the turn.
    listers: Vec<oneshot::Sender<DurableGroups>>,
    links: BTreeMap<(PeerId, LinkRole), RegistrationLink>,
    links_opened: u64,
    /// The last addresses of the registrars that are connected or listed. A seat is still dialled
    /// after its catalog entry has expired.
    last_addresses: BTreeMap<PeerId, PeerAddr>,
    /// Dropping a guard cancels the attempt to connect.
    connecting: BTreeMap<PeerId, DropGuard>,
    /// Cancelled when the latest save has ended.
    saved: Option<CancellationToken>,
    is_shut_down: bool,
}

impl CreationHost {
    pub(super) fn new(
        tasks: &Tasks,
        connections: &Connections,
        discovery: &Discovery,
        list: Vec<BootstrapPeer>,
        disk: Option<Arc<dyn Disk>>,
        creation: Creation,
    ) -> Self {
        Self {
            tasks: tasks.clone(),
            connections: connections.clone(),
            discovery: discovery.clone(),
            list,
            disk,
            creation,
            groups: BTreeMap::new(),
            listers: Vec::new(),
            links: BTreeMap::new(),
            links_opened: 0,
            last_addresses: BTreeMap::new(),
            connecting: BTreeMap::new(),
            saved: None,
            is_shut_down: false,
        }
    }

    fn opened(&mut self, link: Link<Registrations>, role: LinkRole) -> Option<Input> {
        let peer = link.peer();
        if role == LinkRole::Client {
            // The state machine has cancelled this attempt, or a later one has succeeded.
            self.connecting.remove(&peer)?;
            self.remember(peer);
        }
        self.links_opened += 1;
        let id = RegistrationLinkId {
            key: (peer, role),
            number: self.links_opened,
        };
        let link = links::spawn(&self.tasks, link, id, self.creation.clone());
        self.links.insert(id.key, link);
        Some(match role {
            LinkRole::Client => Input::Connected(peer),
            LinkRole::Registrar => Input::SessionClosed(peer),
        })
    }

    /// Records the addresses of a connected registrar, and rejoins its network after a partition.
    fn remember(&mut self, peer: PeerId) {
        let address = PeerAddr::new(peer, self.connections.addresses().addresses(peer));
        let is_known = self.discovery.catalog().get(&peer).is_some();
        if self.last_addresses.insert(peer, address.clone()).is_some() && !is_known {
            let discovery = self.discovery.clone();
            self.tasks
                .spawn("rejoin through bootstrap peer", async move {
                    catalog::dial_if_unknown(&discovery, address).await;
                });
        }
    }

    fn is_current(&self, id: RegistrationLinkId) -> bool {
        self.links
            .get(&id.key)
            .is_some_and(|link| link.number == id.number)
    }

    fn send(&mut self, peer: PeerId, role: LinkRole, message: RegistrationMessage) {
        let key = (peer, role);
        let link = self.links.get(&key);
        // A closed queue needs no action. The link reports its end after the messages that it has
        // received, and removing it now would discard those, such as the peer's leave message.
        if let Some(Err(TrySendError::Full(_))) = link.map(|link| link.queue.try_send(message)) {
            // The message is lost. Close the link, so that the peer does not receive later messages
            // without it.
            self.links.remove(&key);
            self.creation.input(closed(peer, role));
        }
    }

    fn connect(&mut self, peer: PeerId) {
        let addresses = self.connections.addresses();
        let listed = self
            .list
            .iter()
            .filter_map(BootstrapPeer::peer)
            .find(|it| it.id == peer);
        let known = listed.as_ref().or(self.last_addresses.get(&peer));
        if let Some(known) = known.filter(|_| addresses.addresses(peer).is_empty()) {
            addresses.learn(known);
        }
        let cancel = CancellationToken::new();
        self.connecting.insert(peer, cancel.clone().drop_guard());
        let connections = self.connections.clone();
        let creation = self.creation.clone();
        self.tasks.spawn("connect to bootstrap peer", async move {
            match cancel.run_until_cancelled(connections.open(peer)).await {
                Some(Ok(link)) => creation.push(Event::Opened(Box::new(link), LinkRole::Client)),
                Some(Err(error)) => {
                    tracing::debug!(peer = %peer.short(), %error, "bootstrap peer unreachable");
                }
                None => {}
            }
        });
    }

    fn identify(&self, addresses: Vec<SocketAddr>) {
        let listed = self
            .list
            .iter()
            .find(|it| it.id.is_none() && it.addresses == addresses);
        let is_resolved = listed.is_none();
        let at = listed.cloned().unwrap_or_else(|| BootstrapPeer {
            id: None,
            addresses: addresses.clone(),
            hosts: Vec::new(),
        });
        let connections = self.connections.clone();
        let discovery = self.discovery.clone();
        let creation = self.creation.clone();
        self.tasks.spawn("identify bootstrap peer", async move {
            match connections.identify(&at, Registrations::ALPN).await {
                Ok(peer) => {
                    creation.input(Input::Identified(addresses, peer.id));
                    // A DNS name can resolve to several nodes, but discovery dials only one of
                    // them. Dial each resolved node here. Otherwise, the nodes could form separate
                    // networks that never discover each other.
                    if is_resolved {
                        catalog::dial_if_unknown(&discovery, peer).await;
                    }
                }
                Err(error) => tracing::debug!(%at, %error, "bootstrap peer unreachable"),
            }
        });
    }

    fn notify(&mut self, id: GroupId, output: GroupOutput) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        if let GroupOutput::Tombstones(claims) = output {
            let Some(gate) = group.gate.clone() else {
                // The signature of a writer suffices in a group without tickets.
                for (_, deletions) in claims {
                    self.creation
                        .send(id, GroupInput::Verified(Box::new(deletions)));
                }
                return;
            };
            let tasks = self.tasks.clone();
            let creation = self.creation.clone();
            let check = deletions::authorize(claims, id, gate, tasks, creation);
            let cancel = CancellationToken::new();
            group.checking = Some(cancel.clone().drop_guard());
            self.tasks.spawn("authorize deletion", async move {
                cancel.run_until_cancelled(check).await;
            });
            return;
        }
        (group.worker)(output);
    }

    fn shut_down(&mut self, guard: mpsc::Sender<()>) {
        self.is_shut_down = true;
        let links = std::mem::take(&mut self.links).into_iter();
        let clients = links.filter(|((_, role), _)| *role == LinkRole::Client);
        let ends = clients
            .map(|(_, link)| link.closed)
            .chain(self.saved.take());
        let ends: Vec<CancellationToken> = ends.collect();
        self.tasks.spawn("end of group creation", async move {
            for end in ends {
                end.cancelled().await;
            }
            drop(guard);
        });
    }
}

const fn closed(peer: PeerId, role: LinkRole) -> Input {
    match role {
        LinkRole::Client => Input::Disconnected(peer),
        LinkRole::Registrar => Input::SessionClosed(peer),
    }
}

impl driver::MachineHost for CreationHost {
    type Machine = Bootstrap;
    type Event = Event;

    fn input(&mut self, event: Event) -> Option<Input> {
        match event {
            _ if self.is_shut_down => None,
            Event::Input(input) => {
                if let Input::Leave(group) = &input {
                    self.groups.remove(group);
                }
                Some(input)
            }
            Event::Join(group, settings, gate, worker) => {
                let joined = CreationGroup {
                    worker,
                    gate,
                    checking: None,
                };
                self.groups.insert(group, joined);
                Some(Input::Join(group, settings))
            }
            Event::ListGroups(reply) => {
                self.listers.push(reply);
                None
            }
            Event::Opened(link, role) => self.opened(*link, role),
            Event::Message(id, message, _permit) if self.is_current(id) => {
                match (id.key, message) {
                    ((peer, LinkRole::Client), RegistrationMessage::Reply(reply)) => {
                        Some(Input::Reply(peer, reply))
                    }
                    ((peer, LinkRole::Registrar), RegistrationMessage::Request(it)) => {
                        Some(Input::Request(peer, it))
                    }
                    ((peer, role), _) => self.links.remove(&id.key).map(|_| closed(peer, role)),
                }
            }
            Event::Closed(id) if self.is_current(id) => {
                let (peer, role) = id.key;
                self.links.remove(&id.key).map(|_| closed(peer, role))
            }
            Event::Message(..) | Event::Closed(_) => None,
            Event::ShutDown(guard) => {
                self.shut_down(guard);
                None
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Rank => CatalogMark::Ranked.set(&self.discovery),
            Output::Resolve(hosts) => {
                let connections = self.connections.clone();
                let creation = self.creation.clone();
                self.tasks.spawn("resolve bootstrap peer", async move {
                    let found = connections.resolve_all(&hosts).await;
                    creation.input(Input::Resolved(hosts, found));
                });
            }
            Output::Identify(addresses) => self.identify(addresses),
            Output::Connect(peer) => self.connect(peer),
            Output::Disconnect(peer) => {
                self.connecting.remove(&peer);
                self.links.remove(&(peer, LinkRole::Client));
            }
            Output::Request(peer, it) => {
                self.send(peer, LinkRole::Client, RegistrationMessage::Request(it));
            }
            Output::Reply(peer, it) => {
                self.send(peer, LinkRole::Registrar, RegistrationMessage::Reply(it));
            }
            Output::CloseSession(peer) => drop(self.links.remove(&(peer, LinkRole::Registrar))),
            Output::Save(stored) => {
                if let Some(disk) = self.disk.clone() {
                    let bytes = file::encode(&stored);
                    let creation = self.creation.clone();
                    self.saved = Some(file::save(&self.tasks, disk, bytes, creation));
                }
            }
            Output::Group(group, output) => self.notify(group, output),
        }
    }

    fn end_turn(&mut self, machine: &Bootstrap) -> ControlFlow<()> {
        *self.creation.unreachable.lock().ignore_poison() = machine.unreachable();
        self.last_addresses.retain(|peer, _| {
            self.links.contains_key(&(*peer, LinkRole::Client))
                || machine.bootstrap_peers().contains(&Some(*peer))
        });
        for reply in self.listers.drain(..) {
            // The caller may no longer be waiting.
            let _ = reply.send(DurableGroups {
                bootstrap_peers: machine.bootstrap_peers(),
                registered: machine.durable_groups(),
                silent_members: machine.silent_members(),
            });
        }
        if self.is_shut_down {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }
}
