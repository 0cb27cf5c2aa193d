//! How a node is configured and started.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use smalti_base::id::{Digest, Incarnation, NetworkId, PeerId, SecretKey};
use smalti_base::wire::NetworkSecret;
use smalti_consensus::bonds;
use smalti_discovery::{BootstrapPeer, ConfigBuilder, Identity, LocalChange, OneOrMany};
use tokio::sync::mpsc;

use super::handle::{Error, Network, Parts};
use crate::admin::inspection::{Inspected, Inspections};
use crate::admin::operations::{Operations, Operators};
use crate::admin::{inspection, operations};
use crate::connections::{Connections, LocalIdentity, Protocols};
use crate::discovery::known_peers::KnownPeers;
use crate::discovery::wallet::Showing;
use crate::discovery::{CatalogSync, Gossip, known_peers, wallet};
use crate::functions::Calls;
use crate::groups::{BondLinks, Creations, Foundation, SkippedEntries};
use crate::network::{Backend, Provides, World};
use crate::relays::{RelayMode, Relaying, Relays};
use crate::runtime::{Both, DirectoryKeys, EndpointConfig, Nearby, Presence, Runtime};
use crate::store::Store;
use crate::streams::Subscriptions;
use crate::task::Tasks;
use crate::{discovery, functions, groups, relays, streams, tickets};

/// Configures a node. What is not set keeps its default.
#[derive(Clone)]
#[must_use]
pub struct NetworkBuilder {
    network: NetworkId,
    secret_key: Option<SecretKey>,
    is_key_new: bool,
    network_secret: Option<String>,
    accepted_secrets: Vec<String>,
    addresses: Vec<SocketAddr>,
    bootstrap: Vec<BootstrapPeer>,
    discovery: ConfigBuilder,
    data_dir: Option<PathBuf>,
    bonds: bonds::Config,
    prometheus_addr: Option<SocketAddr>,
    operators: Option<BTreeSet<PeerId>>,
    searches_nearby: bool,
    uses_dht: bool,
    relay_mode: RelayMode,
    relays: bool,
}

impl NetworkBuilder {
    /// A node of `network` with all defaults.
    pub fn new(network: impl Into<NetworkId>) -> Self {
        Self {
            network: network.into(),
            secret_key: None,
            is_key_new: false,
            network_secret: None,
            accepted_secrets: Vec::new(),
            addresses: Vec::new(),
            bootstrap: Vec::new(),
            discovery: ConfigBuilder::default(),
            data_dir: None,
            bonds: bonds::Config::default(),
            prometheus_addr: None,
            operators: None,
            searches_nearby: true,
            uses_dht: false,
            relay_mode: RelayMode::Auto,
            relays: false,
        }
    }

    /// The node's identity. Default: that of the [data directory](Self::with_data_dir), and without one a new
    /// one at each start.
    pub fn with_secret_key(mut self, key: impl Into<SecretKey>) -> Self {
        self.secret_key = Some(key.into());
        self.is_key_new = false;
        self
    }

    /// [`with_secret_key`](Self::with_secret_key) for the first start of a node with this key.
    ///
    /// The first bootstrap peer of other nodes decides who [creates a group](crate::groups::CreationRule::Decider). After
    /// a restart it first listens for 15 s for living members. A node that is known to start for the first time does not,
    /// except for nodes that know it by its address alone, and for itself where the network has a secret.
    pub fn with_new_secret_key(mut self, key: impl Into<SecretKey>) -> Self {
        self = self.with_secret_key(key);
        self.is_key_new = true;
        self
    }

    /// Closes the network to nodes that do not have the same secret, as they prove when they connect.
    /// Default: none; the network is open to whoever knows its id.
    ///
    /// Starting the node takes some tens of milliseconds longer with it, to make guesses expensive.
    pub fn with_network_secret(mut self, secret: impl Into<String>) -> Self {
        self.network_secret = Some(secret.into());
        self
    }

