//! Sends the same messages through a `nats-server` on loopback, without TLS or JetStream.
//!
//! The clients do the minimum that the protocol requires. The publisher writes a prepared buffer of
//! many messages, and subscribers count bytes. A client library would add overhead, so the result
//! is an upper bound for the server.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::WRITE_LEN;

/// The maximum number of writes by which the publisher may lead a subscriber. The server
/// disconnects subscribers that lag too far.
const WRITES_AHEAD: usize = 128;

/// A NATS server process that is killed when dropped.
pub(crate) struct Server {
    process: Child,
    address: String,
}

impl Server {
    /// Starts `nats-server` from the `PATH` on a free port.
    pub(crate) fn start() -> io::Result<Self> {
        let process = Command::new("nats-server")
            .args(["--addr", "127.0.0.1", "--port", "-1"])
            .stderr(Stdio::piped())
            .spawn()?;
        let mut server = Self {
            process,
            address: String::new(),
        };
        let log = server
            .process
            .stderr
            .as_mut()
            .expect("the output should be piped");
        for line in BufReader::new(log).lines() {
            if let Some((_, address)) = line?.split_once("client connections on ") {
                server.address = address.trim().to_owned();
                return Ok(server);
            }
        }
        Err(io::Error::other("the server exited during startup"))
    }

    /// Connects a client and waits until the server has processed `commands`.
    fn client(&self, commands: &str) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).expect("failed to connect");
        stream.set_nodelay(true).expect("failed to set TCP_NODELAY");
        write!(
            stream,
            "CONNECT {{\"verbose\":false}}\r\n{commands}PING\r\n"
        )
        .expect("open");
        let mut lines = BufReader::new(&stream).lines();
        assert!(lines.any(|line| line.expect("open") == "PONG"));
        stream
    }

    /// Returns the time until every consumer has received all messages.
    pub(crate) fn measure(&self, len: usize, messages: usize, consumers: usize) -> Duration {
        let message = [
            format!("PUB s {len}\r\n").as_bytes(),
            &vec![7; len],
            b"\r\n",
        ]
        .concat();
        let delivered_len = format!("MSG s 1 {len}\r\n\r\n").len() + len;
        let batch_len = (WRITE_LEN / message.len()).max(1);
        let batch = message.repeat(batch_len);
        let subscribers: Vec<_> = (0..consumers).map(|_| self.client("SUB s 1\r\n")).collect();
        let mut publisher = self.client("");
        let started = Instant::now();
        std::thread::scope(|scope| {
            let mut expecting = Vec::new();
            for mut subscriber in subscribers {
                let (expect, expected) = mpsc::sync_channel::<usize>(WRITES_AHEAD);
                expecting.push(expect);
                scope.spawn(move || {
                    let mut buffer = vec![0; batch_len * delivered_len];
                    for count in expected {
                        let read = subscriber.read_exact(&mut buffer[..count * delivered_len]);
                        read.expect("the server dropped a subscriber");
                    }
                });
            }
            for first in (0..messages).step_by(batch_len) {
                let count = batch_len.min(messages - first);
                publisher
                    .write_all(&batch[..count * message.len()])
                    .expect("open");
                for expect in &expecting {
                    expect.send(count).expect("the subscriber thread exited");
                }
            }
        });
        started.elapsed()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Fails only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
