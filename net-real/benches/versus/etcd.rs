//! Starts etcd servers, and writes to them with a minimal gRPC client.
//!
//! The client implements only the parts of HTTP/2 (RFC 9113) that puts require. A client library
//! would use more of the CPU time that the servers share with the client.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use bytes::{Buf, BufMut};

use crate::Result;
use crate::connection::{Connection, RETRY_DELAY};
use crate::workload::{Client, Reply, Request};

pub(crate) const PROGRAM: &str = "etcd";
/// The largest storage quota that etcd recommends. The default of 2 GiB is too small.
const QUOTA_BYTES: u64 = 8 << 30;

// The frame types and flags of HTTP/2.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

const FRAME_HEADER_LEN: usize = 9;
const FRAME_LEN_MAX: usize = 16_384;
const INITIAL_WINDOW: usize = 65_535;

/// Returns the command that starts server `number`, given the addresses of all servers.
pub(crate) fn server(
    number: usize,
    clients: &[SocketAddr],
    peers: &[SocketAddr],
    directory: &Path,
) -> Command {
    let members = peers.iter().enumerate();
    let members = members.map(|(number, peer)| format!("n{number}=http://{peer}"));
    let (client, peer) = (clients[number], peers[number]);
    let mut command = Command::new(PROGRAM);
    command.arg("--data-dir").arg(directory).args([
        format!("--name=n{number}"),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls=http://{peer}"),
        format!("--initial-advertise-peer-urls=http://{peer}"),
        format!("--initial-cluster={}", Vec::from_iter(members).join(",")),
        format!("--quota-backend-bytes={QUOTA_BYTES}"),
        "--logger=zap".to_owned(),
        "--log-level=error".to_owned(),
    ]);
    command
}

async fn is_leader(server: SocketAddr) -> Result<bool> {
    let mut connection = Connection::open(server).await?;
    connection.output.put(&b"GET /metrics HTTP/1.0\r\n\r\n"[..]);
    // The server closes the connection at the end of the page.
    while connection.exchange().await.is_ok() {}
    Ok(String::from_utf8_lossy(&connection.input).contains("\netcd_server_is_leader 1"))
}

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

