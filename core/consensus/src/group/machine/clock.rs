//! Assigns times to log entries, and appends ticks so that timers fire.

use smalti_base::mutant;
use smalti_base::time::{Instant, WallTime};

use super::GroupMachine;
use crate::{Batch, EventLimits, Index, LogTime, Payload, Position};

/// The minimum time between two ticks in microseconds, which batches the timers.
const TICK_INTERVAL_MIN: u64 = 10_000;

/// The maximum time between two ticks in microseconds, while a deadline is pending. A restart of
/// all members loses the time since the last entry, so repeated restarts could otherwise postpone a
/// deadline forever. etcd checkpoints its leases for the same reason.
const CHECKPOINT_INTERVAL: u64 = 30_000_000;

/// A member's progress in reading and writing the times in its log.
#[derive(Default)]
pub(super) struct LogClock {
    /// The last entry of the log when its time was last read.
    seen: Position,
    /// The position of the last tick that this member has appended.
    tick: Position,
    /// The monotonic time of that tick.
    ticked_at: u64,
}

impl GroupMachine {
    /// Sets the wall-clock time for the entries that this member appends from now on.
    pub const fn set_wall_clock(&mut self, wall: WallTime) {
        self.group.time.wall = wall;
    }

    /// Returns the events that exceed the limits, and the time at which further events expire.
    fn event_limits(&self) -> (EventLimits, Option<u64>) {
        let mut limits = self.replica.effects().with_state(|it| it.limits);
        let excess = Some(self.events.excess()).filter(|it| it.retention == limits.retention);
        let excess = excess.unwrap_or_default();
        limits.floor = limits.floor.max(excess.floor);
        (limits, excess.next_expiry)
    }

    /// Updates the estimate if the log has a new time from another leader, or has been truncated.
    pub(super) fn observe_log_time(&mut self) {
        let (estimate, log) = (&mut self.group.time, self.group.raft.log());
        let seen = std::mem::replace(&mut self.clock.seen, log.last());
        let known = log.has(seen).then_some(seen.index);
        let added = (known.unwrap_or(log.base().index).0 + 1..=log.last().index.0).rev();
        let mut times = added.filter_map(|index| log.entry(Index(index))?.payload.time());
        let time = match times.next() {
            None if known.is_some() && estimate.logged().is_some() => None,
            None => Some(match &self.unrestored {
                Some(installed) => installed.header.time,
                None => self.replica.effects().time(),
            }),
            time => time,
        };
        if let Some(time) = time.filter(|time| Some(*time) != estimate.logged()) {
            estimate.record_entry(self.now, self.group.raft.generation(), time);
        }
        if self.group.time.has_restarted && self.group.accepts_commands() {
            // The shortest downtime of all members applies, because one wrong wall clock could
            // otherwise expire all keys.
            let ignores_others = mutant!(self.group.config, DowntimeOfOneClock);
            self.group.time.assume_leadership(self.now, ignores_others);
        }
    }

    /// Returns the time for an entry that this leader is about to append.
    fn next_time(&mut self) -> LogTime {
        self.observe_log_time();
        let mut time = self.group.time.next_time(self.now);
        // Timers use the monotonic clock. A leader with a wrong wall clock would otherwise fire all
        // timers early, or delay them.
        if mutant!(self.group.config, TimersFollowWallClock) {
            time.elapsed = time.wall.as_micros();
        }
        time
    }

    /// Appends commands to this leader's log, unless the group has too few voters.
    pub(super) fn append_commands(&mut self, mut batch: Batch) {
        // Safety: a majority of too few voters would acknowledge the commands with too few copies.
        // The sender notices the lack of voters too, and then resends or withdraws its commands.
        if self.lacks_voters()
            && batch.commands.need_min_voters()
            && !mutant!(self.group.config, MinVotersIgnored)
        {
            return;
        }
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
        // Liveness: without a checkpoint, each restart of an idle group would start the delay
        // again, and the timer might never fire.
        if !mutant!(self.group.config, TimeNotCheckpointed) {
            due = due.min(applied.saturating_add(CHECKPOINT_INTERVAL));
        }
        self.group.time.instant_of(self.now, due)
    }

    /// Appends a tick if one is due.
    pub(super) fn tick(&mut self, now: Instant) {
        self.observe_log_time();
        if self.tick_due_at().is_some_and(|due| due <= now) {
            let time = self.next_time();
            self.group.raft.record_input(&self.group.ctx, now, true);
            self.group
                .append_own(Payload::Tick(time, Box::new(self.event_limits().0)));
            self.clock.ticked_at = time.elapsed;
            self.clock.tick = self.group.raft.last();
        }
    }
}
