//! The clients and the watcher of a JetStream stream that retains the last message of each
//! subject, like a bucket of NATS's key-value store.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde_json::json;

use super::connection::NatsConnection;
use super::ordered::OrderedConsumer;
use super::{CREATE_TIMEOUT, create_stream};
use crate::Result;
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::values::{self, Stamp};
use crate::workload::{Client, Reply, Request};

const STREAM: &str = "kv";
const IMPORTS: &str = "imports";
/// Only the leader answers on this subject, but it does not confirm its leadership with a quorum.
/// A direct get is cheaper, but any replica may answer it with a stale value.
const LEADER_GET: &str = "$JS.API.STREAM.MSG.GET.kv";

/// Creates the stream unless it exists, and returns the number of its leader.
async fn leader(servers: &[SocketAddr]) -> usize {
    let config = json!({ "subjects": ["kv.>"], "max_msgs_per_subject": 1 });
    create_stream(servers, STREAM, config).await
}

/// Creates the second stream unless it exists, and moves its leadership to the first one's leader.
pub(super) async fn create_imports(servers: &[SocketAddr]) -> Result<()> {
    let leader = leader(servers).await;
    let config = json!({ "subjects": ["imports.>"], "max_msgs_per_subject": 1 });
    let subject = format!("$JS.API.STREAM.LEADER.STEPDOWN.{IMPORTS}");
    let placement = json!({ "placement": { "preferred": format!("n{leader}") } });
    while create_stream(servers, IMPORTS, config.clone()).await != leader {
        let mut connection = NatsConnection::open(servers[leader]).await?;
        connection.request(&subject, 0, placement.to_string().as_bytes());
        connection.next_message().await?;
        tokio::time::sleep(CREATE_TIMEOUT).await;
    }
    Ok(())
}

/// Runs a client whose server forwards the requests to the leader.
pub(crate) async fn run_follower_client(servers: &[SocketAddr], commands: Commands) -> Result<()> {
    let leader = leader(servers).await;
    let client = KvClient::connect(servers[(leader + 1) % servers.len()]).await?;
    Report::Ready(leader.to_string()).send();
    commands.serve(vec![client]).await
}

/// Runs `count` clients, each with a dedicated connection to the leader.
pub(super) async fn run_clients(
    servers: &[SocketAddr],
    count: usize,
    commands: Commands,
) -> Result<()> {
    let leader = leader(servers).await;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(KvClient::connect(servers[leader]).await?);
    }
    Report::Ready(leader.to_string()).send();
    commands.serve(clients).await
}

struct KvClient {
    connection: NatsConnection,
    /// The number of missing replies of each request. A batch is a series of messages.
    pending: BTreeMap<u64, usize>,
}

impl KvClient {
    async fn connect(server: SocketAddr) -> Result<Self> {
        Ok(Self {
            connection: NatsConnection::open(server).await?,
            pending: BTreeMap::new(),
        })
    }

    fn write_batch(&mut self, stream: &str, id: u64, index: u64) {
        for (key, value) in values::batch(index) {
            self.request(&format!("{stream}.{key}"), id, &value);
        }
    }

    fn request(&mut self, subject: &str, id: u64, payload: &str) {
        self.connection.request(subject, id, payload.as_bytes());
        *self.pending.entry(id).or_default() += 1;
    }
}

impl Client for KvClient {
    fn send(&mut self, id: u64, request: Request) -> Result<()> {
        match request {
            Request::Put { key, number } => {
                self.request(&format!("kv.{key}"), id, &values::small_value(number));
            }
            Request::Batch(index) => self.write_batch(STREAM, id, index),
            Request::Import(index) => self.write_batch(IMPORTS, id, index),
            Request::Get(key) => {
                self.request(LEADER_GET, id, &format!(r#"{{"last_by_subj":"kv.{key}"}}"#));
            }
            _ => return request.unsupported(),
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Reply> {
        loop {
            let message = self.connection.next_message().await?;
            let id = message.id.ok_or("the reply has no id")?;
            let result = message.check();
            // The request is unknown if an earlier message of its batch has failed.
            let Some(missing) = self.pending.get_mut(&id) else {
                continue;
            };
            *missing -= 1;
            if *missing == 0 || result.is_err() {
                self.pending.remove(&id);
                return Ok(Reply { id, result });
            }
        }
    }
}

/// Watches all keys with an ordered consumer, like the official clients.
pub(super) async fn watch(servers: &[SocketAddr], commands: Commands) -> Result<()> {
    let leader = leader(servers).await;
    // JetStream places a consumer on a random replica, and followers learn of a commit later.
    // The server deletes the unused consumers.
    let watcher = loop {
        let watcher = OrderedConsumer::create(servers, leader, STREAM, None).await;
        if watcher.source == leader {
            break watcher;
        }
    };
    Report::Ready(leader.to_string()).send();
    consumer::serve(NatsWatcher(watcher), commands).await
}

struct NatsWatcher(OrderedConsumer);

impl Subscriber for NatsWatcher {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        batch.push(Stamp::of_value(&self.0.next().await?)?);
        Ok(())
    }
}
