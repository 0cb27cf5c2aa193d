//! A minimal gRPC client.
//!
//! The client implements only the parts of HTTP/2 (RFC 9113) that the benchmark requires. A client
//! library would use more of the CPU time that the servers share with the client.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::Result;
use crate::connection::Connection;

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
const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;
/// gRPC prefixes a message with a compression flag and the length.
const PREFIX_LEN: usize = 5;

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

/// A response message, or the end of a call. A failed unary call ends without a message.
pub(super) struct Response {
    pub(super) stream: u32,
    pub(super) message: Result<Bytes>,
}

/// The response of a call that is in progress.
#[derive(Default)]
struct Call {
    is_streaming: bool,
    input: BytesMut,
}

impl Call {
    /// Removes the next message from the input, if it is complete.
    fn message(&mut self) -> Option<Bytes> {
        let end = PREFIX_LEN + self.input.get(1..PREFIX_LEN)?.get_u32() as usize;
        (end <= self.input.len()).then(|| self.input.split_to(end).freeze().slice(PREFIX_LEN..))
    }
}

pub(super) struct Grpc {
    connection: Connection,
    /// The frames that wait for the flow control window of the connection.
    queue: VecDeque<Frame>,
    window: usize,
    next_stream: u32,
    calls: BTreeMap<u32, Call>,
    responses: VecDeque<Response>,
}

impl Grpc {
    pub(super) async fn open(server: SocketAddr) -> Result<Self> {
        let mut connection = Connection::open(server).await?;
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        connection.output.put_slice(preface);
        // The largest windows suffice for millions of responses, so they are never extended.
        let mut settings = Vec::new();
        settings.put_u16(SETTINGS_INITIAL_WINDOW_SIZE);
        settings.put_i32(i32::MAX);
        Frame::new(SETTINGS, 0, 0, &settings).write(&mut connection);
        let increment = i32::MAX - INITIAL_WINDOW as i32;
        Frame::new(WINDOW_UPDATE, 0, 0, &increment.to_be_bytes()).write(&mut connection);
        Ok(Self {
            connection,
            queue: VecDeque::new(),
            window: INITIAL_WINDOW,
            next_stream: 1,
            calls: BTreeMap::new(),
            responses: VecDeque::new(),
        })
    }

    /// Queues a unary call, and returns its stream.
    pub(super) fn start(&mut self, path: &str, message: &[u8]) -> u32 {
        self.open_stream(path, message, false)
    }

    /// Queues the first message of a call with any number of responses.
    pub(super) fn start_streaming(&mut self, path: &str, message: &[u8]) {
        self.open_stream(path, message, true);
    }

    /// Executes a unary call. No other call may be in progress.
    pub(super) async fn call(&mut self, path: &str, message: &[u8]) -> Result<Bytes> {
        self.start(path, message);
        let message = self.next().await?.message;
        message.map_err(|error| format!("{path}: {error}").into())
    }

    /// Sends the queued calls, and waits for a response.
    pub(super) async fn next(&mut self) -> Result<Response> {
        loop {
            while let Some(frame) = Frame::read(&mut self.connection) {
                self.handle(frame)?;
            }
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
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

    fn open_stream(&mut self, path: &str, message: &[u8], is_streaming: bool) -> u32 {
        let stream = self.next_stream;
        self.next_stream += 2;
        self.calls.entry(stream).or_default().is_streaming = is_streaming;
        let headers = Frame::new(HEADERS, END_HEADERS, stream, &headers(path));
        self.queue.push_back(headers);
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let mut chunks = body.chunks(FRAME_LEN_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            let is_last = chunks.peek().is_none() && !is_streaming;
            let flags = if is_last { END_STREAM } else { 0 };
            self.queue.push_back(Frame::new(DATA, flags, stream, chunk));
        }
        stream
    }

    fn handle(&mut self, mut frame: Frame) -> Result<()> {
        let stream = frame.stream;
        match frame.kind {
            DATA => {
                let call = self.calls.get_mut(&stream).ok_or("unknown stream")?;
                call.input.put_slice(&frame.payload);
                while let Some(message) = call.is_streaming.then(|| call.message()).flatten() {
                    let message = Ok(message);
                    self.responses.push_back(Response { stream, message });
                }
            }
            HEADERS if frame.flags & END_STREAM == 0 => {}
            HEADERS | RST_STREAM => {
                if let Some(mut call) = self.calls.remove(&stream) {
                    let message = call.message().ok_or_else(|| "the call has failed".into());
                    self.responses.push_back(Response { stream, message });
                }
            }
            SETTINGS if frame.flags & ACK == 0 => {
                Frame::new(SETTINGS, ACK, 0, &[]).write(&mut self.connection);
            }
            PING if frame.flags & ACK == 0 => {
                frame.flags = ACK;
                frame.write(&mut self.connection);
            }
            WINDOW_UPDATE if frame.stream == 0 => {
                self.window += frame.payload.as_slice().try_get_u32()? as usize;
            }
            _ => {}
        }
        Ok(())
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
