//! The transmit path of one link: batching, backpressure, heartbeats and RTT measurement.

use std::collections::VecDeque;

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_base::rtt::Estimate;
use smalti_base::time::{Duration, Instant};

use super::config::Config;
use super::io::{LinkId, Output, UnbondReason};
use super::link::LinkClosure;
use super::messages::{Ack, LinkStream, Offsets};
use super::outbox::{Outbox, QueuedItem};
use super::peer::BondsContext;
use super::window::{ACK_BYTES, Receipts, SendWindow};
use crate::messages::Priority;

/// The maximum number of frames per stream that the transport has not accepted yet. The transport
/// writes one frame while the next one is ready.
pub(super) const FRAMES_IN_FLIGHT_MAX: usize = 2;

/// The maximum number of unanswered pings that are tracked.
const PINGS_MAX: usize = 16;

/// The interval at which pings are answered, so that the peer can measure the RTT.
const PONG_INTERVAL: Duration = Duration::from_secs(5);

/// A ping is also answered if this node has sent nothing for this long. A peer that pings more
/// often than this node may also have a shorter timeout, and would otherwise close the link.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// An unanswered ping.
#[derive(Clone, Copy, Debug)]
struct SentPing {
    number: u64,
    at: Instant,
    /// The number of unacknowledged bytes that preceded the ping.
    in_flight: u64,
    /// The number of bytes that had been received before the ping.
    received: u64,
}

#[derive(Debug)]
pub(super) struct Transmitter {
    link: LinkId,
    outbox: Outbox,
    window: SendWindow,
    receipts: Receipts,
    /// Whether a queued item must be sent as soon as the transport can accept it.
    is_urgent: bool,
    /// The deadline for sending the non-urgent items.
    batch_until: Instant,
    /// The submission time of each frame that the transport has not accepted yet, by stream.
    in_flight: [VecDeque<Instant>; 2],
    /// The time at which the last frame was passed to the transport.
    sent_at: Instant,
    last_contact: Instant,
    next_ping_at: Instant,
    /// The time at which a ping was last answered.
    answered_at: Option<Instant>,
    next_ping: u64,
    pings: VecDeque<SentPing>,
    rtt: Option<Estimate>,
    /// The round-trip time without the queues that this link has built up.
    base_rtt: Option<Duration>,
}

impl Transmitter {
    pub(super) fn new(now: Instant, link: LinkId, shared: &mut BondsContext) -> Self {
        let first = shared.random_up_to(shared.config.heartbeat_interval);
        Self {
            link,
            outbox: Outbox::default(),
            window: SendWindow::default(),
            receipts: Receipts::default(),
            is_urgent: false,
            batch_until: Instant::FAR_FUTURE,
            in_flight: Default::default(),
            sent_at: now,
            last_contact: now,
            next_ping_at: now + first,
            answered_at: None,
            next_ping: 0,
            pings: VecDeque::new(),
            rtt: None,
            base_rtt: None,
        }
    }

    pub(super) fn rtt(&self) -> Option<Duration> {
        self.rtt.map(Estimate::smoothed)
    }

    /// Returns the number of bytes that are queued for `group`.
    pub(super) fn queued_bytes(&self, group: GroupId) -> usize {
        self.outbox.queued_bytes(group)
    }

    pub(super) fn deadline(&self) -> Instant {
        self.next_ping_at.min(self.batch_until)
    }

    /// Queues an item for immediate sending. Returns the number of messages that were dropped to
    /// make room.
    pub(super) fn enqueue(&mut self, group: GroupId, item: QueuedItem) -> u64 {
        self.is_urgent = true;
        self.outbox.push(group, item, &self.window)
    }

    /// Queues a message. Returns the number of messages that were dropped to make room.
    pub(super) fn enqueue_message(
        &mut self,
        now: Instant,
        group: GroupId,
        payload: Bytes,
        priority: Priority,
        config: &Config,
    ) -> u64 {
        if priority == Priority::Deferred {
            self.batch_until = self.batch_until.min(now + config.batch_delay);
        } else {
            self.is_urgent = true;
        }
        let item = match priority {
            Priority::Control => QueuedItem::Control(payload),
            Priority::Normal | Priority::Deferred => QueuedItem::Message(payload),
        };
        self.outbox.push(group, item, &self.window)
    }

