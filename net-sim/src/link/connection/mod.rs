//! The state of one connection, including its streams and the frames that it sends and receives.

mod recovery;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use smalti_base::id::{Digest, PeerId};
use smalti_base::text;
use smalti_base::time::Instant;
use smalti_base::wire::{CloseCode, Side};
use smalti_core::runtime::flow_control::{Credit, WindowBudget};
use smalti_core::runtime::{ConnectionError, SendDatagramError, StreamError, limits};

use self::recovery::REORDERING_PACKETS;
use super::packet::{
    ACK_RANGES_MAX, CONTROL_FRAME_LEN, ConnectionId, DATAGRAM_LEN_MAX, Frame, PACKET_LEN_MAX,
    REASON_LEN_MAX, STREAM_FRAME_OVERHEAD,
};
use super::ranges::Ranges;
use super::stream::{RecvHalf, SendHalf};
use super::{CONNECTION_WINDOW, CREDIT_FRACTION, DATAGRAMS_MAX, SEND_WINDOW, STREAMS_MAX};

/// The maximum size of a packet header in bytes.
const HEADER_LEN: usize = 48;

/// The maximum number of bytes in flight, in addition to the stream windows that have grown. This
/// limit replaces congestion control.
const CONGESTION_WINDOW: usize = 512 << 10;

/// The maximum number of late packets that an acknowledgement lists in addition to its ranges.
const LATE_PACKETS_MAX: usize = 16;

/// The maximum delay before a packet is acknowledged.
const ACK_DELAY_MAX: Duration = Duration::from_millis(25);

/// An event for the user of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::link) enum ConnectionEvent {
    Opened,
    Readable(u64),
    Writable(u64),
    StreamsAllowed,
    Datagram,
    Closed,
}

/// A sent frame that must be retransmitted if its packet is lost.
#[derive(Clone, Debug)]
enum SentFrame {
    Stream(u64, Range<u64>, bool),
    MaxData,
    MaxStreamData(u64),
    MaxStreams,
    Reset(u64, CloseCode, u64),
    Stop(u64, CloseCode),
}

#[derive(Debug)]
struct SentPacket {
    number: u64,
    at: Instant,
    len: usize,
    contents: Vec<SentFrame>,
}

#[derive(Debug)]
struct Stream {
    send: SendHalf,
    recv: RecvHalf,
}

/// The delayed acknowledgement state.
///
/// An acknowledgement is sent immediately once two packets await one. A single packet is
/// acknowledged with the next outgoing packet, or after [`ACK_DELAY_MAX`] (RFC 9000, section 13.2).
#[derive(Debug, Default)]
struct PendingAcks {
    /// The arrival time of the oldest packet that awaits an acknowledgement.
    pending_since: Option<Instant>,
    is_due: bool,
}

impl PendingAcks {
    /// Schedules an acknowledgement. Set `immediately` if the packet indicates a loss.
    const fn schedule(&mut self, now: Instant, immediately: bool) {
        if self.pending_since.is_some() {
            self.is_due = true;
        } else {
            self.pending_since = Some(now);
        }
        self.is_due |= immediately;
    }

    /// Returns the acknowledgement delay if an acknowledgement should be sent now.
    fn take(&mut self, now: Instant, can_piggyback: bool) -> Option<Duration> {
        let pending_since = self.pending_since?;
        let delay = now.since(pending_since);
        (can_piggyback || self.is_due || delay >= ACK_DELAY_MAX).then(|| {
            *self = Self::default();
            delay
        })
    }

    /// Returns the deadline of the pending acknowledgement.
    fn due_at(&self) -> Option<Instant> {
        Some(self.pending_since? + ACK_DELAY_MAX)
    }
}

