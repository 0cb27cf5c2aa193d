//! The Smalti nodes, which use the default settings.

mod accounts;
pub(crate) mod cli;
mod log;
mod machine;
mod map;
pub(crate) mod member;
pub(crate) mod messaging;
mod operations;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use smalti::discovery::{self, PeerAddr};
use smalti::leases::{Lease, Leases};
use smalti::logs::Log;
use smalti::streams::Start;
use smalti::{Consumer, Network, NetworkBuilder, PeerId};

use self::accounts::Accounts;
use self::log::LogHandle;
use self::map::Values;
use self::operations::ClientHandles;
use crate::Result;
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::system::Service;
use crate::values::{Order, Stamp};
use crate::workload::{Client, Reply, Request};

/// The name of the network, and of its map, state machine, log, leases or lock.
const NAME: &str = "versus";
/// The name of the second map of [`Service::DistantMaps`].
const IMPORTS: &str = "imports";
/// The maximum number of messages that a consumer receives per reading of the clock.
const BATCH_LEN: usize = 256;

/// Returns the builder of a node that listens on `address`.
fn network(address: SocketAddr, bootstrap: Option<&str>) -> Result<NetworkBuilder> {
    let mut discovery = discovery::Config::builder();
    if let Some(peer) = bootstrap {
        discovery = discovery.with_bootstrap(peer.parse::<PeerAddr>()?);
    }
    let builder = Network::builder(NAME)
        .no_auto_bootstrap()
        .with_open_network();
    Ok(builder.with_addresses([address]).with_discovery(discovery))
}

/// Starts a node without a data directory.
async fn diskless(bootstrap: Option<&str>) -> Result<Network> {
    let peer = bootstrap.map(str::parse::<PeerAddr>).transpose()?;
    let is_local = |peer: PeerAddr| peer.addresses.iter().all(|it| it.ip().is_loopback());
    let ip = if peer.is_none_or(is_local) {
        Ipv4Addr::LOCALHOST
    } else {
        Ipv4Addr::UNSPECIFIED
    };
    let builder = network((ip, 0).into(), bootstrap)?;
    Ok(builder.build().await?)
}

/// Runs `count` nodes without a replica, each of which is one client of `service`.
pub(crate) async fn run_clients(
    service: Service,
    bootstrap: &str,
    count: usize,
    commands: Commands,
) -> Result<()> {
    let networks = try_join_all((0..count).map(|_| diskless(Some(bootstrap)))).await?;
    let clients = try_join_all(networks.iter().map(|it| connect(service, it))).await?;
    Report::Ready(String::new()).send();
    commands.serve(clients).await
}

async fn connect(service: Service, network: &Network) -> Result<NodeClient> {
    Ok(match service {
        Service::Map => NodeClient::new(Values::builder(network, NAME).client().await?),
        Service::DistantMaps => NodeClient::new(map::TwoMaps {
            main: Values::builder(network, NAME).client().await?,
            imports: Values::builder(network, IMPORTS).client().await?,
        }),
        Service::Transfers => NodeClient::new(Accounts::builder(network, NAME).client().await?),
        Service::MapAndMachine => NodeClient::new(ClientHandles::open(network).await?),
        Service::Locks => {
            let locks = Leases::<String>::builder(network, NAME).client();
            NodeClient::new(locks.await?)
        }
        Service::Log => {
            let log = Log::builder(network, NAME).client().await?;
            NodeClient::new(LogHandle::new(log))
        }
        Service::Messaging => NodeClient::new(messaging::Sender::new(network).await?),
    })
}

/// Runs a node without a replica that watches the map, or consumes the log or the stream.
pub(crate) async fn run_consumer(
    service: Service,
    bootstrap: &str,
    commands: Commands,
) -> Result<()> {
    let network = diskless(Some(bootstrap)).await?;
    let consumer = match service {
        Service::Map | Service::DistantMaps => return map::watch(&network, commands).await,
        Service::Transfers | Service::MapAndMachine | Service::Locks => {
            return service.without_consumer();
        }
        Service::Log => {
            let builder = Log::<Order>::builder(&network, NAME).consumer();
            builder.start(Start::Oldest).build()?
        }
        Service::Messaging => network.streams().consume(),
    };
    let subscribed = consumer.when().subscribed();
    subscribed.await?;
    let source = consumer.producers().pop();
    let source = source.ok_or("the consumer has no source")?;
    Report::Ready(source.to_string()).send();
    consumer::serve(Orders { consumer, source }, commands).await
}

/// A handle of the library that executes requests.
trait Handle: Send + Sync + 'static {
    fn execute(&self, request: Request) -> impl Future<Output = Result<()>> + Send;
}

/// A client that executes each request as a separate future.
struct NodeClient {
    start: Box<dyn Fn(u64, Request) -> BoxFuture<'static, Reply> + Send>,
    pending: FuturesUnordered<BoxFuture<'static, Reply>>,
}

impl NodeClient {
    fn new(handle: impl Handle) -> Self {
        let handle = Arc::new(handle);
        Self {
            start: Box::new(move |id, request| {
                let handle = Arc::clone(&handle);
                Box::pin(async move {
                    let result = handle.execute(request).await;
                    Reply { id, result }
                })
            }),
            pending: FuturesUnordered::new(),
        }
    }
}

impl Client for NodeClient {
    fn send(&mut self, id: u64, request: Request) -> Result<()> {
        self.pending.push((self.start)(id, request));
        Ok(())
    }

    async fn receive(&mut self) -> Result<Reply> {
        Ok(self.pending.next().await.ok_or("no request is pending")?)
    }
}

impl Handle for Leases<String> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Lock => release(self.lock(NAME.to_owned()).await?).await,
            _ => request.unsupported(),
        }
    }
}

impl Handle for Leases<String, (), smalti::groups::Gateway> {
    async fn execute(&self, request: Request) -> Result<()> {
        match request {
            Request::Lock => release(self.lock(NAME.to_owned()).await?).await,
            _ => request.unsupported(),
        }
    }
}

async fn release(lease: Lease<String>) -> Result<()> {
    let was_held = lease.release().await;
    Ok(was_held.then_some(()).ok_or("the lease was lost")?)
}

struct Orders {
    consumer: Consumer<Order>,
    source: PeerId,
}

impl Subscriber for Orders {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        let Some((order, meta)) = self.consumer.recv_with_meta().await else {
            return Err(format!("the consumer has stopped: {:?}", self.consumer.stopped()).into());
        };
        if meta.producer != self.source {
            self.source = meta.producer;
            Report::Ready(self.source.to_string()).send();
        }
        batch.push(order.stamp());
        let buffered = (1..BATCH_LEN).map_while(|_| self.consumer.try_recv().ok());
        batch.extend(buffered.map(|order| order.stamp()));
        Ok(())
    }
}
