//! The producer and the consumer of a JetStream stream.
//!
//! Both retry sooner than the official clients do by default, so that the pauses are those of the
//! servers.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::{Appender, Subscriber, Worker, serve_consumer, serve_producer, unix_nanos};
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::nats::{self, NatsConnection};
use crate::protocol::{Commands, Report};
use crate::workload::Reply;

/// The name and the only subject of the stream.
const STREAM: &str = "log";
/// JetStream does not answer a request for a consumer during an election.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Flow control requires heartbeats. A killed server is detected by its closed connection instead.
const HEARTBEAT_NANOS: u64 = 5_000_000_000;

/// Creates the stream, and appends to it over a connection to its leader.
pub(crate) async fn produce(servers: Vec<SocketAddr>, commands: Commands) -> Result<()> {
    let config = json!({ "subjects": [STREAM] });
    let server = nats::create_stream(&servers, STREAM, config).await;
    let connection = NatsConnection::open(servers[server]).await?;
    Report::Ready(server.to_string()).send();
    let appender = StreamAppender {
        servers,
        server,
        connection,
        unacknowledged: None,
    };
    serve_producer(appender, commands).await
}

struct StreamAppender {
    servers: Vec<SocketAddr>,
    /// The number of the connected server.
    server: usize,
    connection: NatsConnection,
    /// The message that is retried until it is acknowledged.
    unacknowledged: Option<(u64, Bytes)>,
}

impl StreamAppender {
    /// Waits until the message `id` is acknowledged, and skips errors and late replies.
    async fn acknowledged(&mut self, id: u64) -> Result<()> {
        loop {
            let reply = self.connection.next_message().await?;
            if reply.id == Some(id) && reply.is_ok() {
                return Ok(());
            }
        }
    }
}

impl Appender for StreamAppender {
    fn send(&mut self, number: u64, message: Bytes) {
        self.connection.publish(STREAM, number, &message);
    }

    fn send_once(&mut self, number: u64, message: Bytes) {
        self.unacknowledged = Some((number, message));
    }

    async fn receive(&mut self) -> Result<Reply> {
        let Some((id, message)) = self.unacknowledged.take() else {
            let reply = self.connection.next_message().await?;
            let id = reply.id.ok_or("the reply has no id")?;
            let is_ok = reply.is_ok();
            return Ok(Reply { id, is_ok });
        };
        let headers = format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
        loop {
            self.connection.publish_with(&headers, STREAM, id, &message);
            let result = tokio::time::timeout(RETRY_DELAY, self.acknowledged(id)).await;
            match result {
                Ok(Ok(())) => return Ok(Reply { id, is_ok: true }),
                // Only one server is down at a time.
                Ok(Err(_)) => {
                    self.server = (self.server + 1) % self.servers.len();
                    self.connection = NatsConnection::open(self.servers[self.server]).await?;
                }
                Err(_) => {}
            }
        }
    }

    /// Creates a durable pull consumer with three replicas, and connects to its leader.
    fn join(&self, name: &str) -> impl Future<Output = Result<impl Worker + use<>>> + Send {
        let config = json!({
            "stream_name": STREAM,
            "config": { "durable_name": name, "ack_policy": "explicit", "max_ack_pending": 4_096 },
        });
        let create = format!("$JS.API.CONSUMER.DURABLE.CREATE.{STREAM}.{name}");
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{name}");
        let servers = self.servers.clone();
        async move {
            let leader = nats::create_with_retries(servers[0], &create, &config).await;
            let connection = NatsConnection::open(servers[leader]).await?;
            Ok(PullConsumer { connection, next })
        }
    }
}

struct PullConsumer {
    connection: NatsConnection,
    /// The subject for pull requests.
    next: String,
}

impl Worker for PullConsumer {
    /// Requests a confirmation of only the last acknowledgement, which is JetStream's cheapest way.
    async fn process(&mut self, limit: usize) -> Result<usize> {
        let request = json!({ "batch": limit }).to_string();
        self.connection.publish(&self.next, 0, request.as_bytes());
        for left in (0..limit).rev() {
            let subject = self.connection.next_message().await?.reply;
            let subject = subject.ok_or("the pull request has failed")?;
            match left {
                0 => self.connection.publish(&subject, 1, b"+ACK"),
                _ => self
                    .connection
                    .write(format_args!("PUB {subject} 4\r\n+ACK\r\n")),
            }
        }
        match self.connection.next_message().await?.id {
            Some(1) => Ok(limit),
            _ => Err("the acknowledgement was not confirmed".into()),
        }
    }
}

/// Reads the stream like an ordered consumer, which is JetStream's cheapest kind. Like a Smalti
/// consumer, it sends no acknowledgements, and the client stores the position.
pub(crate) async fn consume(servers: Vec<SocketAddr>, commands: Commands) -> Result<()> {
    let (source, connection) = subscribe(&servers, 0, 1).await;
    let subscriber = StreamSubscriber {
        servers,
        source,
        connection,
        next: 1,
    };
    serve_consumer(subscriber, commands).await
}

/// Creates a consumer that starts at sequence number `next`, trying `server` first.
/// Returns the server that hosts the consumer, and a direct connection to that server.
async fn subscribe(
    servers: &[SocketAddr],
    mut server: usize,
    next: u64,
) -> (usize, NatsConnection) {
    loop {
        match try_subscribe(servers, server % servers.len(), next).await {
            Ok(subscription) => return subscription,
            Err(error) => eprintln!("failed to create the consumer: {error}"),
        }
        server += 1;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn try_subscribe(
    servers: &[SocketAddr],
    server: usize,
    next: u64,
) -> Result<(usize, NatsConnection)> {
    // An attempt that has timed out may also have created a consumer, so each has its own subject.
    let deliver = format!("deliver.{}", unix_nanos());
    let config = json!({
        "stream_name": STREAM,
        "config": {
            "deliver_subject": deliver,
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": next,
            "ack_policy": "none",
            "flow_control": true,
            "idle_heartbeat": HEARTBEAT_NANOS,
            "num_replicas": 1,
            "mem_storage": true,
        },
    });
    let subject = format!("$JS.API.CONSUMER.CREATE.{STREAM}");
    let source = nats::create(servers[server], &subject, &config, SUBSCRIBE_TIMEOUT).await?;
    let mut connection = NatsConnection::open(servers[source]).await?;
    connection.write(format_args!("SUB {deliver} 2\r\n"));
    Report::Ready(source.to_string()).send();
    Ok((source, connection))
}

struct StreamSubscriber {
    servers: Vec<SocketAddr>,
    source: usize,
    connection: NatsConnection,
    /// The stream's sequence number of the next message.
    next: u64,
}

impl Subscriber for StreamSubscriber {
    async fn receive(&mut self, batch: &mut Vec<Bytes>) -> Result<()> {
        loop {
            let Ok(message) = self.connection.next_message().await else {
                (self.source, self.connection) =
                    subscribe(&self.servers, self.source + 1, self.next).await;
                continue;
            };
            if !message.payload.is_empty() {
                self.next += 1;
                batch.push(message.payload);
                return Ok(());
            }
            // An empty message is a heartbeat, or a flow control request if it expects an answer.
            if let Some(subject) = message.reply {
                self.connection
                    .write(format_args!("PUB {subject} 0\r\n\r\n"));
            }
        }
    }
}