pub(in crate::link) struct Connection {
    pub(in crate::link) side: Side,
    pub(in crate::link) peer: PeerId,
    pub(in crate::link) protocol: Arc<str>,
    pub(in crate::link) remote: SocketAddr,
    pub(in crate::link) remote_id: ConnectionId,
    pub(in crate::link) secret: [u8; 32],
    pub(in crate::link) closed: Option<ConnectionError>,
    pub(in crate::link) events: VecDeque<ConnectionEvent>,
    streams: BTreeMap<u64, Stream>,
    /// The streams that can still be read after the connection has closed, because all their data
    /// had already arrived.
    unread: BTreeMap<u64, RecvHalf>,
    next_stream: u64,
    peer_max_streams: u64,
    max_streams: u64,
    opened_by_peer: u64,
    incoming: VecDeque<u64>,
    /// The number of bytes written to all streams, and the number that the peer allows.
    written_bytes: u64,
    peer_max_data: u64,
    /// The number of written bytes that the peer has not acknowledged.
    unacknowledged: u64,
    /// The streams whose last write was incomplete.
    blocked: BTreeSet<u64>,
    /// The number of bytes received on all streams. The next fields count the bytes that were read
    /// or discarded, and the bytes that the peer may send.
    received_bytes: u64,
    consumed_bytes: u64,
    max_data: u64,
    /// The part of the receive window that covers the initial windows of the streams.
    receive_window: u64,
    send_budget: WindowBudget,
    receive_budget: WindowBudget,
    /// The control frames waiting to be sent.
    control: VecDeque<Frame>,
    datagrams_out: VecDeque<Bytes>,
    datagrams_in: VecDeque<Bytes>,
    /// The stream that the next packet starts with, for round-robin scheduling.
    round_robin_cursor: u64,
    next_number: u64,
    /// The unacknowledged packets, sorted by packet number.
    sent: VecDeque<SentPacket>,
    /// The packets most recently declared lost, sorted by packet number.
    lost: VecDeque<SentPacket>,
    /// The reordering threshold, in packets, at which a packet is declared lost.
    reordering_threshold: u64,
    in_flight: usize,
    largest_acknowledged: Option<u64>,
    received: Ranges,
    /// The packets that arrived most recently while `received` had more ranges than fit into an
    /// acknowledgement. They would otherwise be retransmitted if they belong to an old range.
    late: VecDeque<u64>,
    acks: PendingAcks,
    ping: bool,
    rtt: Option<(Duration, Duration)>,
    min_rtt: Duration,
    probes: u32,
    last_received: Instant,
    last_sent: Instant,
}

impl Connection {
    pub(in crate::link) fn new(
        side: Side,
        peer: PeerId,
        protocol: Arc<str>,
        remote: (SocketAddr, ConnectionId),
        secret: [u8; 32],
        budget: &WindowBudget,
        now: Instant,
    ) -> Self {
        Self {
            side,
            peer,
            protocol,
            remote: remote.0,
            remote_id: remote.1,
            secret,
            closed: None,
            events: VecDeque::new(),
            streams: BTreeMap::new(),
            unread: BTreeMap::new(),
            next_stream: match side {
                Side::Dialer => 0,
                Side::Acceptor => 1,
            },
            peer_max_streams: STREAMS_MAX,
            max_streams: STREAMS_MAX,
            opened_by_peer: 0,
            incoming: VecDeque::new(),
            written_bytes: 0,
            unacknowledged: 0,
            blocked: BTreeSet::new(),
            peer_max_data: CONNECTION_WINDOW,
            received_bytes: 0,
            consumed_bytes: 0,
            max_data: CONNECTION_WINDOW,
            receive_window: CONNECTION_WINDOW,
            send_budget: budget.for_connection(),
            receive_budget: budget.for_connection(),
            control: VecDeque::new(),
            datagrams_out: VecDeque::new(),
            datagrams_in: VecDeque::new(),
            round_robin_cursor: 0,
            next_number: 0,
            sent: VecDeque::new(),
            lost: VecDeque::new(),
            reordering_threshold: REORDERING_PACKETS,
            in_flight: 0,
            largest_acknowledged: None,
            received: Ranges::default(),
            late: VecDeque::new(),
            acks: PendingAcks::default(),
            ping: side == Side::Dialer,
            rtt: None,
            min_rtt: Duration::MAX,
            probes: 0,
            last_received: now,
            last_sent: now,
        }
    }

    /// Returns one more than the highest packet number received from the peer.
    pub(in crate::link) fn received(&self) -> u64 {
        self.received.descending().next().map_or(0, |last| last.end)
    }

    // ---- Application interface ----

