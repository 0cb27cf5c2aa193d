//! The excuses that the faults provide for a failed operation, and for a pause in the progress.

use std::time::Duration;

use smalti_sim::NodeIndex;

use super::{Contract, OUTAGE_MAX};
use crate::Excuse;
use crate::system::SECOND;
use crate::system::excuses::{LOSSY_GATEWAY, NO_MAJORITY, RECENT_FAULT, SLOWNESS, count_operation};

/// The longest outage with a lossy or slow network or with slow disks, which can make elections
/// fail repeatedly. It equals the default command timeout.
const DEGRADED_OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The longest duration of an operation without a fault, even during a rolling update.
const PAUSE_MAX: Duration = SECOND;
/// The longest round trip for which [`PAUSE_MAX`] holds. The limit grows with longer ones.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(30);
/// The longest time for which a workload is idle by its own choice, as a slow consumer is.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The dependencies of an outcome, which determine the faults that can explain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::system) enum Dependency {
    /// A session, which must survive bulk traffic and a little packet loss.
    Session,
    /// The quorum of a group.
    Group,
    /// A connection to another node. The simulator produces no rare outcomes for it.
    Connection,
}

/// An outcome that needs an excuse.
#[derive(Clone, Copy, Debug)]
pub(in crate::system) struct Mishap {
    pub(in crate::system) host: NodeIndex,
    pub(in crate::system) is_client: bool,
    pub(in crate::system) dependency: Dependency,
    /// The start of the operation.
    pub(in crate::system) began: Duration,
    /// The timeout that the operation has reached, if any.
    pub(in crate::system) expired_timeout: Option<Duration>,
}

/// A period without progress.
struct Standstill {
    began: Duration,
    ended: Duration,
    /// The latest time at which the lack of a majority explains it.
    excused_at: Duration,
    /// The additional time that bulk traffic requires.
    backlog: Duration,
    /// The number of failovers that one fault can require, one after another.
    failovers: u32,
}

/// The result of comparing a [`Standstill`] with its limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lateness {
    InTime,
    Excused(Excuse),
    Overdue,
}

impl Lateness {
    fn count(self) -> Self {
        count_operation(match self {
            Self::Excused(excuse) => Some(excuse),
            Self::InTime | Self::Overdue => None,
        });
        self
    }
}

impl Contract {
    /// Returns the excuse for `mishap`, or `None` if no fault explains it.
    pub(in crate::system) fn excuse(&self, mishap: Mishap) -> Option<Excuse> {
        let Mishap { host, began, .. } = mishap;
        let is_recent = |at: Option<Duration>| at.is_some_and(|at| began <= at + OUTAGE_MAX);
        let is_session = mishap.dependency == Dependency::Session;
        // The latency has a long tail, so the book recommends 25 round trips even for a lease.
        let is_tight = |timeout| timeout < 25 * 2 * self.links.latency.mean;
        let server = self.servers.get(&host);
        let has_failed = server.is_some_and(|it| it.has_failed() && !it.is_restarting);
        if has_failed || self.is_abandoned(host) || self.excused_at > began {
            Some(NO_MAJORITY)
        } else if mishap.is_client && is_recent(self.lossy_at.get(&host).copied()) {
            Some(LOSSY_GATEWAY)
        } else if is_recent(self.latest_fault())
            || (mishap.dependency != Dependency::Connection && is_recent(self.buggified_at))
        {
            Some(RECENT_FAULT)
        } else if self.is_degraded()
            || is_recent(self.degraded_at)
            || mishap.expired_timeout.is_some_and(is_tight)
            || (!is_session && (self.has_narrow_link(host) || is_recent(self.packet_faults_at)))
        {
            Some(SLOWNESS)
        } else {
            None
        }
    }

    /// Returns the excuse for an operation or a workload that has waited since `began`, or `None`
    /// if the cluster has been healthy. Reconnections after a fault can cause further elections.
    pub(in crate::system) fn excuse_pause(&self, began: Duration) -> Option<Excuse> {
        let is_recent = |at: Option<Duration>| at.is_some_and(|at| began <= at + 2 * OUTAGE_MAX);
        let is_down = |it: &super::Server| it.has_failed() && !it.is_restarting;
        if is_recent(self.latest_fault().max(self.buggified_at))
            || self.has_abandoned_servers()
            || self.servers.values().any(is_down)
        {
            Some(RECENT_FAULT)
        } else if is_recent(self.degraded_at.max(self.packet_faults_at))
            || self.links.bandwidth.is_some()
            || !self.narrow_hosts.is_empty()
        {
            Some(SLOWNESS)
        } else {
            None
        }
    }

    /// Returns the longest duration of a short operation without a fault.
    pub(in crate::system) fn pause_max(&self) -> Duration {
        let round_trip = (2 * self.links.latency.mean).max(ROUND_TRIP_MAX);
        PAUSE_MAX * round_trip.as_millis() as u32 / ROUND_TRIP_MAX.as_millis() as u32
    }