    /// Also admits nodes that have this network secret, while the secret is changed; may be repeated. Without a [secret](Self::with_network_secret) of its own the node has no use for
    /// it. Default: none.
    ///
    /// To change the secret of a running network, restart all nodes one after the other, three times: with the old one, accepting the new one; with the new one, accepting the old
    /// one; and with the new one alone. No node is shut out meanwhile.
    pub fn with_accepted_secret(mut self, secret: impl Into<String>) -> Self {
        self.accepted_secrets.push(secret.into());
        self
    }

    /// Where to listen: the first address that can be bound. Default: all interfaces, a free port.
    pub fn with_addresses(mut self, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.addresses = addresses.into_iter().collect();
        self
    }

    /// Adds peers to join through, besides those that the configuration of discovery names. Default: none.
    ///
    /// One may be given without its id where the network has a [secret](Self::with_network_secret): see [`BootstrapPeer`].
    pub fn with_bootstrap<M>(mut self, peers: impl OneOrMany<BootstrapPeer, M>) -> Self {
        peers.append_to(&mut self.bootstrap);
        self
    }

    /// Does not look for other nodes where there is no bootstrap peer. Default: it looks for those in its local network, by multicast DNS, and is found by them. It sends
    /// to the networks of its [addresses](Self::with_addresses) alone, shows the node's id and addresses there, and takes what it finds for a hint of whom to dial.
    ///
    /// A node without a data directory that looks for others creates no group before it has looked for 2 s, so that nodes that start together create it together. Tests whose nodes are not to
    /// meet those of others say this.
    pub const fn no_auto_bootstrap(mut self) -> Self {
        self.searches_nearby = false;
        self
    }

    /// Looks for other nodes in `BitTorrent`'s public directory (the Mainline DHT), and enters this one there: nodes that know the network's name and secret alone find each
    /// other anywhere. The entry lies under a key that follows from both, and is encrypted; without a [secret](Self::with_network_secret) whoever knows the name can read and
    /// write it. It has the node's addresses, and the one that the directory's nodes see, with the port that this node listens on. Default: it does not.
    ///
    /// Nodes see each other there after some seconds, so one without bootstrap peers and data directory looks for 16 s before it creates a group. The search has a UDP socket of its own, port 6881
    /// where that is free, and takes part in the directory. An entry stays there for up to two hours after its node has gone.
    pub const fn with_dht(mut self) -> Self {
        self.uses_dht = true;
        self
    }

    /// Which relays the node uses, to reach nodes that it cannot dial and to be reached by others. Default: all nodes of the network that [relay](Self::with_relaying).
    pub fn with_relay_mode(mut self, mode: RelayMode) -> Self {
        self.relay_mode = mode;
        self
    }

    /// Lets the node relay for others that cannot dial each other, as behind routers that translate addresses (NAT). It must be reachable itself. It carries packets that
    /// it cannot read, 4 MB/s at most for each node, and ends that where the two find a straight way. Default: it does not.
    pub const fn with_relaying(mut self) -> Self {
        self.relays = true;
        self
    }

    /// How peers are found.
    pub fn with_discovery(mut self, config: impl Into<ConfigBuilder>) -> Self {
        self.discovery = config.into();
        self
    }

    /// How bonds with the members of groups are kept.
    pub fn with_groups(mut self, config: bonds::Config) -> Self {
        self.bonds = config;
        self
    }

