//! Assigns times to log entries, and appends ticks so that timers fire.
//!
//! The group's monotonic clock must not depend on any wall clock. Otherwise, one leader with a
//! wrong clock could fire all timers at once, or stop them. Each member therefore remembers when it
//! received the last time in its log, and a leader continues from there with its own monotonic
//! clock. The result is never ahead of real time, apart from clock drift.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};

use super::GroupMachine;
use crate::{Batch, EventLimits, Index, LogTime, Payload, Position};

/// The minimum time between two ticks in microseconds, which batches the timers.
const TICK_INTERVAL_MIN: u64 = 10_000;

/// The maximum time between two ticks in microseconds, while a deadline is pending. A restart loses
/// the time since the last entry, so repeated restarts could otherwise postpone a deadline forever.
/// etcd checkpoints its leases for the same reason.
const CHECKPOINT_INTERVAL: u64 = 30_000_000;

/// A member's estimate of the group's time.
#[derive(Default)]
pub(super) struct LogClock {
    /// A value of the group's monotonic clock, and the local time at which it was received.
    anchor: Option<(u64, Instant)>,
    /// The last entry of the log when the anchor was last updated.
    seen: Position,
    /// The last value that this member has assigned as the leader.
    own: Option<u64>,
    /// The position of the last tick that this member has appended.
    tick: Position,
    /// The monotonic time of that tick.
    ticked_at: u64,
    /// The maximum number of retained events while this member leads.
    max_events: Option<u64>,
    wall: WallTime,
}

impl LogClock {
    pub(super) fn new(max_events: Option<u64>) -> Self {
        Self {
            max_events,
            ..Self::default()
        }
    }

    /// Forgets the log of the previous generation.
    pub(super) fn reset(&mut self) {
        *self = Self {
            wall: self.wall,
            max_events: self.max_events,
            ..Self::default()
        };
    }
}

impl GroupMachine {
    /// Sets the wall-clock time for the entries that this member appends from now on.
    pub const fn set_wall_clock(&mut self, wall: WallTime) {
        self.clock.wall = wall;
    }

    /// Returns this member's retention limits, and the time at which further events expire.
    fn event_limits(&self) -> (EventLimits, Option<u64>) {
        let excess = self.events.excess();
        let floor = self.replica.effects().with_state(|it| it.limits.floor);
        let limits = EventLimits {
            floor: floor.max(excess.floor),
            max_count: self.clock.max_events,
        };
        (limits, excess.next_expiry)
    }

    /// Updates the anchor if the log has a new time from another leader, or has been truncated.
    pub(super) fn observe_log_time(&mut self) {
        let (clock, log) = (&mut self.clock, self.group.raft.log());
        let seen = std::mem::replace(&mut clock.seen, log.last());
        let known = log.has(seen).then_some(seen.index);
        let added = (known.unwrap_or(log.base().index).0 + 1..=log.last().index.0).rev();
        let mut times = added.filter_map(|index| log.entry(Index(index))?.payload.time());
        let elapsed = match times.next() {
            Some(time) if Some(time.elapsed) == clock.own => return,
            Some(time) => time.elapsed,
            None if known.is_some() && clock.anchor.is_some() => return,
            None => match &self.unrestored {
                Some(installed) => installed.header.time.elapsed,
                None => self.replica.effects().time().elapsed,
            },
        };
        (clock.anchor, clock.own) = (Some((elapsed, self.now)), None);
    }

    /// Returns the time for an entry that this leader is about to append.
    fn next_time(&mut self) -> LogTime {
        self.observe_log_time();
        let (base, since) = self.clock.anchor.unwrap_or_default();
        let passed = u64::try_from(self.now.since(since).as_micros()).unwrap_or(u64::MAX);
        let wall = self.clock.wall;
        let elapsed = if mutant!(self.group.config, TimersFollowWallClock) {
            wall.as_micros()
        } else {
            base.saturating_add(passed)
        };
        self.clock.own = Some(elapsed);
        LogTime { wall, elapsed }
    }

    /// Appends commands to this leader's log.
    pub(super) fn append_commands(&mut self, mut batch: Batch) {
        // A placeholder lets the log decide the outcome, even if another leader has the command.
        if self.lacks_space_for(&batch.commands) {
            batch.commands = batch.commands.without_data(self.adds_data);
        }
        let time = self.next_time();
        self.group
            .append_own(Payload::Commands(Batch { time, ..batch }));
    }

    /// Returns when this member must append the next tick.
    pub(super) fn tick_due_at(&self) -> Option<Instant> {
        // The timers of a passive member are those of its snapshot.
        if self.group.is_passive {
            return None;
        }
        let (clock, effects) = (&self.clock, self.replica.effects());
        let timer = effects.with_state(crate::EffectsState::next_deadline);
        let (limits, expiry) = self.event_limits();
        let new_limits = effects.with_state(|it| it.limits != limits).then_some(0);
        let deadline = [timer, expiry, new_limits].into_iter().flatten().min()?;
        // Wait for the previous tick, because it may already fire the timer.
        let is_pending = clock.tick.index > self.replica.applied().index
            && self.group.raft.log().has(clock.tick);
        if is_pending || !self.group.accepts_commands() || self.is_full() {
            return None;
        }
        let applied = effects.time().elapsed;
        let mut due = deadline.max(clock.ticked_at.saturating_add(TICK_INTERVAL_MIN));
        if !mutant!(self.group.config, TimeNotCheckpointed) {
            due = due.min(applied.saturating_add(CHECKPOINT_INTERVAL));
        }
        let (base, since) = clock.anchor?;
        Some(since + Duration::from_micros(due.saturating_sub(base)))
    }

    /// Appends a tick if one is due.
    pub(super) fn tick(&mut self, now: Instant) {
        self.observe_log_time();
        if self.tick_due_at().is_some_and(|due| due <= now) {
            let time = self.next_time();
            self.group.raft.record_input(&self.group.ctx, now, true);
            self.group
                .append_own(Payload::Tick(time, self.event_limits().0));
            self.clock.ticked_at = time.elapsed;
            self.clock.tick = self.group.raft.last();
        }
    }
}
