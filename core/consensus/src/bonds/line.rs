//! The transmit path of one link: batching, backpressure, heartbeats and RTT measurement.

use std::collections::VecDeque;

use smalti_base::id::GroupId;
use smalti_base::rtt::Estimate;
use smalti_base::time::{Duration, Instant};

use super::config::Config;
use super::io::{LinkId, Loss, Output};
use super::link::Closing;
use super::outbox::{Outbox, Said};
use super::peer::Shared;

/// The maximum number of frames that the transport has not accepted yet. The transport writes one
/// frame while the next one is ready.
pub(super) const FRAMES_UNDER_WAY_MAX: usize = 2;

/// The maximum number of unanswered pings that are tracked.
const PINGS_MAX: usize = 16;

/// The interval at which pings are answered, so that the peer can measure the RTT.
const ANSWERED_EVERY: Duration = Duration::from_secs(5);

/// A ping is also answered if nothing was sent for this long. A peer that pings more often than
/// this node may have a shorter timeout.
const QUIET_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Line {
    link: LinkId,
    outbox: Outbox,
    /// Whether a queued item must be sent as soon as the transport can accept it.
    hurry: bool,
    /// The deadline for sending the non-urgent items.
    gather_until: Instant,
    /// The submission time of each frame that the transport has not accepted yet.
    under_way: VecDeque<Instant>,
    /// The time at which the last frame was passed to the transport.
    sent_at: Instant,
    heard_at: Instant,
    next_ping_at: Instant,
    /// The time at which a ping was last answered.
    answered_at: Option<Instant>,
    next_ping: u64,
    /// The number and send time of each unanswered ping.
    pings: VecDeque<(u64, Instant)>,
    rtt: Option<Estimate>,
}

impl Line {
    pub(super) fn new(now: Instant, link: LinkId, shared: &mut Shared) -> Self {
        let first = shared.random_up_to(shared.config.heartbeat_interval);
        Self {
            link,
            outbox: Outbox::default(),
            hurry: false,
            gather_until: Instant::FAR_FUTURE,
            under_way: VecDeque::new(),
            sent_at: now,
            heard_at: now,
            next_ping_at: now + first,
            answered_at: None,
            next_ping: 0,
            pings: VecDeque::new(),
            rtt: None,
        }
    }

    pub(super) fn rtt(&self) -> Option<Duration> {
        self.rtt.map(Estimate::smoothed)
    }

    /// Returns the number of bytes that are queued for `group`.
    pub(super) fn waiting(&self, group: GroupId) -> usize {
        self.outbox.waiting(group)
    }

    pub(super) fn deadline(&self) -> Instant {
        self.next_ping_at.min(self.gather_until)
    }

    /// Queues an item for immediate sending. Returns the number of messages that were dropped to
    /// make room.
    pub(super) fn say(&mut self, group: GroupId, said: Said) -> u64 {
        self.hurry = true;
        self.outbox.push(group, said)
    }

    /// Queues an item to be sent by `until`. Returns the number of messages that were dropped to
    /// make room.
    pub(super) fn say_by(&mut self, until: Instant, group: GroupId, said: Said) -> u64 {
        self.gather_until = self.gather_until.min(until);
        self.outbox.push(group, said)
    }

    /// Discards the queued messages of `group`, and returns their number.
    pub(super) fn drop_messages(&mut self, group: GroupId) -> u64 {
        self.outbox.drop_messages(group)
    }

    /// Sends the frames that are due, up to the limit of frames in flight.
    pub(super) fn flush(&mut self, now: Instant, shared: &mut Shared) {
        while self.hurry && self.under_way.len() < FRAMES_UNDER_WAY_MAX {
            self.send_frame(now, shared);
        }
    }

    /// Sends all queued items, ignoring the limit of frames in flight.
    pub(super) fn flush_all(&mut self, now: Instant, shared: &mut Shared) {
        self.hurry = true;
        while self.hurry {
            self.send_frame(now, shared);
        }
    }