    /// Where the node keeps what is to outlive it: its secret key, what its groups have stored, and where its peers
    /// were, whom it dials at the next start besides its bootstrap peers. The
    /// directory is made where it is not there; one node at a time has it open. It belongs to the network and to
    /// the key that it was made with: another network and [another key](Self::with_secret_key) are refused.
    /// Default: none; nothing outlives the node.
    ///
    /// Starting the node takes as long as reading all that is stored.
    pub fn with_data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(directory.into());
        self
    }

    /// Serves the node's metrics at this address over HTTP, where Prometheus asks for them: `/metrics`. There are also `/livez`, and `/readyz`, which says by status 503
    /// that a group of the node has lost its quorum or has not caught up. Port 0 takes any that is free. Anybody who can reach the address can read them: they
    /// tell ids, names and counts, and nothing of what is in messages, commands or collections. Default: they are not served.
    pub const fn with_prometheus_addr(mut self, address: SocketAddr) -> Self {
        self.prometheus_addr = Some(address);
        self
    }

    /// The nodes whose orders this one carries out in its groups, as `smalti group` gives them: to hand over leadership, to remove a dead voter, to
    /// [go on without a quorum](crate::groups::Group::recover), to pass over an entry, and to take and put back backups. Only those named here are obeyed then; with an
    /// empty list nobody is. Default, but for backups: all peers where the network has a
    /// [secret](Self::with_network_secret), but for groups with a [write key](crate::groups::GroupBuilder::with_write_key); nobody where it has none.
    pub fn with_operators(mut self, operators: impl IntoIterator<Item = PeerId>) -> Self {
        self.operators = Some(operators.into_iter().collect());
        self
    }

    /// Starts the node, with `smalti` over QUIC on the tokio runtime of the caller. It is done when the node listens, and waits for no
    /// peer. Nothing is to be said for `R`.
    ///
    /// # Errors
    /// [`Error`] where the configuration makes no sense, the data directory cannot be used, or no address can be bound.
    ///
    /// # Panics
    /// Outside of a tokio runtime whose time and I/O drivers are enabled.
    pub async fn build<R: Backend>(self) -> Result<Network, Error>
    where
        World: Provides<R>,
    {
        let runtime: Arc<dyn Backend> = Arc::new(World::runtime());
        self.build_on(runtime).await
    }

    /// Starts the node on `runtime`. It never waits for peers: it is done when the node listens.
    ///
    /// # Errors
    /// [`Error`] where the configuration makes no sense, the data directory cannot be used, or no address can
    /// be bound.
    pub async fn build_on(self, runtime: Arc<dyn Backend>) -> Result<Network, Error> {
        let mut config = self.discovery.with_bootstrap(self.bootstrap).build()?;
        self.bonds.validate()?;
        let bootstrap = config.bootstrap.clone();
        let lacks_address =
            |peer: &BootstrapPeer| peer.addresses.is_empty() && peer.hosts.is_empty();
        let searches_nearby = self.searches_nearby
            && config.auto_bootstrap
            && (bootstrap.is_empty() || bootstrap.iter().any(lacks_address));
        if let (None, Some(peer)) = (
            &self.network_secret,
            bootstrap.iter().find(|peer| peer.id.is_none()),
        ) {
            return Err(Error::BootstrapWithoutId(peer.clone()));
        }
        let is_key_fresh = self.secret_key.is_none() && self.data_dir.is_none();
        let mut is_key_new = self.is_key_new || self.secret_key.is_none();
        let tasks = Tasks::new(runtime.clone());
        let (secret_key, store, disk) = match self.data_dir {
            Some(directory) => {
                let (network, given) = (self.network, self.secret_key);
                let opened = runtime.open_store(directory, network, given).await?;
                let store = Store::new(&tasks, opened.storage);
                is_key_new &= opened.is_new;
                config.remembered = known_peers::read(&*runtime, opened.disk.clone()).await;
                (opened.secret_key, Some(store), Some(opened.disk))
            }
            None => {
                let fresh = || SecretKey::from_bytes(runtime.seed("secret key"));
                (self.secret_key.unwrap_or_else(fresh), None, None)
            }
        };
        // Without one of its own the node is in an open network.
        let accepted = self
            .accepted_secrets
            .iter()
            .filter(|_| self.network_secret.is_some());
        let secrets = self.network_secret.iter().chain(accepted);
        let secrets: Vec<NetworkSecret> = secrets
            .map(|text| NetworkSecret::new(text, self.network))
            .collect();
        let directory_keys = match self.uses_dht {
            true => directory_keys(self.network, &secrets),
            false => Vec::new(),
        };
        let incarnation = new_incarnation(&*runtime);

        let mut protocols = Protocols::default();
        let listeners = discovery::Listeners {
            gossip: protocols.listen::<Gossip>(),
            catalog: protocols.listen::<CatalogSync>(),
        };
        let subscriptions = protocols.listen::<Subscriptions>();
        let bond_links = protocols.listen::<BondLinks>();
        let creations = protocols.listen::<Creations>();
        let inspections = protocols.listen::<Inspections>();
        let operations = protocols.listen::<Operations>();
        let showing = protocols.listen::<Showing>();
        let calls = protocols.listen::<Calls>();
        let relaying = self.relays.then(|| protocols.listen::<Relaying>());
        let is_everywhere = self
            .addresses
            .iter()
            .all(|address| address.ip().is_unspecified());
        let endpoint = runtime
            .bind(EndpointConfig {
                secret_key: secret_key.clone(),
                addresses: self.addresses,
                protocols: protocols.names(),
            })
            .await;
        let bound = endpoint.map_err(Error::from).and_then(|endpoint| {
            let presence = Presence {
                network: self.network,
                peer: secret_key.peer_id(),
                addresses: endpoint.addresses(),
                is_everywhere,
            };
            let nearby = search(&*runtime, &presence, searches_nearby, directory_keys)?;
            Ok((endpoint, nearby))
        });
        if let (Err(_), Some(store)) = (&bound, &store) {
            // So that whoever tries again, elsewhere, finds the directory free.
            store.close().await;
        }
        let (endpoint, nearby) = bound?;
        let local = LocalIdentity {
            peer: secret_key.peer_id(),
            network: self.network,
            incarnation,
            secrets,
        };
        let (detours, to_find) = mpsc::unbounded_channel();
        let connections =
            Connections::start(tasks.clone(), endpoint.clone(), local, protocols, detours);
        let identity = Identity {
            network: self.network,
            secret_key: secret_key.clone(),
            incarnation,
            addresses: endpoint.addresses(),
            wall: runtime.wall(),
        };
        let departure_window = config.graceful_departure_window;
        let remembered = config.remembered.clone();
        let discovery = discovery::start(&tasks, &connections, listeners, identity, config);
        let relays = Relays::new(
            tasks.clone(),
            connections.clone(),
            discovery.clone(),
            endpoint.clone(),
            (self.relay_mode, self.relays),
        );
        tasks.spawn("find relays", relays.clone().answer(to_find));
        if endpoint.ways().is_some() {
            tasks.spawn("relays", relays.run());
        }
        if let Some(listener) = relaying {
            let serving = relays::serve(tasks.clone(), endpoint.clone(), listener);
            tasks.spawn("relay", serving);
        }
        let data_dir = disk.clone();
        let skipped = SkippedEntries::read(runtime.clone(), disk.clone()).await;
        let known_peers = disk.map(|disk| KnownPeers::start(&tasks, disk, remembered, &discovery));

        let showing = wallet::serve(tasks.clone(), discovery.wallet().clone(), showing);
        tasks.spawn("show tickets to peers", showing);
        let gates = tickets::start(&tasks, &connections, &discovery);

        let streams = streams::start(
            &tasks,
            &connections,
            &discovery,
            &gates,
            data_dir,
            subscriptions,
        );
        let functions = functions::start(functions::Foundation {
            tasks: &tasks,
            connections: &connections,
            discovery: &discovery,
            gates: &gates,
            listener: calls,
        });
        let groups = groups::start(Foundation {
            tasks: &tasks,
            local: secret_key.peer_id(),
            connections: &connections,
            discovery: &discovery,
            gates: &gates,
            listener: bond_links,
            creations,
            is_known: !is_key_new,
            store: store.clone(),
            skipped,
            bootstrap,
            nearby,
            departure_window,
            bonds: self.bonds,
        });

        let inspected = Inspected {
            discovery: discovery.clone(),
            groups: groups.clone(),
            streams: streams.clone(),
            functions: functions.clone(),
        };
        tasks.spawn(
            "answer inspections",
            inspection::serve(tasks.clone(), inspected, inspections),
        );

        let operators = Operators {
            are_all: self.operators.is_none() && connections.has_secret(),
            named: Arc::new(self.operators.unwrap_or_default()),
        };
        tasks.spawn(
            "answer operators",
            operations::serve(tasks.clone(), groups.clone(), operators, operations),
        );

        let (changed, to_announce) = (endpoint.clone(), discovery.clone());
        tasks.spawn("announce addresses", async move {
            loop {
                changed.addresses_changed().await;
                let addresses = LocalChange::SetAddresses(changed.addresses());
                match to_announce.change(addresses).await {
                    Ok(()) => {}
                    Err(discovery::Error::ShuttingDown) => return,
                    Err(error) => tracing::warn!(%error, "new addresses cannot be announced"),
                }
            }
        });
        let network = Network::assemble(Parts {
            network: self.network,
            secret_key,
            is_key_fresh,
            endpoint,
            connections,
            discovery,
            streams,
            groups,
            functions,
            store,
            known_peers,
            tasks: tasks.clone(),
            departure_window,
        });
        if let Some(address) = self.prometheus_addr {
            let served = runtime.serve_metrics(address, network.metrics().clone());
            match served.await {
                Ok((address, serving)) => {
                    network.metrics().are_served_at(address);
                    tasks.spawn("serve metrics", serving);
                }
                Err(reason) => {
                    network.shutdown().await;
                    let reason = reason.to_string();
                    return Err(Error::Metrics { address, reason });
                }
            }
        }
        Ok(network)
    }
}

