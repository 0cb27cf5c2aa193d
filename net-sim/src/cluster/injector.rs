//! Selects the victims of the planned faults of a run, and aims crashes and pauses.
//!
//! A plan cannot know which hosts will be running, so the injector selects the victim of a fault
//! when the fault is due. Otherwise, most faults would hit clients, unused hosts and hosts that are
//! already down.
//!
//! Many bugs require a crash within a few milliseconds of an acknowledgement or an election, and a
//! crash at a random time rarely hits that window. The injector therefore *aims* each
//! [`Fault::CrashAfter`] of a plan. If such an event occurs before the crash is due, the injector
//! moves the crash to just after the event, on the host that reported it. Aiming never adds a
//! crash, so the run has the planned number of crashes and the planned downtime, and crashes still
//! do not overlap.
//!
//! Similarly, a missing fencing token matters only if a holder is paused until its lease has
//! expired, so the injector aims half of the pauses at lease holders.
//!
//! The run records each fault with its time and its victim, so replay and shrinking need no plan.

use std::collections::VecDeque;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;

use super::deployment::ReplicaState;
use super::state::{HostState, Run, RunState};
use crate::NodeIndex;
use crate::faults::{Episode, Fault, FaultEvent, FaultPlan, Targets, reset_clocks};
use crate::rng::{Streams, below, between, chance};
use crate::time::SimTime;

/// The longest delay between a trigger and the crash. The delay lets a reply leave the host.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// The probability that an election or a first write triggers the next aimed crash.
const TRIGGER_PPM: u32 = 250_000;
/// The probability that a pause is aimed at a lease holder, if there is one.
const HOLDER_PPM: u32 = 500_000;
/// The time that a group with the default settings needs to replace its leader.
const ELECTION_TIME: Duration = Duration::from_secs(3);

/// An event after which a crash of the same host is likely to expose a bug.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trigger {
    /// A write, a stream send or a call has succeeded.
    Acknowledged,
    /// The host has become the leader of a group.
    Elected,
    /// The host has started a write that is likely to be followed by a second write.
    ///
    /// A crash after the acknowledgement would be too late, because the second write leaves the
    /// host in the same step. During the first write, a crash lets only that write commit.
    FirstWrite,
}

/// The faults that have not been injected yet.
pub(super) struct Injector {
    /// The default plan if the run has an explicit schedule.
    plan: FaultPlan,
    /// The faults whose victims have not been selected yet, sorted by time.
    planned: VecDeque<Episode>,
    /// The number of nodes for which the partitions in `planned` were generated.
    nodes: u32,
    /// The time by which all faults in `planned` are repaired.
    until: SimTime,
    victims: ChaCha8Rng,
    /// The faults and repairs whose hosts are known, sorted by time.
    pending: VecDeque<FaultEvent>,
    /// The clock faults of the plan that have not been undone.
    clock_faults: Vec<FaultEvent>,
    /// `None` if no crash is aimed.
    aim: Option<Aim>,
}

/// Selects the trigger for the next aimed crash.
struct Aim {
    rng: ChaCha8Rng,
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
            Trigger::FirstWrite => {
                return chance(&mut self.rng, TRIGGER_PPM).then_some(Duration::ZERO);
            }
            Trigger::Elected => chance(&mut self.rng, TRIGGER_PPM),
            Trigger::Acknowledged if self.skip == 0 => true,
            Trigger::Acknowledged => {
                self.skip -= 1;
                false
            }
        };
        is_selected.then(|| {
            if chance(&mut self.rng, 500_000) {
                Duration::ZERO
            } else {
                between(&mut self.rng, Duration::ZERO, DELAY_MAX)
            }
        })
    }
}

