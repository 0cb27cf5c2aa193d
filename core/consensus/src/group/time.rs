//! A member's estimate of its group's monotonic clock.
//!
//! The clock must not depend on any wall clock. Otherwise, one leader with a wrong clock could fire
//! all timers at once, or stop them. Each member therefore remembers when it received the last time
//! in its log, and continues from there with its own monotonic clock. A member that has restarted
//! lacks that moment, and adopts the estimates in the hellos of the others. Every value is received
//! after it was measured, so no estimate is ahead of real time, apart from clock drift.

use smalti_base::mutant;
use smalti_base::time::{Duration, Instant, WallTime};

use crate::{ClockReport, Config, Generation, LogTime};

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

/// The best estimate among the hellos of one generation.
#[derive(Clone, Copy, Debug)]
struct ReportedTime {
    generation: Option<Generation>,
    logged: u64,
    anchor: ClockAnchor,
    /// The shortest downtime of any sender.
    downtime: u64,
}

#[derive(Debug, Default)]
pub(super) struct TimeEstimate {
    /// The last time in the log, and this member's own estimate.
    own: Option<(LogTime, ClockAnchor)>,
    reported: Option<ReportedTime>,
    /// Whether this member has started with a log, and has neither led nor received a time since.
    pub(super) has_restarted: bool,
    pub(super) counts_downtime: bool,
    /// The local wall-clock time.
    pub(super) wall: WallTime,
}

impl TimeEstimate {
    /// Forgets the previous generation.
    pub(super) const fn reset(&mut self) {
        (self.own, self.has_restarted) = (None, false);
    }

    /// Returns the last time in the log, if the log has been read.
    pub(super) fn logged(&self) -> Option<LogTime> {
        Some(self.own?.0)
    }

    /// Records that `time` is the last time in the log of `generation`.
    pub(super) fn record_entry(
        &mut self,
        now: Instant,
        generation: Option<Generation>,
        time: LogTime,
    ) {
        self.reported.take_if(|it| it.generation != generation);
        let previous = self.own.replace((time, ClockAnchor(time.elapsed, now)));
        self.has_restarted &= previous.is_none();
    }

    pub(super) fn record_report(
        &mut self,
        now: Instant,
        generation: Option<Generation>,
        report: ClockReport,
    ) {
        let mut new = ReportedTime {
            generation,
            logged: report.logged,
            anchor: ClockAnchor(report.elapsed, now),
            downtime: report.downtime,
        };
        if let Some(old) = self.reported.filter(|it| it.generation == generation) {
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
        is_passive: bool,
        config: &Config,
    ) -> Option<ClockReport> {
        // A passive member does not know whether its application counts the downtime.
        let own = match is_passive && self.has_restarted {
            true => u64::MAX,
            false => self.downtime(now),
        };
        // Safety: an estimate from a running member already includes this member's downtime.
        let adopted = self
            .reported
            .filter(|_| !mutant!(config, DowntimeCountedTwice));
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
    fn downtime(&self, now: Instant) -> u64 {
        let own = self
            .own
            .filter(|_| self.has_restarted && self.counts_downtime);
        // A log without a time has no timers.
        let own = own.filter(|(logged, _)| logged.wall != WallTime::default());
        own.map_or(0, |(logged, anchor)| {
            micros(
                self.wall
                    .since(logged.wall)
                    .saturating_sub(now.since(anchor.1)),
            )
        })
    }

    /// Makes the best estimate this leader's own, including the downtime.
    ///
    /// Safety: only the shortest downtime counts. One wrong wall clock therefore fires no timer
    /// early, and nothing is added if another member has been running.
    pub(super) fn assume_leadership(&mut self, now: Instant, ignores_others: bool) {
        let reported = self.reported.filter(|_| !ignores_others);
        let downtime = self
            .downtime(now)
            .min(reported.map_or(u64::MAX, |it| it.downtime));
        if let Some((logged, anchor)) = self.logged().zip(self.anchor(now)) {
            let anchor = ClockAnchor(anchor.0.saturating_add(downtime), anchor.1);
            (self.own, self.has_restarted) = (Some((logged, anchor)), false);
        }
    }

    /// Returns the time for an entry that this leader is about to append.
    pub(super) fn next_time(&mut self, now: Instant) -> LogTime {
        let anchor = self.anchor(now).unwrap_or(ClockAnchor(0, now));
        let (wall, elapsed) = (self.wall, anchor.at(now));
        self.own = Some((LogTime { wall, elapsed }, anchor));
        LogTime { wall, elapsed }
    }

    /// Returns the local time at which the group's clock reaches `elapsed`.
    pub(super) fn instant_of(&self, now: Instant, elapsed: u64) -> Option<Instant> {
        let ClockAnchor(base, since) = self.anchor(now)?;
        Some(since + Duration::from_micros(elapsed.saturating_sub(base)))
    }
}
