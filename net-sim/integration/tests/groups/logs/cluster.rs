//! The simulated hosts of a test.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use smalti_core::Backend;
use smalti_core::collections::CollectionConfig;
use smalti_core::discovery::PeerAddr;
use smalti_core::groups::ConsensusConfig;
use smalti_core::logs::{Log, OutputConsumerBuilder, Retention};
use smalti_core::network::Config;
use smalti_core::runtime::Disk;
use smalti_core::{Network, NetworkBuilder, PeerId};
use smalti_sim::{AppResult, Control, Simulation};

use super::{SECOND, soon, until};

/// The bootstrap peer, which never joins a group and never fails.
pub(super) const OUTSIDER: &str = "outsider";
pub(super) const MEMBERS: [&str; 3] = ["a", "b", "c"];
pub(super) const LOG: &str = "audit";

const HOSTS: [&str; 4] = ["a", "b", "c", "d"];
const NETWORK: &str = "simulation";

/// A function that changes the event files of a node, which are listed from oldest to newest.
pub(super) type FileDamage = fn(&dyn Disk, &[String]) -> io::Result<()>;

#[derive(Default)]
pub(super) struct LogCluster {
    control: OnceCell<Control>,
    nodes: RefCell<BTreeMap<&'static str, Network>>,
    /// The event files that the last host to start has found.
    files: RefCell<Vec<String>>,
    /// The damage for the next host that starts.
    damage: Cell<Option<FileDamage>>,
}

/// Runs `test` with the default settings on the outsider and on `hosts` other nodes.
pub(super) fn run(hosts: usize, test: impl AsyncFn(&LogCluster) -> AppResult + 'static) {
    run_with(hosts, ConsensusConfig::default(), test);
}

/// Runs `test` with `consensus` as the default of each node, which the groups inherit.
pub(super) fn run_with(
    hosts: usize,
    consensus: ConsensusConfig,
    test: impl AsyncFn(&LogCluster) -> AppResult + 'static,
) {
    run_seeded(1, hosts, consensus, test);
}

/// Like [`run_with`], with a `seed` that also selects the writes that a power failure loses.
pub(super) fn run_seeded(
    seed: u64,
    hosts: usize,
    consensus: ConsensusConfig,
    test: impl AsyncFn(&LogCluster) -> AppResult + 'static,
) {
    let cluster = Rc::new(LogCluster::default());
    let test = Rc::new(test);
    let mut config = Config::default();
    config.consensus = consensus;
    let of_outsider = cluster.clone();
    let of_script = cluster.clone();
    let mut simulation = Simulation::new(seed)
        .without_tokio_timers()
        .with_production_settings()
        .duration(400 * SECOND)
        .service(OUTSIDER, move |node| {
            of_outsider.nodes.borrow_mut().insert(OUTSIDER, node);
            std::future::pending()
        })
        .script(move |control| {
            of_script.control.get_or_init(|| control);
            std::future::ready(())
        });
    let bootstrap = PeerAddr::new(simulation.peer_id(OUTSIDER), simulation.address(OUTSIDER));
    for host in HOSTS.into_iter().take(hosts) {
        let cluster = cluster.clone();
        let config = config.clone();
        let bootstrap = bootstrap.clone();
        simulation = simulation.host_on_runtime(host, move |runtime| {
            let builder = NetworkBuilder::new(NETWORK).with_config(config.clone());
            let builder = builder.with_bootstrap(bootstrap.clone());
            let cluster = cluster.clone();
            async move {
                cluster.inspect_files(&*runtime).await?;
                let node = builder.with_data_dir("data").build_on(runtime).await?;
                cluster.nodes.borrow_mut().insert(host, node);
                Ok(())
            }
        });
    }
    let simulation = simulation.client("test", move || {
        let cluster = cluster.clone();
        let test = test.clone();
        async move {
            until(|| cluster.nodes.borrow().len() > hosts).await;
            test(&cluster).await?;
            // The simulation does not end while one of these hosts is down.
            cluster.control().restart(&HOSTS[..hosts]);
            Ok(())
        }
    });
    if let Err(error) = simulation.run() {
        panic!("{error}");
    }
}

