//! Starts NATS servers, and writes to a JetStream stream with a minimal client.
//!
//! The stream has three replicas and retains the last message of each subject, like a bucket of
//! NATS's key-value store.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde_json::{Value, json};

use crate::Result;
use crate::connection::{Connection, RETRY_DELAY};
use crate::log::unix_nanos;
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

/// Creates a stream unless it exists, waits until all replicas are current, and returns the number
/// of the leader.
pub(crate) async fn create_stream(servers: &[SocketAddr], name: &str, mut config: Value) -> usize {
    config["name"] = name.into();
    config["storage"] = "file".into();
    config["num_replicas"] = servers.len().into();
    let subject = format!("$JS.API.STREAM.CREATE.{name}");
    create_with_retries(servers[0], &subject, &config).await
}

/// Repeats [`create`] until it succeeds.
pub(crate) async fn create_with_retries(
    server: SocketAddr,
    subject: &str,
    config: &Value,
) -> usize {
    loop {
        match create(server, subject, config, CREATE_TIMEOUT).await {
            Ok(leader) => return leader,
            Err(error) => eprintln!("{subject} failed: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Sends a request that creates a stream or a consumer, and returns the number of its leader.
pub(crate) async fn create(
    server: SocketAddr,
    subject: &str,
    config: &Value,
    timeout: Duration,
) -> Result<usize> {
    let mut connection = NatsConnection::open(server).await?;
    connection.publish(subject, 0, config.to_string().as_bytes());
    let reply = tokio::time::timeout(timeout, connection.next_message()).await??;
    let reply: Value = serde_json::from_slice(&reply.payload)?;
    let replicas = reply["cluster"]["replicas"].as_array();
    let is_current = replicas.is_none_or(|all| all.iter().all(|it| it["current"] == true));
    let name = reply["cluster"]["leader"].as_str().filter(|_| is_current);
    let number = name.and_then(|name| name.strip_prefix('n')?.parse::<usize>().ok());
    Ok(number.ok_or_else(|| reply.to_string())?)
}

pub(crate) struct Message {
    /// The id of the request to which this message replies. A message from a stream has none.
    pub(crate) id: Option<u64>,
    /// The subject for an answer.
    pub(crate) reply: Option<String>,
    pub(crate) payload: Bytes,
}

impl Message {
    /// Returns whether this reply to a publication reports success.
    pub(crate) fn is_ok(&self) -> bool {
        std::str::from_utf8(&self.payload).is_ok_and(|text| !text.contains("\"error\""))
    }
}

pub(crate) struct NatsConnection {
    connection: Connection,
    /// The prefix of the subjects on which only this connection receives replies.
    inbox: String,
}

impl NatsConnection {
    pub(crate) async fn open(server: SocketAddr) -> Result<Self> {
        let mut connection = Connection::open(server).await?;
        let inbox = format!("r{:x}", unix_nanos());
        let options = json!({ "verbose": false, "headers": true });
        write!(
            connection.output,
            "CONNECT {options}\r\nSUB {inbox}.* 1\r\n"
        )?;
        Ok(Self { connection, inbox })
    }

    /// Queues a protocol message.
    pub(crate) fn write(&mut self, text: fmt::Arguments<'_>) {
        let output = &mut self.connection.output;
        output.write_fmt(text).expect("the buffer grows as needed");
    }

    pub(crate) fn publish(&mut self, subject: &str, id: u64, payload: &[u8]) {
        self.publish_with("", subject, id, payload);
    }

    /// Queues a message with a block of `headers`, which may be empty.
    pub(crate) fn publish_with(&mut self, headers: &str, subject: &str, id: u64, payload: &[u8]) {
        let (output, inbox) = (&mut self.connection.output, &self.inbox);
        let total = headers.len() + payload.len();
        let written = match headers.len() {
            0 => write!(output, "PUB {subject} {inbox}.{id} {total}\r\n"),
            len => write!(
                output,
                "HPUB {subject} {inbox}.{id} {len} {total}\r\n{headers}"
            ),
        };
        written.expect("the buffer grows as needed");
        output.extend_from_slice(payload);
        output.extend_from_slice(b"\r\n");
    }

    /// Sends the queued output, and waits for a message. This method is cancel safe.
    pub(crate) async fn next_message(&mut self) -> Result<Message> {
        loop {
            if let Some(message) = self.parse()? {
                return Ok(message);
            }
            self.connection.exchange().await?;
        }
    }

    /// Removes the next message from the input, if it is complete.
    fn parse(&mut self) -> Result<Option<Message>> {
        let Connection { input, output, .. } = &mut self.connection;
        while let Some(newline) = input.iter().position(|byte| *byte == b'\n') {
            let (line, start) = (std::str::from_utf8(&input[..newline])?, newline + 1);
            let words = Vec::from_iter(line.split_whitespace());
            let (subject, reply, headers, len) = match words[..] {
                ["MSG", subject, _, ref reply @ .., len] => (subject, reply, "0", len),
                ["HMSG", subject, _, ref reply @ .., headers, len] => {
                    (subject, reply, headers, len)
                }
                ["-ERR", ..] => return Err(line.into()),
                _ => {
                    if line.starts_with("PING") {
                        output.write_str("PONG\r\n")?;
                    }
                    input.advance(start);
                    continue;
                }
            };
            let range = start + headers.parse::<usize>()?..start + len.parse::<usize>()?;
            let end = range.end + "\r\n".len();
            if input.len() < end {
                break;
            }
            let id = subject.rsplit_once('.').and_then(|(_, id)| id.parse().ok());
            let reply = reply.first().copied().map(str::to_owned);
            let payload = input.split_to(end).freeze().slice(range);
            return Ok(Some(Message { id, reply, payload }));
        }
        Ok(None)
    }
}

/// A connection to the leader of the stream.
pub(crate) struct NatsClient {
    connection: NatsConnection,
    /// The number of missing acknowledgements of each request. A batch is a series of messages.
    pending: BTreeMap<u64, usize>,
}

impl NatsClient {
    /// Creates the stream, and connects to its leader.
    pub(crate) async fn connect(servers: &[SocketAddr]) -> Result<Self> {
        let config = json!({ "subjects": ["kv.>"], "max_msgs_per_subject": 1 });
        let leader = create_stream(servers, "kv", config).await;
        Ok(Self {
            connection: NatsConnection::open(servers[leader]).await?,
            pending: BTreeMap::new(),
        })
    }
}

impl Client for NatsClient {
    fn send(&mut self, id: u64, request: Request) {
        for (key, value) in request.entries() {
            self.connection
                .publish(&format!("kv.{key}"), id, value.as_bytes());
            *self.pending.entry(id).or_default() += 1;
        }
    }

    async fn receive(&mut self) -> Result<Reply> {
        loop {
            let message = self.connection.next_message().await?;
            let id = message.id.ok_or("the reply has no id")?;
            let is_ok = message.is_ok();
            // The request is unknown if an earlier message of its batch has failed.
            let Some(missing) = self.pending.get_mut(&id) else {
                continue;
            };
            *missing -= 1;
            if *missing == 0 || !is_ok {
                self.pending.remove(&id);
                return Ok(Reply { id, is_ok });
            }
        }
    }
}