    pub(in crate::link) fn open(&mut self) -> Option<u64> {
        if self.next_stream / 2 >= self.peer_max_streams {
            return None;
        }
        let id = self.next_stream;
        self.next_stream += 2;
        self.insert_stream(id);
        let required = |streams| limits::connection_window_for(streams, limits::STREAM_WINDOW);
        if required(self.streams.len()) > self.receive_window {
            let opened = self
                .streams
                .keys()
                .filter(|other| *other % 2 == id % 2)
                .count();
            self.receive_window = self.receive_window.max(required(opened));
            self.consume(0);
        }
        Some(id)
    }

    pub(in crate::link) fn accept(&mut self) -> Option<u64> {
        self.incoming.pop_front()
    }

    pub(in crate::link) fn write(
        &mut self,
        id: u64,
        chunks: &mut [Bytes],
    ) -> Result<usize, StreamError> {
        let limit = self.write_limit();
        let stream = self.streams.get_mut(&id).ok_or(StreamError::Closed)?;
        let taken = stream.send.write(chunks, limit)?;
        self.written_bytes += taken as u64;
        self.unacknowledged += taken as u64;
        if chunks.iter().any(|chunk| !chunk.is_empty()) {
            self.blocked.insert(id);
        }
        Ok(taken)
    }

    /// Returns the number of bytes that the connection's credit and send window allow.
    fn write_limit(&self) -> u64 {
        let send_window = SEND_WINDOW + self.send_budget.used();
        (self.peer_max_data - self.written_bytes)
            .min(send_window.saturating_sub(self.unacknowledged))
    }

    /// Notifies the writers of the blocked streams that can write again.
    fn unblock(&mut self) {
        if self.write_limit() == 0 {
            return;
        }
        self.blocked.retain(|id| {
            let is_blocked = self.streams.get(id).is_some_and(|it| !it.send.has_credit());
            if !is_blocked {
                self.events.push_back(ConnectionEvent::Writable(*id));
            }
            is_blocked
        });
    }

