//! Starts NATS servers, and writes to a JetStream stream with a minimal client.
//!
//! The stream has three replicas and retains the last message of each subject, like a bucket of
//! NATS's key-value store.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::Buf;
use serde_json::{Value, json};

use crate::Result;
use crate::connection::{Connection, RETRY_DELAY};
use crate::workload::{Client, Reply, Request};

pub(crate) const PROGRAM: &str = "nats-server";
/// The first major and minor version that supports `sync_interval`.
pub(crate) const SYNC_VERSION: [u32; 2] = [2, 10];
/// JetStream does not answer requests until it has elected a leader.
const CREATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Writes the configuration of server `number`, and returns the command that starts the server.
pub(crate) fn server(
    number: usize,
    clients: &[SocketAddr],
    peers: &[SocketAddr],
    directory: &Path,
    syncs: bool,
) -> Result<Command> {
    let routes = Vec::from_iter(peers.iter().map(|peer| format!("nats://{peer}")));
    let mut config = json!({
        "server_name": format!("n{number}"),
        "listen": clients[number],
        "jetstream": { "store_dir": directory },
        "cluster": { "name": "versus", "listen": peers[number], "routes": routes },
    });
    if syncs {
        config["jetstream"]["sync_interval"] = "always".into();
    }
    let file = directory.with_extension("conf");
    std::fs::write(&file, serde_json::to_string_pretty(&config)?)?;
    let mut command = Command::new(PROGRAM);
    command.arg("--config").arg(file);
    Ok(command)
}

/// A connection to the leader of the stream.
pub(crate) struct NatsClient {
    connection: Connection,
    /// The number of missing acknowledgements of each request. A batch is a series of messages.
    pending: BTreeMap<u64, usize>,
}

impl NatsClient {
    /// Creates the stream, and connects to its leader.
    pub(crate) async fn connect(servers: &[SocketAddr]) -> Result<Self> {
        loop {
            match tokio::time::timeout(CREATE_TIMEOUT, Self::create_stream(servers)).await {
                Ok(Ok(leader)) => return Self::open(leader).await,
                Ok(Err(error)) => eprintln!("failed to create the stream: {error}"),
                Err(_) => eprintln!("failed to create the stream: no reply"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Creates the stream unless it exists, and returns the address of its leader.
    async fn create_stream(servers: &[SocketAddr]) -> Result<SocketAddr> {
        let config = json!({
            "name": "kv",
            "subjects": ["kv.>"],
            "storage": "file",
            "num_replicas": servers.len(),
            "max_msgs_per_subject": 1,
        });
        let mut client = Self::open(servers[0]).await?;
        client.publish("$JS.API.STREAM.CREATE.kv", 0, &config.to_string());
        let reply: Value = serde_json::from_str(&client.next_message().await?.1)?;
        let name = reply["cluster"]["leader"].as_str();
        let number = name.and_then(|name| name.strip_prefix('n')?.parse::<usize>().ok());
        let leader = number.and_then(|number| servers.get(number));
        Ok(*leader.ok_or_else(|| reply.to_string())?)
    }

    async fn open(server: SocketAddr) -> Result<Self> {
        let mut connection = Connection::open(server).await?;
        let greeting = "CONNECT {\"verbose\":false}\r\nSUB reply.* 1\r\n";
        connection.output.write_str(greeting)?;
        Ok(Self {
            connection,
            pending: BTreeMap::new(),
        })
    }

    fn publish(&mut self, subject: &str, id: u64, payload: &str) {
        let (output, len) = (&mut self.connection.output, payload.len());
        write!(output, "PUB {subject} reply.{id} {len}\r\n{payload}\r\n")
            .expect("the buffer grows as needed");
    }

    /// Waits for a reply, and returns the id of its request and its payload.
    async fn next_message(&mut self) -> Result<(u64, String)> {
        loop {
            let Connection { input, output, .. } = &mut self.connection;
            let Some(newline) = input.iter().position(|byte| *byte == b'\n') else {
                self.connection.exchange().await?;
                continue;
            };
            let (line, start) = (std::str::from_utf8(&input[..newline])?, newline + 1);
            match Vec::from_iter(line.split_whitespace())[..] {
                ["MSG", subject, .., len] => {
                    let id = subject.trim_start_matches("reply.").parse()?;
                    let end = start + len.parse::<usize>()? + "\r\n".len();
                    let Some(payload) = input.get(start..end) else {
                        self.connection.exchange().await?;
                        continue;
                    };
                    let payload = String::from_utf8(payload.to_vec())?;
                    input.advance(end);
                    return Ok((id, payload));
                }
                ["PING"] => output.write_str("PONG\r\n")?,
                ["-ERR", ..] => return Err(line.into()),
                _ => {}
            }
            input.advance(start);
        }
    }
}

impl Client for NatsClient {
    fn send(&mut self, id: u64, request: Request) {
        for (key, value) in request.entries() {
            self.publish(&format!("kv.{key}"), id, &value);
            *self.pending.entry(id).or_default() += 1;
        }
    }

    async fn receive(&mut self) -> Result<Reply> {
        loop {
            let (id, payload) = self.next_message().await?;
            // The request is unknown if an earlier message of its batch has failed.
            let Some(missing) = self.pending.get_mut(&id) else {
                continue;
            };
            *missing -= 1;
            let is_ok = !payload.contains("\"error\"");
            if *missing == 0 || !is_ok {
                self.pending.remove(&id);
                return Ok(Reply { id, is_ok });
            }
        }
    }
}
