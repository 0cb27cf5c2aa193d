//! The members and the client of a durable Smalti map or log, with default settings.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use smalti::collections::{CollectionConfig, Map, Writer};
use smalti::discovery::{self, PeerAddr};
use smalti::groups::{GroupStatus, Storage};
use smalti::logs::Log;
use smalti::{Network, NetworkBuilder};

use crate::Result;
use crate::log::node;
use crate::protocol::{Commands, Report};
use crate::workload::{Client, Reply, Request, SMALL_LEN};

/// The name of the network, and of its map or log.
pub(crate) const NAME: &str = "versus";
/// The interval between status checks, which is the resolution of the restart and join times.
const STATUS_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Config {
    pub(crate) address: SocketAddr,
    pub(crate) directory: PathBuf,
    pub(crate) bootstrap: Option<String>,
    pub(crate) is_voter: bool,
    pub(crate) is_log: bool,
}

/// The status that a member reports after each change. The parent process never has to query a
/// member, so a member that is paused does not delay the measurement.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) is_online: bool,
    pub(crate) is_leader: bool,
    pub(crate) voters: usize,
    pub(crate) term: u64,
    /// The index of the first log entry, which increases after a snapshot has been saved.
    pub(crate) first_retained: u64,
}

/// Returns the builder of a node that listens on `address`.
fn network(address: SocketAddr, bootstrap: Option<&str>) -> Result<NetworkBuilder> {
    let mut discovery = discovery::Config::builder();
    if let Some(peer) = bootstrap {
        discovery = discovery.with_bootstrap(peer.parse::<PeerAddr>()?);
    }
    let builder = Network::builder(NAME).no_auto_bootstrap();
    Ok(builder.with_addresses([address]).with_discovery(discovery))
}

/// Starts a node without a data directory.
pub(crate) async fn diskless(bootstrap: &str) -> Result<Network> {
    let builder = network((Ipv4Addr::LOCALHOST, 0).into(), Some(bootstrap))?;
    Ok(builder.build().await?)
}

/// Runs a client, which has no replica.
pub(crate) async fn run_client(bootstrap: String, is_log: bool, commands: Commands) -> Result<()> {
    let network = diskless(&bootstrap).await?;
    if is_log {
        let log = Log::<Bytes>::builder(&network, NAME).client().await?;
        Report::Ready(String::new()).send();
        return node::produce(log, commands).await;
    }
    let map = Map::builder(&network, NAME).client().await?;
    Report::Ready(String::new()).send();
    let pending = FuturesUnordered::new();
    commands.serve(MapClient { map, pending }).await
}

/// Runs a member.
pub(crate) async fn run(config: Config, commands: Commands) -> Result<()> {
    let builder = network(config.address, config.bootstrap.as_deref())?;
    let builder = builder.with_data_dir(&config.directory);
    let network = builder.build().await?;
    Report::Ready(network.local().addr().to_string()).send();

    let mut options = CollectionConfig::default().with_storage(Storage::Durable);
    if !config.is_voter {
        options = options.without_vote();
    }
    // Only the first member may create the group, so that all members have the same generation.
    if config.bootstrap.is_some() {
        options = options.join_only();
    }
    if config.is_log {
        let builder = Log::<Bytes>::builder(&network, NAME).with_config(options);
        let log = builder.open().await?;
        let watched = log.clone();
        tokio::spawn(report_status(move || watched.status()));
        return node::produce(log, commands).await;
    }
    let builder = Map::builder(&network, NAME).with_config(options);
    let map = builder.writer().await?;
    let watched = map.clone();
    tokio::spawn(report_status(move || watched.status()));
    let pending = FuturesUnordered::new();
    commands.serve(MapClient { map, pending }).await
}

async fn report_status(read: impl Fn() -> GroupStatus) {
    let mut reported = Status::default();
    loop {
        let group = read();
        if let Some(reason) = &group.stopped {
            eprintln!("the group has stopped: {reason:?}");
            std::process::exit(1);
        }
        let status = Status {
            is_online: group.is_online,
            is_leader: group.is_leader(),
            voters: group.voters.len(),
            term: group.term.0,
            first_retained: group.first_retained.0,
        };
        if status != reported {
            Report::Status(status).send();
            reported = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

struct MapClient<A> {
    map: Writer<Map<u64, String>, A>,
    pending: FuturesUnordered<BoxFuture<'static, Reply>>,
}

impl<A: Send + Sync + 'static> Client for MapClient<A> {
    fn send(&mut self, id: u64, request: Request) {
        let map = self.map.clone();
        self.pending.push(Box::pin(async move {
            let is_ok = match request {
                Request::Put(key) => map.insert(key, "x".repeat(SMALL_LEN)).await.is_ok(),
                Request::Batch(_) => map.extend(request.entries()).await.is_ok(),
            };
            Reply { id, is_ok }
        }));
    }

    async fn receive(&mut self) -> Result<Reply> {
        Ok(self.pending.next().await.ok_or("no request is pending")?)
    }
}