impl LogCluster {
    /// Lists and damages the event files. A running node locks its directory, so this runs first.
    async fn inspect_files(&self, runtime: &dyn Backend) -> AppResult {
        let store = runtime.open_store("data".into(), NETWORK.into(), None);
        let disk = store.await?.disk;
        let mut files = disk.list()?;
        files.retain(|name| name.starts_with("events-"));
        if let Some(damage) = self.damage.take() {
            damage(&*disk, &files)?;
        }
        self.files.replace(files);
        Ok(())
    }

    pub(super) fn control(&self) -> &Control {
        self.control.get().expect("the script starts first")
    }

    pub(super) fn now(&self) -> Duration {
        self.control().elapsed()
    }

    pub(super) fn node(&self, host: &str) -> Network {
        self.nodes.borrow()[host].clone()
    }

    /// Returns the index of `peer` in [`MEMBERS`].
    pub(super) fn index_of(&self, peer: Option<PeerId>) -> usize {
        let is_peer = |host| Some(self.node(host).local().id()) == peer;
        let index = MEMBERS.into_iter().position(is_peer);
        index.expect("the peer is a member")
    }

    /// Cuts the power of `hosts`, and waits until their nodes have started again.
    pub(super) async fn reboot(&self, hosts: &[&str]) {
        self.control().crash(hosts);
        until(|| hosts.iter().all(|host| !self.control().is_up(host))).await;
        self.control().restart(hosts);
        until(|| hosts.iter().all(|host| self.control().has_finished(host))).await;
    }

    pub(super) async fn reboot_with_damage(&self, host: &str, damage: FileDamage) {
        self.damage.set(Some(damage));
        self.reboot(&[host]).await;
    }

    pub(super) async fn reboot_and_count_files(&self, host: &str) -> usize {
        self.reboot(&[host]).await;
        self.files.borrow().len()
    }

    /// Runs `start` on all `hosts` concurrently, because a restarted member needs a quorum.
    pub(super) async fn on_each<T, const N: usize>(
        &self,
        hosts: [&str; N],
        start: impl AsyncFn(Network) -> T,
    ) -> [T; N] {
        let starting = hosts.map(|host| start(self.node(host)));
        let mut started = soon(join_all(starting)).await.into_iter();
        hosts.map(|_| started.next().expect("each host has a result"))
    }

    pub(super) async fn open<const N: usize>(
        &self,
        hosts: [&str; N],
        config: &CollectionConfig,
    ) -> [Log<u64>; N] {
        self.open_with(hosts, config, Retention::default()).await
    }

    /// Opens the log on `hosts`, and waits until it has at least as many voters.
    pub(super) async fn open_with<const N: usize>(
        &self,
        hosts: [&str; N],
        config: &CollectionConfig,
        retention: Retention,
    ) -> [Log<u64>; N] {
        let open = async |node: Network| {
            let builder = Log::<u64>::builder(&node, LOG).with_config(config.clone());
            let log = builder.with_retention(retention).online_writer().await;
            let log = log.expect("the settings are valid");
            until(|| log.status().voters.len() >= N).await;
            log
        };
        self.on_each(hosts, open).await
    }

    /// Returns a builder for a consumer on the outsider.
    pub(super) fn consumer(&self, config: CollectionConfig) -> OutputConsumerBuilder<u64> {
        let node = self.node(OUTSIDER);
        Log::builder(&node, LOG).with_config(config).consumer()
    }
}

impl LogCluster {
    /// Opens a durable log of strings on each host, and waits until all hosts vote.
    pub(super) async fn open_texts<const N: usize>(
        &self,
        hosts: [&str; N],
        retention: Retention,
    ) -> [Log<String>; N] {
        let open = async |node: Network| {
            let builder = Log::<String>::builder(&node, LOG).with_config(super::durable());
            let log = builder.with_retention(retention).online_writer().await;
            let log = log.expect("the settings are valid");
            until(|| log.status().voters.len() >= N).await;
            log
        };
        self.on_each(hosts, open).await
    }
}

/// Returns the message of 10 kB for `offset`.
pub(super) fn text(offset: u64) -> String {
    format!("{offset:010000}")
}

pub(super) async fn append_texts(log: &Log<String>, offsets: std::ops::Range<u64>) {
    let results = log.append_many(offsets.clone().map(text)).await;
    assert_eq!(results, Vec::from_iter(offsets.map(Ok)));
}