impl Injector {
    /// Creates an injector for the faults of `plan`, and for `events`, which are injected exactly
    /// as given.
    pub(super) fn new(plan: FaultPlan, mut events: Vec<FaultEvent>, state: &RunState) -> Self {
        let streams = &state.streams;
        let aim = plan.crashes.map(|crashes| {
            let mut aim = Aim {
                recovery: crashes.every / 2,
                rng: streams.stream("fault/aim"),
                not_before: SimTime::ZERO,
                skip: 0,
            };
            aim.reset();
            aim
        });
        let clock_faults = plan.initial_clock_errors(streams, state.hosts_in_use());
        events.splice(0..0, clock_faults.iter().cloned());
        Self {
            plan,
            planned: VecDeque::new(),
            nodes: 0,
            until: SimTime::ZERO,
            victims: streams.stream("fault/victims"),
            pending: events.into(),
            clock_faults,
            aim,
        }
    }

    /// Returns the events whose hosts are known and that are not injected yet, sorted by time.
    pub(super) fn pending(&self) -> impl Iterator<Item = &FaultEvent> {
        self.pending.iter()
    }

    /// Plans the faults from now until `until`, by which time all of them are repaired.
    pub(super) fn plan(&mut self, state: &RunState, streams: &Streams, until: SimTime) {
        // The plan subtracts the hosts that it spares by index, so they must be counted.
        let is_server =
            |node: &NodeIndex| node.0 < self.plan.spared || !state.host(*node).is_spared;
        let servers = state.hosts_in_use().filter(is_server).count() as u32;
        self.nodes = state.hosts_in_use().count() as u32;
        let length = until.since(state.now).into();
        let mut episodes = self.plan.episodes(streams, self.nodes, servers, length);
        for episode in &mut episodes {
            for event in [&mut episode.begin].into_iter().chain(&mut episode.repair) {
                event.at = state.now + event.at.since(SimTime::ZERO);
            }
        }
        episodes.sort_by_key(|episode| episode.begin.at);
        self.planned = episodes.into();
        self.until = until;
        if self.plan.buggify && state.now < until {
            for (at, is_enabled) in [(state.now, true), (until, false)] {
                let fault = Fault::Buggify(is_enabled);
                self.insert(FaultEvent { at, fault });
            }
        }
    }

    /// Undoes the clock faults of the plan.
    pub(super) fn reset_clocks(&mut self, now: SimTime) {
        for event in reset_clocks(&std::mem::take(&mut self.clock_faults), now) {
            self.insert(event);
        }
    }

    /// Returns the time of the next fault whose victim is known.
    ///
    /// The run ends a step at this time. A planned fault must not shorten a step, because it may
    /// find no victim, and a replay of the recorded faults would then have other steps.
    pub(super) fn next_at(&self) -> SimTime {
        self.pending.front().map_or(SimTime::NEVER, |next| next.at)
    }

    /// Removes and returns the next fault if it is due.
    pub(super) fn pop_due(&mut self, run: &Run) -> Option<Fault> {
        let state = run.lock();
        let now = state.now;
        // Select victims only after all earlier faults have been injected, so that the crashes of a
        // blackout hit different hosts.
        while self.next_at() > now {
            if self.planned.front()?.begin.at > now {
                return None;
            }
            let episode = self.planned.pop_front()?;
            self.select_victims(&episode, &state);
        }
        let fault = self.pending.pop_front()?.fault;
        if let (Fault::Restart(_), Some(aim)) = (&fault, &mut self.aim) {
            aim.not_before = now + aim.recovery;
            aim.reset();
        }
        Some(fault)
    }

    /// Queues `episode` for the hosts that it should affect now, if there are any.
    fn select_victims(&mut self, episode: &Episode, state: &RunState) {
        let is_candidate = |node: &NodeIndex| {
            node.0 >= self.plan.spared && can_be_victim(state.host(*node), episode)
        };
        let mut victims: Vec<_> = state.hosts_in_use().filter(is_candidate).collect();
        if let Fault::Pause(_) = episode.begin.fault {
            let leases = state.observations.leases();
            let leases = Vec::from_iter(leases.filter(|(holder, _)| victims.contains(holder)));
            if !leases.is_empty() && chance(&mut self.victims, HOLDER_PPM) {
                let (holder, ttl) = leases[below(&mut self.victims, leases.len() as u64) as usize];
                return self.pause_holder(episode.clone(), holder, ttl);
            }
        }
        match episode.targets {
            Targets::Sides => {
                let nodes = self.nodes;
                return self.queue(episode, |fault| set_sides(fault, nodes, state));
            }
            Targets::DurableServers => {}
            Targets::Server | Targets::Replica if victims.is_empty() => {}
            Targets::Server | Targets::Replica => {
                let index = below(&mut self.victims, victims.len() as u64);
                victims = vec![victims[index as usize]];
            }
        }
        for victim in victims {
            self.queue(episode, |fault| set_victim(fault, victim));
        }
    }

