//! The startup sequence of a node.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use bytes::Bytes;
use smalti_base::Error;
use smalti_base::error::{ErrorKind, context, invalid_input};
use smalti_base::id::{Digest, GroupId, Incarnation, NetworkId, SecretKey};
use smalti_base::wire::{CloseCode, NetworkSecret};
use smalti_consensus::ids::Zone;
use smalti_discovery::{BootstrapPeer, Config, Identity};
use tokio::sync::mpsc;

use super::protection::require_loopback;
use super::{KeyOrigin, NetworkBuilder};
use crate::admin::inspection::InspectionSources;
use crate::admin::protocol::AdminProtocol;
use crate::connections::scope::{PROTECTION_HINT, Scope};
use crate::connections::{ADDRESSES_PER_PEER_MAX, Connections, Listener, LocalIdentity, Protocols};
use crate::discovery::cli::CLI_TAG;
use crate::discovery::known_peers::{self, KnownPeers, StoredPeer};
use crate::discovery::ticket_store::TicketProtocol;
use crate::files::Files;
use crate::groups::{BondLinks, Registrations, SkippedEntries};
use crate::network::default_ports::DefaultPorts;
use crate::network::handle::NetworkParts;
use crate::network::name::Binding;
use crate::relays::RelayProtocol;
use crate::runtime::{
    DhtKeys, Disk, Endpoint, EndpointConfig, LocalDiscovery, MergedDiscovery, OpenStore, Presence,
    Runtime,
};
use crate::store::Store;
use crate::store::events::memory_disk::MemoryDisk;
use crate::store::wal::{Wal, WalOptions};
use crate::task::Tasks;
use crate::{admin, discovery, functions, groups, relays, streams, tickets};

/// The node's key and, if the node has a data directory, its storage.
struct LocalState {
    secret_key: SecretKey,
    /// Whether no earlier run of the node has used this key.
    is_key_new: bool,
    store: Option<Store>,
    /// The descriptors of the groups in the store.
    descriptors: Vec<(GroupId, Bytes)>,
    disk: Option<Arc<dyn Disk>>,
    files: Option<Files>,
    peers: Vec<StoredPeer>,
}

/// The incoming links of each protocol.
struct ProtocolListeners {
    discovery: discovery::DiscoveryListeners,
    streams: Listener<streams::Subscriptions>,
    bonds: Listener<BondLinks>,
    registrations: Listener<Registrations>,
    admin: Listener<AdminProtocol>,
    tickets: Listener<TicketProtocol>,
    clients: Listener<groups::ClientProtocol>,
    calls: Listener<functions::FunctionProtocol>,
    relay: Option<Listener<RelayProtocol>>,
}

impl ProtocolListeners {
    fn register(protocols: &mut Protocols, is_relay: bool) -> Self {
        Self {
            discovery: discovery::DiscoveryListeners {
                gossip: protocols.listen(),
                catalog: protocols.listen(),
            },
            streams: protocols.listen(),
            bonds: protocols.listen(),
            registrations: protocols.listen(),
            admin: protocols.listen(),
            tickets: protocols.listen(),
            clients: protocols.listen(),
            calls: protocols.listen(),
            relay: is_relay.then(|| protocols.listen()),
        }
    }
}

