//! A cluster whose nodes a test starts, stops and uses directly.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::panic::Location;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use smalti_base::id::{PeerId, SecretKey};
use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::discovery::PeerAddr;
use smalti_core::{Error, Network, NetworkBuilder};
use smalti_sim::{AppResult, Control, Simulation, sleep, timeout};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const HOSTS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", SEED];
pub(super) const ABC: [&str; 3] = ["a", "b", "c"];
/// The host of the dedicated bootstrap peer.
pub(super) const SEED: &str = "seed";

/// A map whose keys are the hosts that have written to it.
pub(super) type HostMap = MapWriter<String, ()>;

/// The source of a node's key.
#[derive(Clone, Copy, Default)]
pub(super) enum KeySource {
    #[default]
    Generated,
    Configured,
    DataDirectory,
}

#[derive(Clone, Default)]
pub(super) struct NodeOptions {
    pub(super) bootstrap: Vec<PeerAddr>,
    pub(super) key: KeySource,
    /// Whether the node has no name, and therefore never has a successor.
    pub(super) is_unnamed: bool,
}

impl NodeOptions {
    pub(super) fn unnamed() -> Self {
        Self {
            is_unnamed: true,
            ..Self::default()
        }
    }

    fn builder(self, host: &str) -> NetworkBuilder {
        let mut builder = NetworkBuilder::new("simulation").with_bootstrap(self.bootstrap);
        if self.is_unnamed {
            builder = builder.without_name();
        }
        match self.key {
            KeySource::Generated => builder,
            KeySource::Configured => builder.with_secret_key(SecretKey::from(host)),
            KeySource::DataDirectory => builder.with_data_dir("data"),
        }
    }
}

#[derive(Default)]
pub(super) struct ManualCluster {
    control: OnceCell<Control>,
    /// The options of the node that each host starts at its next boot.
    pending: RefCell<BTreeMap<&'static str, NodeOptions>>,
    nodes: RefCell<BTreeMap<&'static str, Network>>,
}

impl ManualCluster {
    /// Runs `test` with hosts that have no node yet.
    pub(super) fn run(seed: u64, test: impl AsyncFn(&Self) -> AppResult + 'static) {
        let cluster = Rc::new(Self::default());
        let test = Rc::new(test);
        let of_script = cluster.clone();
        let mut simulation = Simulation::new(seed)
            .without_bootstrap()
            .without_tokio_timers()
            .with_production_settings()
            .duration(1_000 * SECOND)
            .script(move |control| {
                of_script.control.get_or_init(|| control);
                std::future::ready(())
            });
        for host in HOSTS {
            let cluster = cluster.clone();
            simulation = simulation.host_on_runtime(host, move |runtime| {
                let cluster = cluster.clone();
                async move {
                    let options = cluster.pending.borrow_mut().remove(host);
                    if let Some(options) = options {
                        let node = options.builder(host).build_on(runtime).await?;
                        cluster.nodes.borrow_mut().insert(host, node);
                    }
                    Ok(())
                }
            });
        }
        let simulation = simulation.client("test", move || {
            let cluster = cluster.clone();
            let test = test.clone();
            async move {
                sleep(SECOND / 10).await;
                test(&cluster).await?;
                // The simulation does not end while one of these hosts is down.
                cluster.control().restart(HOSTS);
                Ok(())
            }
        });
        if let Err(error) = simulation.run() {
            panic!("{error}");
        }
    }

    pub(super) fn control(&self) -> &Control {
        self.control.get().expect("the script starts first")
    }

    pub(super) fn node(&self, host: &str) -> Network {
        self.nodes.borrow()[host].clone()
    }

    pub(super) fn id(&self, host: &str) -> PeerId {
        self.node(host).local().id()
    }

    /// Returns the options of a node that lists `hosts` as its bootstrap peers.
    pub(super) fn listing(&self, hosts: &[&str]) -> NodeOptions {
        let addresses = hosts.iter().map(|host| self.node(host).local().addr());
        NodeOptions {
            bootstrap: addresses.collect(),
            ..NodeOptions::default()
        }
    }

    /// Starts the nodes one after another, so that the first one is the oldest.
    pub(super) async fn start(&self, hosts: &[&'static str], options: &NodeOptions) {
        for &host in hosts {
            self.kill(&[host]).await;
            self.pending.borrow_mut().insert(host, options.clone());
            self.control().restart(host);
            until(|| self.nodes.borrow().contains_key(host)).await;
            sleep(SECOND / 2).await;
        }
    }

    /// Starts a bootstrap peer with a data directory, and returns the options of its clients.
    pub(super) async fn start_seed(&self) -> NodeOptions {
        let options = NodeOptions {
            key: KeySource::DataDirectory,
            ..NodeOptions::default()
        };
        self.start(&[SEED], &options).await;
        self.listing(&[SEED])
    }

    pub(super) async fn kill(&self, hosts: &[&str]) {
        self.control().crash(hosts);
        until(|| hosts.iter().all(|host| !self.control().is_up(host))).await;
        self.nodes.borrow_mut().retain(|it, _| !hosts.contains(it));
    }

    /// Shuts the nodes down simultaneously.
    pub(super) async fn stop(&self, hosts: &[&str]) {
        let nodes = Vec::from_iter(hosts.iter().map(|host| self.node(host)));
        soon(join_all(nodes.iter().map(Network::shutdown))).await;
        self.kill(hosts).await;
    }

    /// Opens a map as a writer, without waiting until it is online.
    pub(super) async fn open(&self, host: &str, name: &str) -> Result<HostMap, Error> {
        self.open_with(host, name, CollectionConfig::default())
            .await
    }

    pub(super) async fn open_with(
        &self,
        host: &str,
        name: &str,
        config: CollectionConfig,
    ) -> Result<HostMap, Error> {
        let node = self.node(host);
        let builder = Map::<String, ()>::builder(&node, name).with_config(config);
        builder.writer().await
    }

    /// Opens a map on all `hosts`, writes on each, and checks that they share one generation.
    pub(super) async fn share(&self, hosts: &[&str], name: &str) -> Result<Vec<HostMap>, Error> {
        let mut maps = Vec::new();
        for host in hosts {
            maps.push(self.open(host, name).await?);
        }
        for (map, host) in maps.iter().zip(hosts) {
            write(map, host).await?;
        }
        for map in &maps {
            let map = map.strong().await?;
            assert!(hosts.iter().all(|host| map.get(*host).is_some()));
        }
        Ok(maps)
    }
}

/// Waits until `map` is online, and inserts `key`.
pub(super) async fn write(map: &HostMap, key: &str) -> Result<(), Error> {
    let online = timeout(SOON, map.when().online()).await;
    online.unwrap_or_else(|| panic!("{key} is not online: {:?}", map.status()))?;
    map.insert(key.to_owned(), ()).await?;
    Ok(())
}

/// Less than the 60 s after which a silent node counts as missing.
const SOON: Duration = Duration::from_secs(40);

/// Waits for `future`, and reports the caller's line if that takes longer than [`SOON`].
#[track_caller]
pub(super) fn soon<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let caller = Location::caller();
    async move {
        let output = timeout(SOON, future).await;
        output.unwrap_or_else(|| panic!("timeout at {caller}"))
    }
}

#[track_caller]
pub(super) fn until(mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    soon(async move {
        while !holds() {
            sleep(SECOND / 20).await;
        }
    })
}
