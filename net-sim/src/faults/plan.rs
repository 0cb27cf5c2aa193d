//! Fault plans, and the generation of a schedule from a plan and a seed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};

use super::{Fault, FaultEvent, FaultSchedule, Latency, LinkFaults};
use crate::NodeIndex;
use crate::rng::{Streams, below, between, chance, log_uniform};
use crate::time::{SimTime, nanos};

/// The timing of a recurring fault.
///
/// Each interval and each duration is uniformly distributed between 0.5 and 1.5 times its mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Churn {
    /// The mean time from the end of one fault to the start of the next.
    pub every: Duration,
    /// The mean duration of a fault.
    pub lasts: Duration,
}

/// The classes of fault in a run and their intensity. `None` or zero disables a class.
///
/// The default plan has no faults. [`swarm`](Self::swarm) selects a random subset of the classes,
/// because many runs with different subsets find more bugs than runs with all classes enabled
/// (Groce et al., Swarm Testing, ISSTA 2012).
///
/// A [`Simulation`](crate::Simulation) selects the victim of a fault when the fault is due, among
/// the servers that are running at that time. Clients are affected only by network and clock
/// faults.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use smalti_sim::faults::{Churn, FaultPlan};
///
/// // Crash and pause any host except the first.
/// let churn = Churn { every: Duration::from_secs(10), lasts: Duration::from_secs(2) };
/// let plan = FaultPlan::default().with_crashes(churn).with_pauses(churn).with_spared(1);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FaultPlan {
    /// The latency and packet faults of all paths.
    pub links: LinkFaults,
    /// Partitions that split all nodes into two sides.
    pub partitions: Option<Churn>,
    /// One-way partitions, which drop the packets from some nodes to the others but not the
    /// reverse.
    pub one_way: Option<Churn>,
    /// Brief partitions between two nodes. They are meant to end before any timeout expires.
    pub flapping: Option<Churn>,
    /// Crashes of one node at a time, each followed by a restart.
    ///
    /// A [`Simulation`](crate::Simulation) *aims* half of these crashes at critical moments. An
    /// aimed crash happens earlier than scheduled, at most 50 ms after a host has become a leader
    /// or has completed a write, a stream send or a call, or between two consecutive writes. The
    /// first crash can therefore happen at any time after the start. Each later crash still happens
    /// at least half of `every` after the previous restart.
    pub crashes: Option<Churn>,
    /// Crashes of enough nodes in quick succession to lose the majority, each followed by a
    /// restart.
    pub blackouts: Option<Churn>,
    /// Graceful restarts of one replica of a [`Deployment`](crate::Deployment) at a time, with
    /// [SIGTERM](Fault::Terminate).
    pub terminations: Option<Churn>,
    /// Simultaneous restarts of all hosts of a [`Simulation`](crate::Simulation) that have a data
    /// directory. Half of these restarts are power losses, and the others begin with
    /// [SIGTERM](Fault::Terminate).
    pub full_restarts: Option<Churn>,
    /// Pauses of one node at a time.
    ///
    /// A [`Simulation`](crate::Simulation) aims half of these pauses at a node that holds a lease,
    /// if there is one. An aimed pause is extended to 1.5 times the TTL plus 3 s, but not beyond
    /// [`prolonged_max`](Self::prolonged_max). It replaces the pauses that it would overlap.
    pub pauses: Option<Churn>,
    /// Periods in which one node is slow. Each unit of its work takes 0.1 to 50 ms.
    pub slow_nodes: Option<Churn>,
    /// Failures of one disk sync on one node. A failure has no duration, so `lasts` only adds to
    /// the interval between failures.
    ///
    /// The affected node repeats the write, unless it is opening its store.
    pub failed_syncs: Option<Churn>,
    /// Failures of one disk write on one node, which behave like
    /// [`failed_syncs`](Self::failed_syncs).
    pub failed_writes: Option<Churn>,
    /// Periods in which the disk of one node is slow.
    pub slow_disks: Option<Churn>,
    /// Periods in which the disk of one node is full. Its writes wait in the meantime.
    pub full_disks: Option<Churn>,
    /// The maximum clock drift of a node in either direction, in parts per million.
    pub drift_ppm_max: u32,
    /// The maximum initial offset of a wall clock.
    pub offset_max: Duration,
    /// Jumps of the wall clock of one node. `lasts` is the maximum size of a jump in either
    /// direction.
    pub jumps: Option<Churn>,
    /// Whether the nodes of a [`Simulation`](crate::Simulation) produce rare outcomes that their
    /// API permits, and run their tasks in a random order.
    ///
    /// The outcomes are an unknown result of a write, `Busy`, a redelivery, a lagging replica, a
    /// lost lease and a restore from a snapshot. Each of them is active in half of the seeds.
    pub buggify: bool,
    /// The upper bound for prolonged faults. Zero disables them.
    ///
    /// One in four partitions, one-way partitions, crashes and pauses is prolonged. A prolonged
    /// fault lasts for a random time between its normal duration and this bound, and each order of
    /// magnitude is equally likely.
    pub prolonged_max: Duration,
    /// The number of nodes that are exempt from crashes, pauses, slowdowns and disk faults. These
    /// are the nodes that were added first. Use this to protect a bootstrap node, for example.
    pub spared: u32,
}

