//! Tests discovery with slow name servers, a slow DHT, and peers that are listed but unreachable.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use smalti_base::time::{Duration, Instant, WallTime};
use smalti_base::wire::{HostAddr, PeerAddr};
use smalti_core::collections::Map;
use smalti_core::discovery::BootstrapPeer;
use smalti_core::internal::with_unused_key;
use smalti_core::runtime::{
    BindError, BlockingWork, BoxFuture, DhtKeys, Endpoint, EndpointConfig, Entropy, ListingChange,
    LocalDiscovery, Presence, Spawner, Stores, TimeSource, Transport,
};
use smalti_core::{Backend, Network, NetworkBuilder};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Simulation};

const PORT: u16 = 4_433;

/// A backend whose DNS lookups and DHT bootstrap take `delay`.
struct SlowBackend {
    inner: Arc<dyn Backend>,
    delay: Duration,
    /// The number of running lookups.
    lookups: AtomicU32,
}

impl Backend for SlowBackend {}

impl Stores for SlowBackend {}

impl Transport for SlowBackend {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        self.inner.bind(config)
    }

    fn resolve(&self, host: HostAddr) -> BoxFuture<'_, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let running = self.lookups.fetch_add(1, Ordering::Relaxed);
            assert_eq!(running, 0, "a name has two lookups");
            self.sleep_until(self.now() + self.delay, "slow DNS").await;
            self.lookups.fetch_sub(1, Ordering::Relaxed);
            self.inner.resolve(host).await
        })
    }

    fn search_dht(&self, presence: Presence, keys: DhtKeys) -> io::Result<Box<dyn LocalDiscovery>> {
        Ok(Box::new(SlowDht {
            inner: self.inner.search_dht(presence, keys)?,
            clock: self.inner.clone(),
            joined_at: self.now() + self.delay,
        }))
    }
}

impl TimeSource for SlowBackend {
    fn now(&self) -> Instant {
        self.inner.now()
    }

    fn wall(&self) -> WallTime {
        self.inner.wall()
    }

    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()> {
        self.inner.sleep_until(deadline, reason)
    }
}

impl Entropy for SlowBackend {
    fn seed(&self, label: &str) -> [u8; 32] {
        self.inner.seed(label)
    }
}

impl Spawner for SlowBackend {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.inner.spawn(name, task);
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        self.inner.blocking(name, work);
    }
}

/// A search that finds no peer before `joined_at`.
struct SlowDht {
    inner: Box<dyn LocalDiscovery>,
    clock: Arc<dyn Backend>,
    joined_at: Instant,
}

impl LocalDiscovery for SlowDht {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(async {
            self.bootstrapped().await;
            self.inner.next().await
        })
    }

    fn bootstrapped(&self) -> BoxFuture<'static, ()> {
        self.clock.sleep_until(self.joined_at, "slow DHT")
    }

    fn discovery_delay(&self) -> Duration {
        self.inner.discovery_delay()
    }
}

