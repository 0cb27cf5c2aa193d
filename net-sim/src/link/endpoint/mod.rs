//! The endpoint, which owns a node's connections and routes packets to them.

mod handshake;
mod scheduler;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handshake::{DIAL_RETRY_INITIAL, Dial, HalfOpen};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use scheduler::ConnectionScheduler;
use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};
use smalti_core::runtime::flow_control::WindowBudget;
use smalti_core::runtime::limits::CLOSE_WAIT_MAX;
use smalti_core::runtime::{ConnectionError, SendDatagramError, StreamError};

use super::HANDSHAKE_TIMEOUT;
use super::connection::{Connection, ConnectionEvent};
use super::packet::{Body, ConnectionId, Frame, Packet};

/// The placeholder for a connection ID that has not been assigned yet.
const UNASSIGNED_ID: ConnectionId = ConnectionId(0);

/// The local identifier of a connection or of a dial in progress.
pub type Handle = ConnectionId;

/// An outgoing packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The destination address.
    pub to: SocketAddr,
    /// The encoded packet.
    pub bytes: Bytes,
}

/// The reason why a dial failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialFailure {
    /// No peer responded before the handshake timeout.
    Unreachable,
    /// A different peer responded at this address.
    WrongPeer(SocketAddr),
    /// The peer does not support the protocol.
    WrongProtocol,
    /// The endpoint has been closed.
    EndpointClosed,
}

/// An event returned by [`Endpoint::poll_event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The dial succeeded. The handle now identifies the connection.
    Connected(Handle),
    /// The dial has failed.
    DialFailed(Handle, DialFailure),
    /// A peer has connected.
    Incoming(Handle),
    /// The peer has opened a stream.
    StreamOpened(Handle),
    /// The stream can be read, or has ended.
    Readable(Handle, u64),
    /// The stream may accept more data, was stopped by the peer, or has been fully delivered.
    Writable(Handle, u64),
    /// More streams may be opened.
    StreamsAllowed(Handle),
    /// A datagram has arrived.
    Datagram(Handle),
    /// The connection is closed.
    Closed(Handle),
}

/// A locally closed connection, which repeats its close packet to the peer until `until`.
struct Draining {
    until: Instant,
    close_packet: Transmit,
}

/// The sans-IO transport endpoint of one node.
///
/// See the [module documentation](super) for how to drive it.
pub struct Endpoint {
    peer_id: PeerId,
    protocols: Vec<Arc<str>>,
    rng: ChaCha8Rng,
    dials: BTreeMap<Handle, Dial>,
    half_open: BTreeMap<Handle, HalfOpen>,
    connections: BTreeMap<Handle, Connection>,
    window_budget: WindowBudget,
    scheduler: ConnectionScheduler,
    draining: BTreeMap<Handle, Draining>,
    closed: bool,
    transmits: VecDeque<Transmit>,
    events: VecDeque<Event>,
}

