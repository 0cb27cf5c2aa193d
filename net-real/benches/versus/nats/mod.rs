//! Starts NATS servers, and creates the streams and consumers of JetStream.

mod connection;
mod kv;
mod log;
pub(crate) mod messaging;
mod ordered;

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use self::connection::NatsConnection;
pub(crate) use self::kv::run_follower_client;
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::protocol::Commands;
use crate::system::Service;

pub(crate) const PROGRAM: &str = "nats-server";
/// The first major and minor version that supports `sync_interval`.
pub(crate) const SYNC_VERSION: [u32; 2] = [2, 10];
/// JetStream does not answer requests until it has elected a leader.
const CREATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes the configuration of server `number`, and returns the command that starts the server.
/// Without `peers`, the server is a standalone server without JetStream.
pub(crate) fn server(
    number: usize,
    clients: &[SocketAddr],
    peers: &[SocketAddr],
    directory: &Path,
    syncs: bool,
) -> Result<Command> {
    let mut config = json!({ "server_name": format!("n{number}"), "listen": clients[number] });
    if let Some(peer) = peers.get(number) {
        let routes = Vec::from_iter(peers.iter().map(|peer| format!("nats://{peer}")));
        config["cluster"] = json!({ "name": "versus", "listen": peer, "routes": routes });
        config["jetstream"] = json!({ "store_dir": directory });
    }
    if syncs {
        config["jetstream"]["sync_interval"] = "always".into();
    }
    let file = directory.with_extension("conf");
    std::fs::write(&file, serde_json::to_string_pretty(&config)?)?;
    let mut command = Command::new(PROGRAM);
    command.arg("--config").arg(file);
    Ok(command)
}

/// Creates a stream unless it exists, waits until all replicas are current, and returns the number
/// of the leader.
async fn create_stream(servers: &[SocketAddr], name: &str, mut config: Value) -> usize {
    config["name"] = name.into();
    config["storage"] = "file".into();
    config["num_replicas"] = servers.len().into();
    // A follower may answer a repeated creation, and never reports the other follower as current.
    let info = format!("$JS.API.STREAM.INFO.{name}");
    let subject = format!("$JS.API.STREAM.CREATE.{name}");
    loop {
        if let Ok(leader) = create(servers[0], &info, &json!({}), CREATE_TIMEOUT).await {
            return leader;
        }
        match create(servers[0], &subject, &config, CREATE_TIMEOUT).await {
            Ok(leader) => return leader,
            Err(error) => eprintln!("{subject} failed: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Repeats [`create`] until it succeeds.
async fn create_with_retries(server: SocketAddr, subject: &str, config: &Value) -> usize {
    loop {
        match create(server, subject, config, CREATE_TIMEOUT).await {
            Ok(leader) => return leader,
            Err(error) => eprintln!("{subject} failed: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends a request that creates a stream or a consumer, and returns the number of its leader.
async fn create(
    server: SocketAddr,
    subject: &str,
    config: &Value,
    timeout: Duration,
) -> Result<usize> {
    let mut connection = NatsConnection::open(server).await?;
    connection.request(subject, 0, config.to_string().as_bytes());
    let reply = tokio::time::timeout(timeout, connection.next_message()).await??;
    let reply: Value = serde_json::from_slice(&reply.payload)?;
    let replicas = reply["cluster"]["replicas"].as_array();
    let is_current = replicas.is_none_or(|all| all.iter().all(|it| it["current"] == true));
    let name = reply["cluster"]["leader"].as_str().filter(|_| is_current);
    let number = name.and_then(|name| name.strip_prefix('n')?.parse::<usize>().ok());
    Ok(number.ok_or_else(|| reply.to_string())?)
}

/// Runs the clients of `service`. Only the key-value store supports a `count` above one.
pub(crate) async fn run_clients(
    service: Service,
    servers: Vec<SocketAddr>,
    count: usize,
    commands: Commands,
) -> Result<()> {
    match (service, count) {
        (Service::Map, _) => kv::run_clients(&servers, count, commands).await,
        (Service::DistantMaps, _) => {
            kv::create_imports(&servers).await?;
            kv::run_clients(&servers, count, commands).await
        }
        (Service::Log, 1) => log::produce(servers, commands).await,
        (Service::Messaging, 1) => messaging::send(servers[0], commands).await,
        _ => Err(format!("NATS has no {count} clients of {service}").into()),
    }
}

/// Watches the key-value store, or consumes the log or the subject.
pub(crate) async fn run_consumer(
    service: Service,
    servers: Vec<SocketAddr>,
    commands: Commands,
) -> Result<()> {
    match service {
        Service::Map | Service::DistantMaps => kv::watch(&servers, commands).await,
        Service::Transfers | Service::MapAndMachine | Service::Locks => service.without_consumer(),
        Service::Log => log::consume(servers, commands).await,
        Service::Messaging => messaging::consume(servers[0], commands).await,
    }
}
