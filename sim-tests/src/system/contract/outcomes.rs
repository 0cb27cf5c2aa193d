//! The excuses that the faults provide for a failed operation, and for a pause in the progress.

use std::time::Duration;

use smalti_sim::NodeIndex;

use super::{Contract, OUTAGE_MAX};
use crate::Excuse;
use crate::system::SECOND;
use crate::system::excuses::{
    LOSSY_GATEWAY, NO_MAJORITY, RECENT_FAULT, SLOWNESS, STALE_DNS, count_operation,
};

/// The longest outage with a lossy or slow network or with slow disks, which can make elections
/// fail repeatedly. It equals the default command timeout.
const DEGRADED_OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The dependencies of an outcome, which determine the faults that can explain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::system) enum Dependency {
    /// A session, which must survive bulk traffic and the graceful restarts of other servers.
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
    /// The timeout that the operation has reached, if any, or its longest part between retries.
    pub(in crate::system) expired_timeout: Option<Duration>,
}

/// A period without progress.
struct Standstill {
    began: Duration,
    ended: Duration,
    /// The latest time at which the lack of a majority explains it.
    excused_at: Duration,
    /// The additional time that bulk traffic or the search for a gateway requires.
    extension: Duration,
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
        let has_failed = self
            .servers
            .get(&host)
            .is_some_and(super::Server::has_failed);
        if has_failed || self.is_abandoned(host) || self.excused_at > began {
            Some(NO_MAJORITY)
        } else if mishap.is_client && is_recent(self.lossy_at.get(&host).copied()) {
            Some(LOSSY_GATEWAY)
        } else if is_recent(self.latest_fault())
            || (!is_session && is_recent(self.restarted_at))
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
        if ended <= began + OUTAGE_MAX {
            Lateness::InTime
        } else if ended <= since + OUTAGE_MAX {
            Lateness::Excused(NO_MAJORITY)
        } else if ended <= since + self.outage_max(began) + standstill.extension {
            Lateness::Excused(SLOWNESS)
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
            extension: Duration::ZERO,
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
            extension: self.outage_max(latest) + backlog,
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
            let is_exchange = self.exchanges.contains(group);
            if is_exchange {
                excused_at = excused_at.max(self.lacked_partner_at);
            }
            let lateness_after = |excused_at| {
                self.lateness(&Standstill {
                    began: *latest,
                    ended: self.now,
                    excused_at,
                    extension: self.backlogs.get(group).copied().unwrap_or_default(),
                })
            };
            let mut lateness = lateness_after(excused_at);
            if is_exchange
                && lateness == Lateness::Overdue
                && lateness_after(self.stranded_at) != Lateness::Overdue
            {
                lateness = Lateness::Excused(STALE_DNS);
            }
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