/// Runs `app` on the hosts `a` and `b`, whose backends have a delay of `delay` seconds.
fn two_hosts<F>(
    delay: u64,
    configure: impl Fn(NetworkBuilder, &'static str) -> NetworkBuilder + Clone + 'static,
    app: impl Fn(Network, &'static str) -> F + Clone + 'static,
) -> Simulation
where
    F: Future<Output = AppResult> + 'static,
{
    let mut simulation = simulation();
    for name in ["a", "b"] {
        let key = simulation.secret_key(name);
        let (configure, app) = (configure.clone(), app.clone());
        simulation = simulation.host_on_runtime(name, move |inner: Arc<dyn Backend>| {
            let builder = with_unused_key(NetworkBuilder::new("slow"), key.clone());
            let builder = builder.with_network_secret("01".repeat(32));
            let builder = builder.with_addresses([([0, 0, 0, 0], PORT).into()]);
            let builder = configure(builder.no_auto_bootstrap(), name);
            let backend = Arc::new(SlowBackend {
                inner,
                delay: Duration::from_secs(delay),
                lookups: AtomicU32::new(0),
            });
            let app = app.clone();
            async move { app(builder.build_on(backend).await?, name).await }
        });
    }
    simulation
}

fn simulation() -> Simulation {
    let simulation = Simulation::new(1).without_bootstrap();
    simulation.duration(Duration::from_secs(900))
}

/// Returns the address of the host `a` as a DNS name, with or without its id.
fn name_of_a(has_id: bool) -> BootstrapPeer {
    let id = format!("{}@", simulation().peer_id("a"));
    let peer = format!("{}a:{PORT}", if has_id { &id } else { "" });
    peer.parse().expect("the address is valid")
}

/// Waits for a peer, for at most `seconds`.
async fn find_peer(network: &Network, seconds: u64) -> AppResult {
    for _ in 0..seconds {
        network.clock().sleep(Duration::from_secs(1)).await;
        if network.discovery().catalog().peers_count() > 0 {
            // The peer needs this node until it has an entry too.
            network.clock().sleep(Duration::from_secs(2)).await;
            return Ok(());
        }
    }
    Err(format!("no peer was found within {seconds} s").into())
}

/// Writes to a new map, and waits for the write of the other host.
async fn share_map(network: Network, name: &'static str) -> AppResult {
    let map = Map::<String, u32>::builder(&network, "map");
    let map = map.online_writer().await?;
    map.insert(name.to_owned(), 1).await?;
    while map.view().len() < 2 {
        network.clock().sleep(Duration::from_millis(100)).await;
    }
    assert!(map.take_generation_changes().is_empty(), "{name}");
    network.clock().sleep(Duration::from_secs(2)).await;
    Ok(())
}

#[test]
fn a_node_joins_soon_after_a_slow_dns_answer() {
    for delay in [1, 5, 11, 40] {
        for has_id in [false, true] {
            let configure = move |builder: NetworkBuilder, name| match name {
                "b" => builder.with_bootstrap(name_of_a(has_id)),
                _ => builder,
            };
            let app = move |network, _| async move { find_peer(&network, delay + 10).await };
            two_hosts(delay, configure, app).run().unwrap();
        }
    }
}

#[test]
fn a_group_is_created_with_slow_dns_answers() {
    for has_id in [false, true] {
        let configure = move |builder: NetworkBuilder, _| {
            let builder = builder.with_bootstrap(name_of_a(has_id));
            builder.with_bootstrap_wait(Duration::ZERO)
        };
        two_hosts(11, configure, share_map).run().unwrap();
    }
}

#[test]
fn a_slow_dns_answer_replaces_an_address_that_another_node_has_taken() {
    let configure = |builder, _| builder;
    let app = |network: Network, name| async move {
        if name == "b" {
            // The dial of this node's own address fails immediately.
            let mut a = PeerAddr::new(simulation().peer_id("a"), network.local().addr().addresses);
            a.hosts = name_of_a(true).hosts;
            network.discovery().dial(a).await?;
        }
        find_peer(&network, 20).await
    };
    two_hosts(1, configure, app).run().unwrap();
}

#[test]
fn no_group_is_created_during_the_bootstrap_of_the_dht() {
    let configure = |builder: NetworkBuilder, _| builder.with_dht();
    two_hosts(45, configure, share_map).run().unwrap();
}

#[test]
fn a_group_is_created_although_the_dht_never_responds() {
    let configure = |builder: NetworkBuilder, _| builder.with_dht();
    let app = |network: Network, _| async move {
        let map = Map::<String, u32>::builder(&network, "map");
        map.online_writer().await?;
        Ok(())
    };
    let simulation = two_hosts(10_000, configure, app);
    simulation.duration(Duration::from_secs(70)).run().unwrap();
}

#[test]
fn a_listed_peer_is_dialled_after_a_long_outage() {
    const OUTAGE: Duration = Duration::from_secs(240);
    let configure = |builder: NetworkBuilder, _| builder.with_dht();
    let app = |network: Network, _| async move {
        network.clock().sleep(OUTAGE - Duration::from_secs(1)).await;
        assert_eq!(network.discovery().catalog().peers_count(), 0);
        find_peer(&network, 30).await
    };
    // Unlike a partition, packet loss does not affect the simulated listings.
    let simulation = two_hosts(0, configure, app).script(|control| async move {
        let mut lossy = LinkFaults::default();
        lossy.loss_ppm = 1_000_000;
        control.path(["a", "b"], ["a", "b"], lossy);
        control.sleep(OUTAGE).await;
        control.path(["a", "b"], ["a", "b"], LinkFaults::default());
    });
    simulation.run().unwrap();
}