    /// Discards the queued messages of `group`, and returns their number.
    pub(super) fn drop_messages(&mut self, group: GroupId) -> u64 {
        self.outbox.drop_messages(group)
    }

    /// Sends the frames that are due, as far as the transport and the send window allow.
    pub(super) fn flush(&mut self, now: Instant, shared: &mut BondsContext) {
        let horizon = self.horizon(&shared.config);
        self.window
            .expire(now, horizon.max(shared.config.heartbeat_interval));
        while self.is_urgent
            && let Some(stream) = self.ready_stream()
        {
            self.send_frame(now, stream, self.window.frame_room(), shared);
        }
        if self.next_stream().is_none() {
            self.is_urgent = false;
            self.batch_until = Instant::FAR_FUTURE;
        }
    }

    /// Returns the stream of the next frame, or `None` if nothing is queued.
    fn next_stream(&self) -> Option<LinkStream> {
        if self.outbox.has_control() || self.receipts.is_due() {
            return Some(LinkStream::Control);
        }
        self.outbox.has_bulk().then_some(LinkStream::Bulk)
    }

    /// Returns the stream of the next frame if that frame can be sent now.
    fn ready_stream(&self) -> Option<LinkStream> {
        let stream = self.next_stream()?;
        let has_room = stream == LinkStream::Control || self.window.room() > 0;
        (has_room && self.in_flight[stream as usize].len() < FRAMES_IN_FLIGHT_MAX).then_some(stream)
    }

    /// Returns the period over which the rate of the path is measured. Its minimum covers the
    /// delays of scheduling, which exceed the round trip of a local network.
    fn horizon(&self, config: &Config) -> Duration {
        let rtt = self.base_rtt.unwrap_or_default();
        (config.heartbeat_interval / 5).max(2 * rtt)
    }

    /// Sends all queued items, ignoring the limit of frames in flight and the send window.
    pub(super) fn flush_all(&mut self, now: Instant, shared: &mut BondsContext) {
        while let Some(stream) = self.next_stream() {
            self.send_frame(now, stream, usize::MAX, shared);
        }
    }

    /// Passes one frame of queued items to the transport. `room` limits a bulk frame.
    fn send_frame(
        &mut self,
        now: Instant,
        stream: LinkStream,
        room: usize,
        shared: &mut BondsContext,
    ) {
        let frame = match stream {
            LinkStream::Control => {
                if let Some(number) = self.outbox.queued_ping() {
                    if self.pings.len() == PINGS_MAX {
                        self.pings.pop_front();
                    }
                    self.pings.push_back(SentPing {
                        number,
                        at: now,
                        in_flight: self.window.in_flight(),
                        received: self.receipts.total(),
                    });
                }
                self.outbox.control_frame(self.receipts.take())
            }
            LinkStream::Bulk => self.outbox.bulk_frame(self.window.sent(), room),
        };
        self.window.record_sent(now, stream, frame.body_len());
        self.in_flight[stream as usize].push_back(now);
        self.sent_at = now;
        let link = self.link;
        shared.outputs.push_back(Output::Send {
            link,
            stream,
            frame,
        });
    }

    /// Records that the transport has accepted the oldest frame of `stream`.
    pub(super) fn sent(&mut self, stream: LinkStream) {
        self.in_flight[stream as usize].pop_front();
    }

    /// Records that a frame has arrived, and that those up to `offsets` have been processed.
    pub(super) fn record_received(&mut self, now: Instant, offsets: Offsets, config: &Config) {
        self.detect_pause(now, config);
        self.last_contact = now;
        self.receipts.received(now, offsets, self.horizon(config));
        self.is_urgent |= self.receipts.is_due();
    }

    pub(super) fn on_ack(&mut self, now: Instant, ack: Ack) {
        self.window.on_ack(now, ack);
        self.outbox.acknowledge(self.window.acknowledged().bulk);
    }