impl FaultPlan {
    smalti_base::setters! {
        with_links(links: LinkFaults);
        with_partitions(partitions: impl Into<Option<Churn>>);
        with_one_way(one_way: impl Into<Option<Churn>>);
        with_flapping(flapping: impl Into<Option<Churn>>);
        with_crashes(crashes: impl Into<Option<Churn>>);
        with_blackouts(blackouts: impl Into<Option<Churn>>);
        with_terminations(terminations: impl Into<Option<Churn>>);
        with_full_restarts(full_restarts: impl Into<Option<Churn>>);
        with_pauses(pauses: impl Into<Option<Churn>>);
        with_slow_nodes(slow_nodes: impl Into<Option<Churn>>);
        with_failed_syncs(failed_syncs: impl Into<Option<Churn>>);
        with_failed_writes(failed_writes: impl Into<Option<Churn>>);
        with_slow_disks(slow_disks: impl Into<Option<Churn>>);
        with_full_disks(full_disks: impl Into<Option<Churn>>);
        with_drift_ppm_max(drift_ppm_max: u32);
        with_offset_max(offset_max: Duration);
        with_jumps(jumps: impl Into<Option<Churn>>);
        with_buggify(buggify: bool);
        with_prolonged_max(prolonged_max: Duration);
        with_spared(spared: u32);
    }
}

/// A fault of a plan, and the event that ends it.
#[derive(Clone, Debug)]
pub(crate) struct Episode {
    pub(crate) begin: FaultEvent,
    pub(crate) repair: Option<FaultEvent>,
    pub(crate) targets: Targets,
}

/// The hosts with which a simulation replaces the nodes of an [`Episode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Targets {
    /// The two sides of a partition.
    Sides,
    /// One running server.
    Server,
    /// One running replica of a deployment.
    Replica,
    /// All running servers that have a data directory.
    DurableServers,
}

impl Targets {
    fn of_class(label: &str) -> Self {
        match label {
            "fault/partition" | "fault/one way" | "fault/flapping" => Self::Sides,
            "fault/termination" => Self::Replica,
            "fault/full restart" => Self::DurableServers,
            _ => Self::Server,
        }
    }
}

/// The number of faults at which a class is truncated, which bounds plans with very short
/// intervals.
const EPISODES_MAX: usize = 50_000;

/// The longest fault of a swarm plan. It is well above Smalti's 60 s timeouts, so that a fair share
/// of the prolonged faults triggers those timeouts.
const SWARM_PROLONGED_MAX: Duration = Duration::from_secs(90);

/// The share of faults that are prolonged, in parts per million.
const PROLONGED_PPM: u32 = 250_000;

impl FaultPlan {
    /// Returns the [`swarm`](Self::swarm) plan for `seed`, which may also have
    /// [terminations](Self::terminations) and [full restarts](Self::full_restarts).
    ///
    /// # Examples
    /// ```
    /// use smalti_sim::Simulation;
    /// use smalti_sim::faults::FaultPlan;
    ///
    /// // The first host never crashes or pauses.
    /// let plan = FaultPlan::for_seed(7).with_spared(1);
    /// let simulation = Simulation::new(7).faults(plan);
    /// ```
    #[must_use]
    pub fn for_seed(seed: u64) -> Self {
        let rng = &mut Streams::new(seed).stream("plan");
        let mut plan = Self::swarm(rng);
        if plan != Self::default() {
            plan.terminations = random_churn(rng);
            // The application needs time to make progress between two full restarts.
            plan.full_restarts = random_churn(rng).map(|churn| Churn {
                every: churn.every + Duration::from_secs(6),
                ..churn
            });
        }
        plan
    }