    /// Passes one frame of queued items to the transport.
    fn send_frame(&mut self, now: Instant, shared: &mut Shared) {
        if let Some((frame, ping)) = self.outbox.next_frame() {
            if let Some(number) = ping {
                if self.pings.len() == PINGS_MAX {
                    self.pings.pop_front();
                }
                self.pings.push_back((number, now));
            }
            self.under_way.push_back(now);
            self.sent_at = now;
            let link = self.link;
            shared.outputs.push_back(Output::Send { link, frame });
        }
        if self.outbox.is_empty() {
            self.hurry = false;
            self.gather_until = Instant::FAR_FUTURE;
        }
    }

    /// Records that the transport has accepted the oldest frame.
    pub(super) fn sent(&mut self) {
        self.under_way.pop_front();
    }

    /// Records that a frame of the peer has arrived.
    pub(super) fn heard(&mut self, now: Instant, config: &Config) {
        self.note_pause(now, config);
        self.heard_at = now;
    }

    /// Handles a ping from the peer, and queues a pong if one is due.
    pub(super) fn take_ping(&mut self, now: Instant, number: u64) {
        let is_due = |at| now.since(at) >= ANSWERED_EVERY;
        if self.answered_at.is_none_or(is_due) || now.since(self.sent_at) >= QUIET_MAX {
            self.answered_at = Some(now);
            self.outbox.pong(number);
            self.hurry = true;
        }
    }

    pub(super) fn take_pong(&mut self, now: Instant, number: u64) {
        while let Some((asked, sent_at)) = self.pings.front().copied() {
            if asked > number {
                return;
            }
            self.pings.pop_front();
            if asked == number {
                let sample = now.since(sent_at);
                match &mut self.rtt {
                    Some(estimate) => estimate.update(sample),
                    none => *none = Some(Estimate::new(sample)),
                }
            }
        }
    }

    /// Returns whether the next heartbeat and its timeout checks are due.
    pub(super) fn is_beat_due(&self, now: Instant) -> bool {
        self.next_ping_at <= now
    }

    /// Restarts the timeouts if this node was paused, because it cannot know whether the peer was
    /// unresponsive during the pause.
    fn note_pause(&mut self, now: Instant, config: &Config) {
        if now.since(self.deadline()) > config.heartbeat_interval {
            self.heard_at = now;
            self.under_way.iter_mut().for_each(|at| *at = now);
        }
    }

    /// Sends the frames and pings that are due.
    pub(super) fn handle_timeout(
        &mut self,
        now: Instant,
        shared: &mut Shared,
    ) -> Result<(), Closing> {
        self.note_pause(now, &shared.config);
        if self.gather_until <= now {
            self.hurry = true;
            self.gather_until = Instant::FAR_FUTURE;
        }
        if self.is_beat_due(now) {
            self.beat(now, shared)?;
        }
        Ok(())
    }

    /// Sends the next ping now if it is due by `due_by`. Returns how early the ping was sent.
    pub(super) fn ping_early(
        &mut self,
        now: Instant,
        due_by: Instant,
        shared: &mut Shared,
    ) -> Option<Duration> {
        // An overdue ping may indicate a pause of this node or a failed link, which the timeout
        // handler detects.
        let is_early = now < self.next_ping_at && self.next_ping_at <= due_by;
        let early = self.next_ping_at.since(now);
        (is_early && self.beat(now, shared).is_ok()).then_some(early)
    }

    /// Queues a ping. Returns an error and changes nothing if the link has timed out.
    fn beat(&mut self, now: Instant, shared: &mut Shared) -> Result<(), Closing> {
        let silence = shared.config.silence();
        if now.since(self.heard_at) >= silence {
            return Err(Closing::timed_out(Loss::Silent));
        }
        let oldest = self.under_way.front();
        if oldest.is_some_and(|at| now.since(*at) >= silence) {
            return Err(Closing::timed_out(Loss::Stalled));
        }
        self.next_ping += 1;
        self.outbox.ping(self.next_ping);
        self.hurry = true;
        let jitter = shared.random_up_to(shared.config.heartbeat_jitter);
        self.next_ping_at = now + shared.config.heartbeat_interval + jitter;
        Ok(())
    }

    pub(super) fn check_invariants(&self) {
        self.outbox.check_invariants();
        let is_gathering = !self.hurry && self.gather_until < Instant::FAR_FUTURE;
        assert!(
            self.outbox.is_empty() || is_gathering || self.under_way.len() >= FRAMES_UNDER_WAY_MAX,
            "items are queued although the transport has capacity"
        );
    }
}
