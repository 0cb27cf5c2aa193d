//! Tests groups that not every process opens, on a deployment with the manifest's settings.

#![expect(clippy::unwrap_used, reason = "only tests call the helpers")]

mod hosting;

#[cfg(feature = "long")]
mod deletion;
#[cfg(feature = "long")]
mod ownership;
#[cfg(feature = "long")]
mod passive;
#[cfg(feature = "long")]
mod readiness;
#[cfg(feature = "long")]
mod removal;
#[cfg(feature = "long")]
mod tickets;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map, MapWriter};
use smalti_core::groups::Storage;
use smalti_core::monitoring::GroupMetrics;
use smalti_core::tickets::{
    Expiration, Holder, InvalidTicket, Ticket, TicketClass, TicketValidator,
};
use smalti_sim::{AppResult, Control, Deployment, Orchestrator, Replica, Simulation, check};
use tokio::sync::{mpsc, oneshot};

type Numbers = Map<u32, u32>;
type NumbersWriter = MapWriter<u32, u32>;

/// The map that every process opens at its start.
const ORDERS: &str = "orders";
const HOSTS: [&str; 3] = ["shop-0", "shop-1", "shop-2"];

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn in_memory() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::InMemory)
}

fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}

#[derive(Clone, Copy)]
struct ShopSetup {
    replicas: usize,
    bootstrap: &'static [&'static str],
    /// The node's default, which passive members use too.
    snapshot_interval: Option<u64>,
    /// Runs at the start of each process, and returns the name of a further map to open.
    on_start: fn(&Network, &Replica) -> Option<&'static str>,
}

const SHOP: ShopSetup = ShopSetup {
    replicas: 3,
    bootstrap: &HOSTS,
    snapshot_interval: None,
    on_start: |_, _| None,
};

struct ShopProcess {
    network: Network,
    /// The maps that the process has opened at its start.
    maps: BTreeMap<&'static str, NumbersWriter>,
    calls: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
}

type Processes = Rc<RefCell<BTreeMap<String, ShopProcess>>>;

/// The script's view of the deployment.
struct Shop {
    control: Control,
    pods: Orchestrator,
    processes: Processes,
}

impl Shop {
    fn node(&self, host: &str) -> Network {
        self.processes.borrow()[host].network.clone()
    }

    fn map(&self, host: &str, name: &str) -> NumbersWriter {
        self.processes.borrow()[host].maps[name].clone()
    }

    async fn open(&self, host: &str, name: &str, config: CollectionConfig) -> NumbersWriter {
        let node = self.node(host);
        let builder = Numbers::builder(&node, name).with_config(config);
        builder.online_writer().await.unwrap()
    }

    /// Runs `call` on `host`. The script has no clock for the timeouts of a node.
    async fn on<T: 'static>(&self, host: &str, call: impl Future<Output = T> + 'static) -> T {
        let (sender, result) = oneshot::channel();
        let call = async { drop(sender.send(call.await)) };
        assert!(
            self.processes.borrow()[host]
                .calls
                .send(Box::pin(call))
                .is_ok()
        );
        result.await.unwrap()
    }

    async fn delete(&self, host: &str, map: &NumbersWriter) -> Result<(), smalti_core::Error> {
        let map = map.clone();
        self.on(host, async move { map.delete().await }).await
    }

    /// Returns the metrics of a group, if `host` is a member.
    fn group(&self, host: &str, name: &str) -> Option<GroupMetrics> {
        let groups = self.node(host).metrics().read().groups;
        groups.into_iter().find(|group| &*group.name == name)
    }

    fn add_ticket(&self, host: &str) {
        let ticket = Ticket::new(AnyTicket.class(), vec![1]);
        self.node(host).discovery().add_ticket(ticket).unwrap();
    }

    fn ready_count(&self) -> usize {
        let replicas = self.pods.replicas();
        replicas.iter().filter(|it| self.pods.is_ready(it)).count()
    }

    async fn sleep(&self, count: u64) {
        self.control.sleep(seconds(count)).await;
    }

    /// Writes to the orders on `host`, which must take less than `limit` seconds.
    async fn order_within(&self, host: &str, limit: u64) {
        let began = self.control.elapsed();
        self.map(host, ORDERS).insert(0, 0).await.unwrap();
        assert!(self.control.elapsed() - began < seconds(limit));
    }
}

async fn main(
    network: Network,
    replica: Replica,
    setup: ShopSetup,
    processes: Processes,
) -> AppResult {
    let mut maps = BTreeMap::new();
    for name in (setup.on_start)(&network, &replica)
        .into_iter()
        .chain([ORDERS])
    {
        let builder = Numbers::builder(&network, name).with_config(durable());
        maps.insert(name, builder.writer().await?);
    }
    let (calls, mut queue) = mpsc::unbounded_channel();
    let process = ShopProcess {
        network: network.clone(),
        maps,
        calls,
    };
    processes
        .borrow_mut()
        .insert(replica.name().to_owned(), process);
    let serve = async {
        while let Some(call) = queue.recv().await {
            call.await;
        }
    };
    smalti_core::select! {
        () = replica.terminated() => {},
        () = serve => {},
    }
    network.shutdown().await;
    Ok(())
}

/// Runs `script` once all replicas are ready. Replica `i` is in zone `i % 3`.
fn run(setup: ShopSetup, script: impl AsyncFn(&Shop) + Copy + Send + Sync + 'static) {
    check(1, move |seed| {
        let processes = Processes::default();
        let shared = processes.clone();
        let app = move |network, replica| main(network, replica, setup, shared.clone());
        let deployment = Deployment::new("shop", app)
            .replicas(setup.replicas)
            .bootstrap(setup.bootstrap)
            .with_disks()
            .configure(move |builder, replica| {
                let mut config = smalti_core::network::Config::default();
                if let Some(interval) = setup.snapshot_interval {
                    config.consensus.snapshot_interval = interval;
                }
                let ordinal: u32 = replica.name()["shop-".len()..].parse().unwrap();
                let builder = builder
                    .with_config(config)
                    .with_bootstrap_wait(Duration::ZERO);
                builder.with_zone(format!("zone-{}", ordinal % 3))
            });
        Simulation::new(seed)
            .with_production_settings()
            .duration(seconds(1_200))
            .deployment(deployment)
            .script(move |control| {
                let shop = Shop {
                    pods: control.deployment("shop"),
                    processes: processes.clone(),
                    control,
                };
                async move {
                    shop.pods.ready().await.unwrap();
                    script(&shop).await;
                }
            })
    });
}

/// Accepts every ticket of its class.
#[derive(Clone)]
struct AnyTicket;

impl TicketValidator for AnyTicket {
    fn class(&self) -> TicketClass {
        smalti_core::unique_id!("staff")
    }

    fn validate(&self, _: &[u8], _: &Holder<'_>) -> Result<Expiration, InvalidTicket> {
        Ok(Expiration::Never)
    }
}