impl NetworkBuilder {
    /// Opens the data directory, binds the socket, and starts each module after its dependencies.
    pub(super) async fn start(mut self, runtime: Arc<dyn Runtime>) -> Result<NetworkParts, Error> {
        let mut config = self.validate()?;
        let scope = self.scope(&*runtime);
        if scope == Scope::Protected {
            self.protect(&*runtime, &config.bootstrap)?;
            tracing::info!(hint = PROTECTION_HINT, "node is protected");
        }
        let tasks = Tasks::new(runtime.clone());
        let state = self.open_state(&tasks, &mut config).await?;
        let secrets = self.derive_secrets();
        let incarnation = new_incarnation(&*runtime);
        let mut protocols = Protocols::default();
        let listeners = ProtocolListeners::register(&mut protocols, self.is_relay);
        let bound = self
            .bind(&*runtime, &state.secret_key, &protocols, &config, &secrets)
            .await;
        if let (Err(_), Some(store)) = (&bound, &state.store) {
            // Releases the data directory, so that the caller can retry with another address.
            store.close().await;
        }
        let (endpoint, local_discovery) = bound?;
        let name = self.name(&*runtime, &*endpoint);

        let local = LocalIdentity {
            peer: state.secret_key.peer_id(),
            network: self.network,
            incarnation,
            wire_version: self.wire_version,
            secrets,
            scope,
        };
        let (relay_requests, relay_request_receiver) = mpsc::unbounded_channel();
        let heartbeat_interval = self
            .bonds
            .as_ref()
            .unwrap_or(&self.config.bonds)
            .heartbeat_interval;
        let connections = Connections::start(
            tasks.clone(),
            endpoint.clone(),
            self.advertised.clone(),
            local,
            protocols,
            relay_requests,
            heartbeat_interval,
        );
        let identity = Identity {
            network: self.network,
            secret_key: state.secret_key.clone(),
            name: name.clone(),
            incarnation,
            addresses: connections.local_addresses(),
            wall: runtime.wall(),
        };
        tracing::info!(
            id = %state.secret_key.peer_id().short(),
            addresses = ?identity.addresses,
            "node started"
        );
        let departure_window = config.graceful_departure_window;
        let bootstrap = config.bootstrap.clone();
        let is_key_fresh = self.key_origin() == KeyOrigin::Generated && self.data_dir.is_none();
        let is_short_lived = config.tags.contains(&CLI_TAG);
        let discovery =
            discovery::start(&tasks, &connections, listeners.discovery, identity, config);
        discovery::await_first_peer(&tasks, &discovery, local_discovery.is_some());
        if let Some(store) = state.store.clone() {
            tasks.spawn("disk watchdog", store.report_stalls(tasks.clone()));
        }
        relays::start(
            &tasks,
            &connections,
            &discovery,
            &endpoint,
            self.relay_mode.unwrap_or(self.config.relay_mode),
            listeners.relay,
            relay_request_receiver,
        );
        let skipped = SkippedEntries::read(runtime.clone(), state.disk.clone()).await;
        let known_peers = state
            .disk
            .clone()
            .map(|disk| KnownPeers::start(&tasks, disk, state.peers.clone(), &discovery));
        // Other nodes can list this node by its address alone only if the port is fixed and the
        // network has a secret. Without a secret, a bootstrap entry must include the id.
        let configured = || self.addresses.iter().chain(&self.advertised);
        let has_fixed_port = configured().any(|it| it.port() != 0);
        let is_listed_by_address = has_fixed_port && self.network_secret.is_some();
        let creation = groups::CreationSetup {
            list: bootstrap,
            wait: self.bootstrap_wait,
            expect: self.bootstrap_expect,
            may_have_been_listed: !state.is_key_new || is_listed_by_address,
            is_loopback: !self.addresses.is_empty() && configured().all(|it| it.ip().is_loopback()),
            is_key_fresh,
            is_short_lived,
            listener: listeners.registrations,
            local_discovery,
            disk: state.disk.clone(),
            stored: groups::read_registrations(&*runtime, state.disk).await,
        };
        let gates = tickets::start(&tasks, &connections, &discovery, listeners.tickets);
        let streams = streams::start(&tasks, &connections, &discovery, &gates, listeners.streams);
        let functions = functions::start(functions::FunctionDependencies {
            tasks: &tasks,
            connections: &connections,
            discovery: &discovery,
            gates: &gates,
            listener: listeners.calls,
        });
        let groups = groups::start(groups::GroupsSetup {
            tasks: &tasks,
            secret_key: state.secret_key.clone(),
            name: name.clone(),
            connections: &connections,
            discovery: &discovery,
            gates: &gates,
            listener: listeners.bonds,
            streams: streams.clone(),
            creation,
            zone: self
                .zone
                .as_deref()
                .filter(|it| !it.is_empty())
                .map(Zone::of),
            store: state.store.clone(),
            has_data_dir: self.data_dir.is_some(),
            descriptors: state.descriptors,
            cache_bytes: self.cache_bytes.or(self.config.cache_bytes),
            skipped,
            departure_window,
            bonds: self.bonds.unwrap_or(self.config.bonds),
            consensus: self.config.consensus,
        });
        groups::serve_clients(groups.clone(), listeners.clients);
        let inspected = InspectionSources {
            discovery: discovery.clone(),
            groups: groups.clone(),
            streams: streams.clone(),
            functions: functions.clone(),
        };
        admin::start(&tasks, inspected, self.operators, listeners.admin);
        if self.advertised.is_empty() {
            let announcing = discovery.clone().announce_addresses(endpoint);
            tasks.spawn("announce addresses", announcing);
        }
        Ok(NetworkParts {
            network: self.network,
            name,
            secret_key: state.secret_key,
            is_key_fresh,
            connections,
            discovery,
            streams,
            groups,
            functions,
            store: state.store,
            files: state.files,
            known_peers,
            tasks,
            departure_window,
        })
    }