    /// Pauses `holder` until another node has had time to acquire its key, if the plan allows a
    /// fault of that length.
    fn pause_holder(&mut self, mut pause: Episode, holder: NodeIndex, ttl: Duration) {
        // The next waiter acquires the key after 1.25 times the TTL, or later if the holder was
        // also the leader of the group.
        let length = (ttl.saturating_mul(3) / 2 + ELECTION_TIME).min(self.plan.prolonged_max);
        if let Some(resume) = &mut pause.repair {
            resume.at = resume.at.max((pause.begin.at + length).min(self.until));
            // Only one host is paused at a time.
            self.planned.retain(|next| {
                next.begin.at > resume.at || !matches!(next.begin.fault, Fault::Pause(_))
            });
        }
        self.queue(&pause, |fault| set_victim(fault, holder));
    }

    /// Queues the fault and the repair of `episode`, after `retarget` has replaced their nodes.
    fn queue(&mut self, episode: &Episode, retarget: impl Fn(&mut Fault)) {
        for event in [&episode.begin].into_iter().chain(&episode.repair) {
            let mut event = event.clone();
            retarget(&mut event.fault);
            if let Fault::Jump(..) = event.fault {
                self.clock_faults.push(event.clone());
            }
            self.insert(event);
        }
    }

    /// Aims the next crash. If one of the `triggers` from the last step is selected, the crash is
    /// moved to just after that trigger, on the trigger's host.
    pub(super) fn aim(&mut self, now: SimTime, triggers: &[(NodeIndex, Trigger)]) {
        if triggers.is_empty() {
            return;
        }
        let (Some(index), Some(aim)) = (self.next_aimed_crash(), &mut self.aim) else {
            return;
        };
        if now < aim.not_before {
            return;
        }
        let spared = self.plan.spared;
        let mut candidates = triggers.iter().filter(|(host, _)| host.0 >= spared);
        let selected =
            candidates.find_map(|(host, trigger)| Some((*host, now + aim.select(*trigger)?)));
        let scheduled = self.planned[index].begin.at;
        let Some((host, at)) = selected.filter(|(_, at)| *at < scheduled) else {
            return;
        };
        let Some(mut episode) = self.planned.remove(index) else {
            return;
        };
        for event in [&mut episode.begin].into_iter().chain(&mut episode.repair) {
            event.at = at + event.at.since(scheduled);
        }
        self.queue(&episode, |fault| set_victim(fault, host));
    }

    /// Returns the index in `planned` of the next crash, if that crash may be aimed now.
    ///
    /// A crash is not aimed while another crash or restart is scheduled before it. Moving it
    /// earlier could make two crashes overlap.
    fn next_aimed_crash(&self) -> Option<usize> {
        let is_restart = |event: &FaultEvent| matches!(event.fault, Fault::Restart(_));
        if self.pending.iter().any(is_restart) {
            return None;
        }
        let stops_host = |episode: &Episode| episode.repair.as_ref().is_some_and(is_restart);
        let index = self.planned.iter().position(stops_host)?;
        matches!(self.planned[index].begin.fault, Fault::CrashAfter(..)).then_some(index)
    }

    fn insert(&mut self, event: FaultEvent) {
        let index = self.pending.partition_point(|other| other.at <= event.at);
        self.pending.insert(index, event);
    }
}

