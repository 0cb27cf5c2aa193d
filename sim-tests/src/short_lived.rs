//! A workload of short-lived nodes that exit without a leave message, steadily and in bursts.
//!
//! The *jobs* must not delay the announcements between the *servers*, which run until the end. The
//! scenarios `overlay-churn` and `discovery-churn` run this workload in every fourth seed.

use std::collections::VecDeque;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use smalti_base::id::Tag;
use smalti_sim::faults::{Latency, LinkFaults};
use smalti_sim::rng::{Streams, below, between, chance};

/// The coverage point of a run in which many jobs exit simultaneously.
pub(crate) const BURST_EXITED: &str = "a burst of short-lived nodes exited";
/// The interval at which [`JobRun::advance`] must be called.
pub(crate) const TICK: Duration = Duration::from_millis(50);

/// The period in which nodes start and servers announce changes.
const WORKLOAD_PHASE: Duration = Duration::from_secs(120);
/// The maximum duration of a run.
pub(crate) const RUN_MAX: Duration = Duration::from_secs(140);
/// The time limit for an announcement to reach all long-running servers.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// The time after a burst of exits until which announcements may be delayed.
const RECOVERY_MAX: Duration = Duration::from_secs(15);
/// A server is long-running once all jobs that started before it have been dead for this long. By
/// then, their entries are overdue and dials to them have timed out.
const SETTLING_TIME: Duration = Duration::from_secs(30);
/// The interval between two announcements.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether `seed` runs this workload.
pub(crate) const fn has_jobs(seed: u64) -> bool {
    seed % 4 == 3
}

/// The nodes on which the workload runs. A server is identified by its host.
pub(crate) trait JobNetwork {
    /// Starts a node with a new key.
    fn start(&mut self, node: PlannedNode);
    /// Stops a node without a leave message.
    fn exit(&mut self, node: PlannedNode);
    /// Replaces the tags of `server` with `tag`.
    fn announce(&mut self, server: u32, tag: Tag);
    /// Returns whether `receiver` has the entry of `sender` with `tag`.
    fn has_received(&self, receiver: u32, sender: u32, tag: &Tag) -> bool;
}

/// A server or a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedNode {
    /// The position among all nodes, in the order in which they start.
    pub(crate) number: u32,
    /// The host. Server `n` runs on host `n`, and a job runs on any other free host.
    pub(crate) host: u32,
}

#[derive(Clone, Copy, Debug)]
enum JobStep {
    Start(PlannedNode),
    Exit(PlannedNode),
}

/// The parameters generated from the seed.
#[derive(Clone)]
pub(crate) struct JobPlan {
    pub(crate) links: LinkFaults,
    /// The number of servers and jobs.
    pub(crate) nodes: u32,
    pub(crate) hosts: u32,
    /// The time from which each server is long-running.
    settled_at: Vec<Duration>,
    /// The times at which a burst of jobs exits.
    bursts: Vec<Duration>,
    steps: VecDeque<(Duration, JobStep)>,
}

/// The lifetime of a node. A server does not exit.
struct Lifetime {
    start: Duration,
    exit: Option<Duration>,
}

impl JobPlan {
    /// Generates up to `servers_max` servers, and jobs of which up to `concurrent_max` run at once.
    pub(crate) fn generate(streams: &Streams, servers_max: u32, concurrent_max: u32) -> Self {
        let rng = &mut streams.stream("jobs");
        // Small clusters are common, and are the easiest to split.
        let most = if chance(rng, 500_000) {
            servers_max.min(5)
        } else {
            servers_max
        };
        let servers = 2 + below(rng, u64::from(most) - 1) as u32;
        let mut lifetimes = server_lifetimes(rng, servers);
        let has_bursts = chance(rng, 500_000);
        if !has_bursts || chance(rng, 500_000) {
            lifetimes.extend(steady_jobs(rng));
        }
        let mut bursts = Vec::new();
        if has_bursts {
            for _ in 0..=below(rng, 2) {
                let exit = between(rng, Duration::from_secs(40), WORKLOAD_PHASE - RECOVERY_MAX);
                lifetimes.extend(burst(rng, exit, concurrent_max));
                bursts.push(exit);
            }
        }
        // The sort is stable, so the first server, which is a bootstrap peer, remains the first node.
        lifetimes.sort_by_key(|lifetime| lifetime.start);
        let links = LinkFaults::default()
            .with_latency(Latency::default())
            .with_loss_ppm(below(rng, 2) as u32 * 10_000);
        let mut plan = Self {
            links,
            nodes: 0,
            hosts: servers + concurrent_max,
            settled_at: Vec::new(),
            bursts,
            steps: VecDeque::new(),
        };
        plan.assign_hosts(&lifetimes, servers);
        plan
    }