    const fn key_origin(&self) -> KeyOrigin {
        match self.secret_key {
            Some(_) => self.key_origin,
            None => KeyOrigin::Generated,
        }
    }

    fn default_ports(&self, runtime: &dyn Runtime) -> Option<DefaultPorts> {
        self.naming.default_ports(runtime, self.network)
    }

    /// Returns the name of the node that listens at `endpoint`.
    fn name(&self, runtime: &dyn Runtime, endpoint: &dyn Endpoint) -> Option<Arc<str>> {
        let default_ports = self.default_ports(runtime);
        let binding = endpoint.primary_address().map(|bound| Binding {
            requested: &self.addresses,
            default_ports: default_ports.as_ref(),
            bound,
        });
        self.naming.resolve(runtime.host_name(), binding)
    }

    /// Validates the settings and returns the discovery configuration.
    fn validate(&self) -> Result<Config, Error> {
        self.config.validate()?;
        let config = self
            .discovery
            .clone()
            .build()
            .map_err(|error| context("invalid discovery settings", error))?;
        self.bonds
            .as_ref()
            .unwrap_or(&self.config.bonds)
            .validate()
            .map_err(|error| context("invalid bond settings", error))?;
        self.config
            .consensus
            .validate()
            .map_err(|error| context("invalid consensus settings", error))?;
        self.naming.validate()?;
        self.validate_advertised()?;
        self.validate_secrets()?;
        match config.bootstrap.iter().find(|peer| peer.id.is_none()) {
            Some(peer) if self.network_secret.is_none() => Err(invalid_input(format!(
                "bootstrap peer {peer} has no id, and the network has no secret to \
                     authenticate it; specify the id (ID@{peer}) or set a network secret"
            ))),
            _ => Ok(config),
        }
    }

    fn validate_advertised(&self) -> Result<(), Error> {
        let count = self.advertised.len();
        if count > ADDRESSES_PER_PEER_MAX {
            return Err(invalid_input(format!(
                "{count} advertised addresses exceed the maximum of {ADDRESSES_PER_PEER_MAX}"
            )));
        }
        for address in &self.advertised {
            let ip = address.ip().to_canonical();
            let has_many_hosts = ip.is_multicast() || ip == Ipv4Addr::BROADCAST;
            if address.port() == 0 || ip.is_unspecified() || has_many_hosts {
                return Err(invalid_input(format!(
                    "the advertised address {address} cannot be dialled; set the IP address and \
                     the port at which other nodes reach this node"
                )));
            }
        }
        Ok(())
    }

    /// Opens the data directory, if any, and adds the peers of the previous run to `config`.
    async fn open_state(&self, tasks: &Tasks, config: &mut Config) -> Result<LocalState, Error> {
        let runtime = tasks.runtime();
        let configured_key = self.secret_key.clone();
        let is_key_new = self.key_origin() != KeyOrigin::Configured;
        let generate = || SecretKey::from_bytes(runtime.seed("secret key"));
        let opened = if let Some(directory) = &self.data_dir {
            let open =
                || runtime.open_store(directory.clone(), self.network, configured_key.clone());
            crate::store::retry_briefly(tasks, open)
                .await
                .map_err(|error| context("failed to open the data directory", error))?
        } else if self.is_for_test {
            let options = WalOptions::new(self.network, configured_key);
            OpenStore::from(Wal::open(
                Arc::new(MemoryDisk::default()),
                &options,
                generate,
            )?)
        } else {
            return Ok(LocalState {
                secret_key: configured_key.unwrap_or_else(generate),
                is_key_new,
                store: None,
                descriptors: Vec::new(),
                disk: None,
                files: None,
                peers: Vec::new(),
            });
        };
        let descriptors = opened.storage.descriptors();
        let store = Store::new(tasks, opened.storage);
        let peers = known_peers::read(&**runtime, opened.disk.clone()).await;
        config.remembered = peers.iter().map(|peer| peer.address.clone()).collect();
        let files = Files::new(runtime.clone(), opened.disk.clone(), opened.headroom);
        Ok(LocalState {
            secret_key: opened.secret_key,
            is_key_new: is_key_new && opened.is_new,
            store: Some(store),
            descriptors,
            disk: Some(opened.disk),
            files: Some(files),
            peers,
        })
    }