/// Returns whether the fault of `episode` would have an effect on `host`.
fn can_be_victim(host: &HostState, episode: &Episode) -> bool {
    if host.fenced || host.is_spared {
        return false;
    }
    let is_terminating = host.replica.as_ref().map(ReplicaState::is_terminating);
    match (episode.targets, &episode.begin.fault) {
        (Targets::DurableServers, _) => host.has_data_dir && is_terminating != Some(true),
        (Targets::Replica, _) => is_terminating == Some(false),
        (_, Fault::Pause(_)) => !host.paused,
        _ => true,
    }
}

/// Replaces the nodes of a partition, which was generated for `nodes` nodes, with the hosts that
/// are in use. If hosts were added since, several hosts take the place of one node.
fn set_sides(fault: &mut Fault, nodes: u32, state: &RunState) {
    if let Fault::Partition(left, right)
    | Fault::EndPartition(left, right)
    | Fault::PartitionOneWay(left, right)
    | Fault::EndPartitionOneWay(left, right) = fault
    {
        for side in [left, right] {
            let hosts = (0..nodes).map(NodeIndex).cycle().zip(state.hosts_in_use());
            let hosts = hosts.filter(|(node, _)| side.contains(node));
            *side = hosts.map(|(_, host)| host).collect();
        }
    }
}