    /// Generates a plan with a random subset of the fault classes, each at a random intensity.
    ///
    /// One plan in eight has no faults. Partitions, crashes and pauses last from 25 ms to
    /// [90 s](Self::prolonged_max). The plan has no blackouts, no
    /// [disk faults](Self::add_disk_faults) and no [slow nodes](Self::add_slow_nodes).
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::faults::FaultPlan;
    /// # use smalti_sim::rng::Streams;
    /// // Generate a separate plan for each phase of a test.
    /// let mut rng = Streams::new(7).stream("phases");
    /// let plans = [FaultPlan::swarm(&mut rng), FaultPlan::swarm(&mut rng)];
    /// ```
    #[must_use]
    pub fn swarm(rng: &mut ChaCha8Rng) -> Self {
        let mut plan = Self::default();
        if chance(rng, 125_000) {
            return plan;
        }
        let on = |rng: &mut ChaCha8Rng| chance(rng, 400_000);
        let churn = |rng: &mut ChaCha8Rng, lasts_max_ms: u64| Churn {
            every: between(rng, Duration::from_secs(2), Duration::from_secs(20)),
            lasts: between(
                rng,
                Duration::from_millis(50),
                Duration::from_millis(lasts_max_ms),
            ),
        };
        // The rate is between 0.1% and 10%, and both orders of magnitude are equally likely.
        let rate = |rng: &mut ChaCha8Rng| {
            let base = if chance(rng, 500_000) { 1_000 } else { 10_000 };
            base * (1 + below(rng, 10) as u32)
        };
        plan.links.latency = match below(rng, 4) {
            0 => Latency::constant(between(rng, Duration::ZERO, Duration::from_millis(5))),
            1 => Latency::default(),
            _ => {
                let min = between(rng, Duration::from_micros(100), Duration::from_millis(50));
                let mean = min + between(rng, Duration::ZERO, Duration::from_millis(100));
                Latency {
                    min,
                    mean,
                    max: mean * 10,
                }
            }
        };
        if on(rng) {
            plan.links.loss_ppm = rate(rng);
        }
        if on(rng) {
            plan.links.duplicate_ppm = rate(rng);
        }
        if on(rng) {
            plan.links.reorder_ppm = rate(rng);
            plan.links.reorder_delay =
                between(rng, Duration::from_millis(1), Duration::from_millis(500));
        }
        if on(rng) {
            plan.links.corrupt_ppm = rate(rng);
        }
        if chance(rng, 100_000) {
            plan.links.bandwidth = Some(100_000 * (1 + below(rng, 100)));
        }
        plan.partitions = on(rng).then(|| churn(rng, 20_000));
        plan.one_way = on(rng).then(|| churn(rng, 20_000));
        plan.flapping = on(rng).then(|| churn(rng, 400));
        plan.crashes = on(rng).then(|| churn(rng, 20_000));
        plan.pauses = on(rng).then(|| churn(rng, 5_000));
        plan.jumps = on(rng).then(|| churn(rng, 60_000));
        plan.buggify = true;
        plan.prolonged_max = SWARM_PROLONGED_MAX;
        if on(rng) {
            plan.drift_ppm_max = 10_000;
        }
        if on(rng) {
            plan.offset_max = between(rng, Duration::ZERO, Duration::from_secs(8));
        }
        plan
    }

    /// Enables each class of disk fault independently with a probability of 30%, at a random
    /// intensity.
    ///
    /// Use this method if the nodes store data on disk.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// # use smalti_sim::faults::FaultPlan;
    /// # use smalti_sim::rng::Streams;
    /// let mut plan = FaultPlan::for_seed(7);
    /// plan.add_disk_faults(&mut Streams::new(7).stream("disk faults"));
    /// let simulation = Simulation::new(7).faults(plan);
    /// ```
    pub fn add_disk_faults(&mut self, rng: &mut ChaCha8Rng) {
        self.failed_syncs = random_churn(rng);
        self.failed_writes = random_churn(rng);
        self.slow_disks = random_churn(rng);
        self.full_disks = random_churn(rng);
    }

