//! Runs three nodes on a custom backend, which connects them through memory instead of QUIC.
//!
//! ```console
//! $ cargo run -p smalti-examples --example backend
//! ```

mod pipe;
mod transport;

use std::sync::Arc;

use smalti::backend::{
    Backend, BindError, BlockingWork, BoxFuture, Endpoint, EndpointConfig, Entropy, QuicRuntime,
    Spawner, Stores, TimeSource, Transport,
};
use smalti::collections::Map;
use smalti::primitives::{Instant, WallTime};
use smalti::{Network, NetworkBuilder};

use self::transport::Switch;

/// A backend with its own transport. Clocks, randomness and tasks come from the default backend.
struct InMemory {
    switch: Arc<Switch>,
    system: QuicRuntime,
}

impl Backend for InMemory {}

/// The default implementation refuses data directories.
impl Stores for InMemory {}

impl Transport for InMemory {
    fn bind(&self, config: EndpointConfig) -> BoxFuture<'_, Result<Arc<dyn Endpoint>, BindError>> {
        Box::pin(async move { Ok(self.switch.bind(config)) })
    }
}

impl TimeSource for InMemory {
    fn now(&self) -> Instant {
        self.system.now()
    }

    fn wall(&self) -> WallTime {
        self.system.wall()
    }

    fn sleep_until(&self, deadline: Instant, reason: &'static str) -> BoxFuture<'static, ()> {
        self.system.sleep_until(deadline, reason)
    }
}

impl Entropy for InMemory {
    fn seed(&self, label: &str) -> [u8; 32] {
        self.system.seed(label)
    }
}

impl Spawner for InMemory {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) {
        self.system.spawn(name, task);
    }

    fn blocking(&self, name: &'static str, work: BlockingWork) {
        self.system.blocking(name, work);
    }

    fn may_block(&self) -> bool {
        self.system.may_block()
    }

    fn executor_id(&self) -> Option<String> {
        self.system.executor_id()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let switch = Arc::<Switch>::default();
    let start = |builder: NetworkBuilder| {
        let system = QuicRuntime::on(tokio::runtime::Handle::current());
        let switch = switch.clone();
        // The addresses of the switch are not loopback addresses, but no other host can reach them.
        let builder = builder.with_open_network();
        builder.build_on(Arc::new(InMemory { switch, system }))
    };
    let a = start(Network::builder("memory").no_auto_bootstrap()).await?;
    let b = start(Network::builder("memory").with_bootstrap(a.local().addr())).await?;
    let c = start(Network::builder("memory").with_bootstrap(a.local().addr())).await?;

    let producer = b.streams().produce::<u64>();
    let mut consumer = c.streams().consume::<u64>();
    producer.send(42).await?;
    assert_eq!(consumer.recv().await, Some(42));
    println!("a message has arrived");

    let open = async |node| Map::<u64, u64>::builder(node, "map").online_writer().await;
    let (first, _second, third) = tokio::try_join!(open(&a), open(&b), open(&c))?;
    first.insert(1, 2).await?;
    assert_eq!(third.strong().await?.get(&1), Some(&2));
    println!("a write has been replicated");

    let error = start(Network::builder("memory").with_data_dir("data")).await;
    println!("{}", error.err().ok_or("the backend has no disk")?);

    for node in [c, b, a] {
        node.shutdown().await;
    }
    Ok(())
}

#[test]
fn the_example_runs() {
    main().unwrap();
}
