//! The builder that configures and starts a node.

mod config;
mod protection;
mod start;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use smalti_base::Error;
use smalti_base::id::{NetworkId, PeerId, SecretKey};
use smalti_base::setting::without_line_ending;
use smalti_base::time::Duration;
use smalti_base::wire::WireVersion;
use smalti_consensus::bonds;
use smalti_discovery::{BootstrapPeer, ConfigBuilder, OneOrMany};

use super::backend::{Backend, Build};
use super::config::Config;
use super::handle::Network;
use super::name::Naming;
use crate::relays::RelayMode;
use crate::runtime::Tuning;

/// The origin of a node's key, unless its data directory has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyOrigin {
    /// The key is valid for this start only.
    Generated,
    /// Later starts use the same key, but no earlier one has. No member of an existing group lists
    /// it, so the node may skip the [bootstrap wait](NetworkBuilder::with_bootstrap_wait).
    Unused,
    /// Earlier and later starts may use the same key.
    Configured,
}

/// A builder that configures and starts a node.
///
/// The order in which different setters are called does not matter. If a setter is not called, the
/// value from the [`Config`](Self::with_config) applies, or else the default.
///
/// # Examples
/// ```no_run
/// use smalti::Network;
/// use smalti::discovery::BootstrapPeer;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let network = Network::builder("shop")
///     .with_network_secret(std::env::var("SMALTI_NETWORK_SECRET")?)
///     .with_addresses(["0.0.0.0:4433".parse()?])
///     .with_bootstrap("shop:4433".parse::<BootstrapPeer>()?)
///     .with_data_dir("/var/lib/shop")
///     .build()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use]
pub struct NetworkBuilder {
    network: NetworkId,
    naming: Naming,
    zone: Option<String>,
    secret_key: Option<SecretKey>,
    /// The origin of `secret_key`, if that is set.
    key_origin: KeyOrigin,
    network_secret: Option<String>,
    accepted_secrets: Vec<String>,
    is_open: bool,
    addresses: Vec<SocketAddr>,
    advertised: Vec<SocketAddr>,
    bootstrap_wait: Option<Duration>,
    bootstrap_expect: Option<u32>,
    cache_bytes: Option<u64>,
    discovery: ConfigBuilder,
    data_dir: Option<PathBuf>,
    bonds: Option<bonds::Config>,
    prometheus_addr: Option<SocketAddr>,
    operators: Option<BTreeSet<PeerId>>,
    uses_dht: bool,
    relay_mode: Option<RelayMode>,
    is_relay: bool,
    /// The newest wire version that the node offers. Only tests lower it.
    pub(crate) wire_version: WireVersion,
    tuning: Tuning,
    /// Whether this is the builder of [`Network::for_test`].
    is_for_test: bool,
    config: Box<Config>,
}

impl std::fmt::Debug for NetworkBuilder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkBuilder").finish_non_exhaustive()
    }
}