    /// Enables slow nodes with a probability of 30%, with a random frequency and duration.
    ///
    /// # Examples
    /// ```
    /// # use smalti_sim::Simulation;
    /// # use smalti_sim::faults::FaultPlan;
    /// # use smalti_sim::rng::Streams;
    /// let mut plan = FaultPlan::for_seed(7);
    /// plan.add_slow_nodes(&mut Streams::new(7).stream("slow nodes"));
    /// let simulation = Simulation::new(7).faults(plan);
    /// ```
    pub fn add_slow_nodes(&mut self, rng: &mut ChaCha8Rng) {
        self.slow_nodes = random_churn(rng);
    }

    /// Generates the schedule for `nodes` nodes from the start of the run to `until`.
    ///
    /// All faults have ended by `until`, except for the link faults. Each class uses a separate
    /// random stream, so removing one class from the plan does not change the others. The schedule
    /// has no terminations and no full restarts, because they depend on the hosts of a simulation.
    ///
    /// # Examples
    /// ```
    /// # use std::time::Duration;
    /// # use smalti_sim::faults::FaultPlan;
    /// # use smalti_sim::time::SimTime;
    /// # use smalti_sim::rng::Streams;
    /// // Print one minute of faults for three nodes.
    /// let until = SimTime::from(Duration::from_secs(60));
    /// println!("{}", FaultPlan::for_seed(7).schedule(&Streams::new(7), 3, until));
    /// ```
    #[must_use]
    pub fn schedule(&self, streams: &Streams, nodes: u32, until: SimTime) -> FaultSchedule {
        let mut events = Vec::new();
        for episode in self.episodes(streams, nodes, nodes, until) {
            if let Targets::Sides | Targets::Server = episode.targets {
                events.push(episode.begin);
                events.extend(episode.repair);
            }
        }
        events.extend(self.initial_clock_errors(streams, (0..nodes).map(NodeIndex)));
        events.extend(reset_clocks(&events, until));
        // The sort is stable, so simultaneous events keep the order of their classes.
        events.sort_by_key(|event| event.at);
        FaultSchedule {
            links: self.links,
            events,
        }
    }