    pub(in crate::link) fn finish(&mut self, id: u64) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.send.finish();
        }
    }

    pub(in crate::link) fn reset(&mut self, id: u64, code: CloseCode) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        let (unsent, unacknowledged) = (stream.send.unsent(), stream.send.unacknowledged());
        if let Some(len) = stream.send.reset() {
            self.written_bytes -= unsent;
            self.unacknowledged -= unacknowledged;
            self.control.push_back(Frame::Reset { id, code, len });
        }
        self.remove_if_done(id);
    }

    /// Returns `Some(Some(code))` if the peer stopped the stream, `Some(None)` if all data was
    /// delivered, and `None` if the stream is still open.
    pub(in crate::link) fn stopped(
        &self,
        id: u64,
    ) -> Result<Option<Option<CloseCode>>, StreamError> {
        let Some(stream) = self.streams.get(&id) else {
            return Ok(Some(None));
        };
        if stream.send.is_delivered() {
            return Ok(Some(None));
        }
        if let Some(code) = stream.send.stopped {
            return Ok(Some(Some(code)));
        }
        if stream.send.is_reset() {
            Err(StreamError::Closed)
        } else {
            Ok(None)
        }
    }

    pub(in crate::link) fn read(
        &mut self,
        id: u64,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Result<Option<Option<usize>>, StreamError> {
        // A read has no timestamp. The peer acknowledges every credit, so the arrival of the last
        // packet is recent enough to measure the rate between credits.
        let (now, rtt) = (self.last_received, self.round_trip());
        let Some(stream) = self.streams.get_mut(&id) else {
            return Err(StreamError::Closed);
        };
        let result = stream.recv.read(chunks, limit);
        if let Ok(Some(Some(taken))) = result {
            if let Some(credit) = stream.recv.new_credit(taken as u64, now, rtt) {
                self.control.push_back(Frame::credit(id, credit));
            }
            self.consume(taken as u64);
        }
        self.remove_if_done(id);
        result
    }

    /// Reads a stream that had arrived completely when the connection closed. Returns `None` for
    /// any other stream.
    pub(in crate::link) fn read_after_close(
        &mut self,
        id: u64,
        chunks: &mut Vec<Bytes>,
        limit: usize,
    ) -> Option<Option<usize>> {
        self.unread.get_mut(&id)?.read(chunks, limit).ok()?
    }

    pub(in crate::link) fn stop(&mut self, id: u64, code: CloseCode) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if stream.recv.stopped || stream.recv.is_done() {
            return;
        }
        let unread = stream.recv.stop();
        self.control.push_back(Frame::Stop { id, code });
        self.consume(unread);
        self.remove_if_done(id);
    }

    pub(in crate::link) fn send_datagram(
        &mut self,
        datagram: Bytes,
    ) -> Result<(), SendDatagramError> {
        if datagram.len() > DATAGRAM_LEN_MAX {
            return Err(SendDatagramError::TooLarge {
                len: datagram.len(),
                max: DATAGRAM_LEN_MAX,
            });
        }
        if self.datagrams_out.len() == DATAGRAMS_MAX {
            self.datagrams_out.pop_front();
        }
        self.datagrams_out.push_back(datagram);
        Ok(())
    }

    pub(in crate::link) fn read_datagram(&mut self) -> Option<Bytes> {
        self.datagrams_in.pop_front()
    }

    /// Derives 32 bytes of keying material from `label` and `context`. Both ends get the same
    /// result.
    pub(in crate::link) fn export(&self, label: &[u8], context: &[u8]) -> [u8; 32] {
        *Digest::of("simulated keying material", &[&self.secret, label, context]).as_bytes()
    }

    /// Returns the number and the frames of the packet that closes the connection.
    pub(in crate::link) fn close_frames(
        &mut self,
        code: CloseCode,
        reason: &str,
    ) -> (u64, Vec<Frame>) {
        let end = (0..=REASON_LEN_MAX.min(reason.len()))
            .rev()
            .find(|end| reason.is_char_boundary(*end));
        let reason = reason[..end.unwrap_or(0)].to_owned();
        self.next_number += 1;
        (self.next_number - 1, vec![Frame::Close { code, reason }])
    }

    pub(in crate::link) fn close(&mut self, error: ConnectionError) {
        if self.closed.is_none() {
            self.closed = Some(error);
            self.events.push_back(ConnectionEvent::Closed);
            self.unread = (std::mem::take(&mut self.streams).into_iter())
                .filter(|(_, stream)| stream.recv.is_complete())
                .map(|(id, stream)| (id, stream.recv))
                .collect();
            self.sent.clear();
            self.control.clear();
            self.datagrams_out.clear();
        }
    }

    // ---- Network interface ----

    /// Processes the frames of a received packet.
    ///
    /// # Errors
    ///
    /// Returns a description of the peer's protocol violation. The caller must close the
    /// connection.
    pub(in crate::link) fn receive(
        &mut self,
        now: Instant,
        number: u64,
        frames: Vec<Frame>,
    ) -> Result<(), &'static str> {
        self.last_received = now;
        if self.received.contains(number) {
            // A duplicate packet only triggers another acknowledgement.
            self.acks.schedule(now, true);
            return Ok(());
        }
        let expected = self.received();
        self.received.insert(number..number + 1);
        if self.received.len() <= ACK_RANGES_MAX {
            self.late.clear();
        } else if number < expected {
            self.late.truncate(LATE_PACKETS_MAX - 1);
            self.late.push_front(number);
        }
        while self.received.len() > ACK_RANGES_MAX * 4 {
            self.received.pop_first();
        }
        let wants_ack = |frame: &Frame| !matches!(frame, Frame::Ack { .. } | Frame::Close { .. });
        if frames.iter().any(wants_ack) {
            self.acks.schedule(now, number != expected);
        }
        for frame in frames {
            self.receive_frame(now, frame)?;
        }
        self.unblock();
        Ok(())
    }

    fn receive_frame(&mut self, now: Instant, frame: Frame) -> Result<(), &'static str> {
        match frame {
            Frame::Ack { ranges, delay } => {
                let delay = Duration::from_micros(u64::from(delay)).min(ACK_DELAY_MAX);
                self.receive_ack(now, &ranges, delay);
            }
            Frame::Ping => {}
            Frame::Stream {
                id,
                offset,
                fin,
                data,
            } => {
                let Some(stream) = self.peer_stream(id)? else {
                    return Ok(());
                };
                let new = stream.recv.receive(offset, data, fin)?;
                let (stopped, readable) = (stream.recv.stopped, stream.recv.is_readable());
                self.received_bytes += new;
                if self.received_bytes > self.max_data {
                    return Err("connection flow control limit exceeded");
                }
                if stopped {
                    self.consume(new);
                } else if readable {
                    self.events.push_back(ConnectionEvent::Readable(id));
                }
                self.remove_if_done(id);
            }
            Frame::MaxData(max) => self.peer_max_data = self.peer_max_data.max(max),
            Frame::MaxStreamData { id, read, window } => {
                if let Some(stream) = self.peer_stream(id)? {
                    stream.send.receive_credit(Credit { read, window });
                }
            }
            Frame::MaxStreams(max) => {
                if max > self.peer_max_streams {
                    self.peer_max_streams = max;
                    self.events.push_back(ConnectionEvent::StreamsAllowed);
                }
            }
            Frame::Reset { id, code, len } => {
                if let Some(stream) = self.peer_stream(id)? {
                    let (new, unread) = stream.recv.receive_reset(code, len)?;
                    self.received_bytes += new;
                    self.consume(unread);
                    self.events.push_back(ConnectionEvent::Readable(id));
                    self.remove_if_done(id);
                }
            }
            Frame::Stop { id, code } => {
                if let Some(stream) = self.peer_stream(id)? {
                    stream.send.stopped.get_or_insert(code);
                    self.events.push_back(ConnectionEvent::Writable(id));
                    self.reset(id, code);
                }
            }
            Frame::Datagram(datagram) => {
                if self.datagrams_in.len() == DATAGRAMS_MAX {
                    self.datagrams_in.pop_front();
                }
                self.datagrams_in.push_back(datagram);
                self.events.push_back(ConnectionEvent::Datagram);
            }
            Frame::Close { code, reason } => {
                let reason = text::escape_within(&reason, REASON_LEN_MAX).into();
                self.close(ConnectionError::ClosedByPeer { code, reason });
            }
        }
        Ok(())
    }

    /// Returns the stream that a frame refers to, or `None` if the stream has ended. Creates the
    /// stream if the peer is opening it.
    fn peer_stream(&mut self, id: u64) -> Result<Option<&mut Stream>, &'static str> {
        let opened_here = id % 2 == self.next_stream % 2;
        if opened_here {
            if id >= self.next_stream {
                return Err("frame for a stream that was never opened");
            }
            return Ok(self.streams.get_mut(&id));
        }
        let number = id / 2;
        if number >= self.max_streams {
            return Err("stream limit exceeded");
        }
        // Opening a stream implicitly opens the peer's streams with lower IDs.
        while self.opened_by_peer <= number {
            let opened = self.opened_by_peer * 2 + id % 2;
            self.opened_by_peer += 1;
            self.insert_stream(opened);
            self.incoming.push_back(opened);
            self.events.push_back(ConnectionEvent::Opened);
        }
        Ok(self.streams.get_mut(&id))
    }

    /// Returns whether control frames, such as flow control credit, are waiting to be sent.
    pub(in crate::link) fn has_control(&self) -> bool {
        !self.control.is_empty()
    }

    /// Returns the number and the frames of the next packet to send, if any.
    pub(in crate::link) fn poll_frames(&mut self, now: Instant) -> Option<(u64, Vec<Frame>)> {
        if self.closed.is_some() {
            return None;
        }
        let (mut frames, mut contents) = (Vec::new(), Vec::new());
        let mut room = PACKET_LEN_MAX - HEADER_LEN;
        if self.acks.pending_since.is_some() {
            room -= 12 + (self.received.len().min(ACK_RANGES_MAX) + self.late.len()) * 20;
        }
        if self.in_flight < CONGESTION_WINDOW + self.send_budget.used() as usize {
            self.fill(&mut frames, &mut contents, &mut room);
        }
        if std::mem::take(&mut self.ping) && frames.is_empty() {
            frames.push(Frame::Ping);
        }
        let is_ack_eliciting = !frames.is_empty();
        if let Some(delay) = self.acks.take(now, is_ack_eliciting) {
            let ranges = self.received.descending().take(ACK_RANGES_MAX);
            let ranges = ranges.map(|range| (range.start, range.end - 1));
            let late = self.late.drain(..).map(|number| (number, number));
            let ranges = ranges.chain(late).collect();
            let delay = u32::try_from(delay.as_micros()).unwrap_or(u32::MAX);
            frames.push(Frame::Ack { ranges, delay });
        }
        if frames.is_empty() {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        if is_ack_eliciting {
            let len = PACKET_LEN_MAX - room;
            self.in_flight += len;
            self.sent.push_back(SentPacket {
                number,
                at: now,
                len,
                contents,
            });
            self.last_sent = now;
        }
        Some((number, frames))
    }

    fn fill(&mut self, frames: &mut Vec<Frame>, contents: &mut Vec<SentFrame>, room: &mut usize) {
        while *room >= CONTROL_FRAME_LEN
            && let Some(frame) = self.control.pop_front()
        {
            *room -= CONTROL_FRAME_LEN;
            match &frame {
                Frame::MaxData(_) => contents.push(SentFrame::MaxData),
                Frame::MaxStreamData { id, .. } => contents.push(SentFrame::MaxStreamData(*id)),
                Frame::MaxStreams(_) => contents.push(SentFrame::MaxStreams),
                Frame::Reset { id, code, len } => contents.push(SentFrame::Reset(*id, *code, *len)),
                Frame::Stop { id, code } => contents.push(SentFrame::Stop(*id, *code)),
                Frame::Ack { .. }
                | Frame::Ping
                | Frame::Stream { .. }
                | Frame::Datagram(_)
                | Frame::Close { .. } => {}
            }
            frames.push(frame);
        }
        while let Some(datagram) = self.datagrams_out.front() {
            let len = datagram.len() + 8;
            if len > *room {
                break;
            }
            *room -= len;
            frames.extend(self.datagrams_out.pop_front().map(Frame::Datagram));
        }
        if !self.streams.values().any(|stream| stream.send.has_unsent()) {
            return;
        }
        // Visit each stream once, starting after the last stream served.
        for ids in [
            self.round_robin_cursor..u64::MAX,
            0..self.round_robin_cursor,
        ] {
            for (&id, stream) in self.streams.range_mut(ids) {
                if *room <= STREAM_FRAME_OVERHEAD {
                    self.round_robin_cursor = id;
                    return;
                }
                while let Some((offset, data, fin, is_new)) = stream
                    .send
                    .next_chunk(room.saturating_sub(STREAM_FRAME_OVERHEAD))
                {
                    *room -= STREAM_FRAME_OVERHEAD + data.len();
                    contents.push(SentFrame::Stream(
                        id,
                        offset..offset + data.len() as u64,
                        fin,
                    ));
                    frames.push(Frame::Stream {
                        id,
                        offset,
                        fin,
                        data,
                    });
                    if *room <= STREAM_FRAME_OVERHEAD || is_new {
                        break;
                    }
                }
                self.round_robin_cursor = id + 1;
            }
        }
    }

    /// Releases the flow control credit for `len` bytes that were read or discarded.
    fn consume(&mut self, len: u64) {
        self.consumed_bytes += len;
        let window = self.receive_window + self.receive_budget.receive_window();
        let max = self.consumed_bytes + window;
        if max >= self.max_data + window / CREDIT_FRACTION {
            self.max_data = max;
            self.control.push_back(Frame::MaxData(max));
        }
    }

    fn insert_stream(&mut self, id: u64) {
        let send = SendHalf::new(self.send_budget.clone());
        let recv = RecvHalf::new(self.receive_budget.clone());
        self.streams.insert(id, Stream { send, recv });
    }

    fn remove_if_done(&mut self, id: u64) {
        let done = |stream: &Stream| stream.send.is_done() && stream.recv.is_done();
        if !self.streams.get(&id).is_some_and(done) {
            return;
        }
        self.streams.remove(&id);
        if id % 2 != self.next_stream % 2 {
            self.max_streams += 1;
            if self
                .max_streams
                .is_multiple_of(STREAMS_MAX / CREDIT_FRACTION)
            {
                self.control.push_back(Frame::MaxStreams(self.max_streams));
            }
        }
    }
}
