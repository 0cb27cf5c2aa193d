//! The producer, the worker and the consumer of a JetStream stream.
//!
//! The clients retry sooner than the official clients do by default, so that the pauses are those
//! of the servers.

use std::net::SocketAddr;

use serde_json::json;
use smalti::streams::Datum;

use super::connection::NatsConnection;
use super::ordered::OrderedConsumer;
use super::{create_stream, create_with_retries};
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::values::{Order, SMALL_LEN, Stamp};
use crate::workload::{Client, Reply, Request};

/// The name and the only subject of the stream.
const STREAM: &str = "log";
const WORKERS: &str = "workers";

/// Creates the stream, and appends to it over a connection to its leader.
pub(super) async fn produce(servers: Vec<SocketAddr>, commands: Commands) -> Result<()> {
    let server = create_stream(&servers, STREAM, json!({ "subjects": [STREAM] })).await;
    let connection = NatsConnection::open(servers[server]).await?;
    Report::Ready(server.to_string()).send();
    let client = LogClient {
        servers,
        server,
        connection,
        worker: None,
        exclusive: None,
    };
    commands.serve(vec![client]).await
}

struct LogClient {
    servers: Vec<SocketAddr>,
    /// The number of the connected server.
    server: usize,
    connection: NatsConnection,
    /// A connection to the leader of the durable consumer.
    worker: Option<NatsConnection>,
    /// A request with several steps, during which no other request is in flight.
    exclusive: Option<(u64, Request)>,
}

impl LogClient {
    async fn append_once(&mut self, id: u64, number: u64) -> Result<()> {
        let payload = Order::new(number, SMALL_LEN).to_bytes();
        loop {
            self.connection.request_once(STREAM, id, number, &payload);
            match tokio::time::timeout(RETRY_DELAY, self.acknowledged(id)).await {
                Ok(Ok(())) => return Ok(()),
                // Only one server is down at a time.
                Ok(Err(_)) => {
                    self.server = (self.server + 1) % self.servers.len();
                    self.connection = NatsConnection::open(self.servers[self.server]).await?;
                }
                Err(_) => {}
            }
        }
    }

    /// Waits until the request `id` is acknowledged, and skips errors and late replies.
    async fn acknowledged(&mut self, id: u64) -> Result<()> {
        loop {
            let reply = self.connection.next_message().await?;
            if reply.id == Some(id) && reply.check().is_ok() {
                return Ok(());
            }
        }
    }

    /// Requests a confirmation of only the last acknowledgement, which is JetStream's cheapest way.
    async fn process(&mut self, id: u64, len: usize) -> Result<()> {
        let worker = match &mut self.worker {
            Some(worker) => worker,
            empty => empty.insert(join(&self.servers).await?),
        };
        let next = format!("$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{WORKERS}");
        worker.request(&next, id, json!({ "batch": len }).to_string().as_bytes());
        for left in (0..len).rev() {
            let message = worker.next_message().await?;
            let subject = message.reply.ok_or("the pull request has failed")?;
            Order::decode(message.payload)?;
            match left {
                0 => worker.request(&subject, id, b"+ACK"),
                _ => worker.publish(&subject, b"+ACK"),
            }
        }
        if worker.next_message().await?.id != Some(id) {
            return Err("the acknowledgement was not confirmed".into());
        }
        Ok(())
    }
}

/// Creates a durable pull consumer with three replicas, and connects to its leader.
async fn join(servers: &[SocketAddr]) -> Result<NatsConnection> {
    let config = json!({
        "stream_name": STREAM,
        "config": { "durable_name": WORKERS, "ack_policy": "explicit", "max_ack_pending": 4_096 },
    });
    let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{STREAM}.{WORKERS}");
    let leader = create_with_retries(servers[0], &subject, &config).await;
    NatsConnection::open(servers[leader]).await
}

impl Client for LogClient {
    fn send(&mut self, id: u64, request: Request) -> Result<()> {
        match request {
            Request::Append { number, len } => {
                let payload = Order::new(number, len).to_bytes();
                self.connection.request(STREAM, id, &payload);
            }
            _ => self.exclusive = Some((id, request)),
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Reply> {
        let (id, result) = match self.exclusive.take() {
            Some((id, Request::AppendOnce(number))) => (id, self.append_once(id, number).await),
            Some((id, Request::Process(len))) => (id, self.process(id, len).await),
            Some((_, request)) => return request.unsupported(),
            None => {
                let reply = self.connection.next_message().await?;
                (reply.id.ok_or("the reply has no id")?, reply.check())
            }
        };
        Ok(Reply { id, result })
    }
}

/// Reads the stream from its oldest message, and fails over to another server.
pub(super) async fn consume(servers: Vec<SocketAddr>, commands: Commands) -> Result<()> {
    let consumer = subscribe(&servers, 0, 1).await;
    let subscriber = LogSubscriber {
        servers,
        consumer,
        next: 1,
    };
    consumer::serve(subscriber, commands).await
}

async fn subscribe(servers: &[SocketAddr], server: usize, next: u64) -> OrderedConsumer {
    let consumer = OrderedConsumer::create(servers, server, STREAM, Some(next)).await;
    Report::Ready(consumer.source.to_string()).send();
    consumer
}

struct LogSubscriber {
    servers: Vec<SocketAddr>,
    consumer: OrderedConsumer,
    /// The stream's sequence number of the next message.
    next: u64,
}

impl Subscriber for LogSubscriber {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        let Ok(payload) = self.consumer.next().await else {
            self.consumer = subscribe(&self.servers, self.consumer.source + 1, self.next).await;
            return Ok(());
        };
        self.next += 1;
        batch.push(Order::decode(payload)?.stamp());
        Ok(())
    }
}