impl NetworkBuilder {
    /// Creates a builder with the default settings for a node of `network`.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(secret: String) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::NetworkBuilder;
    ///
    /// let network = NetworkBuilder::new("shop").with_network_secret(secret).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn new(network: impl Into<NetworkId>) -> Self {
        Self {
            network: network.into(),
            naming: Naming::Default,
            zone: None,
            secret_key: None,
            key_origin: KeyOrigin::Configured,
            network_secret: None,
            accepted_secrets: Vec::new(),
            is_open: false,
            addresses: Vec::new(),
            advertised: Vec::new(),
            bootstrap_wait: None,
            bootstrap_expect: None,
            cache_bytes: None,
            discovery: ConfigBuilder::default(),
            data_dir: None,
            bonds: None,
            prometheus_addr: None,
            operators: None,
            uses_dht: false,
            relay_mode: None,
            is_relay: false,
            wire_version: WireVersion::LATEST,
            tuning: Tuning::default(),
            is_for_test: false,
            config: Box::default(),
        }
    }

    /// Creates the builder of [`Network::for_test`]. The network id is generated when the node
    /// starts, because only the runtime provides randomness.
    pub(super) fn for_test() -> Self {
        let builder = Self {
            is_for_test: true,
            ..Self::new("test")
        };
        builder
            .with_addresses([(Ipv4Addr::LOCALHOST, 0).into()])
            .without_name()
            .no_auto_bootstrap()
    }

    /// Sets the name of the node, which logs and tools show instead of its id.
    ///
    /// Use a name that is unique among running nodes and stays the same across restarts, such as
    /// the pod name in a `StatefulSet`. In-memory groups use the name to recognize a process that
    /// has restarted with a new key, and then recover without an operator.
    ///
    /// The default is `hostname:port` at a fixed port, and `hostname/address:port` at one of the
    /// [default ports](Self::with_addresses). The longer form also applies if the host name is
    /// `localhost`. A restarted process therefore has the name of its predecessor, unless its
    /// host name, its address or its file name has changed. It also gets another name if an earlier
    /// default port has become free, because another process of the same executable has stopped.
    ///
    /// Two machines can have equal default names, such as clones with a fixed port, or machines
    /// with equal addresses behind different NATs. A group can then mistake a partition for a
    /// restart, so set a name on such machines.
    ///
    /// A node has no default name if all default ports are taken, or if it listens on all
    /// interfaces of a machine that has neither a host name nor a network address.
    ///
    /// A name consists of 1 to 128 ASCII letters, digits and the characters `-_.:/`. With any other
    /// name, [`build`](Self::build) fails.
    pub fn with_name(mut self, name: impl Into<String>) -> Self {
        self.naming = Naming::Configured(name.into());
        self
    }

    /// Starts the node without a [name](Self::with_name).
    ///
    /// Use this if the default names of several machines would be equal, or if peers must not learn
    /// the host name. Groups then cannot recognize a restart of this node unless it retains its
    /// key, so they may wait for an operator after it has crashed.
    pub fn without_name(mut self) -> Self {
        self.naming = Naming::Unnamed;
        self
    }

    /// Sets the node's failure domain, such as its availability zone or its rack.
    ///
    /// Each group spreads its voters evenly over the zones of its members, and does so again after
    /// a zone has returned. By default, a node has no zone. All such nodes count as one zone, and
    /// so do the nodes with an empty name.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), smalti::Error> {
    /// let network = smalti::Network::builder("shop").with_zone("eu-west-1a").build().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_zone(mut self, zone: impl Into<String>) -> Self {
        self.zone = Some(zone.into());
        self
    }

    /// Sets the node's private key, from which its id is derived.
    ///
    /// The key identifies one node and does not restrict who can join; see
    /// [`with_network_secret`](Self::with_network_secret) for that. The default is the key in the
    /// [data directory](Self::with_data_dir), or a new key at each start if there is none.
    ///
    /// If the key was derived from an empty string, [`build`](Self::build) fails.
    pub fn with_secret_key(mut self, key: impl Into<SecretKey>) -> Self {
        self.secret_key = Some(key.into());
        self.key_origin = KeyOrigin::Configured;
        self
    }

    /// Sets a private key, and how it relates to other starts of the node.
    pub(crate) fn with_key_of(mut self, origin: KeyOrigin, key: SecretKey) -> Self {
        self.secret_key = Some(key);
        self.key_origin = origin;
        self
    }

    /// Sets the secret that peers must prove before this node admits them.
    ///
    /// Generate the secret with `smalti secret`, and set it on every node. Any peer that this node
    /// dials can test guesses offline, so the node logs a warning if the secret is shorter than
    /// 16 bytes. Key derivation adds some tens of milliseconds to the start of the node. If the
    /// secret is empty or only whitespace, [`build`](Self::build) fails. A trailing line ending is
    /// not part of the secret.
    ///
    /// By default there is no secret, and a node of a named network is
    /// [protected](Self::with_open_network): it stays on its machine.
    pub fn with_network_secret(mut self, secret: impl Into<String>) -> Self {
        self.network_secret = Some(without_line_ending(&secret.into()).to_owned());
        self
    }

    /// Adds a secret that this node also accepts from its peers during a secret rotation.
    ///
    /// To rotate the secret without downtime, perform three rolling restarts: with the old secret
    /// while accepting the new one, with the new secret while accepting the old one, and with only
    /// the new secret.
    ///
    /// The rules for the [network secret](Self::with_network_secret) also apply to this secret.
    /// Without a network secret, [`build`](Self::build) fails.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(builder: smalti::NetworkBuilder, old_secret: String, new_secret: String) {
    /// // The first of the three rolling restarts.
    /// let builder = builder.with_network_secret(old_secret).with_accepted_secret(new_secret);
    /// # }
    /// ```
    pub fn with_accepted_secret(mut self, secret: impl Into<String>) -> Self {
        self.accepted_secrets
            .push(without_line_ending(&secret.into()).to_owned());
        self
    }

    /// Lets a named network without a [secret](Self::with_network_secret) span machines.
    ///
    /// Any host that can reach a node and knows or guesses the name can join an open network, and
    /// read and overwrite its data. If a secret is also set, [`build`](Self::build) fails.
    ///
    /// By default, a node is *protected* unless it has a secret or a
    /// [generated](NetworkId::is_generated) network id. A protected node listens and searches only
    /// on loopback, and uses no relay. Its `build` fails if a listen, advertised or bootstrap
    /// address is not a loopback address or `localhost`, or if the DHT or relaying is enabled. The
    /// [metrics server](Self::with_prometheus_addr), simulated nodes and the commands of the CLI
    /// other than `smalti node` are exempt.
    pub const fn with_open_network(mut self) -> Self {
        self.is_open = true;
        self
    }

    /// Sets the addresses to listen on. The node uses the first address that it can bind.
    ///
    /// By default, the node listens on all interfaces, or only on loopback if it is
    /// [protected](Self::with_open_network).
    ///
    /// Without an address, or with port 0, the node takes the first free one of 64 consecutive
    /// *default ports* between 49152 and 65535. They are derived from the network id and the file
    /// name of the executable, so that a restarted process gets the same [name](Self::with_name).
    /// If all of them are taken, the node logs a warning and takes any free port. A node that does
    /// not use the default name also takes any free port.
    pub fn with_addresses(mut self, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        self.addresses = addresses.into_iter().collect();
        self
    }

    /// Sets the addresses at which other nodes dial this node.
    ///
    /// By default, a node announces the addresses of its interfaces. Replace them if other nodes
    /// cannot reach those, for example in a container with a published port. UDP packets to each
    /// address must be forwarded to the [listen address](Self::with_addresses), whose port may
    /// differ. Gossip, the DHT and [`Local::addr`](super::Local::addr) use these addresses, whereas
    /// mDNS still announces the interfaces.
    ///
    /// The node does not test the addresses, and can be ready although they are wrong. The errors
    /// of calls and clients list the addresses that were tried.
    ///
    /// [`build`](Self::build) fails if there are more than 8 addresses, or if one of them has the
    /// port 0, or an unspecified, multicast or broadcast IP address.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     builder: smalti::NetworkBuilder,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// // The container runs with `--publish 5000:4433/udp` on the host 192.0.2.7.
    /// let network = builder
    ///     .with_addresses(["0.0.0.0:4433".parse()?])
    ///     .with_advertised_addresses(["192.0.2.7:5000".parse()?])
    ///     .build()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn with_advertised_addresses(
        mut self,
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) -> Self {
        self.advertised = addresses.into_iter().collect();
        self
    }

    /// Adds entries to the bootstrap list. The default list is empty.
    ///
    /// The node joins the network through these peers, and creates a group only after a majority of
    /// the entries has confirmed that the group does not exist. Set the same list on every node:
    /// three nodes, or one DNS name that resolves to all nodes. An entry may name this node itself,
    /// and may omit the id if the network has a [secret](Self::with_network_secret). See
    /// [`BootstrapPeer`] for the format.
    ///
    /// If the only entry is the id of a node that has a new key at each start, this node takes over
    /// that peer's list, or acts like a node without a list if the peer has none. Such a peer may
    /// therefore leave or crash. No other list is ever replaced.
    ///
    /// If an entry is a bare `PeerId`, the node looks up its address using mDNS and, if enabled,
    /// the [DHT](Self::with_dht). It logs a warning if it has found no peer after 10 s.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(first: smalti::Network) -> Result<(), Box<dyn std::error::Error>> {
    /// let second = smalti::Network::builder("shop")
    ///     .with_bootstrap(first.local().addr())
    ///     .build()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn with_bootstrap<M>(mut self, peers: impl OneOrMany<BootstrapPeer, M>) -> Self {
        self.discovery = self.discovery.with_bootstrap(peers);
        self
    }

    /// Sets the bootstrap wait. If all bootstrap peers start without stored state, they wait this
    /// long before they allow a group to be created, so that the members of existing groups can
    /// reconnect.
    ///
    /// The default is 15 s. It is 45 s if the node is listed by a DNS name, and 2 s if the node
    /// listens only on loopback. By default, a node skips the wait if no existing member can have
    /// it in its bootstrap list. This requires two conditions. The node's key must be newly
    /// generated, so that it cannot be listed by id. In addition, it must have no fixed port or the
    /// network must have no secret, so that it cannot be listed by address alone.
    ///
    /// Set the wait to zero if the bootstrap list covers every member. Otherwise, a wait that is
    /// too short can create a second generation of a group after all bootstrap peers have
    /// restarted.
    pub const fn with_bootstrap_wait(mut self, wait: Duration) -> Self {
        self.bootstrap_wait = Some(wait);
        self
    }

    /// Sets the minimum number of bootstrap peers that must agree before this node creates a group.
    ///
    /// Use this option if a DNS name may resolve to only some of the nodes during the first start.
    /// The minimum also applies afterwards, so with a value of 3, three nodes can create a group
    /// only while all of them are running. By default there is no minimum.
    pub const fn with_bootstrap_expect(mut self, nodes: u32) -> Self {
        self.bootstrap_expect = Some(nodes);
        self
    }

    /// Disables local discovery using multicast DNS (mDNS).
    ///
    /// By default, a node uses mDNS if it has no bootstrap peers, or if one of them has no address.
    /// The node advertises its id and addresses only on the networks of its [listen
    /// addresses](Self::with_addresses), and treats responses only as hints of which nodes to dial.
    ///
    /// A node without bootstrap peers searches for 2 s before it creates a group, so that nodes
    /// that start together create the same group. Use this method to isolate tests from each other.
    ///
    /// Any host in the local network can add records to the cache of the mDNS daemon, which holds
    /// 10,000. If the cache is full, the node logs `restarting the mDNS daemon`, and starts a new
    /// daemon after about 1 s. A restart does not affect connections.
    pub fn no_auto_bootstrap(mut self) -> Self {
        self.discovery = self.discovery.no_auto_bootstrap();
        self
    }

    /// Enables discovery through the public `BitTorrent` Mainline DHT, which is disabled by
    /// default.
    ///
    /// Nodes can then find each other across the internet using only the network name and secret.
    /// The node publishes an encrypted record under a key that is derived from both. In an
    /// [open network](Self::with_open_network), any host that knows the name can read and write the
    /// record. The record contains the node's addresses, and one further address that combines the
    /// node's listen port with the public IP address that DHT nodes observe.
    ///
    /// Discovery through the DHT takes several seconds, so a node without bootstrap peers searches
    /// for 16 s before it creates a group. That time begins when the DHT first responds, or after
    /// 60 s without a response. A record remains in the DHT for up to two hours after its node has
    /// stopped.
    ///
    /// The node participates in the DHT using a dedicated UDP socket, on port 6881 if that port is
    /// free. That socket listens on all IPv4 interfaces, regardless of
    /// [`with_addresses`](Self::with_addresses). If it is reachable from the internet, the node
    /// also answers queries and stores the records of other DHT users after 15 minutes.
    pub const fn with_dht(mut self) -> Self {
        self.uses_dht = true;
        self
    }

    /// Sets the relays that this node may use if a direct connection to or from a peer is not
    /// possible.
    ///
    /// The default is [`RelayMode::Auto`], which allows all nodes that [act as
    /// relays](Self::with_relaying).
    pub fn with_relay_mode(mut self, mode: RelayMode) -> Self {
        self.relay_mode = Some(mode);
        self
    }

    /// Makes this node a relay for peers that cannot connect directly, for example because of NAT.
    ///
    /// A relay must be directly reachable. It forwards end-to-end encrypted packets at up to 4 MB/s
    /// per node, until hole punching establishes a direct path. By default, a node is not a relay.
    pub const fn with_relaying(mut self) -> Self {
        self.is_relay = true;
        self
    }

    /// Applies discovery settings.
    ///
    /// Bootstrap peers and tags are added to those of earlier calls. Settings that the
    /// [`ConfigBuilder`] does not set are unchanged.
    ///
    /// # Examples
    /// ```
    /// let discovery = smalti::discovery::Config::builder().with_tags(["matcher", "eu-west"]);
    /// let builder = smalti::Network::builder("shop").with_discovery(discovery);
    /// ```
    pub fn with_discovery(mut self, config: impl Into<ConfigBuilder>) -> Self {
        self.discovery = self.discovery.merge(config.into());
        self
    }

    /// Sets the configuration of bonds, the connections between the members of groups.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(
    /// #     builder: smalti::NetworkBuilder,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use smalti::groups::BondsConfig;
    ///
    /// // Tolerate the delays of a high-latency network.
    /// let config = BondsConfig::default().with_heartbeat_interval(Duration::from_secs(1));
    /// let network = builder.with_groups(config).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_groups(mut self, config: bonds::Config) -> Self {
        self.bonds = Some(config);
        self
    }

    /// Sets the congestion control algorithm and the memory limit of the QUIC transport.
    ///
    /// See [`Tuning`] for the defaults and an example.
    pub const fn with_tuning(mut self, tuning: Tuning) -> Self {
        self.tuning = tuning;
        self
    }

    /// Sets the directory in which the node persists its state across restarts.
    ///
    /// The directory stores the node's secret key, the data of its groups, and the addresses of its
    /// peers, which the node dials at its next start in addition to its bootstrap peers. By
    /// default, there is no data directory and nothing is persisted.
    ///
    /// With a data directory, the node's groups, collections, logs and leases are durable unless
    /// they select another [storage](crate::groups::Storage). All nodes that may vote in a group
    /// therefore need one. The application can store its own [files](crate::files) there too.
    ///
    /// The directory is created if it does not exist, and only one node can have it open at a
    /// time. It is bound to the network and the key with which it was created, so the node fails to
    /// start with another network or [another key](Self::with_secret_key). The node reads all
    /// stored data when it starts, so the startup time grows with the size of the directory.
    ///
    /// On Windows, the node warns that it has no disk reserve and may lose writes in a power
    /// failure.
    pub fn with_data_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(directory.into());
        self
    }

    /// Sets the [memory budget](Config::cache_bytes) of the node's groups in bytes. Default: 32
    /// MiB.
    pub const fn with_cache_bytes(mut self, bytes: u64) -> Self {
        self.cache_bytes = Some(bytes);
        self
    }

    /// Serves `/metrics`, `/livez` and `/readyz` over HTTP at this address. By default, they are
    /// not served. Port 0 selects a free port.
    ///
    /// `/readyz` returns status 503 while a group of this node is
    /// [unavailable](crate::groups::Unavailable). The endpoints have no authentication. They expose
    /// ids, names, counters and error messages, but no application data. All requests share one
    /// snapshot of the metrics, which is at most 1 s old. A [protected](Self::with_open_network)
    /// node may use any address, because no host can join through this server.
    pub const fn with_prometheus_addr(mut self, address: SocketAddr) -> Self {
        self.prometheus_addr = Some(address);
        self
    }

    /// Sets the nodes from which this node accepts [admin commands](crate::admin::Admin::operate),
    /// including backup and restore.
    ///
    /// A named operator needs no key or ticket of a group. All other peers are refused, so an
    /// empty list disables admin commands. By default, the node names no operators, and accepts a
    /// command from any peer that has the [credentials](crate::groups::GroupCredentials) of a
    /// writer of the group.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     builder: smalti::NetworkBuilder,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// let operator: smalti::PeerId = std::env::var("OPERATOR_ID")?.parse()?;
    /// let network = builder.with_operators([operator]).build().await?;
    /// # Ok(()) }
    /// ```
    pub fn with_operators(mut self, operators: impl IntoIterator<Item = PeerId>) -> Self {
        self.operators = Some(operators.into_iter().collect());
        self
    }

    /// Starts the node over QUIC on the current tokio runtime.
    ///
    /// The future completes once the node is listening. It does not wait for any peer.
    ///
    /// # Errors
    /// Returns an [`Error`] if a setting is invalid, the data directory cannot be used, no address
    /// can be bound, or the DHT client or the metrics server fails to start.
    ///
    /// # Panics
    /// Panics if the future is polled outside a tokio runtime with the time and I/O drivers
    /// enabled.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), smalti::Error> {
    /// let network = smalti::Network::builder("shop").with_open_network().build().await?;
    /// println!("listening at {}", network.local().addr());
    /// # Ok(()) }
    /// ```
    pub fn build<B>(self) -> Build<B> {
        Build::new(self)
    }

    /// Starts the node on a custom backend, such as a simulated host.
    ///
    /// The future completes once the node is listening. It does not wait for any peer.
    ///
    /// # Errors
    /// Returns an [`Error`] if a setting is invalid, the data directory cannot be used, no address
    /// can be bound, or the DHT client or the metrics server fails to start.
    ///
    /// # Cancel safety
    /// This method is not cancel safe. If the future is dropped, a partially started node is not
    /// shut down gracefully.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(
    /// #     builder: smalti::NetworkBuilder,
    /// # ) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::sync::Arc;
    ///
    /// use smalti::backend::QuicRuntime;
    ///
    /// let network = builder.build_on(Arc::new(QuicRuntime::new())).await?;
    /// # Ok(()) }
    /// ```
    pub async fn build_on(mut self, runtime: Arc<dyn Backend>) -> Result<Network, Error> {
        self = self.apply_config();
        let prometheus_addr = self.prometheus_addr;
        let is_for_test = self.is_for_test;
        if is_for_test {
            self.network = NetworkId::from_bytes(runtime.seed("test network"));
        }
        let warning = self.secret_warning().filter(|_| !runtime.is_simulated());
        let network = Network::assemble(self.start(runtime.clone()).await?);
        if is_for_test {
            // A shutdown cancels this task, which releases the handle.
            let handle = network.clone();
            network.tasks().spawn("retain the test node", async move {
                let _handle = handle;
                std::future::pending::<()>().await;
            });
        }
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        let Some(address) = prometheus_addr else {
            return Ok(network);
        };
        match runtime
            .serve_metrics(address, network.metrics().clone())
            .await
        {
            Ok((address, serving)) => {
                network.metrics().set_served_at(address);
                network.tasks().spawn("serve metrics", serving);
                Ok(network)
            }
            Err(error) => {
                network.shutdown().await;
                let message = format!("failed to serve metrics at {address}: {error}");
                Err(Error::new(crate::ErrorKind::Io, message))
            }
        }
    }
}