    /// Handles a ping from the peer, and queues a pong if one is due.
    pub(super) fn on_ping(&mut self, now: Instant, number: u64) {
        let is_due = |at| now.since(at) >= PONG_INTERVAL;
        if self.answered_at.is_none_or(is_due) || now.since(self.sent_at) >= QUIET_MAX {
            self.answered_at = Some(now);
            self.outbox.pong(number);
            self.is_urgent = true;
        }
    }

    pub(super) fn on_pong(&mut self, now: Instant, number: u64) {
        while let Some(&ping) = self.pings.front()
            && ping.number <= number
        {
            self.pings.pop_front();
            if ping.number == number {
                self.record_round_trip(now, ping);
            }
        }
    }

    fn record_round_trip(&mut self, now: Instant, ping: SentPing) {
        let sample = now.since(ping.at);
        match &mut self.rtt {
            Some(estimate) => estimate.update(sample),
            none => *none = Some(Estimate::new(sample)),
        }
        // The path may have become longer, but only an idle link measures it without its own queue.
        let queued = ping.in_flight + (self.receipts.total() - ping.received);
        let base = self.base_rtt.map_or(sample, |base| base.min(sample));
        self.base_rtt = Some(if queued < ACK_BYTES {
            (base + sample) / 2
        } else {
            base
        });
    }

    /// Returns whether the next heartbeat and its timeout checks are due.
    pub(super) fn is_heartbeat_due(&self, now: Instant) -> bool {
        self.next_ping_at <= now
    }

    /// Restarts the timeouts if this node was paused, because it cannot know whether the peer was
    /// unresponsive during the pause.
    fn detect_pause(&mut self, now: Instant, config: &Config) {
        if now.since(self.deadline()) > config.heartbeat_interval {
            self.last_contact = now;
            self.in_flight.iter_mut().flatten().for_each(|at| *at = now);
            self.window.restart_wait(now);
        }
    }

    /// Sends the frames and pings that are due.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        shared: &mut BondsContext,
    ) -> Result<(), LinkClosure> {
        self.detect_pause(now, &shared.config);
        if self.batch_until <= now {
            self.is_urgent = true;
            self.batch_until = Instant::FAR_FUTURE;
        }
        if self.is_heartbeat_due(now) {
            self.heartbeat(now, shared)?;
        }
        Ok(())
    }

    /// Sends the next ping now if it is due by `due_by`. Returns how early the ping was sent.
    pub(super) fn ping_early(
        &mut self,
        now: Instant,
        due_by: Instant,
        shared: &mut BondsContext,
    ) -> Option<Duration> {
        // Leave an overdue ping to the timeout handler, which checks whether this node was paused
        // or the link has failed.
        let is_early = now < self.next_ping_at && self.next_ping_at <= due_by;
        let early = self.next_ping_at.since(now);
        (is_early && self.heartbeat(now, shared).is_ok()).then_some(early)
    }

    /// Queues a ping. Returns an error and changes nothing if the link has timed out.
    fn heartbeat(&mut self, now: Instant, shared: &mut BondsContext) -> Result<(), LinkClosure> {
        let timeout = shared.config.link_timeout();
        if now.since(self.last_contact) >= timeout {
            return Err(LinkClosure::timed_out(UnbondReason::HeartbeatTimeout));
        }
        let frames = self.in_flight.iter().flatten().copied();
        let mut waits = frames.chain(self.window.waiting_since());
        if waits.any(|at| now.since(at) >= timeout) {
            return Err(LinkClosure::timed_out(UnbondReason::Stalled));
        }
        self.next_ping += 1;
        self.outbox.ping(self.next_ping);
        self.is_urgent = true;
        let jitter = shared.random_up_to(shared.config.heartbeat_jitter);
        self.next_ping_at = now + shared.config.heartbeat_interval + jitter;
        Ok(())
    }

    pub(super) fn check_invariants(&self) {
        self.outbox.check_invariants();
        let is_batching = !self.is_urgent && self.batch_until < Instant::FAR_FUTURE;
        assert!(
            self.outbox.is_empty() || is_batching || self.ready_stream().is_none(),
            "items are queued although the transport has capacity"
        );
    }
}