    /// Returns whether `host` was not ready yet at `at`, so that an application
    /// would have received no requests there.
    pub(in crate::system) fn was_starting(&self, host: NodeIndex, at: Duration) -> bool {
        let server = self.servers.get(&host);
        server.is_some_and(|it| it.ready_at.is_none_or(|ready_at| at < ready_at))
    }

    /// Returns the latest time at which a fault was in effect, apart from those of all links.
    pub(in crate::system) fn latest_fault(&self) -> Option<Duration> {
        let excused_at = Some(self.excused_at).filter(|at| !at.is_zero());
        self.faulted_at.max(self.disturbed_at).max(excused_at)
    }

    /// Returns the latest time up to `now` at which the timers of `host` could be late.
    pub(in crate::system) fn stalled_at(&self, host: NodeIndex, now: Duration) -> Duration {
        if self.paused_hosts.contains(&host) || self.slow_hosts.contains(&host) {
            now
        } else {
            self.unstalled_at.get(&host).copied().unwrap_or_default()
        }
    }

    fn has_narrow_link(&self, host: NodeIndex) -> bool {
        self.links.bandwidth.is_some() || self.narrow_hosts.contains(&host)
    }

    fn outage_max(&self, since: Duration) -> Duration {
        if self.is_degraded() || self.degraded_at >= Some(since) {
            DEGRADED_OUTAGE_MAX
        } else {
            OUTAGE_MAX
        }
    }

    fn lateness(&self, standstill: &Standstill) -> Lateness {
        let Standstill { began, ended, .. } = *standstill;
        let since = began.max(standstill.excused_at);
        let calm = (IDLE_MAX + self.pause_max()).min(OUTAGE_MAX);
        let outage = self.outage_max(began) * standstill.failovers;
        if ended <= began + calm + standstill.backlog {
            Lateness::InTime
        } else if since > began && ended <= since + OUTAGE_MAX {
            Lateness::Excused(NO_MAJORITY)
        } else if ended <= since + outage + standstill.backlog {
            let excuse = self.excuse_pause(began);
            excuse.map_or(Lateness::Overdue, Lateness::Excused)
        } else {
            Lateness::Overdue
        }
    }

    /// Returns whether a timer of `delay` that existed at `set_at` must have fired by `at`. The
    /// clock of a group may stop only while the failures are not tolerated.
    pub(in crate::system) fn is_overdue(
        &self,
        set_at: Duration,
        delay: Duration,
        at: Duration,
    ) -> bool {
        let delay = delay * 102 / 100;
        let standstill = Standstill {
            began: set_at + delay,
            ended: at,
            excused_at: self.excused_at + delay,
            backlog: Duration::ZERO,
            failovers: 1,
        };
        at > standstill.began && self.lateness(&standstill).count() == Lateness::Overdue
    }

    /// Returns whether the client on `host`, which is not a server, has waited too long since its
    /// `latest` write. It may first wait for the group, and then need as long to find a gateway.
    /// `backlog` is the time that the bulk traffic of its group requires.
    pub(in crate::system) fn is_client_overdue(
        &self,
        host: NodeIndex,
        latest: Duration,
        backlog: Duration,
    ) -> bool {
        let impaired_at = if self.is_outsider_impaired() {
            self.now
        } else {
            self.outsider_faulted_at
        };
        let lateness = self.lateness(&Standstill {
            began: latest,
            ended: self.now,
            excused_at: self.excused_at.max(impaired_at),
            backlog,
            failovers: 2,
        });
        let was_lossy = self.lossy_at.get(&host).is_some_and(|at| *at > latest);
        let lateness = match lateness {
            Lateness::Excused(_) if was_lossy => Lateness::Excused(LOSSY_GATEWAY),
            lateness => lateness,
        };
        lateness.count() == Lateness::Overdue
    }

    pub(super) fn check_progress(&mut self) -> Result<(), String> {
        let is_counted = self.now >= self.progress_counted_at + SECOND;
        if is_counted {
            self.progress_counted_at = self.now;
        }
        for (group, latest) in &self.progress {
            let mut excused_at = self.excused_at;
            if self.exchanges.contains(group) {
                excused_at = excused_at.max(self.lacked_partner_at);
            }
            let lateness = self.lateness(&Standstill {
                began: *latest,
                ended: self.now,
                excused_at,
                backlog: self.backlogs.get(group).copied().unwrap_or_default(),
                failovers: 1,
            });
            if is_counted {
                lateness.count();
            }
            if lateness == Lateness::Overdue {
                return Err(format!(
                    "no ready server has made progress with the {group} since {:.1?}, although \
                     the failures were tolerable",
                    excused_at.max(*latest)
                ));
            }
        }
        Ok(())
    }
}
