//! The transmit path of one link: batching, backpressure, heartbeats and RTT measurement.

use std::collections::VecDeque;

use bytes::Bytes;
use smalti_base::id::GroupId;
use smalti_base::rtt::Estimate;
use smalti_base::time::{Duration, Instant};

use super::config::Config;
use super::io::{LinkId, Output, UnbondReason};
use super::link::LinkClosure;
use super::messages::Ack;
use super::outbox::{Outbox, QueuedItem};
use super::peer::BondsContext;
use super::window::{Receipts, SendWindow};
use crate::Priority;

/// The maximum number of frames that the transport has not accepted yet. The transport writes one
/// frame while the next one is ready.
pub(super) const FRAMES_IN_FLIGHT_MAX: usize = 2;

/// The maximum number of unanswered pings that are tracked.
const PINGS_MAX: usize = 16;

/// The interval at which pings are answered, so that the peer can measure the RTT.
const PONG_INTERVAL: Duration = Duration::from_secs(5);

/// A ping is also answered if this node has sent nothing for this long. A peer that pings more
/// often than this node may also have a shorter timeout, and would otherwise close the link.
const QUIET_MAX: Duration = Duration::from_secs(1);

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
    /// The submission time of each frame that the transport has not accepted yet.
    in_flight: VecDeque<Instant>,
    /// The time at which the last frame was passed to the transport.
    sent_at: Instant,
    last_contact: Instant,
    next_ping_at: Instant,
    /// The time at which a ping was last answered.
    answered_at: Option<Instant>,
    next_ping: u64,
    /// The number and send time of each unanswered ping.
    pings: VecDeque<(u64, Instant)>,
    rtt: Option<Estimate>,
    /// The shortest round-trip time, which excludes the queues that this link has built up.
    rtt_min: Option<Duration>,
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
            in_flight: VecDeque::new(),
            sent_at: now,
            last_contact: now,
            next_ping_at: now + first,
            answered_at: None,
            next_ping: 0,
            pings: VecDeque::new(),
            rtt: None,
            rtt_min: None,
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
        self.outbox.push(group, item)
    }

    /// Queues a message. Returns the number of messages that were dropped to make room.
    pub(super) fn enqueue_message(
        &mut self,
        now: Instant,
        (group, payload): (GroupId, Bytes),
        priority: Priority,
        config: &Config,
    ) -> u64 {
        // Reorder messages only if the link is congested. Each step ends with a flush, so an urgent
        // item that is still queued indicates congestion.
        let is_congested = self.is_urgent
            || self.window.room() == 0
            || self.in_flight.len() >= FRAMES_IN_FLIGHT_MAX;
        // A group without a backlog need not wait for the bulk data of other groups. Its messages
        // stay in order, because the control queue is served first.
        let is_idle = || self.queued_bytes(group) == 0 && self.window.allows_overdraft();
        if is_congested && (priority == Priority::Control || is_idle()) {
            self.is_urgent = true;
            return self.outbox.push_control(group, payload);
        }
        if priority == Priority::Deferred {
            self.batch_until = self.batch_until.min(now + config.batch_delay);
        } else {
            self.is_urgent = true;
        }
        self.outbox.push(group, QueuedItem::Message(payload))
    }

    /// Discards the queued messages of `group`, and returns their number.
    pub(super) fn drop_messages(&mut self, group: GroupId) -> u64 {
        self.outbox.drop_messages(group)
    }

    /// Sends the frames that are due, as far as the transport and the send window allow.
    pub(super) fn flush(&mut self, now: Instant, shared: &mut BondsContext) {
        self.window.expire(now, self.horizon(&shared.config));
        while self.is_urgent && self.can_send() {
            self.send_frame(now, self.window.frame_room(), shared);
        }
    }

    fn can_send(&self) -> bool {
        self.in_flight.len() < FRAMES_IN_FLIGHT_MAX
            && (self.window.room() > 0 || self.outbox.has_control() || self.receipts.is_due())
    }

    /// Returns the period over which the rate of the path is measured.
    fn horizon(&self, config: &Config) -> Duration {
        let rtt = self.rtt_min.unwrap_or_default();
        config.heartbeat_interval.max(2 * rtt)
    }

    /// Sends all queued items, ignoring the limit of frames in flight and the send window.
    pub(super) fn flush_all(&mut self, now: Instant, shared: &mut BondsContext) {
        self.is_urgent = true;
        while self.is_urgent {
            self.send_frame(now, usize::MAX, shared);
        }
    }

    /// Passes one frame of queued items to the transport.
    fn send_frame(&mut self, now: Instant, room: usize, shared: &mut BondsContext) {
        if let Some((frame, ping)) = self.outbox.next_frame(self.receipts.take(), room) {
            self.window.sent(now, frame.body_len());
            if let Some(number) = ping {
                if self.pings.len() == PINGS_MAX {
                    self.pings.pop_front();
                }
                self.pings.push_back((number, now));
            }
            self.in_flight.push_back(now);
            self.sent_at = now;
            let link = self.link;
            shared.outputs.push_back(Output::Send { link, frame });
        }
        if self.outbox.is_empty() {
            self.is_urgent = false;
            self.batch_until = Instant::FAR_FUTURE;
        }
    }

    /// Records that the transport has accepted the oldest frame.
    pub(super) fn sent(&mut self) {
        self.in_flight.pop_front();
    }

    /// Records that a frame of `len` bytes has arrived.
    pub(super) fn record_received(&mut self, now: Instant, len: usize, config: &Config) {
        self.detect_pause(now, config);
        self.last_contact = now;
        self.receipts.received(now, len, self.horizon(config));
        self.is_urgent |= self.receipts.is_due();
    }

    pub(super) fn on_ack(&mut self, now: Instant, ack: Ack) {
        self.window.on_ack(now, ack);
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
        while let Some((ping_number, sent_at)) = self.pings.front().copied() {
            if ping_number > number {
                return;
            }
            self.pings.pop_front();
            if ping_number == number {
                let sample = now.since(sent_at);
                self.rtt_min = Some(self.rtt_min.map_or(sample, |min| min.min(sample)));
                match &mut self.rtt {
                    Some(estimate) => estimate.update(sample),
                    none => *none = Some(Estimate::new(sample)),
                }
            }
        }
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
            self.in_flight.iter_mut().for_each(|at| *at = now);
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
        let waits = [self.in_flight.front().copied(), self.window.waiting_since()];
        if waits.iter().flatten().any(|at| now.since(*at) >= timeout) {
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
            self.outbox.is_empty() || is_batching || !self.can_send(),
            "items are queued although the transport has capacity"
        );
    }
}
