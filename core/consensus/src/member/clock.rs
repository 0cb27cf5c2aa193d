//! Assigns times to log entries, and appends ticks so that timers fire.

use smalti_base::mutant;
use smalti_base::time::Instant;

use super::time::TimeEstimate;
use crate::application::EffectsState;
use crate::entries::{EventLimits, Payload};
use crate::ids::{Index, LogTime, Position};
use crate::messages::ClockReport;
use crate::node::LocalNode;
use crate::raft::InputKind;
use crate::raft::{Log, Raft};
use crate::replica::{Applier, Replica};

/// The minimum time between two ticks in microseconds, which batches the timers.
const TICK_INTERVAL_MIN: u64 = 10_000;

/// The maximum time between two ticks in microseconds, while a deadline is pending. A restart of
/// all members loses the time since the last entry, so repeated restarts could otherwise postpone a
/// deadline forever. etcd checkpoints its leases for the same reason.
const CHECKPOINT_INTERVAL: u64 = 30_000_000;

/// A member's progress in reading and writing the times in its log.
pub(super) struct LogClock {
    estimate: TimeEstimate,
    /// The last entry of the log when its time was last read.
    seen: Position,
    /// The position of the last tick that this member has appended.
    tick: Position,
    /// The monotonic time of that tick.
    ticked_at: u64,
}

/// Returns the events that exceed the limits, and the time at which further events expire.
fn event_limits(node: &LocalNode, replica: &Replica) -> (EventLimits, Option<u64>) {
    let mut limits = replica.effects().with_state(|it| it.limits);
    let excess = Some(node.events.tracker().excess());
    let excess = excess.filter(|it| it.retention == limits.retention);
    let excess = excess.unwrap_or_default();
    limits.floor = limits.floor.max(excess.floor);
    (limits, excess.next_expiry)
}

impl LogClock {
    /// See [`MemberOptions::counts_downtime`](crate::driver::MemberOptions::counts_downtime).
    pub(super) const fn new(counts_downtime: bool) -> Self {
        Self {
            estimate: TimeEstimate::new(counts_downtime),
            seen: Position::ZERO,
            tick: Position::ZERO,
            ticked_at: 0,
        }
    }

    pub(super) const fn record_restart(&mut self) {
        self.estimate.record_restart();
    }

    /// Returns the estimate for a hello.
    pub(super) fn report(&self, now: Instant, node: &LocalNode) -> Option<ClockReport> {
        self.estimate.report(now, node.wall, &node.ctx)
    }

    /// Adopts the estimate in the hello of another member of the generation. Rolling restarts would
    /// otherwise postpone timers indefinitely.
    pub(super) fn on_report(&mut self, now: Instant, node: &LocalNode, report: ClockReport) {
        if !mutant!(node.ctx.config, RestartLosesTime) {
            self.estimate.record_report(now, report);
        }
    }

    /// Updates the estimate if the log has a new time from another leader, or has been truncated.
    pub(super) fn observe(&mut self, now: Instant, log: &Log, applier: &Applier) {
        let seen = std::mem::replace(&mut self.seen, log.last());
        let known = log.has(seen).then_some(seen.index);
        let added = (known.unwrap_or(log.base().index).0 + 1..=log.last().index.0).rev();
        let mut times = added.filter_map(|index| log.entry(Index(index))?.payload.time());
        let time = match times.next() {
            None if known.is_some() && self.estimate.logged().is_some() => None,
            None => Some(applier.time()),
            time => time,
        };
        if let Some(time) = time.filter(|time| Some(*time) != self.estimate.logged()) {
            self.estimate.record_entry(now, time);
        }
    }

    /// Makes a member that has restarted and now accepts commands add its downtime to the clock.
    pub(super) fn assume_leadership(&mut self, now: Instant, node: &LocalNode) {
        // The shortest downtime of all members applies, because one wrong wall clock could
        // otherwise expire all keys.
        let ignores_others = mutant!(node.ctx.config, DowntimeOfOneClock);
        self.estimate
            .assume_leadership(now, node.wall, ignores_others);
    }

    /// Returns the time for an entry that this leader is about to append.
    pub(super) fn next_time(&mut self, now: Instant, node: &LocalNode) -> LogTime {
        let mut time = self.estimate.next_time(now, node.wall);
        // Timers use the monotonic clock. A leader with a wrong wall clock would otherwise fire all
        // timers early, or delay them.
        if mutant!(node.ctx.config, TimersFollowWallClock) {
            time.elapsed = time.wall.as_micros();
        }
        time
    }

    /// Returns when a leader must append the next tick.
    pub(super) fn tick_due_at(
        &self,
        now: Instant,
        node: &LocalNode,
        log: &Log,
        replica: &Replica,
    ) -> Option<Instant> {
        // The timers of a passive member are those of its snapshot.
        if node.ctx.is_passive {
            return None;
        }
        let effects = replica.effects();
        let timer = effects.with_state(EffectsState::next_deadline);
        let (limits, expiry) = event_limits(node, replica);
        let new_limits = effects.with_state(|it| it.limits != limits).then_some(0);
        let deadline = [timer, expiry, new_limits].into_iter().flatten().min()?;
        // Wait for the previous tick, because it may already fire the timer.
        if self.tick.index > replica.applied().index && log.has(self.tick) {
            return None;
        }
        let mut due = deadline.max(self.ticked_at.saturating_add(TICK_INTERVAL_MIN));
        // Liveness: without a checkpoint, each restart of an idle group would start the delay
        // again, and the timer might never fire.
        if !mutant!(node.ctx.config, TimeNotCheckpointed) {
            due = due.min(effects.time().elapsed.saturating_add(CHECKPOINT_INTERVAL));
        }
        self.estimate.instant_of(now, due)
    }

    pub(super) fn append_tick(
        &mut self,
        now: Instant,
        node: &mut LocalNode,
        raft: &mut Raft,
        replica: &Replica,
    ) {
        let time = self.next_time(now, node);
        let tick = Payload::Tick(time, Box::new(event_limits(node, replica).0));
        raft.record_input(&node.ctx, now, InputKind::Waking);
        raft.append_own(&mut node.ctx, tick);
        self.tick = raft.last();
        self.ticked_at = time.elapsed;
    }
}
