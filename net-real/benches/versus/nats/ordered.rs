//! An ordered consumer, which is JetStream's cheapest kind. Like a Smalti consumer, it sends no
//! acknowledgements, and the client stores the position.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::connection::NatsConnection;
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::values::unix_nanos;

/// JetStream does not answer a request for a consumer during an election.
const CREATE_TIMEOUT: Duration = Duration::from_millis(250);
/// Flow control requires heartbeats. A killed server is detected by its closed connection instead.
const HEARTBEAT_NANOS: u64 = 5_000_000_000;

pub(super) struct OrderedConsumer {
    /// The number of the server that hosts the consumer.
    pub(super) source: usize,
    /// A direct connection to the source.
    connection: NatsConnection,
}

impl OrderedConsumer {
    /// Creates a consumer that starts at sequence number `start`, or with the next new message.
    /// Retries with all servers, starting with `server`.
    pub(super) async fn create(
        servers: &[SocketAddr],
        mut server: usize,
        stream: &str,
        start: Option<u64>,
    ) -> Self {
        loop {
            match Self::try_create(servers, server % servers.len(), stream, start).await {
                Ok(consumer) => return consumer,
                Err(error) => eprintln!("failed to create the consumer: {error}"),
            }
            server += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_create(
        servers: &[SocketAddr],
        server: usize,
        stream: &str,
        start: Option<u64>,
    ) -> Result<Self> {
        // An attempt that has timed out may also have created a consumer, so subjects are unique.
        let deliver = format!("deliver.{}", unix_nanos());
        let config = json!({
            "stream_name": stream,
            "config": {
                "deliver_subject": deliver,
                "deliver_policy": start.map_or("new", |_| "by_start_sequence"),
                "opt_start_seq": start,
                "ack_policy": "none",
                "flow_control": true,
                "idle_heartbeat": HEARTBEAT_NANOS,
                "num_replicas": 1,
                "mem_storage": true,
            },
        });
        let subject = format!("$JS.API.CONSUMER.CREATE.{stream}");
        let source = super::create(servers[server], &subject, &config, CREATE_TIMEOUT).await?;
        let mut connection = NatsConnection::open(servers[source]).await?;
        connection.subscribe(&deliver).await?;
        Ok(Self { source, connection })
    }

    /// Waits for the next message of the stream, and returns its payload.
    pub(super) async fn next(&mut self) -> Result<Bytes> {
        loop {
            let message = self.connection.next_message().await?;
            if !message.payload.is_empty() {
                return Ok(message.payload);
            }
            // An empty message is a heartbeat, or a flow control request if it expects an answer.
            if let Some(subject) = message.reply {
                self.connection.publish(&subject, &[]);
            }
        }
    }
}