/// Begins to look for other nodes: in the local network, where that `is_nearby`, and in the public directory under each of `keys`.
fn search(
    runtime: &dyn Runtime,
    presence: &Presence,
    is_nearby: bool,
    keys: Vec<DirectoryKeys>,
) -> Result<Option<Box<dyn Nearby>>, Error> {
    let mut all: Option<Box<dyn Nearby>> = None;
    if is_nearby {
        match runtime.search_nearby(presence.clone()) {
            Ok(nearby) => all = Some(nearby),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            Err(error) => {
                tracing::warn!(%error, "nodes in the local network cannot be looked for: others find this one only where it is their bootstrap peer");
            }
        }
    }
    for keys in keys {
        let directory = runtime.search_directory(presence.clone(), keys);
        let directory = directory.map_err(|error| Error::Directory(error.to_string()))?;
        all = Some(match all {
            Some(others) => Box::new(Both(others, directory)),
            None => directory,
        });
    }
    Ok(all)
}

/// By what the node knows the entries of its network: one key for each secret that nodes may have while it is changed.
fn directory_keys(network: NetworkId, secrets: &[NetworkSecret]) -> Vec<DirectoryKeys> {
    let known = secrets
        .iter()
        .map(|secret| secret.derive("smalti 1 directory"));
    let open = secrets.is_empty().then(<[u8; 32]>::default);
    let keys = known.chain(open).map(|known| {
        let parts = [network.as_bytes(), &known[..]];
        let key = |purpose| *Digest::of(purpose, &parts).as_bytes();
        DirectoryKeys {
            signing: key("directory signing key 1"),
            sealing: key("directory sealing key 1"),
        }
    });
    keys.collect()
}

fn new_incarnation(runtime: &dyn Runtime) -> Incarnation {
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&runtime.seed("incarnation")[..16]);
    Incarnation::from_bytes(bytes)
}
