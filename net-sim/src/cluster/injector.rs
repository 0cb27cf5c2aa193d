//! Decides when the scheduled faults of a run are injected, and aims crashes at critical moments.
//!
//! Many bugs require a crash within a few milliseconds of an acknowledgement or an election, and a
//! crash at a random time rarely hits that window. The injector therefore *aims* each
//! [`Fault::CrashAfter`] of a plan. If such an event occurs before the crash is due, the injector
//! moves the crash to just after the event, on the host that reported it. Aiming never adds a
//! crash, so the run has the planned number of crashes and the planned downtime, and crashes still
//! do not overlap.
//!
//! The run records an aimed crash as a plain timed fault, so replay and shrinking need no aiming.

use std::collections::VecDeque;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;

use crate::NodeIndex;
use crate::faults::{Fault, FaultEvent, FaultPlan};
use crate::rng::{Streams, below, between, chance};
use crate::time::SimTime;

/// The longest delay between a trigger and the crash. The delay lets a reply leave the host.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// The probability that an election triggers the next aimed crash.
const ELECTION_PPM: u32 = 250_000;

/// An event after which a crash of the same host is likely to expose a bug.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trigger {
    /// A write, a stream send or a call has succeeded.
    Acknowledged,
    /// The host has become the leader of a group.
    Elected,
}

/// The faults that have not been injected yet.
pub(super) struct Injector {
    /// Sorted by time.
    pending: VecDeque<FaultEvent>,
    /// `None` if no crash is aimed.
    aim: Option<Aim>,
}

/// Selects the trigger for the next aimed crash.
struct Aim {
    rng: ChaCha8Rng,
    /// The number of hosts that never crash. These are the hosts with the lowest indices.
    spared: u32,
    /// The time that the cluster has to recover after a restart.
    recovery: Duration,
    /// Triggers before this time are ignored.
    not_before: SimTime,
    /// The number of acknowledgements to ignore before one triggers the crash.
    skip: u64,
}

impl Aim {
    /// Picks `skip` on a logarithmic scale, to suit both short and busy workloads.
    fn reset(&mut self) {
        let bound = 1 << below(&mut self.rng, 8);
        self.skip = below(&mut self.rng, bound);
    }

    /// Returns the delay of the crash if `trigger` is selected.
    fn select(&mut self, trigger: Trigger) -> Option<Duration> {
        let is_selected = match trigger {
            Trigger::Elected => chance(&mut self.rng, ELECTION_PPM),
            Trigger::Acknowledged if self.skip == 0 => true,
            Trigger::Acknowledged => {
                self.skip -= 1;
                false
            }
        };
        is_selected.then(|| match chance(&mut self.rng, 500_000) {
            true => Duration::ZERO,
            false => between(&mut self.rng, Duration::ZERO, DELAY_MAX),
        })
    }
}

impl Injector {
    /// Creates an injector for `events`. Crashes are aimed only if the events come from a `plan`.
    pub(super) fn new(
        events: Vec<FaultEvent>,
        plan: Option<&FaultPlan>,
        streams: &Streams,
    ) -> Self {
        let aim = plan.and_then(|plan| {
            let mut aim = Aim {
                recovery: plan.crashes?.every / 2,
                rng: streams.stream("fault/aim"),
                spared: plan.spared,
                not_before: SimTime::ZERO,
                skip: 0,
            };
            aim.reset();
            Some(aim)
        });
        let pending = events.into();
        Self { pending, aim }
    }

    /// Returns the events that have not been injected yet, sorted by time.
    pub(super) fn pending(&self) -> impl Iterator<Item = &FaultEvent> {
        self.pending.iter()
    }

    /// Returns the time of the next fault.
    pub(super) fn next_at(&self) -> SimTime {
        self.pending.front().map_or(SimTime::NEVER, |next| next.at)
    }

    /// Removes and returns the next fault if it is due.
    pub(super) fn pop_due(&mut self, now: SimTime) -> Option<Fault> {
        if self.next_at() > now {
            return None;
        }
        let fault = self.pending.pop_front()?.fault;
        if let (Fault::Restart(_), Some(aim)) = (&fault, &mut self.aim) {
            aim.not_before = now + aim.recovery;
            aim.reset();
        }
        Some(fault)
    }

    /// Aims the next crash. If one of the `triggers` from the last step is selected, the crash is
    /// moved to just after that trigger, on the trigger's host.
    ///
    /// Only Smalti nodes report triggers, so a client host is never a target.
    pub(super) fn aim(&mut self, now: SimTime, triggers: &[(NodeIndex, Trigger)]) {
        let Some(aim) = &mut self.aim else {
            return;
        };
        if triggers.is_empty() || now < aim.not_before {
            return;
        }
        let Some((crash, restart)) = next_aimed_crash(&self.pending) else {
            return;
        };
        let spared = aim.spared;
        let mut candidates = triggers.iter().filter(|(host, _)| host.0 >= spared);
        let selected = candidates.find_map(|(host, it)| Some((*host, now + aim.select(*it)?)));
        let scheduled = self.pending[crash].at;
        let Some((host, at)) = selected.filter(|(_, at)| *at < scheduled) else {
            return;
        };
        let downtime = self.pending[restart].at.since(scheduled);
        self.pending.remove(restart);
        self.pending.remove(crash);
        self.insert(at, Fault::Crash(host));
        self.insert(at + downtime, Fault::Restart(host));
    }