    /// Generates the recurring faults until `until`, ordered by class. The first `servers` of the
    /// `nodes` can be victims.
    pub(crate) fn episodes(
        &self,
        streams: &Streams,
        nodes: u32,
        servers: u32,
        until: SimTime,
    ) -> Vec<Episode> {
        let mut episodes = Vec::new();
        let mut class = |label: &str, churn: &Option<Churn>, generate: &mut GenerateFault<'_>| {
            if let Some(churn) = churn {
                let mut rng = streams.stream(label);
                // Use a separate random stream, so that prolonging faults does not change which
                // nodes they affect.
                let mut durations = streams.branch("prolonged").stream(label);
                let mut prolong = |lasts| self.prolong(&mut durations, label, lasts);
                let faults = recurring(&mut rng, churn, until, generate, &mut prolong);
                let targets = Targets::of_class(label);
                episodes.extend(faults.into_iter().map(|(begin, repair)| Episode {
                    begin,
                    repair,
                    targets,
                }));
            }
        };
        if nodes > 1 {
            class("fault/partition", &self.partitions, &mut |rng, _| {
                let (left, right) = split(rng, nodes);
                (
                    Fault::Partition(left.clone(), right.clone()),
                    Some(Fault::EndPartition(left, right)),
                )
            });
            class("fault/one way", &self.one_way, &mut |rng, _| {
                let (from, to) = split(rng, nodes);
                (
                    Fault::PartitionOneWay(from.clone(), to.clone()),
                    Some(Fault::EndPartitionOneWay(from, to)),
                )
            });
            class("fault/flapping", &self.flapping, &mut |rng, _| {
                let first = below(rng, u64::from(nodes)) as u32;
                let second = (first + 1 + below(rng, u64::from(nodes) - 1) as u32) % nodes;
                let pair = || (vec![NodeIndex(first)], vec![NodeIndex(second)]);
                (
                    Fault::Partition(pair().0, pair().1),
                    Some(Fault::EndPartition(pair().0, pair().1)),
                )
            });
        }
        if servers > self.spared {
            let victims = servers - self.spared;
            let victim = |rng: &mut ChaCha8Rng| {
                NodeIndex(self.spared + below(rng, u64::from(victims)) as u32)
            };
            class("fault/crash", &self.crashes, &mut |rng, _| {
                let node = victim(rng);
                let crash = if chance(rng, 500_000) {
                    Fault::CrashAfter(node, below(rng, 20) as u32)
                } else {
                    Fault::Crash(node)
                };
                (crash, Some(Fault::Restart(node)))
            });
            class("fault/termination", &self.terminations, &mut |rng, _| {
                let node = victim(rng);
                (Fault::Terminate(node), Some(Fault::Restart(node)))
            });
            class("fault/full restart", &self.full_restarts, &mut |rng, _| {
                let node = victim(rng);
                let stop = if chance(rng, 500_000) {
                    Fault::Terminate(node)
                } else {
                    Fault::Crash(node)
                };
                (stop, Some(Fault::Restart(node)))
            });
            class("fault/pause", &self.pauses, &mut |rng, _| {
                let node = victim(rng);
                (Fault::Pause(node), Some(Fault::Resume(node)))
            });
            class("fault/slow node", &self.slow_nodes, &mut |rng, _| {
                let node = victim(rng);
                // Each order of magnitude is equally likely.
                let base = [100, 1_000, 10_000][below(rng, 3) as usize];
                let cost = Duration::from_micros(base * (1 + below(rng, 5)));
                let end = Fault::SlowNode(node, Duration::ZERO);
                (Fault::SlowNode(node, cost), Some(end))
            });
            class("fault/sync", &self.failed_syncs, &mut |rng, _| {
                (Fault::FailSync(victim(rng)), None)
            });
            class("fault/write", &self.failed_writes, &mut |rng, _| {
                (Fault::FailWrite(victim(rng)), None)
            });
            class("fault/slow disk", &self.slow_disks, &mut |rng, _| {
                let node = victim(rng);
                // The factor is between 2 and 250, and each order of magnitude is about equally
                // likely.
                let base = [1, 5, 25][below(rng, 3) as usize];
                let slow = Fault::SlowDisk(node, base * (2 + below(rng, 9) as u32));
                (slow, Some(Fault::SlowDisk(node, 1)))
            });
            class("fault/full disk", &self.full_disks, &mut |rng, _| {
                let node = victim(rng);
                (Fault::FillDisk(node), Some(Fault::FreeDisk(node)))
            });
        }
        class("fault/jump", &self.jumps, &mut |rng, churn| {
            let node = NodeIndex(below(rng, u64::from(nodes.max(1))) as u32);
            let micros = signed(rng, micros(churn.lasts));
            (Fault::Jump(node, micros), None)
        });
        if let Some(churn) = &self.blackouts {
            let mut rng = streams.stream("fault/blackout");
            let victims: Vec<_> = (self.spared..servers).map(NodeIndex).collect();
            episodes.extend(blackouts(&mut rng, churn, &victims, servers, until));
        }
        episodes
    }

    /// Generates the drift and the offset with which the clocks of `nodes` start.
    pub(crate) fn initial_clock_errors(
        &self,
        streams: &Streams,
        nodes: impl Iterator<Item = NodeIndex>,
    ) -> Vec<FaultEvent> {
        let mut clocks = streams.stream("fault/clock");
        let mut faults = Vec::new();
        for node in nodes {
            let drift = signed(&mut clocks, i64::from(self.drift_ppm_max.min(1 << 20)));
            let offset = signed(&mut clocks, micros(self.offset_max));
            if let (1.., Ok(drift)) = (self.drift_ppm_max, i32::try_from(drift)) {
                faults.push(Fault::Drift(node, drift));
            }
            if !self.offset_max.is_zero() {
                faults.push(Fault::Jump(node, offset));
            }
        }
        let at = SimTime::ZERO;
        let event = |fault| FaultEvent { at, fault };
        faults.into_iter().map(event).collect()
    }

    /// Returns the duration of a fault of the class `label` that normally lasts for `lasts`.
    fn prolong(&self, rng: &mut ChaCha8Rng, label: &str, lasts: Duration) -> Duration {
        const CLASSES: [&str; 4] = [
            "fault/partition",
            "fault/one way",
            "fault/crash",
            "fault/pause",
        ];
        if !CLASSES.contains(&label) || lasts >= self.prolonged_max || !chance(rng, PROLONGED_PPM) {
            return lasts;
        }
        Duration::from_nanos(log_uniform(rng, nanos(lasts)..=nanos(self.prolonged_max)))
    }
}

/// Enables a class of fault with a probability of 30%, with a mean duration of up to 10 s.
fn random_churn(rng: &mut ChaCha8Rng) -> Option<Churn> {
    chance(rng, 300_000).then(|| Churn {
        every: between(rng, Duration::from_secs(2), Duration::from_secs(20)),
        lasts: between(rng, Duration::from_millis(50), Duration::from_secs(10)),
    })
}