impl Endpoint {
    /// Creates an endpoint for `peer_id` that accepts connections for `protocols`.
    #[must_use]
    pub fn new(peer_id: PeerId, protocols: Vec<Arc<str>>, rng: ChaCha8Rng) -> Self {
        Self {
            peer_id,
            protocols,
            rng,
            dials: BTreeMap::new(),
            half_open: BTreeMap::new(),
            connections: BTreeMap::new(),
            window_budget: WindowBudget::default(),
            scheduler: ConnectionScheduler::default(),
            draining: BTreeMap::new(),
            closed: false,
            transmits: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Starts connecting to `peer` for `protocol`, trying all `addresses` concurrently.
    ///
    /// If `peer` is `None`, connects to the first peer that responds. The outcome is reported as
    /// [`Event::Connected`] or [`Event::DialFailed`].
    pub fn dial(
        &mut self,
        now: Instant,
        peer: Option<PeerId>,
        addresses: Vec<SocketAddr>,
        protocol: Arc<str>,
    ) -> Handle {
        let handle = self.generate_id();
        if self.closed {
            self.events
                .push_back(Event::DialFailed(handle, DialFailure::EndpointClosed));
            return handle;
        }
        let nonce = self.generate_nonce();
        let dial = Dial {
            peer,
            protocol,
            addresses,
            nonce,
            started_at: now,
            retry_at: now + DIAL_RETRY_INITIAL,
            backoff: DIAL_RETRY_INITIAL,
            failed: None,
        };
        self.send_dial(handle, &dial);
        self.dials.insert(handle, dial);
        handle
    }

    /// Cancels a dial. Does nothing if the dial has already finished.
    pub fn cancel_dial(&mut self, handle: Handle) {
        self.dials.remove(&handle);
    }

    /// Closes the connection immediately and discards its unsent data.
    pub fn close(&mut self, now: Instant, handle: Handle, code: CloseCode, reason: &str) {
        let error = ConnectionError::ClosedLocally { code };
        self.close_with(now, handle, error, code, reason);
    }

    /// Closes all connections and refuses new ones. The shutdown is complete once
    /// [`is_drained`](Self::is_drained) returns `true`.
    pub fn close_all(&mut self, now: Instant, code: CloseCode) {
        self.closed = true;
        for handle in self.connections.keys().copied().collect::<Vec<_>>() {
            self.close(now, handle, code, "");
        }
        for handle in std::mem::take(&mut self.dials).into_keys() {
            self.events
                .push_back(Event::DialFailed(handle, DialFailure::EndpointClosed));
        }
        self.half_open.clear();
    }

    /// Returns `true` if the endpoint is closed and all its connections have finished draining.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.closed && self.draining.is_empty()
    }

    /// Releases the state of a closed connection. Does nothing if the connection is open.
    pub fn forget(&mut self, handle: Handle) {
        if self
            .connections
            .get(&handle)
            .is_some_and(|connection| connection.closed.is_some())
        {
            self.connections.remove(&handle);
        }
    }

    // ---- Operations on one connection ----

    /// Returns the connection's peer, protocol, local side and remote address, or `None` if the
    /// connection is unknown.
    #[must_use]
    pub fn describe(&self, handle: Handle) -> Option<(PeerId, Arc<str>, Side, SocketAddr)> {
        let connection = self.connections.get(&handle)?;
        let protocol = connection.protocol.clone();
        Some((
            connection.peer,
            protocol,
            connection.side,
            connection.remote,
        ))
    }

    /// Returns the smoothed round-trip time, or zero if the connection is unknown.
    #[must_use]
    pub fn rtt(&self, handle: Handle) -> Duration {
        self.connections
            .get(&handle)
            .map_or(Duration::ZERO, Connection::rtt)
    }

    /// Returns the lowest round-trip time, or zero if the connection is unknown.
    pub(crate) fn min_rtt(&self, handle: Handle) -> Duration {
        let connection = self.connections.get(&handle);
        connection.map_or(Duration::ZERO, |it| it.round_trip().min)
    }

    /// Returns one more than the highest packet number received from the peer, or zero if the
    /// connection is unknown.
    #[must_use]
    pub fn received(&self, handle: Handle) -> u64 {
        self.connections
            .get(&handle)
            .map_or(0, Connection::received)
    }

    /// Returns the reason why the connection was closed, or `None` if it is open.
    #[must_use]
    pub fn close_reason(&self, handle: Handle) -> Option<ConnectionError> {
        match self.connections.get(&handle) {
            Some(connection) => connection.closed.clone(),
            None => Some(ConnectionError::ClosedLocally {
                code: CloseCode::NONE,
            }),
        }
    }

    /// Derives 32 bytes of keying material from `label` and `context`. Both ends get the same
    /// result.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is unknown.
    pub fn export(
        &self,
        handle: Handle,
        label: &[u8],
        context: &[u8],
    ) -> Result<[u8; 32], ConnectionError> {
        match self.connections.get(&handle) {
            Some(connection) => Ok(connection.export(label, context)),
            None => Err(ConnectionError::ClosedLocally {
                code: CloseCode::NONE,
            }),
        }
    }

    /// Opens a stream and returns its ID, or `None` if the peer's stream limit is reached.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is closed.
    pub fn open(&mut self, handle: Handle) -> Result<Option<u64>, ConnectionError> {
        Ok(get_open(&mut self.connections, handle)?.open())
    }

    /// Returns the next stream that the peer has opened, if any.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is closed.
    pub fn accept(&mut self, handle: Handle) -> Result<Option<u64>, ConnectionError> {
        Ok(get_open(&mut self.connections, handle)?.accept())
    }

    /// Writes to a stream like
    /// [`SendStream::poll_write`](smalti_core::runtime::SendStream::poll_write). Returns the number
    /// of bytes accepted, which is zero if flow control blocks the stream.
    ///
    /// # Errors
    ///
    /// Returns an error if the stream was finished, reset or stopped, or if the connection is
    /// closed. Nothing is written in that case.
    pub fn write(
        &mut self,
        handle: Handle,
        stream: u64,
        chunks: &mut [Bytes],
    ) -> Result<usize, StreamError> {
        self.touch_connection(handle)?.write(stream, chunks)
    }

    /// Marks the end of the data on a stream.
    pub fn finish(&mut self, handle: Handle, stream: u64) {
        if let Ok(connection) = self.touch_connection(handle) {
            connection.finish(stream);
        }
    }

    /// Resets a stream and discards its undelivered data.
    pub fn reset(&mut self, handle: Handle, stream: u64, code: CloseCode) {
        if let Ok(connection) = self.touch_connection(handle) {
            connection.reset(stream, code);
        }
    }

    /// Returns `Some(Some(code))` if the peer stopped the stream, `Some(None)` if all data was
    /// delivered, and `None` otherwise.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is closed or the stream was reset locally.
    pub fn stopped(
        &mut self,
        handle: Handle,
        stream: u64,
    ) -> Result<Option<Option<CloseCode>>, StreamError> {
        get_open(&mut self.connections, handle)?.stopped(stream)
    }

    /// Reads from a stream like
    /// [`RecvStream::poll_read`](smalti_core::runtime::RecvStream::poll_read). Returns `None` if no
    /// data is available yet, and `Some(None)` at the end of the stream.
    ///
    /// # Errors
    ///
    /// Returns an error if the stream was reset or stopped, or if the connection closed before the
    /// whole stream arrived.
    pub fn read(
        &mut self,
        handle: Handle,
        stream: u64,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Result<Option<Option<usize>>, StreamError> {
        if let Some(connection) = self.connections.get_mut(&handle)
            && let Some(read) = connection.read_after_close(stream, chunks, limit)
        {
            return Ok(Some(read));
        }
        let connection = get_open(&mut self.connections, handle)?;
        let read = connection.read(stream, chunks, limit);
        if connection.has_control() {
            self.scheduler.touch(handle);
        }
        read
    }

    /// Requests that the peer stop sending on a stream.
    pub fn stop(&mut self, handle: Handle, stream: u64, code: CloseCode) {
        if let Ok(connection) = self.touch_connection(handle) {
            connection.stop(stream, code);
        }
    }

    /// Queues an unreliable datagram.
    ///
    /// # Errors
    ///
    /// Returns an error if the datagram exceeds [`DATAGRAM_LEN_MAX`](super::DATAGRAM_LEN_MAX) or
    /// the connection is closed. The datagram is not sent in that case.
    pub fn send_datagram(
        &mut self,
        handle: Handle,
        datagram: Bytes,
    ) -> Result<(), SendDatagramError> {
        self.touch_connection(handle)?.send_datagram(datagram)
    }

    /// Returns the next received datagram, if any.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection is closed.
    pub fn read_datagram(&mut self, handle: Handle) -> Result<Option<Bytes>, ConnectionError> {
        Ok(get_open(&mut self.connections, handle)?.read_datagram())
    }

    // ---- Driver interface ----

    /// Processes a packet received from `from`. Packets that cannot be decoded are dropped.
    pub fn handle_packet(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]) {
        let Some(packet) = Packet::decode(bytes) else {
            return;
        };
        let remote = (from, packet.from);
        match packet.body {
            Body::Dial {
                peer,
                protocol,
                nonce,
            } => {
                self.receive_dial(now, remote, peer, &protocol, nonce);
            }
            Body::Accept { peer, nonce } => {
                self.receive_accept(now, packet.to, remote, peer, nonce);
            }
            Body::Refuse { peer, code: _ } => {
                let Some(dial) = self.dials.get(&packet.to) else {
                    return;
                };
                let failure = if dial.is_for(peer) {
                    DialFailure::WrongProtocol
                } else {
                    DialFailure::WrongPeer(from)
                };
                self.address_failed(packet.to, from, failure);
            }
            Body::Reset => {
                self.half_open.remove(&packet.to);
                if let Some(connection) = self.connections.get_mut(&packet.to)
                    && connection.remote_id == packet.from
                {
                    connection.close(ConnectionError::Reset);
                    self.scheduler.touch(packet.to);
                    self.collect_events(packet.to);
                }
            }
            Body::Data { number, frames } => {
                self.receive_data(now, packet.to, remote, number, frames);
            }
        }
    }

    /// Returns the time at which to call [`handle_timeout`](Self::handle_timeout), and the reason.
    ///
    /// The result is valid only after [`poll_transmit`](Self::poll_transmit) has returned `None`.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        if self.is_settled() {
            return self.scheduler.next_due();
        }
        let dials = self
            .dials
            .values()
            .map(|dial| (dial.retry_at, "dial again"));
        let half_open = self
            .half_open
            .values()
            .map(|half_open| (half_open.started_at + HANDSHAKE_TIMEOUT, "handshake"));
        let draining = self
            .draining
            .values()
            .map(|draining| (draining.until, "draining"));
        let connections = self.scheduler.next_due();
        let all = dials.chain(half_open).chain(draining).chain(connections);
        all.min_by_key(|(at, _)| *at)
    }

    /// Processes all timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant) {
        if !self.is_settled() {
            self.handle_handshake_and_drain_timeouts(now);
        }
        while let Some(handle) = self.scheduler.take_due(now) {
            if let Some(connection) = self.connections.get_mut(&handle) {
                connection.handle_timeout(now);
                self.collect_events(handle);
            }
        }
    }

    /// Returns whether no connection is being opened or closed.
    fn is_settled(&self) -> bool {
        self.dials.is_empty() && self.half_open.is_empty() && self.draining.is_empty()
    }

    fn handle_handshake_and_drain_timeouts(&mut self, now: Instant) {
        self.draining.retain(|_, draining| draining.until > now);
        self.half_open
            .retain(|_, half_open| half_open.started_at + HANDSHAKE_TIMEOUT > now);
        let due: Vec<Handle> = self
            .dials
            .iter()
            .filter(|(_, dial)| dial.retry_at <= now)
            .map(|(id, _)| *id)
            .collect();
        for handle in due {
            let Some(mut dial) = self.dials.remove(&handle) else {
                continue;
            };
            if now >= dial.started_at + HANDSHAKE_TIMEOUT {
                let failure = dial.failed.unwrap_or(DialFailure::Unreachable);
                self.events.push_back(Event::DialFailed(handle, failure));
                continue;
            }
            dial.backoff *= 2;
            dial.retry_at = (now + dial.backoff).min(dial.started_at + HANDSHAKE_TIMEOUT);
            self.send_dial(handle, &dial);
            self.dials.insert(handle, dial);
        }
    }

    /// Returns `true` if [`poll_transmit`](Self::poll_transmit) or [`poll_event`](Self::poll_event)
    /// may return something.
    #[must_use]
    pub fn has_output(&self) -> bool {
        self.scheduler.touched().is_some() || !self.transmits.is_empty() || !self.events.is_empty()
    }

    /// Returns the next packet to send, if any.
    pub fn poll_transmit(&mut self, now: Instant) -> Option<Transmit> {
        if let Some(transmit) = self.transmits.pop_front() {
            return Some(transmit);
        }
        while let Some(handle) = self.scheduler.touched() {
            let mut due = None;
            if let Some(connection) = self.connections.get_mut(&handle) {
                if let Some((number, frames)) = connection.poll_frames(now) {
                    let packet = Packet {
                        to: connection.remote_id,
                        from: handle,
                        body: Body::Data { number, frames },
                    };
                    return Some(Transmit {
                        to: connection.remote,
                        bytes: packet.encode(),
                    });
                }
                due = connection.poll_timeout();
            }
            self.scheduler.settle(due);
        }
        None
    }

    /// Returns the next event, if any.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    // ---- Internals ----

    fn receive_data(
        &mut self,
        now: Instant,
        handle: Handle,
        remote: (SocketAddr, ConnectionId),
        number: u64,
        frames: Vec<Frame>,
    ) {
        if let Some(half_open) = self.half_open.get(&handle)
            && half_open.remote.1 == remote.1
            && let Some(half_open) = self.half_open.remove(&handle)
        {
            let HalfOpen {
                peer,
                protocol,
                secret,
                started_at: begun,
                ..
            } = half_open;
            let mut connection = Connection::new(
                Side::Acceptor,
                peer,
                protocol,
                remote,
                secret,
                &self.window_budget,
                now,
            );
            connection.set_first_rtt(now.since(begun));
            self.connections.insert(handle, connection);
            self.events.push_back(Event::Incoming(handle));
        }
        // Never reply to a close frame. Two ends that have both closed would reply to each other
        // forever, at a growing rate if the network duplicates packets (RFC 9000, section 10.2.2).
        let is_close = || {
            frames
                .iter()
                .any(|frame| matches!(frame, Frame::Close { .. }))
        };
        if let Some(draining) = self.draining.get(&handle) {
            if !is_close() {
                self.transmits.push_back(draining.close_packet.clone());
            }
            return;
        }
        let known = self.connections.get_mut(&handle);
        let Some(connection) = known.filter(|known| known.remote_id == remote.1) else {
            if !is_close() {
                self.send(handle, remote, Body::Reset);
            }
            return;
        };
        if connection.closed.is_some() {
            return;
        }
        // As in QUIC, only the dialer may migrate to a new address (RFC 9000, section 9).
        if connection.side == Side::Dialer && connection.remote != remote.0 {
            return;
        }
        self.scheduler.touch(handle);
        connection.remote = remote.0;
        if let Err(violation) = connection.receive(now, number, frames) {
            let error = ConnectionError::Transport(violation.into());
            self.close_with(now, handle, error, CloseCode::PROTOCOL_VIOLATION, violation);
        }
        self.collect_events(handle);
    }

    fn close_with(
        &mut self,
        now: Instant,
        handle: Handle,
        error: ConnectionError,
        code: CloseCode,
        reason: &str,
    ) {
        let Some(connection) = self.connections.get_mut(&handle) else {
            return;
        };
        if connection.closed.is_some() {
            return;
        }
        let (number, frames) = connection.close_frames(code, reason);
        let packet = Packet {
            to: connection.remote_id,
            from: handle,
            body: Body::Data { number, frames },
        };
        let close_packet = Transmit {
            to: connection.remote,
            bytes: packet.encode(),
        };
        let until = now + connection.draining_time().min(CLOSE_WAIT_MAX);
        connection.close(error);
        self.scheduler.touch(handle);
        self.transmits.push_back(close_packet.clone());
        self.draining.insert(
            handle,
            Draining {
                until,
                close_packet,
            },
        );
        self.collect_events(handle);
    }

    fn collect_events(&mut self, handle: Handle) {
        let Some(connection) = self.connections.get_mut(&handle) else {
            return;
        };
        let events = connection.events.drain(..).map(|notice| match notice {
            ConnectionEvent::Opened => Event::StreamOpened(handle),
            ConnectionEvent::Readable(stream) => Event::Readable(handle, stream),
            ConnectionEvent::Writable(stream) => Event::Writable(handle, stream),
            ConnectionEvent::StreamsAllowed => Event::StreamsAllowed(handle),
            ConnectionEvent::Datagram => Event::Datagram(handle),
            ConnectionEvent::Closed => Event::Closed(handle),
        });
        self.events.extend(events);
    }

    fn send(&mut self, from: Handle, to: (SocketAddr, ConnectionId), body: Body) {
        let bytes = Packet {
            to: to.1,
            from,
            body,
        }
        .encode();
        self.transmits.push_back(Transmit { to: to.0, bytes });
    }

    /// Returns an open connection and marks it as possibly having something to send.
    fn touch_connection(&mut self, handle: Handle) -> Result<&mut Connection, ConnectionError> {
        let connection = get_open(&mut self.connections, handle)?;
        self.scheduler.touch(handle);
        Ok(connection)
    }

    fn generate_id(&mut self) -> ConnectionId {
        ConnectionId(self.rng.next_u64() | 1)
    }

    fn generate_nonce(&mut self) -> [u8; 32] {
        let mut nonce = [0; 32];
        self.rng.fill_bytes(&mut nonce);
        nonce
    }
}

/// Returns the connection if it is open, or its close reason otherwise.
fn get_open(
    connections: &mut BTreeMap<Handle, Connection>,
    handle: Handle,
) -> Result<&mut Connection, ConnectionError> {
    let code = CloseCode::NONE;
    let Some(connection) = connections.get_mut(&handle) else {
        return Err(ConnectionError::ClosedLocally { code });
    };
    match &connection.closed {
        None => Ok(connection),
        Some(error) => Err(error.clone()),
    }
}