    fn insert(&mut self, at: SimTime, fault: Fault) {
        let index = self.pending.partition_point(|event| event.at <= at);
        self.pending.insert(index, FaultEvent { at, fault });
    }
}

/// Returns the indices in `pending` of the next crash and of its restart, if that crash may be
/// aimed now.
///
/// A crash is not aimed while another crash or restart is scheduled before it. Moving it earlier
/// could make two crashes overlap.
fn next_aimed_crash(pending: &VecDeque<FaultEvent>) -> Option<(usize, usize)> {
    let mut faults = pending.iter().map(|event| &event.fault).enumerate();
    let next = faults.find(|(_, fault)| {
        matches!(
            fault,
            Fault::Crash(_) | Fault::CrashAfter(..) | Fault::Restart(_)
        )
    });
    let (crash, &Fault::CrashAfter(host, _)) = next? else {
        return None;
    };
    let (restart, _) = faults.find(|(_, fault)| **fault == Fault::Restart(host))?;
    Some((crash, restart))
}

#[cfg(test)]
mod tests {
    use futures_util::SinkExt;
    use smalti_core::Network;
    use smalti_core::collections::Map;
    use smalti_core::streams::History;

    use super::*;
    use crate::faults::Churn;
    use crate::{AppResult, Report, Simulation, operation_enabled, sleep};

    const SECOND: Duration = Duration::from_secs(1);
    /// With this timing, no crash is scheduled in the first 10 s, so any earlier crash was aimed.
    const CHURN: Churn = Churn {
        every: Duration::from_secs(20),
        lasts: SECOND,
    };

    async fn send(network: Network) -> AppResult {
        let producer = network.streams().producer::<u64>();
        let mut producer = producer.with_history(History::last(1)).build()?;
        loop {
            sleep(SECOND).await;
            producer.send(1).await?;
            operation_enabled("sent");
        }
    }

    /// Becomes the leader of a group, and writes nothing.
    async fn lead(network: Network) -> AppResult {
        let map = Map::<u32, u32>::builder(&network, "map");
        let _map = map.online_writer().await?;
        std::future::pending().await
    }

    fn senders(seed: u64) -> Simulation {
        let simulation = Simulation::new(seed).without_tokio_timers();
        let simulation = simulation.service("spared", send).service("sender", send);
        let simulation = simulation.service("idle", |_| std::future::pending());
        simulation.duration(9 * SECOND).faults_until(60 * SECOND)
    }

    fn first_crash(report: &Report) -> Option<(SimTime, NodeIndex)> {
        report.faults.iter().find_map(|event| match event.fault {
            Fault::Crash(host) => Some((event.at, host)),
            _ => None,
        })
    }

    #[test]
    fn a_crash_follows_an_acknowledgement_and_replays_as_a_timed_fault() {
        let plan = FaultPlan::default().with_crashes(CHURN).with_spared(1);
        let mut aimed = 0;
        for seed in 0..20 {
            let report = senders(seed).faults(plan.clone()).run().unwrap();
            let Some((at, host)) = first_crash(&report) else {
                continue;
            };
            aimed += 1;
            assert_eq!(host, NodeIndex(1));
            let mut sends = report.operations.iter().filter(|it| it.id.host == host);
            let sent = sends.rfind(|it| it.at <= at).unwrap().at;
            assert!(at.since(sent) <= DELAY_MAX * 2, "{sent} and {at}");
            let replay = senders(seed).fault_schedule(report.fault_schedule());
            assert_eq!(replay.run().unwrap().trace_hash, report.trace_hash);
        }
        assert!((3..15).contains(&aimed), "{aimed}");
    }

    #[test]
    fn a_crash_follows_an_election() {
        let is_aimed = |seed| {
            let simulation = Simulation::new(seed).without_tokio_timers();
            let simulation = simulation.service("leader", lead).duration(5 * SECOND);
            let simulation = simulation.faults(FaultPlan::default().with_crashes(CHURN));
            first_crash(&simulation.faults_until(60 * SECOND).run().unwrap()).is_some()
        };
        assert!((0..50).any(is_aimed));
    }

    #[test]
    fn aimed_crashes_keep_their_number_and_leave_time_to_recover() {
        let plan = FaultPlan::default().with_crashes(CHURN);
        let (streams, until) = (Streams::new(1), SimTime::from(600 * SECOND));
        let events = plan.schedule(&streams, 3, until).events;
        let mut injector = Injector::new(events.clone(), Some(&plan), &streams);
        let (mut injected, mut now) = (Vec::new(), SimTime::ZERO);
        while now <= until {
            injector.aim(now, &[(NodeIndex(2), Trigger::Acknowledged)]);
            injected.extend(std::iter::from_fn(|| Some((now, injector.pop_due(now)?))));
            now = now + Duration::from_millis(10);
        }
        assert_eq!(injected.len(), events.len());
        let mut restarted = None;
        for pair in injected.chunks(2) {
            let [(down, Fault::Crash(host)), (up, Fault::Restart(same))] = pair else {
                panic!("{pair:?}");
            };
            assert_eq!(host, same);
            assert!(restarted.is_none_or(|at| down.since(at) >= CHURN.every / 2));
            restarted = Some(*up);
        }
    }
}
