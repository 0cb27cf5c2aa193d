//! A minimal client of the NATS protocol.
//!
//! A client library would use more of the CPU time that the servers share with the client.

use std::fmt::{self, Write};
use std::net::SocketAddr;

use bytes::{Buf, Bytes};
use serde_json::json;

use crate::Result;
use crate::connection::Connection;
use crate::values::unix_nanos;

pub(super) struct Message {
    /// The id of the request to which this message replies. A message from a stream has none.
    pub(super) id: Option<u64>,
    /// The subject for an answer.
    pub(super) reply: Option<String>,
    pub(super) payload: Bytes,
}

impl Message {
    /// Returns an error unless this reply of JetStream reports success.
    pub(super) fn check(&self) -> Result<()> {
        match std::str::from_utf8(&self.payload)? {
            "" => Err("the reply is empty".into()),
            text if text.contains("\"error\"") => Err(text.into()),
            _ => Ok(()),
        }
    }
}

pub(super) struct NatsConnection {
    connection: Connection,
    /// The number in the subjects on which only this connection receives replies.
    inbox: u64,
}

impl NatsConnection {
    pub(super) async fn open(server: SocketAddr) -> Result<Self> {
        let mut connection = Connection::open(server).await?;
        let inbox = unix_nanos();
        let options = json!({ "verbose": false, "headers": true });
        write!(
            connection.output,
            "CONNECT {options}\r\nSUB r{inbox}.* 1\r\n"
        )?;
        Ok(Self { connection, inbox })
    }

    /// Subscribes to `subject`, and waits until the server has registered the subscription.
    pub(super) async fn subscribe(&mut self, subject: &str) -> Result<()> {
        write!(self.connection.output, "SUB {subject} 2\r\nPING\r\n")?;
        while !self.connection.input.windows(6).any(|it| it == b"PONG\r\n") {
            self.connection.exchange().await?;
        }
        Ok(())
    }

    /// Queues a message that requests no reply.
    pub(super) fn publish(&mut self, subject: &str, payload: &[u8]) {
        self.write(format_args!("PUB {subject} {}\r\n", payload.len()), payload);
    }

    /// Queues a message whose reply has this id.
    pub(super) fn request(&mut self, subject: &str, id: u64, payload: &[u8]) {
        let inbox = self.inbox;
        let len = payload.len();
        self.write(
            format_args!("PUB {subject} r{inbox}.{id} {len}\r\n"),
            payload,
        );
    }

    /// Queues a request that JetStream deduplicates by its `number`.
    pub(super) fn request_once(&mut self, subject: &str, id: u64, number: u64, payload: &[u8]) {
        let headers = format!("NATS/1.0\r\nNats-Msg-Id: {number}\r\n\r\n");
        let inbox = self.inbox;
        let len = headers.len();
        let total = headers.len() + payload.len();
        self.write(
            format_args!("HPUB {subject} r{inbox}.{id} {len} {total}\r\n{headers}"),
            payload,
        );
    }

    fn write(&mut self, start: fmt::Arguments<'_>, payload: &[u8]) {
        let output = &mut self.connection.output;
        output.write_fmt(start).expect("the buffer grows as needed");
        output.extend_from_slice(payload);
        output.extend_from_slice(b"\r\n");
    }

    /// Sends the queued output, and waits for a message. This method is cancel safe.
    pub(super) async fn next_message(&mut self) -> Result<Message> {
        loop {
            if let Some(message) = self.buffered_message()? {
                return Ok(message);
            }
            self.connection.exchange().await?;
        }
    }

    /// Removes the next message from the input, if it is complete.
    pub(super) fn buffered_message(&mut self) -> Result<Option<Message>> {
        let Connection { input, output, .. } = &mut self.connection;
        while let Some(newline) = input.iter().position(|byte| *byte == b'\n') {
            let line = std::str::from_utf8(&input[..newline])?;
            let start = newline + 1;
            let words = Vec::from_iter(line.split_ascii_whitespace());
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