impl Frame {
    fn new(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Self {
        Self {
            kind,
            flags,
            stream,
            payload: payload.to_vec(),
        }
    }

    fn write(&self, connection: &mut Connection) {
        let output = &mut connection.output;
        output.put_uint(self.payload.len() as u64, 3);
        output.put_slice(&[self.kind, self.flags]);
        output.put_u32(self.stream);
        output.put_slice(&self.payload);
    }

    /// Removes the next frame from the input, or returns `None` if the frame is incomplete.
    fn read(connection: &mut Connection) -> Option<Self> {
        let mut header = connection.input.get(..FRAME_HEADER_LEN)?;
        let end = FRAME_HEADER_LEN + header.get_uint(3) as usize;
        let payload = connection.input.get(FRAME_HEADER_LEN..end)?;
        let frame = Self::new(header.get_u8(), header.get_u8(), header.get_u32(), payload);
        connection.input.advance(end);
        Some(frame)
    }
}

/// A connection to the leader. The request with id `n` uses stream `2n + 1`.
pub(crate) struct EtcdClient {
    connection: Connection,
    /// The frames that wait for the flow control window of the connection.
    queue: VecDeque<Frame>,
    window: usize,
    /// The open streams that have received a response message. A failed call has only trailers.
    answered: BTreeSet<u32>,
}

impl EtcdClient {
    /// Waits until one of `servers` is the leader, and connects to that server.
    pub(crate) async fn connect(servers: &[SocketAddr]) -> Result<Self> {
        let mut number = 0;
        while !matches!(is_leader(servers[number]).await, Ok(true)) {
            number = (number + 1) % servers.len();
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let mut connection = Connection::open(servers[number]).await?;
        connection
            .output
            .put_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        Frame::new(SETTINGS, 0, 0, &[]).write(&mut connection);
        // One large window suffices for tens of millions of responses.
        let increment = i32::MAX - INITIAL_WINDOW as i32;
        Frame::new(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes()).write(&mut connection);
        Ok(Self {
            connection,
            queue: VecDeque::new(),
            window: INITIAL_WINDOW,
            answered: BTreeSet::new(),
        })
    }

    /// Handles a frame, and returns a reply if the frame ends a call.
    fn handle(&mut self, mut frame: Frame) -> Option<Reply> {
        match frame.kind {
            DATA => drop(self.answered.insert(frame.stream)),
            HEADERS if frame.flags & END_STREAM == 0 => {}
            HEADERS | RST_STREAM => {
                let is_ok = self.answered.remove(&frame.stream);
                let id = u64::from(frame.stream / 2);
                return Some(Reply { id, is_ok });
            }
            SETTINGS if frame.flags & ACK == 0 => {
                Frame::new(SETTINGS, ACK, 0, &[]).write(&mut self.connection);
            }
            PING if frame.flags & ACK == 0 => {
                frame.flags = ACK;
                frame.write(&mut self.connection);
            }
            WINDOW_UPDATE if frame.stream == 0 => {
                self.window += frame.payload.as_slice().try_get_u32().ok()? as usize;
            }
            _ => {}
        }
        None
    }
}

impl Client for EtcdClient {
    fn send(&mut self, id: u64, request: Request) {
        let puts = request.entries().map(|(key, value)| {
            [field(1, &key.to_be_bytes()), field(2, value.as_bytes())].concat()
        });
        let (path, parts): (_, Vec<_>) = match request {
            Request::Put(_) => ("/etcdserverpb.KV/Put", puts.collect()),
            // Field 2 of `TxnRequest` is `success`, and field 2 of `RequestOp` is `request_put`.
            Request::Batch(_) => {
                let operations = puts.map(|put| field(2, &field(2, &put)));
                ("/etcdserverpb.KV/Txn", operations.collect())
            }
        };
        let message = parts.concat();
        // gRPC prefixes a message with a compression flag and the length.
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let stream = id as u32 * 2 + 1;
        let headers = Frame::new(HEADERS, END_HEADERS, stream, &headers(path));
        self.queue.push_back(headers);
        let mut chunks = body.chunks(FRAME_LEN_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let flags = chunks.peek().map_or(END_STREAM, |_| 0);
            self.queue.push_back(Frame::new(DATA, flags, stream, chunk));
        }
    }

    async fn receive(&mut self) -> Result<Reply> {
        loop {
            while let Some(frame) = Frame::read(&mut self.connection) {
                if let Some(reply) = self.handle(frame) {
                    return Ok(reply);
                }
            }
            while let Some(frame) = self.queue.front() {
                if frame.kind == DATA {
                    let Some(window) = self.window.checked_sub(frame.payload.len()) else {
                        break;
                    };
                    self.window = window;
                }
                frame.write(&mut self.connection);
                self.queue.pop_front();
            }
            self.connection.exchange().await?;
        }
    }
}

/// Encodes the headers of a call with the static table of HPACK (RFC 7541, appendix A).
fn headers(path: &str) -> Vec<u8> {
    // `:method: POST` and `:scheme: http`.
    let mut block = vec![0x83, 0x86];
    // The names are `:path`, `:authority` and `content-type`.
    for (name, value) in [
        (&[4][..], path),
        (&[1], "localhost"),
        (&[15, 16], "application/grpc"),
    ] {
        block.put_slice(name);
        block.put_u8(value.len() as u8);
        block.put_slice(value.as_bytes());
    }
    block
}

/// Encodes a length-delimited field of Protocol Buffers.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let (mut encoded, mut len) = (vec![(number << 3) | 2], bytes.len());
    while len >= 0x80 {
        encoded.push(len as u8 | 0x80);
        len >>= 7;
    }
    encoded.push(len as u8);
    encoded.extend_from_slice(bytes);
    encoded
}