/// Returns the events at `until` that undo the clock jumps and stop the drift of `events`. The
/// offset that drift has accumulated remains.
pub(crate) fn reset_clocks(events: &[FaultEvent], until: SimTime) -> Vec<FaultEvent> {
    let mut jumps = BTreeMap::<NodeIndex, i64>::new();
    let mut drifts = BTreeSet::new();
    for event in events {
        match event.fault {
            Fault::Jump(node, micros) => {
                let sum = jumps.entry(node).or_default();
                *sum = sum.saturating_add(micros);
            }
            Fault::Drift(node, _) => {
                drifts.insert(node);
            }
            _ => {}
        }
    }
    let drifts = drifts.into_iter().map(|node| Fault::Drift(node, 0));
    let jumps = jumps
        .into_iter()
        .map(|(node, sum)| Fault::Jump(node, sum.saturating_neg()));
    let event = |fault| FaultEvent { at: until, fault };
    drifts.chain(jumps).map(event).collect()
}

/// Generates one fault of a class and the event that ends it.
type GenerateFault<'a> = dyn FnMut(&mut ChaCha8Rng, &Churn) -> (Fault, Option<Fault>) + 'a;

/// Generates the faults of one class, each with the event that ends it.
fn recurring(
    rng: &mut ChaCha8Rng,
    churn: &Churn,
    until: SimTime,
    generate: &mut GenerateFault<'_>,
    prolong: &mut dyn FnMut(Duration) -> Duration,
) -> Vec<(FaultEvent, Option<FaultEvent>)> {
    let around = |rng: &mut ChaCha8Rng, mean: Duration| between(rng, mean / 2, mean / 2 * 3);
    let mut faults = Vec::new();
    let mut now = SimTime::ZERO + around(rng, churn.every);
    while now < until && faults.len() < EPISODES_MAX {
        let (fault, repair) = generate(rng, churn);
        let begin = FaultEvent { at: now, fault };
        now = (now + prolong(around(rng, churn.lasts))).min(until);
        faults.push((begin, repair.map(|fault| FaultEvent { at: now, fault })));
        now = now + around(rng, churn.every).max(Duration::from_nanos(1));
    }
    faults
}

/// The window within which the nodes of a blackout crash.
const BLACKOUT_WINDOW: Duration = Duration::from_millis(300);

/// Generates blackouts. In a blackout, so many of the `victims` crash that the remaining nodes do
/// not form a majority. Each crashed node has its own downtime.
fn blackouts(
    rng: &mut ChaCha8Rng,
    churn: &Churn,
    victims: &[NodeIndex],
    nodes: u32,
    until: SimTime,
) -> Vec<Episode> {
    let event = |at: SimTime, fault| FaultEvent {
        at: at.min(until),
        fault,
    };
    let mut episodes = Vec::new();
    let mut now = SimTime::ZERO + between(rng, churn.every / 2, churn.every / 2 * 3);
    while now < until && episodes.len() < EPISODES_MAX {
        let mut left = victims.to_vec();
        let most = below(rng, u64::from(nodes / 2 + 1)) as usize;
        let count = (nodes.div_ceil(2) as usize + most).min(left.len());
        let mut last = now;
        for _ in 0..count {
            let node = left.swap_remove(below(rng, left.len() as u64) as usize);
            let down = now + between(rng, Duration::ZERO, BLACKOUT_WINDOW);
            let up = down + between(rng, Duration::ZERO, churn.lasts * 2);
            last = last.max(up);
            episodes.push(Episode {
                begin: event(down, Fault::Crash(node)),
                repair: Some(event(up, Fault::Restart(node))),
                targets: Targets::Server,
            });
        }
        let pause = between(rng, churn.every / 2, churn.every / 2 * 3);
        now = last + pause.max(Duration::from_nanos(1));
    }
    episodes
}

/// Splits the nodes randomly into two non-empty sets.
fn split(rng: &mut ChaCha8Rng, nodes: u32) -> (Vec<NodeIndex>, Vec<NodeIndex>) {
    let left_len = 1 + below(rng, u64::from(nodes) - 1) as usize;
    let mut order: Vec<NodeIndex> = (0..nodes).map(NodeIndex).collect();
    // This is a partial Fisher-Yates shuffle.
    for index in 0..left_len {
        let other = index + below(rng, (order.len() - index) as u64) as usize;
        order.swap(index, other);
    }
    let mut right = order.split_off(left_len);
    order.sort_unstable();
    right.sort_unstable();
    (order, right)
}