fn set_victim(fault: &mut Fault, victim: NodeIndex) {
    if let Fault::Crash(node)
    | Fault::CrashAfter(node, _)
    | Fault::Terminate(node)
    | Fault::Restart(node)
    | Fault::Pause(node)
    | Fault::Resume(node)
    | Fault::SlowNode(node, _)
    | Fault::Jump(node, _)
    | Fault::FailSync(node)
    | Fault::FailWrite(node)
    | Fault::SlowDisk(node, _)
    | Fault::FillDisk(node)
    | Fault::FreeDisk(node) = fault
    {
        *node = victim;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use smalti_core::collections::Map;
    use smalti_core::leases::Leases;
    use smalti_core::streams::Retention;
    use smalti_core::{Network, NetworkBuilder};

    use super::*;
    use crate::faults::Churn;
    use crate::{AppResult, Control, Deployment, Report, Simulation, operation_enabled, sleep};

    const SECOND: Duration = Duration::from_secs(1);
    /// With this timing, no crash is scheduled in the first 10 s, so any earlier crash was aimed.
    const CHURN: Churn = Churn {
        every: Duration::from_secs(20),
        lasts: SECOND,
    };

    async fn send(network: Network) -> AppResult {
        let producer = network.streams().producer::<u64>();
        let producer = producer
            .with_history(Retention::default().max_messages(1))
            .build()?;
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
    #[ignore = "slow; runs in the long tier"]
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

    /// Writes each key to two maps in turn. The other hosts only retain the maps.
    async fn write_twice(network: Network, is_writer: bool) -> AppResult {
        let open = |name| Map::<u64, ()>::builder(&network, name).online_writer();
        let first = open("first").await?;
        let second = open("second").await?;
        if !is_writer {
            return std::future::pending().await;
        }
        assert_eq!(first.len(), second.len(), "a key is missing");
        loop {
            let key = first.len() as u64;
            first.insert(key, ()).await?;
            second.insert(key, ()).await?;
            sleep(SECOND / 2).await;
        }
    }

    #[test]
    fn a_crash_separates_consecutive_writes() {
        let plan = FaultPlan::default().with_crashes(CHURN).with_spared(2);
        let run = |seed| {
            let mut simulation = Simulation::new(seed).without_tokio_timers();
            for name in ["a", "b", "writer"] {
                simulation =
                    simulation.service(name, move |node| write_twice(node, name == "writer"));
            }
            let simulation = simulation.faults(plan.clone()).faults_until(60 * SECOND);
            simulation.duration(9 * SECOND).run().err()
        };
        let error = (0..20).find_map(run).unwrap();
        assert!(error.to_string().contains("a key is missing"), "{error}");
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn a_pause_outlasts_the_lease_of_its_victim() {
        async fn lock(network: Network) -> AppResult {
            let locks = Leases::<()>::builder(&network, "locks")
                .online_writer()
                .await?;
            let _lease = locks.lock(()).await?;
            operation_enabled("acquired");
            std::future::pending().await
        }
        let short = Churn {
            every: 6 * SECOND,
            lasts: SECOND / 10,
        };
        let plan = FaultPlan::default().with_pauses(short);
        let report = (0..10).find_map(|seed| {
            let mut simulation = Simulation::new(seed).without_tokio_timers();
            for name in ["a", "b", "c"] {
                simulation = simulation.service(name, lock);
            }
            let simulation = simulation.faults(plan.clone().with_prolonged_max(20 * SECOND));
            let simulation = simulation.faults_until(30 * SECOND).duration(31 * SECOND);
            let report = simulation.run().unwrap();
            let first_holder = report.operations[0].id.host;
            let [_, pause, resume, ..] = &report.faults[..] else {
                panic!("{:?}", report.faults);
            };
            let is_aimed = pause.fault == Fault::Pause(first_holder)
                && resume.at.since(pause.at).abs_diff(18 * SECOND) < SECOND / 10;
            is_aimed.then_some((resume.at, report.operations))
        });
        let (resumed_at, acquisitions) = report.unwrap();
        assert!(acquisitions[1].at < resumed_at, "{acquisitions:?}");
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn aimed_crashes_keep_their_number_and_leave_time_to_recover() {
        let plan = FaultPlan::default().with_crashes(CHURN);
        let until = 200 * SECOND;
        let planned = plan.schedule(&Streams::new(1), 3, until.into()).events;
        let simulation = senders(1).faults(plan).faults_until(until);
        let report = simulation.duration(until + SECOND).run().unwrap();
        let injected = report.fault_schedule().events.into_iter();
        let injected: Vec<_> = injected.map(|event| (event.at, event.fault)).collect();
        assert_eq!(injected.len(), planned.len());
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

    /// Returns the crashes, pauses and terminations of a run with this plan.
    fn host_faults(simulation: Simulation, plan: FaultPlan) -> Vec<FaultEvent> {
        let simulation = simulation.without_tokio_timers().faults(plan);
        let script = |control: Control| control.sleep(40 * SECOND);
        let report = simulation.script(script).run().unwrap();
        let hits_host = |event: &FaultEvent| event.is_disruptive() && event.fault.node().is_some();
        report.faults.into_iter().filter(hits_host).collect()
    }

    fn idle_replicas() -> Deployment {
        Deployment::new("shop", |_, replica| async move {
            replica.terminated().await;
            Ok(())
        })
    }

    #[test]
    #[ignore = "slow; runs in the long tier"]
    fn victims_are_running_servers() {
        let often = Churn {
            every: 2 * SECOND,
            lasts: SECOND,
        };
        let plan = FaultPlan::default().with_crashes(often).with_pauses(often);
        let simulation = Simulation::new(1)
            .client("first", || async { Ok(()) })
            .deployment(idle_replicas())
            .client("last", || async { Ok(()) });
        let faults = host_faults(simulation, plan.with_terminations(often));
        let victims = faults.iter().filter_map(|event| event.fault.node());
        assert_eq!(
            BTreeSet::from_iter(victims),
            [1, 2, 3].map(NodeIndex).into()
        );
        assert!(faults.len() > 30, "{faults:?}");
    }

    #[test]
    fn a_full_restart_stops_all_durable_hosts_together() {
        let mut simulation = Simulation::new(1).service("memory", |_| std::future::pending());
        for name in ["a", "b"] {
            let on_disk = |builder: NetworkBuilder| builder.with_data_dir("data");
            simulation = simulation.service_with(name, on_disk, |_| std::future::pending());
        }
        let faults = host_faults(simulation, FaultPlan::default().with_full_restarts(CHURN));
        let [a, b, ..] = &faults[..] else {
            panic!("{faults:?}");
        };
        assert_eq!(a.at, b.at);
        let victims = [a, b].map(|event| event.fault.node());
        assert_eq!(victims, [Some(NodeIndex(1)), Some(NodeIndex(2))]);
    }
}
