//! Request-reply and pub/sub through one server of core NATS.

use std::net::SocketAddr;

use smalti::streams::Datum;

use super::connection::NatsConnection;
use crate::Result;
use crate::connection::RETRY_DELAY;
use crate::consumer::{self, Subscriber};
use crate::protocol::{Commands, Report};
use crate::values::{Order, SMALL_LEN, Stamp};
use crate::workload::{Client, PUBLISH_LEN, Reply, Request};

const ECHO: &str = "echo";
const ORDERS: &str = "orders";

/// Waits until the server has started, subscribes to `subject`, and reports readiness.
async fn subscribe(server: SocketAddr, subject: &str) -> Result<NatsConnection> {
    let mut connection = loop {
        match NatsConnection::open(server).await {
            Ok(connection) => break connection,
            Err(error) => eprintln!("failed to connect: {error}"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    };
    connection.subscribe(subject).await?;
    Report::Ready(String::new()).send();
    Ok(connection)
}

/// Decodes each request, and returns it.
pub(crate) async fn respond(server: SocketAddr) -> Result<()> {
    let mut connection = subscribe(server, ECHO).await?;
    loop {
        let request = connection.next_message().await?;
        let subject = request.reply.ok_or("the request has no reply subject")?;
        connection.publish(&subject, &Order::decode(request.payload)?.to_bytes());
    }
}

/// Runs the client that sends requests and publishes messages.
pub(super) async fn send(server: SocketAddr, commands: Commands) -> Result<()> {
    let sender = NatsSender(NatsConnection::open(server).await?);
    Report::Ready(String::new()).send();
    commands.serve(vec![sender]).await
}

struct NatsSender(NatsConnection);

impl Client for NatsSender {
    fn send(&mut self, id: u64, request: Request) -> Result<()> {
        let payload = |number| Order::new(number, SMALL_LEN).to_bytes();
        match request {
            Request::Call(number) => self.0.request(ECHO, id, &payload(number)),
            // The server disconnects a slow consumer. To avoid that loss, the consumer returns the
            // last message of each series, which limits the number of messages in flight.
            Request::Publish(first) => {
                let last = first + PUBLISH_LEN - 1;
                for number in first..last {
                    self.0.publish(ORDERS, &payload(number));
                }
                self.0.request(ORDERS, id, &payload(last));
            }
            _ => return request.unsupported(),
        }
        Ok(())
    }

    async fn receive(&mut self) -> Result<Reply> {
        let reply = self.0.next_message().await?;
        let id = reply.id.ok_or("the reply has no id")?;
        let result = Order::decode(reply.payload).map(drop).map_err(Into::into);
        Ok(Reply { id, result })
    }
}

pub(super) async fn consume(server: SocketAddr, commands: Commands) -> Result<()> {
    consumer::serve(OrderSubscriber(subscribe(server, ORDERS).await?), commands).await
}

struct OrderSubscriber(NatsConnection);

impl Subscriber for OrderSubscriber {
    async fn receive(&mut self, batch: &mut Vec<Stamp>) -> Result<()> {
        let mut next = Some(self.0.next_message().await?);
        while let Some(message) = next {
            if let Some(subject) = message.reply {
                self.0.publish(&subject, &message.payload);
            }
            batch.push(Order::decode(message.payload)?.stamp());
            next = self.0.buffered_message()?;
        }
        Ok(())
    }
}