    /// Creates the steps of `lifetimes`. Omits the jobs for which no host is free.
    fn assign_hosts(&mut self, lifetimes: &[Lifetime], servers: u32) {
        let mut free_at = vec![Duration::ZERO; (self.hosts - servers) as usize];
        for lifetime in lifetimes {
            let host = if let Some(exit) = lifetime.exit {
                let hosts = (servers..).zip(&mut free_at);
                let free = hosts.filter(|(_, free_at)| **free_at + TICK <= lifetime.start);
                let Some((host, free_at)) = free.min_by_key(|(_, free_at)| **free_at) else {
                    continue;
                };
                *free_at = exit;
                host
            } else {
                let last_exit = free_at.iter().copied().fold(lifetime.start, Duration::max);
                self.settled_at.push(last_exit + SETTLING_TIME);
                self.settled_at.len() as u32 - 1
            };
            let number = self.nodes;
            self.nodes += 1;
            let node = PlannedNode { number, host };
            self.steps.push_back((lifetime.start, JobStep::Start(node)));
            let exit = lifetime.exit.map(|at| (at, JobStep::Exit(node)));
            self.steps.extend(exit);
        }
        self.steps.make_contiguous().sort_by_key(|(at, _)| *at);
    }

    pub(crate) fn has_bursts(&self) -> bool {
        !self.bursts.is_empty()
    }

    pub(crate) fn describe(&self) -> Vec<String> {
        let mut lines = vec![
            format!("{:?}", self.links),
            format!("servers are long-running from {:?}", self.settled_at),
            format!("bursts exit at {:?}", self.bursts),
        ];
        lines.extend(self.steps.iter().map(|(at, it)| format!("{at:?} {it:?}")));
        lines
    }

    /// Returns the time by which an announcement that is sent at `sent_at` must have arrived.
    fn deadline(&self, sent_at: Duration) -> Duration {
        let deadline = sent_at + DELAY_MAX;
        let bursts = self.bursts.iter().filter(|exit| **exit <= deadline);
        let recoveries = bursts.map(|exit| *exit + RECOVERY_MAX);
        recoveries.fold(deadline, Duration::max)
    }
}

/// Starts the servers simultaneously, or while jobs already come and go.
fn server_lifetimes(rng: &mut ChaCha8Rng, servers: u32) -> Vec<Lifetime> {
    let period = Duration::from_secs([0, 1, 30][below(rng, 3) as usize]);
    let lifetime = |server: u32| Lifetime {
        start: between(rng, Duration::ZERO, period * server.min(1)),
        exit: None,
    };
    (0..servers).map(lifetime).collect()
}

fn random_lifetime_max(rng: &mut ChaCha8Rng) -> Duration {
    Duration::from_millis([300, 2_000, 12_000, 35_000][below(rng, 4) as usize])
}

fn steady_jobs(rng: &mut ChaCha8Rng) -> Vec<Lifetime> {
    let gap_max = Duration::from_millis([500, 2_000, 4_000][below(rng, 3) as usize]);
    let lifetime_max = random_lifetime_max(rng);
    let mut start = between(rng, Duration::ZERO, Duration::from_secs(40));
    let mut jobs = Vec::new();
    while start < WORKLOAD_PHASE {
        let exit = Some(start + between(rng, TICK, lifetime_max));
        jobs.push(Lifetime { start, exit });
        start += between(rng, Duration::ZERO, gap_max);
    }
    jobs
}