    /// Returns the node's own secret followed by the accepted ones, or none in an open network.
    fn derive_secrets(&self) -> Vec<NetworkSecret> {
        let Some(own) = &self.network_secret else {
            return Vec::new();
        };
        let secrets = std::iter::once(own).chain(&self.accepted_secrets);
        secrets
            .map(|text| NetworkSecret::new(text, self.network))
            .collect()
    }

    /// Binds the endpoint and starts mDNS and DHT discovery if they are enabled.
    async fn bind(
        &self,
        runtime: &dyn Runtime,
        secret_key: &SecretKey,
        protocols: &Protocols,
        config: &Config,
        secrets: &[NetworkSecret],
    ) -> Result<(Arc<dyn Endpoint>, Option<Box<dyn LocalDiscovery>>), Error> {
        let addresses = match self.default_ports(runtime) {
            Some(ports) => ports.candidates(&self.addresses),
            None => self.addresses.clone(),
        };
        let endpoint = runtime
            .bind(EndpointConfig {
                secret_key: secret_key.clone(),
                addresses,
                protocols: protocols.names(),
                tuning: self.tuning,
            })
            .await?;
        let is_protected = self.scope(runtime) == Scope::Protected;
        // A custom backend may ignore the requested addresses.
        if is_protected && let Err(error) = require_loopback("listen on", &endpoint.addresses()) {
            endpoint.close(CloseCode::CANCELLED).await;
            return Err(error);
        }
        let presence = Presence {
            network: self.network,
            peer: secret_key.peer_id(),
            addresses: endpoint.addresses(),
            advertised: self.advertised.clone(),
            uses_all_interfaces: self.addresses.iter().all(|it| it.ip().is_unspecified()),
            is_protected,
        };
        let lacks_address = |peer: &BootstrapPeer| !peer.has_address();
        let uses_mdns = config.auto_bootstrap
            && (config.bootstrap.is_empty() || config.bootstrap.iter().any(lacks_address));
        let keys = if self.uses_dht {
            dht_keys(self.network, secrets)
        } else {
            Vec::new()
        };
        Ok((endpoint, search(runtime, &presence, uses_mdns, keys)?))
    }
}

/// Starts mDNS discovery if `uses_mdns` is set, and a DHT lookup for each of `keys`.
fn search(
    runtime: &dyn Runtime,
    presence: &Presence,
    uses_mdns: bool,
    keys: Vec<DhtKeys>,
) -> Result<Option<Box<dyn LocalDiscovery>>, Error> {
    let mut all: Option<Box<dyn LocalDiscovery>> = None;
    if uses_mdns {
        match runtime.search_mdns(presence.clone()) {
            Ok(local_discovery) => all = Some(local_discovery),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
            Err(error) => {
                tracing::warn!(%error, "local discovery failed to start; set bootstrap peers");
            }
        }
    }
    for keys in keys {
        let directory = runtime.search_dht(presence.clone(), keys);
        let directory = directory.map_err(|error| {
            Error::new(
                ErrorKind::Io,
                format!("failed to start DHT discovery: {error}"),
            )
        })?;
        all = Some(match all {
            Some(others) => Box::new(MergedDiscovery::new(others, directory)),
            None => directory,
        });
    }
    Ok(all)
}

/// Derives the DHT keys of the network, one pair for each secret that is valid during a rotation.
fn dht_keys(network: NetworkId, secrets: &[NetworkSecret]) -> Vec<DhtKeys> {
    let known = secrets
        .iter()
        .map(|secret| secret.derive("smalti 1 directory"));
    let open = secrets.is_empty().then(<[u8; 32]>::default);
    let keys = known.chain(open).map(|known| {
        let parts = [network.as_bytes(), &known[..]];
        let key = |purpose| *Digest::of(purpose, &parts).as_bytes();
        DhtKeys {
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