/// Returns a random number from `-max` to `max` inclusive.
fn signed(rng: &mut ChaCha8Rng, max: i64) -> i64 {
    let span = max.unsigned_abs() * 2 + 1;
    below(rng, span).cast_signed() - max
}

fn micros(duration: Duration) -> i64 {
    // Cap the value at 73,000 years, so that twice the value still fits.
    i64::try_from(duration.as_micros())
        .unwrap_or(i64::MAX)
        .min(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: SimTime = SimTime::from_nanos(60_000_000_000);

    fn swarm(seed: u64) -> FaultPlan {
        FaultPlan::for_seed(seed)
    }

    #[test]
    fn swarm_faults_range_from_milliseconds_to_more_than_a_minute() {
        let until = SimTime::from(Duration::from_secs(150));
        let mut durations = BTreeMap::<&str, Vec<Duration>>::new();
        for seed in 0..100 {
            let plan = swarm(seed).with_flapping(None);
            let mut started = BTreeMap::new();
            for event in plan.schedule(&Streams::new(seed), 3, until).events {
                let class = match event.fault {
                    Fault::Pause(_) | Fault::Resume(_) => "pause",
                    Fault::Partition(..) | Fault::EndPartition(..) => "partition",
                    Fault::Crash(_) | Fault::CrashAfter(..) | Fault::Restart(_) => "crash",
                    _ => continue,
                };
                match started.remove(class) {
                    Some(at) => durations.entry(class).or_default().push(event.at.since(at)),
                    None => drop(started.insert(class, event.at)),
                }
            }
        }
        assert_eq!(durations.len(), 3);
        for (class, mut all) in durations {
            all.sort_unstable();
            let longest = all[all.len() - 1];
            assert!(all[0] < Duration::from_secs(1), "{class}");
            assert!(all[all.len() / 4] < Duration::from_secs(7), "{class}");
            assert!(longest > Duration::from_secs(60), "{class}");
            assert!(longest <= SWARM_PROLONGED_MAX, "{class}");
        }
    }

    #[test]
    fn plans_differ_and_some_have_no_faults() {
        let plans: Vec<FaultPlan> = (0..200).map(swarm).collect();
        let none = plans
            .iter()
            .filter(|plan| **plan == FaultPlan::default())
            .count();
        assert!((10..50).contains(&none), "{none}");
        assert!(
            plans
                .iter()
                .any(|plan| plan.crashes.is_some() && plan.partitions.is_none())
        );
        assert!(
            plans
                .iter()
                .any(|plan| plan.crashes.is_none() && plan.partitions.is_some())
        );
        assert_eq!(swarm(7), swarm(7));
    }

    #[test]
    fn all_faults_are_repaired_when_the_schedule_ends() {
        for seed in 0..100 {
            let mut plan = FaultPlan {
                spared: 1,
                blackouts: (seed % 2 == 0).then_some(Churn {
                    every: Duration::from_secs(5),
                    lasts: Duration::from_secs(5),
                }),
                ..swarm(seed)
            };
            plan.add_disk_faults(&mut Streams::new(seed).stream("disks"));
            plan.add_slow_nodes(&mut Streams::new(seed).stream("slow nodes"));
            let schedule = plan.schedule(&Streams::new(seed), 7, MINUTE);
            assert!(schedule.events.is_sorted_by_key(|event| event.at));
            let mut down = 0i32;
            let mut paused = 0i32;
            let mut offset = 0i64;
            let mut drift = 0i32;
            let mut full = 0i32;
            let mut slow = BTreeSet::new();
            let mut slow_nodes = BTreeSet::new();
            for event in &schedule.events {
                assert!(event.at <= MINUTE);
                match &event.fault {
                    Fault::Crash(node) | Fault::CrashAfter(node, _) => {
                        assert_ne!(*node, NodeIndex(0));
                        down += 1;
                    }
                    Fault::Restart(_) => down -= 1,
                    Fault::Pause(_) => paused += 1,
                    Fault::Resume(_) => paused -= 1,
                    Fault::Jump(_, micros) => offset += micros,
                    Fault::Drift(NodeIndex(3), ppm) => drift = *ppm,
                    Fault::FillDisk(_) => full += 1,
                    Fault::FreeDisk(_) => full -= 1,
                    Fault::SlowNode(node, Duration::ZERO) => assert!(slow_nodes.remove(node)),
                    Fault::SlowNode(node, _) => assert!(slow_nodes.insert(*node)),
                    Fault::SlowDisk(node, 1) => drop(slow.remove(node)),
                    Fault::SlowDisk(node, _) => drop(slow.insert(*node)),
                    _ => {}
                }
            }
            assert_eq!((down, paused, offset, drift), (0, 0, 0, 0));
            assert_eq!((full, slow.len(), slow_nodes.len()), (0, 0, 0));
        }
    }

    #[test]
    fn each_fault_class_generates_its_fault_and_repair() {
        type Class = fn(&mut FaultPlan) -> &mut Option<Churn>;
        let table: [(Class, [&str; 2]); 11] = [
            (|it| &mut it.partitions, ["Partition", "EndPartition"]),
            (
                |it| &mut it.one_way,
                ["PartitionOneWay", "EndPartitionOneWay"],
            ),
            (|it| &mut it.flapping, ["Partition", "EndPartition"]),
            (|it| &mut it.crashes, ["Crash", "Restart"]),
            (|it| &mut it.pauses, ["Pause", "Resume"]),
            (|it| &mut it.slow_nodes, ["SlowNode"; 2]),
            (|it| &mut it.failed_syncs, ["FailSync"; 2]),
            (|it| &mut it.failed_writes, ["FailWrite"; 2]),
            (|it| &mut it.slow_disks, ["SlowDisk"; 2]),
            (|it| &mut it.full_disks, ["FillDisk", "FreeDisk"]),
            (|it| &mut it.jumps, ["Jump"; 2]),
        ];
        for (class, names) in table {
            let mut plan = FaultPlan::default();
            let every = Duration::from_secs(3);
            let lasts = Duration::from_secs(1);
            *class(&mut plan) = Some(Churn { every, lasts });
            let events = plan.schedule(&Streams::new(1), 5, MINUTE).events;
            assert!(events.len() >= 10, "{names:?}");
            for (event, name) in events.iter().zip(names.iter().cycle()) {
                assert!(format!("{:?}", event.fault).starts_with(name), "{event}");
            }
        }
    }

    #[test]
    fn a_blackout_leaves_no_majority() {
        let plan = FaultPlan {
            blackouts: Some(Churn {
                every: Duration::from_secs(5),
                lasts: Duration::from_secs(5),
            }),
            ..FaultPlan::default()
        };
        for nodes in 1..8 {
            let events = plan
                .schedule(&Streams::new(9), nodes, MINUTE)
                .events
                .into_iter();
            let mut down = BTreeSet::new();
            let mut down_max = 0;
            for event in events {
                match event.fault {
                    Fault::Crash(node) => down.insert(node),
                    Fault::Restart(node) => down.remove(&node),
                    _ => false,
                };
                down_max = down_max.max(down.len());
            }
            assert!(down.is_empty());
            assert!(
                down_max * 2 >= nodes as usize,
                "{down_max} of {nodes} were down"
            );
        }
    }

    #[test]
    fn removing_one_fault_class_does_not_change_the_others() {
        let churn = Some(Churn {
            every: Duration::from_secs(3),
            lasts: Duration::from_secs(1),
        });
        let both = FaultPlan {
            crashes: churn,
            partitions: churn,
            ..FaultPlan::default()
        };
        let crashes = FaultPlan {
            crashes: churn,
            ..FaultPlan::default()
        };
        let streams = Streams::new(5);
        let mut events = both.schedule(&streams, 5, MINUTE).events;
        events
            .retain(|event| !matches!(event.fault, Fault::Partition(..) | Fault::EndPartition(..)));
        assert!(!events.is_empty());
        assert_eq!(events, crashes.schedule(&streams, 5, MINUTE).events);
    }

    #[test]
    fn a_partition_has_two_parts_and_all_nodes() {
        let mut rng = Streams::new(1).stream("split");
        for _ in 0..100 {
            let (left, right) = split(&mut rng, 6);
            assert!(!left.is_empty() && !right.is_empty());
            let mut all: Vec<NodeIndex> = left.into_iter().chain(right).collect();
            all.sort_unstable();
            assert_eq!(all, (0..6).map(NodeIndex).collect::<Vec<_>>());
        }
    }
}