fn burst(rng: &mut ChaCha8Rng, exit: Duration, size_max: u32) -> Vec<Lifetime> {
    let lifetime_max = random_lifetime_max(rng);
    let size = size_max - below(rng, u64::from(size_max) * 3 / 4) as u32;
    let job = |_| Lifetime {
        start: exit - between(rng, TICK, lifetime_max),
        exit: Some(exit),
    };
    (0..size).map(job).collect()
}

/// An announcement that some long-running servers have not received yet.
struct PendingAnnouncement {
    sender: u32,
    tag: Tag,
    sent_at: Duration,
    receivers: Vec<u32>,
}

/// Executes a plan and checks the delays of the servers' announcements.
pub(crate) struct JobRun {
    plan: JobPlan,
    pending: Vec<PendingAnnouncement>,
    announcements: u32,
    announce_at: Duration,
    longest_delay: Duration,
}

impl JobRun {
    pub(crate) const fn new(plan: JobPlan) -> Self {
        Self {
            plan,
            pending: Vec::new(),
            announcements: 0,
            announce_at: Duration::ZERO,
            longest_delay: Duration::ZERO,
        }
    }

    /// Executes the steps that are due at `now`. Returns a summary once the run is complete.
    pub(crate) fn advance(
        &mut self,
        now: Duration,
        network: &mut dyn JobNetwork,
    ) -> Result<Option<String>, String> {
        let due = self.plan.steps.partition_point(|(at, _)| *at <= now);
        for (_, step) in self.plan.steps.drain(..due) {
            match step {
                JobStep::Start(node) => network.start(node),
                JobStep::Exit(node) => network.exit(node),
            }
        }
        self.check_pending(now, network)?;
        if now < WORKLOAD_PHASE && now >= self.announce_at {
            self.announce_at = now + ANNOUNCEMENT_INTERVAL;
            self.announce(now, network);
        }
        let is_complete = now >= WORKLOAD_PHASE && self.pending.is_empty();
        Ok(is_complete.then(|| {
            format!(
                "the slowest of {} announcements took {:?}",
                self.announcements, self.longest_delay
            )
        }))
    }

    /// Lets the long-running servers announce a change in turn.
    fn announce(&mut self, now: Duration, network: &mut dyn JobNetwork) {
        let servers = (0..).zip(&self.plan.settled_at);
        let settled = servers.filter(|(_, settled_at)| **settled_at <= now);
        let mut receivers: Vec<u32> = settled.map(|(server, _)| server).collect();
        if receivers.len() < 2 {
            return;
        }
        let sender = receivers.remove(self.announcements as usize % receivers.len());
        self.announcements += 1;
        // A new tag would replace the one that other servers still wait for.
        if self.pending.iter().any(|it| it.sender == sender) {
            return;
        }
        let tag = Tag::from(self.announcements.to_string());
        network.announce(sender, tag);
        self.pending.push(PendingAnnouncement {
            sender,
            tag,
            sent_at: now,
            receivers,
        });
    }

    fn check_pending(&mut self, now: Duration, network: &dyn JobNetwork) -> Result<(), String> {
        for pending in &mut self.pending {
            let delay = now - pending.sent_at;
            self.longest_delay = self.longest_delay.max(delay);
            let is_waiting = |it: &u32| !network.has_received(*it, pending.sender, &pending.tag);
            pending.receivers.retain(is_waiting);
            if !pending.receivers.is_empty() && now >= self.plan.deadline(pending.sent_at) {
                return Err(format!(
                    "an announcement of server {} has not reached the servers {:?} after {delay:?}",
                    pending.sender, pending.receivers
                ));
            }
        }
        self.pending.retain(|it| !it.receivers.is_empty());
        Ok(())
    }
}
