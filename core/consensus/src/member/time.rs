//! A member's estimate of its group's monotonic clock.
//!
//! The clock must not depend on any wall clock. Otherwise, one leader with a wrong clock could fire
//! all timers at once, or stop them. Each member therefore remembers when it received the last time
//! in its log, and continues from there with its own monotonic clock. A member that has restarted
//! lacks that moment, and adopts the estimates in the hellos of the others. Every value is received
//! after it was measured, so no estimate is ahead of real time, apart from clock drift.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};

use crate::context::Context;
use crate::ids::LogTime;
use crate::messages::ClockReport;

/// A value of the group's clock in microseconds, and the local time at which the clock showed it.
#[derive(Clone, Copy, Debug)]
struct ClockAnchor(u64, Instant);

impl ClockAnchor {
    fn at(self, now: Instant) -> u64 {
        self.0.saturating_add(micros(now.since(self.1)))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The best estimate among the hellos of the other members.
#[derive(Clone, Copy, Debug)]
struct ReportedTime {
    logged: u64,
    anchor: ClockAnchor,
    /// The shortest downtime of any sender.
    downtime: u64,
}

#[derive(Debug)]
pub(super) struct TimeEstimate {
    /// The last time in the log, and this member's own estimate.
    own: Option<(LogTime, ClockAnchor)>,
    reported: Option<ReportedTime>,
    /// Whether this member has started with a log, and has neither led nor received a time since.
    has_restarted: bool,
    counts_downtime: bool,
}

impl TimeEstimate {
    pub(super) const fn new(counts_downtime: bool) -> Self {
        Self {
            own: None,
            reported: None,
            has_restarted: false,
            counts_downtime,
        }
    }

    pub(super) const fn record_restart(&mut self) {
        self.has_restarted = true;
    }

    /// Returns the last time in the log, if the log has been read.
    pub(super) fn logged(&self) -> Option<LogTime> {
        Some(self.own?.0)
    }

    /// Records that `time` is the last time in the log.
    pub(super) fn record_entry(&mut self, now: Instant, time: LogTime) {
        let previous = self.own.replace((time, ClockAnchor(time.elapsed, now)));
        self.has_restarted &= previous.is_none();
    }

    pub(super) fn record_report(&mut self, now: Instant, report: ClockReport) {
        let mut new = ReportedTime {
            logged: report.logged,
            anchor: ClockAnchor(report.elapsed, now),
            downtime: report.downtime,
        };
        if let Some(old) = self.reported {
            let downtime = old.downtime.min(new.downtime);
            new = std::cmp::max_by_key(old, new, |it| (it.logged, it.anchor.at(now)));
            new.downtime = downtime;
        }
        self.reported = Some(new);
    }

    /// Returns the estimate for a hello.
    pub(super) fn report(
        &self,
        now: Instant,
        wall: WallTime,
        ctx: &Context,
    ) -> Option<ClockReport> {
        // A passive member does not know whether its application counts the downtime.
        let own = if ctx.is_passive && self.has_restarted {
            u64::MAX
        } else {
            self.downtime(now, wall)
        };
        // Safety: an estimate from a running member already includes this member's downtime.
        let adopted = self
            .reported
            .filter(|_| !mutant!(ctx.config, DowntimeCountedTwice));
        Some(ClockReport {
            logged: self.logged()?.elapsed,
            elapsed: self.anchor(now)?.at(now),
            downtime: adopted.map_or(own, |it| own.min(it.downtime)),
        })
    }

    fn anchor(&self, now: Instant) -> Option<ClockAnchor> {
        let (logged, own) = self.own?;
        // Safety: a member that lacks the last entry has accumulated the drift of its clock over a
        // longer time, and its estimate would fire the timers of that entry early.
        let reported = self.reported.filter(|it| it.logged >= logged.elapsed);
        let later = reported.filter(|it| it.anchor.at(now) > own.at(now));
        Some(later.map_or(own, |it| it.anchor))
    }

    /// Returns the wall-clock time between the last entry and the restart, if it counts.
    fn downtime(&self, now: Instant, wall: WallTime) -> u64 {
        let own = self
            .own
            .filter(|_| self.has_restarted && self.counts_downtime);
        // A log without a time has no timers.
        let own = own.filter(|(logged, _)| logged.wall != WallTime::default());
        own.map_or(0, |(logged, anchor)| {
            micros(wall.since(logged.wall).saturating_sub(now.since(anchor.1)))
        })
    }

    /// Makes the best estimate this leader's own, including the downtime.
    ///
    /// Safety: only the shortest downtime counts. One wrong wall clock therefore fires no timer
    /// early, and nothing is added if another member has been running.
    pub(super) fn assume_leadership(&mut self, now: Instant, wall: WallTime, ignores_others: bool) {
        if !self.has_restarted {
            return;
        }
        let reported = self.reported.filter(|_| !ignores_others);
        let downtime = self
            .downtime(now, wall)
            .min(reported.map_or(u64::MAX, |it| it.downtime));
        if let Some((logged, anchor)) = self.logged().zip(self.anchor(now)) {
            let anchor = ClockAnchor(anchor.0.saturating_add(downtime), anchor.1);
            self.own = Some((logged, anchor));
            self.has_restarted = false;
        }
    }

    /// Returns the time for an entry that this leader is about to append.
    pub(super) fn next_time(&mut self, now: Instant, wall: WallTime) -> LogTime {
        let anchor = self.anchor(now).unwrap_or(ClockAnchor(0, now));
        let elapsed = anchor.at(now);
        self.own = Some((LogTime { wall, elapsed }, anchor));
        LogTime { wall, elapsed }
    }

    /// Returns the local time at which the group's clock reaches `elapsed`.
    pub(super) fn instant_of(&self, now: Instant, elapsed: u64) -> Option<Instant> {
        let ClockAnchor(base, since) = self.anchor(now)?;
        Some(since + Duration::from_micros(elapsed.saturating_sub(base)))
    }
}
