//! The loss and the unavailability that the injected faults permit.
//!
//! The contract knows only what an operator knows: the faults, the processes that have ended, and
//! the results of readiness probes and alerts. It never consults the voters or the recoveries of a
//! group, because a defect in those would then excuse its own consequences. The rules come from
//! `guarantees.md` and from the fault model in `sim-tests/README.md`:
//!
//! - A server is *healthy* if it is ready and reports no group as unavailable.
//! - A server has *failed* from the start of a fault until it is healthy after that fault. After a
//!   graceful restart, it has failed until it is ready, but the restart alone is no excuse.
//! - A server has *lost its copy* if its disk is lost, or if its process ends and the groups are in
//!   memory. It has a copy again once it is healthy.
//! - Acknowledged writes may be lost only if more servers have failed than the table tolerates, and
//!   the servers that have lost their copy can be a majority of the voters.
//! - A durable group is recovered only by the operator, who acts after the faults have ended.
//! - A server whose files are damaged has failed until it has repaired them. Damage on a majority
//!   may require an operator, but only the operator's command permits a loss.
//! - Writes must succeed while no more servers have failed than the table tolerates, or while all
//!   failed servers are in one of three zones.
//! - Bulk traffic extends only the deadlines of its group, by the time that its transfer takes.
//! - A server that shuts down may keep voting, but it refuses calls and ends its streams first.
//!   Calls and streams between servers therefore also require two servers that are not stopping.
//! - A server that shuts down has failed, and has lost an in-memory copy, as soon as a fault
//!   affects any server during that shutdown. An in-memory server also has if it begins to shut
//!   down while another server lacks its copy.
//! - A lossy path between two servers counts as a partition, so one of them has failed.
//! - A server whose fault never ends is *abandoned*. It excuses nothing after its failure.

mod outcomes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smalti_sim::faults::{Fault, LinkFaults};
use smalti_sim::{NodeIndex, reached};

pub(super) use self::outcomes::{Dependency, Mishap};
use super::excuses::LOST_COPIES;
use super::paths::LOSSES_PPM;
use super::{SECOND, ZONES, zone_of};

/// The age of a readiness probe that may have run before the end of a fault.
const PROBE_LAG: Duration = Duration::from_secs(2);
/// The time for which a stopped server still counts, after all other servers are healthy.
const RETIREMENT: Duration = Duration::from_secs(10);
/// The time for which all servers must be healthy before new writes are protected again. Within
/// this time, generations that were created during the faults meet and merge.
const SETTLING: Duration = Duration::from_secs(10);
/// The longest time without an acknowledged write after a tolerated fault, and the time for which
/// a fault can affect operations after its end. It equals the default TTL of a lease and the idle
/// timeout of a connection.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

const FAILURE_TOLERATED: &str = "writes had to succeed although a server had failed";
const ZONE_TOLERATED: &str = "only the zones made the failures tolerable";
pub(super) const LOSSY_PATH_TOLERATED: &str = "a workload made progress despite a lossy path";
pub(super) const COVERAGE: &[&str] = &[FAILURE_TOLERATED, ZONE_TOLERATED, LOSSY_PATH_TOLERATED];

/// Returns the number of failures that `servers` servers tolerate, regardless of their zones.
pub(super) fn tolerated_failures(servers: usize) -> usize {
    (servers.saturating_sub(1) / 2).min(2)
}

/// A period in which no acknowledged write may be lost. Epochs are numbered from zero.
pub(super) type Epoch = u32;

/// The state of a server according to the orchestrator.
#[derive(Clone, Copy)]
pub(super) struct Probed {
    pub(super) host: NodeIndex,
    pub(super) is_ready: bool,
    /// Whether the server is ready, and all groups that the contract covers can serve on it.
    pub(super) is_healthy: bool,
}

#[derive(Default)]
struct Server {
    /// Whether the server has ever been healthy.
    has_joined: bool,
    is_ready: bool,
    is_running: bool,
    /// The time at which the process first became ready.
    ready_at: Option<Duration>,
    /// Whether the server has failed only because of a shutdown that no fault has disturbed.
    is_restarting: bool,
    /// Whether the process is unready only because its startup waits for a group that the contract
    /// does not cover.
    awaits_uncovered_group: bool,
    /// Whether the process has begun to shut down.
    is_stopping: bool,
    is_paused: bool,
    has_slow_cpu: bool,
    has_slow_disk: bool,
    has_hanging_reads: bool,
    has_failing_disk: bool,
    /// Whether a file was damaged, and no audit has found the files intact since.
    is_damaged: bool,
    /// The server counts as failed until it is healthy at or after this time.
    failed_until: Option<Duration>,
    has_lost_copy: bool,
    /// Whether the server has ever failed or stopped, after which it may have lost its vote.
    may_be_demoted: bool,
    /// Whether the latest process ended with a shutdown that no fault disturbed.
    stopped_cleanly: bool,
    /// The time from which [`RETIREMENT`] is measured, if the server was removed.
    retired_at: Option<Duration>,
}

impl Server {
    const fn is_impaired(&self) -> bool {
        self.is_paused
            || self.has_slow_cpu
            || self.has_slow_disk
            || self.has_hanging_reads
            || self.has_failing_disk
            || self.is_damaged
    }

    const fn has_failed(&self) -> bool {
        self.failed_until.is_some()
    }

    const fn has_retired_cleanly(&self) -> bool {
        self.retired_at.is_some() && self.stopped_cleanly
    }
}

#[derive(Default)]
pub(super) struct Contract {
    is_durable: bool,
    has_zones: bool,
    /// The slowdown of a healthy disk.
    disk_slowdown: u32,
    now: Duration,
    servers: BTreeMap<NodeIndex, Server>,
    /// The two sides of each partition in effect.
    partitions: Vec<[Vec<NodeIndex>; 2]>,
    /// The two ends of each lossy path, which are also in `partitions`.
    lossy_paths: BTreeSet<[NodeIndex; 2]>,
    /// The latest time at which each host was an end of a lossy path.
    lossy_at: BTreeMap<NodeIndex, Duration>,
    /// The hosts to which the bandwidth of a path is limited.
    narrow_hosts: BTreeSet<NodeIndex>,
    /// The servers whose fault never ends.
    abandoned: BTreeSet<NodeIndex>,
    links: LinkFaults,
    /// The latest time at which the links lost, corrupted or reordered packets.
    packet_faults_at: Option<Duration>,
    /// The latest time at which a server was paused, slow, partitioned or had crashed.
    disturbed_at: Option<Duration>,
    /// The latest time of any fault that affected any host, apart from a graceful restart.
    faulted_at: Option<Duration>,
    /// The latest time at which a fault affected a host that is not a server.
    outsider_faulted_at: Duration,
    /// The hosts whose CPU is slow, including the reader.
    slow_hosts: BTreeSet<NodeIndex>,
    paused_hosts: BTreeSet<NodeIndex>,
    /// The latest time at which each host stopped being paused, slow or busy.
    unstalled_at: BTreeMap<NodeIndex, Duration>,
    /// Whether the nodes produce rare outcomes deliberately, such as the loss of a lease.
    is_buggified: bool,
    buggified_at: Option<Duration>,
    has_drift: bool,
    /// The sum of the steps of all wall clocks.
    clock_steps: Duration,
    /// The latest time at which the network or the disks were slow.
    degraded_at: Option<Duration>,
    /// The latest time at which a server had failed or was not healthy.
    unhealthy_at: Duration,
    /// The number of times that the faults have permitted a loss.
    losses: u32,
    is_loss_permitted: bool,
    may_need_operator: bool,
    /// Whether a running host has been unreachable, so that two generations may have been active.
    has_hidden_host: bool,
    /// Whether a server was removed after a majority of the in-memory copies had been lost.
    has_lost_successor: bool,
    /// Whether a majority of the voters may have been damaged or lost at the same time.
    was_majority_damaged: bool,
    /// Whether the groups may have five voters, which four remaining servers do not reduce.
    may_have_five_voters: bool,
    /// Whether five of the current servers have been healthy together, so that all five voted.
    had_five_voters: bool,
    /// The latest time at which writes were allowed to fail.
    excused_at: Duration,
    /// The time of the latest acknowledged write to each group.
    progress: BTreeMap<&'static str, Duration>,
    /// The additional time for the keys of `progress` whose group carries bulk traffic.
    backlogs: BTreeMap<&'static str, Duration>,
    /// The keys of `progress` that stand for traffic from one server to another.
    exchanges: BTreeSet<&'static str>,
    /// The latest time at which fewer than two servers could exchange traffic.
    lacked_partner_at: Duration,
    progress_counted_at: Duration,
}

impl Contract {
    pub(super) fn new(is_durable: bool, has_zones: bool, disk_slowdown: u32) -> Self {
        Self {
            is_durable,
            has_zones,
            disk_slowdown,
            ..Self::default()
        }
    }

    /// Returns the current epoch, or `None` while acknowledged writes may be lost. A write is
    /// protected for as long as the epoch in which it was acknowledged lasts.
    pub(super) fn epoch(&self) -> Option<Epoch> {
        (!self.is_loss_permitted).then_some(self.losses)
    }

    /// Returns whether the faults are among those after which the book requires an operator.
    pub(super) const fn may_need_operator(&self) -> bool {
        self.may_need_operator
    }

    /// Returns whether a member may hold writes that a later generation lacks. Crashes and
    /// restarts alone leave no such member.
    pub(super) const fn may_have_conflict(&self) -> bool {
        self.losses > 0 && (self.has_hidden_host || self.has_lost_successor)
    }

    /// Returns whether a reader that still reports a command may be sealed, or may have missed the
    /// servers that restarted under the names of its voters. It then requires an operator.
    pub(super) fn may_strand_reader(&self) -> bool {
        // The reader first gets time for a proof, but the operator acts while the faults still
        // excuse its failed reads.
        let is_over = |at| at + OUTAGE_MAX / 2 < self.now;
        self.may_have_conflict() && self.latest_fault().is_some_and(is_over)
    }

    /// Returns whether damage may have stopped a group, although no loss is permitted yet.
    pub(super) const fn was_majority_damaged(&self) -> bool {
        self.was_majority_damaged
    }

    pub(super) fn is_damaged(&self, host: NodeIndex) -> bool {
        self.servers.get(&host).is_some_and(|it| it.is_damaged)
    }

    pub(super) fn set_damaged(&mut self, host: NodeIndex, is_damaged: bool) {
        if let Some(server) = self.servers.get_mut(&host) {
            server.is_damaged = is_damaged;
        }
    }

    pub(super) fn set_failing_disk(&mut self, host: NodeIndex, is_failing: bool) {
        if let Some(server) = self.servers.get_mut(&host) {
            server.has_failing_disk = is_failing;
        }
    }

    /// Returns whether a copy is lost or damaged, or is about to be lost.
    pub(super) fn lacks_copy(&self) -> bool {
        let is_leaving = |server: &Server| server.is_stopping && !self.is_durable;
        let mut servers = self.servers.values();
        servers.any(|server| server.has_lost_copy || server.is_damaged || is_leaving(server))
    }

    /// Returns whether a server has a fault, or more than one server is stopping or restarting.
    pub(super) fn has_several_failures_or_a_fault(&self) -> bool {
        let is_down = |it: &&Server| it.has_failed() || it.is_stopping;
        let mut down = self.servers.values().filter(is_down);
        down.clone().count() > 1 || down.any(|it| it.has_failed() && !it.is_restarting)
    }

    /// Returns whether `host` has lost its copy or has damaged files.
    pub(super) fn lacks_copy_on(&self, host: NodeIndex) -> bool {
        let server = self.servers.get(&host);
        server.is_some_and(|server| server.has_lost_copy || server.is_damaged)
    }

    /// Returns whether all servers have been healthy and connected for [`SETTLING`].
    pub(super) fn is_stable(&self) -> bool {
        let since = self.now.saturating_sub(SETTLING);
        self.unhealthy_at < since && self.is_calm_since(since)
    }

    /// Returns whether `host` is ready and has not failed.
    pub(super) fn can_write(&self, host: NodeIndex) -> bool {
        let server = self.servers.get(&host);
        server.is_some_and(|server| server.is_ready && !server.has_failed())
    }

    /// Returns whether all servers are healthy and new writes are protected.
    pub(super) fn is_settled(&self) -> bool {
        self.now > self.unhealthy_at && !self.is_loss_permitted
    }

    /// Returns whether all servers have been healthy and protected for [`SETTLING`].
    pub(super) fn has_stayed_settled(&self) -> bool {
        self.now > self.unhealthy_at + SETTLING && !self.is_loss_permitted
    }

    /// Records that `host` fails permanently. The caller ensures that this failure is tolerated.
    pub(super) fn abandon(&mut self, host: NodeIndex) {
        self.servers.remove(&host);
        self.abandoned.insert(host);
        self.record_disturbance();
    }

    pub(super) fn is_abandoned(&self, host: NodeIndex) -> bool {
        self.abandoned.contains(&host)
    }

    pub(super) fn has_abandoned_servers(&self) -> bool {
        !self.abandoned.is_empty()
    }

    /// Requires the operations of `group` to succeed from now on, unless the faults excuse an
    /// outage.
    pub(super) fn require_progress(&mut self, group: &'static str) {
        self.progress.entry(group).or_insert(self.now);
    }

    /// Undoes [`require_progress`](Self::require_progress).
    pub(super) fn waive_progress(&mut self, group: &'static str) {
        self.progress.remove(group);
    }

    /// Like [`require_progress`](Self::require_progress), but for calls or messages that one server
    /// sends to another.
    pub(super) fn require_exchange(&mut self, name: &'static str) {
        self.require_progress(name);
        self.exchanges.insert(name);
    }

    /// Records an acknowledged write. Requests reach only ready servers, so no other server counts.
    ///
    /// A node that has opened no group at its start is still starting when it opens one later. An
    /// uncovered group can thus keep all servers unready, and their exchanges count meanwhile.
    pub(super) fn record_progress(&mut self, group: &'static str, host: NodeIndex) {
        let is_exchange = self.exchanges.contains(group);
        let counts = |it: &Server| it.is_ready || (is_exchange && it.awaits_uncovered_group);
        let is_counted = self.servers.get(&host).is_some_and(counts);
        if let Some(latest) = self.progress.get_mut(group).filter(|_| is_counted) {
            *latest = self.now;
            if !self.lossy_paths.is_empty() && self.excused_at < self.now {
                reached(LOSSY_PATH_TOLERATED);
            }
        }
    }

    /// Records that the plan has ended, after which the links only delay packets.
    pub(super) fn end_packet_faults(&mut self) {
        self.links = LinkFaults::default()
            .with_latency(self.links.latency)
            .with_bandwidth(self.links.bandwidth);
    }

    fn record_stall(&mut self, fault: &Fault) {
        let (hosts, host, is_stalled) = match *fault {
            Fault::Pause(host) => (&mut self.paused_hosts, host, true),
            Fault::Resume(host) | Fault::Crash(host) => (&mut self.paused_hosts, host, false),
            Fault::SlowNode(host, cost) => (&mut self.slow_hosts, host, !cost.is_zero()),
            _ => return,
        };
        if is_stalled {
            hosts.insert(host);
        } else if hosts.remove(&host) {
            self.unstalled_at.insert(host, self.now);
        }
    }

    /// Records that tasks of `host` still wait for its CPU, whose speed may have been restored.
    pub(super) fn record_busy(&mut self, host: NodeIndex) {
        self.unstalled_at.insert(host, self.now);
    }

    fn record_path(&mut self, ends: [NodeIndex; 2], links: &LinkFaults) {
        let sides = ends.map(|host| vec![host]);
        if LOSSES_PPM.contains(&links.loss_ppm) {
            self.lossy_paths.insert(ends);
            self.partitions.push(sides);
        } else if self.lossy_paths.remove(&ends) {
            self.end_partition(&sides);
        } else if links.bandwidth.is_some() {
            self.narrow_hosts.insert(ends[1]);
        }
    }

    fn end_partition(&mut self, sides: &[Vec<NodeIndex>; 2]) {
        if let Some(index) = self.partitions.iter().position(|open| open == sides) {
            self.partitions.remove(index);
        }
    }

    pub(super) fn record_fault(&mut self, fault: &Fault) {
        self.record_stall(fault);
        match fault {
            Fault::Partition(left, _) if left.iter().any(|host| self.is_abandoned(*host)) => return,
            _ if fault.node().is_some_and(|host| self.is_abandoned(host)) => return,
            Fault::Terminate(_) | Fault::Restart(_) | Fault::Links(_) | Fault::Buggify(_) => {}
            _ => self.faulted_at = Some(self.now),
        }
        if fault
            .node()
            .is_some_and(|host| !self.servers.contains_key(&host))
            || self.is_outsider_impaired()
        {
            self.outsider_faulted_at = self.now;
        }
        match fault {
            Fault::Links(links) => self.links = *links,
            Fault::Buggify(is_on) => self.is_buggified = *is_on,
            Fault::Path(from, to, links) => self.record_path([*from, *to], links),
            Fault::Drift(..) => self.has_drift = true,
            Fault::Pause(_) => self.has_hidden_host = true,
            Fault::Jump(_, micros) => {
                self.clock_steps += Duration::from_micros(micros.unsigned_abs());
            }
            Fault::Partition(left, right) | Fault::PartitionOneWay(left, right) => {
                self.has_hidden_host = true;
                self.partitions.push([left.clone(), right.clone()]);
            }
            Fault::EndPartition(left, right) | Fault::EndPartitionOneWay(left, right) => {
                self.end_partition(&[left.clone(), right.clone()]);
            }
            _ => {}
        }
        let Some(server) = fault.node().and_then(|host| self.servers.get_mut(&host)) else {
            return;
        };
        match *fault {
            Fault::Pause(_) => server.is_paused = true,
            Fault::Resume(_) => server.is_paused = false,
            Fault::SlowNode(_, cost) => server.has_slow_cpu = !cost.is_zero(),
            Fault::HangEventReads(_, hangs) => server.has_hanging_reads = self.is_durable && hangs,
            Fault::SlowDisk(_, factor) => {
                server.has_slow_disk = self.is_durable && factor > self.disk_slowdown;
            }
            _ => {}
        }
    }

    pub(super) fn record_start(&mut self, host: NodeIndex) {
        let server = self.servers.entry(host).or_default();
        server.is_running = true;
        server.ready_at = None;
        server.awaits_uncovered_group = false;
    }

    pub(super) fn set_awaits_uncovered_group(&mut self, host: NodeIndex, is_waiting: bool) {
        if let Some(server) = self.servers.get_mut(&host) {
            server.awaits_uncovered_group = is_waiting;
        }
    }

    pub(super) fn record_shutdown(&mut self, host: NodeIndex) {
        // An in-memory server may have left its groups long before its process ends.
        let mut others = self.servers.iter().filter(|(other, _)| **other != host);
        let is_second_loss = !self.is_durable && others.any(|(_, other)| other.has_lost_copy);
        let server = self.servers.entry(host).or_default();
        server.is_stopping = true;
        if is_second_loss {
            server.failed_until = server.failed_until.max(Some(self.now));
            server.has_lost_copy = true;
        }
    }

    pub(super) fn record_exit(&mut self, host: NodeIndex, has_shut_down: bool) {
        if self.is_abandoned(host) {
            return;
        }
        // A shutdown takes at most 15 s, and a fault in that time can prevent a transfer.
        let is_disturbed = self
            .disturbed_at
            .is_some_and(|at| self.now < at + 15 * SECOND);
        let server = self.servers.entry(host).or_default();
        server.is_running = false;
        server.is_stopping = false;
        server.is_ready = false;
        server.is_paused = false;
        server.stopped_cleanly = has_shut_down && !is_disturbed;
        server.is_restarting =
            server.stopped_cleanly && (server.is_restarting || !server.has_failed());
        server.failed_until = Some(self.now);
        server.has_lost_copy |= !self.is_durable;
        if !has_shut_down {
            self.record_disturbance();
        }
    }

    /// Records that a server is impaired or partitioned, or has just crashed.
    fn record_disturbance(&mut self) {
        self.disturbed_at = Some(self.now);
        for server in self.servers.values_mut() {
            server.is_restarting = false;
        }
        // A stopping server may already have left some groups or stopped voting in them, and the
        // fault can delay its exit until the shutdown times out.
        for server in self.servers.values_mut().filter(|it| it.is_stopping) {
            server.failed_until = server.failed_until.max(Some(self.now));
            server.has_lost_copy |= !self.is_durable;
        }
    }

    pub(super) fn record_disk_loss(&mut self, host: NodeIndex) {
        let server = self.servers.entry(host).or_default();
        server.has_lost_copy = true;
        server.failed_until = Some(self.now);
    }

    /// Advances to `now`, at which the deployment consists of the servers `current`.
    ///
    /// # Errors
    /// Fails if a group has accepted no write for longer than the faults permit.
    pub(super) fn advance(&mut self, now: Duration, current: &[Probed]) -> Result<(), String> {
        self.now = now;
        self.record_ongoing_faults();
        self.update_servers(current);
        self.retire_servers(current);
        let count = |is_counted: fn(&Server) -> bool| {
            let servers = self.servers.values();
            servers.filter(|server| is_counted(server)).count()
        };
        let members = count(|server| server.has_joined);
        let lost = count(|server| server.has_lost_copy);
        let damaged = count(|server| server.is_damaged && !server.has_lost_copy);
        let faulty = count(|server| server.has_failed() && !server.has_retired_cleanly());
        let abruptly_lost = count(|server| server.has_lost_copy && !server.has_retired_cleanly());
        self.may_have_five_voters = members > 4 || (members == 4 && self.may_have_five_voters);
        let is_exceeded = faulty > 0 && self.exceeds_tolerance();
        let majority = self.smallest_majority(members);
        self.was_majority_damaged |= is_exceeded && damaged > 0 && lost + damaged >= majority;
        // The copies that remain after a disk is lost may be the damaged ones.
        if is_exceeded && abruptly_lost > 0 && lost + damaged >= majority {
            self.permit_loss();
        }
        if faulty > 0 || current.iter().any(|server| !server.is_healthy) {
            self.unhealthy_at = now;
        }
        self.is_loss_permitted &= now < self.unhealthy_at + SETTLING;
        if is_exceeded || self.is_loss_permitted {
            self.excused_at = now;
        } else if faulty > 0 && now > self.excused_at + OUTAGE_MAX {
            reached(FAILURE_TOLERATED);
        }
        let is_working = |it: &&Server| it.is_running && !it.is_stopping && !it.has_failed();
        if self.servers.values().filter(is_working).count() < 2 {
            self.lacked_partner_at = now;
        }
        self.check_progress()
    }

    fn record_ongoing_faults(&mut self) {
        let now = Some(self.now);
        if self.is_degraded() {
            self.degraded_at = now;
        }
        if self.links.loss_ppm + self.links.corrupt_ppm + self.links.reorder_ppm > 0 {
            self.packet_faults_at = now;
        }
        if self.is_buggified {
            self.buggified_at = now;
        }
        if !self.partitions.is_empty() || !self.slow_hosts.is_empty() {
            self.faulted_at = now;
        }
        for host in self.lossy_paths.iter().flatten() {
            self.lossy_at.insert(*host, self.now);
        }
    }

    /// Returns the number of lost or damaged copies that can be a majority of the voters.
    fn smallest_majority(&mut self, members: usize) -> usize {
        for server in self.servers.values_mut() {
            server.may_be_demoted |= server.has_failed() || server.is_stopping;
        }
        let has_retired = self.servers.values().any(|it| it.retired_at.is_some());
        let is_healthy = self.is_stable() && self.servers.values().all(|it| !it.has_failed());
        self.had_five_voters = members >= 5 && !has_retired && (self.had_five_voters || is_healthy);
        // Five voters shrink to three only if at most three servers can vote. Two lost copies are
        // then a majority if both are among those three.
        let may_vote = |it: &&Server| {
            it.has_joined && (!it.may_be_demoted || it.has_lost_copy || it.is_damaged)
        };
        match members {
            // One or two members have a single voter.
            ..3 => 1,
            _ if self.had_five_voters && self.servers.values().filter(may_vote).count() > 3 => 3,
            _ => 2,
        }
    }

    fn update_servers(&mut self, current: &[Probed]) {
        let now = self.now;
        for probed in current {
            let server = self.servers.entry(probed.host).or_default();
            server.is_ready = probed.is_ready;
            server.has_joined |= probed.is_healthy;
            server.retired_at = None;
            server.ready_at = server.ready_at.or(probed.is_ready.then_some(now));
            // An orchestrator stops the next server as soon as this one is ready.
            let is_back = probed.is_healthy || (probed.is_ready && server.is_restarting);
            if is_back && server.failed_until.is_some_and(|until| until <= now) {
                server.failed_until = None;
                server.is_restarting = false;
                server.has_lost_copy = false;
            }
        }
        let partitioned = self.partitioned();
        let mut is_disturbed = false;
        for (host, server) in &mut self.servers {
            if server.is_running && (server.is_impaired() || partitioned.contains(host)) {
                server.failed_until = Some(now + PROBE_LAG);
                is_disturbed = true;
            }
        }
        if is_disturbed {
            self.record_disturbance();
        }
    }

    /// Returns servers without which all other running servers can reach each other. These are the
    /// smaller side of each partition.
    fn partitioned(&self) -> BTreeSet<NodeIndex> {
        let mut partitioned = BTreeSet::new();
        for sides in &self.partitions {
            let is_connected = |host: &NodeIndex| {
                let server = self.servers.get(host);
                !partitioned.contains(host) && server.is_some_and(|server| server.is_running)
            };
            let [left, right] = sides.clone().map(|side| {
                let side = side.into_iter();
                side.filter(is_connected).collect::<Vec<_>>()
            });
            partitioned.extend(std::cmp::min_by_key(left, right, Vec::len));
        }
        partitioned
    }

    /// Treats the servers that have left the deployment as lost, and eventually forgets them.
    fn retire_servers(&mut self, current: &[Probed]) {
        let now = self.now;
        self.servers.retain(|host, server| {
            if server.is_running || current.iter().any(|probed| probed.host == *host) {
                return true;
            }
            self.has_lost_successor |= !self.is_durable && self.losses > 0;
            // An in-memory voter leaves its group when it shuts down.
            if server.stopped_cleanly && !self.is_durable {
                return false;
            }
            server.has_lost_copy = true;
            server.failed_until = Some(now);
            let retired_at = server.retired_at.get_or_insert(now);
            if current.iter().any(|probed| !probed.is_healthy) || self.disturbed_at == Some(now) {
                *retired_at = now;
            }
            now < *retired_at + RETIREMENT
        });
    }

    /// Returns whether the failed servers may leave a group without a quorum. The servers that were
    /// removed cleanly do not count.
    fn exceeds_tolerance(&self) -> bool {
        let mut members = [0; ZONES];
        let mut failed = [0; ZONES];
        for (host, server) in self.servers.iter().filter(|it| !it.1.has_retired_cleanly()) {
            members[zone_of(*host)] += usize::from(server.has_joined);
            failed[zone_of(*host)] += usize::from(server.has_failed());
        }
        let tolerated = tolerated_failures(members.iter().sum());
        if failed.iter().sum::<usize>() <= tolerated {
            return false;
        }
        // A zone may fail if the voters can be chosen so that no zone has a majority of them.
        let seats: usize = members.iter().map(|count| tolerated.min(*count)).sum();
        let failed_zones = failed.iter().filter(|count| **count > 0).count();
        let has_absent_voter = self.may_have_five_voters && members.iter().sum::<usize>() == 4;
        let is_tolerated =
            self.has_zones && failed_zones == 1 && seats > 2 * tolerated && !has_absent_voter;
        if is_tolerated {
            reached(ZONE_TOLERATED);
        }
        !is_tolerated
    }

    pub(super) fn permit_loss(&mut self) {
        if !self.is_loss_permitted {
            tracing::info!("the faults permit the loss of writes");
            reached(LOST_COPIES.name);
            self.is_loss_permitted = true;
            self.losses += 1;
        }
        // An in-memory group recovers automatically only if its voters restart under their names.
        let is_retired = |server: &Server| server.retired_at.is_some();
        self.may_need_operator |= self.is_durable || self.servers.values().any(is_retired);
    }

    pub(super) fn is_degraded(&self) -> bool {
        let links = &self.links;
        links.loss_ppm + links.corrupt_ppm > 20_000
            || self.disk_slowdown > 100
            || links.latency.mean > SECOND / 10
            || links.reorder_delay > SECOND / 5
    }

    /// Returns whether two wall clocks may differ by more than 10 s, so that timestamps may step
    /// back. Each clock drifts by at most 1 %.
    pub(super) fn has_wrong_clock(&self) -> bool {
        self.clock_steps + self.now / 50 * u32::from(self.has_drift) > 10 * SECOND
    }

    /// Returns whether servers have only stopped gracefully since `since`, on a good network.
    pub(super) fn is_calm_since(&self, since: Duration) -> bool {
        self.disturbed_at
            .max(self.degraded_at)
            .max(Some(self.excused_at))
            < Some(since)
    }

    /// Extends the deadline of `group` by the `time` that its own bulk traffic requires.
    pub(super) fn permit_backlog(&mut self, group: &'static str, time: Duration) {
        self.backlogs.insert(group, time);
    }

    fn is_outsider_impaired(&self) -> bool {
        let mut hosts = self
            .partitions
            .iter()
            .flatten()
            .flatten()
            .chain(&self.slow_hosts);
        hosts.any(|host| !self.servers.contains_key(host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Excuse;
    use crate::system::excuses::{LOSSY_GATEWAY, NO_MAJORITY, RECENT_FAULT, SLOWNESS};

    /// A deployment whose running servers are all ready.
    struct Servers {
        contract: Contract,
        probes: Vec<Probed>,
        now: Duration,
    }

    impl Servers {
        fn new(count: u32, is_durable: bool) -> Self {
            let probe = |host| Probed {
                host: NodeIndex(host),
                is_ready: false,
                is_healthy: false,
            };
            let mut servers = Self {
                contract: Contract::new(is_durable, false, 1),
                probes: (0..count).map(probe).collect(),
                now: Duration::ZERO,
            };
            for host in 0..count {
                servers.start(host);
            }
            servers.wait(1).unwrap();
            servers
        }

        fn start(&mut self, host: u32) {
            self.contract.record_start(NodeIndex(host));
            self.probes[host as usize].is_ready = true;
        }

        fn crash(&mut self, host: u32) {
            self.contract.record_exit(NodeIndex(host), false);
            self.probes[host as usize].is_ready = false;
        }

        /// Returns the excuse for the immediate failure of a client's operation on `host`.
        fn excuse(&self, host: u32, dependency: Dependency) -> Option<Excuse> {
            self.contract.excuse(Mishap {
                host: NodeIndex(host),
                is_client: true,
                dependency,
                began: self.now,
                expired_timeout: None,
            })
        }

        fn wait(&mut self, seconds: u32) -> Result<(), String> {
            for _ in 0..seconds {
                self.now += SECOND;
                self.probes
                    .iter_mut()
                    .for_each(|it| it.is_healthy = it.is_ready);
                self.contract.advance(self.now, &self.probes)?;
            }
            Ok(())
        }
    }

    #[test]
    fn loss_requires_that_a_majority_has_lost_its_copy() {
        // The servers, whether they are durable, the crashed servers, and whether loss is
        // permitted.
        let cases = [
            (1, false, 1, true),
            (3, false, 1, false),
            (3, false, 2, true),
            (5, false, 2, false),
            (5, false, 3, true),
            (1, true, 1, false),
            (3, true, 3, false),
        ];
        for case @ (count, is_durable, crashed, is_permitted) in cases {
            let mut servers = Servers::new(count, is_durable);
            for host in 0..crashed {
                servers.crash(host);
            }
            servers.wait(60).unwrap();
            assert_eq!(servers.contract.epoch().is_none(), is_permitted, "{case:?}");
        }
    }

    #[test]
    fn durable_servers_lose_writes_only_with_a_majority_of_disks() {
        let mut servers = Servers::new(3, true);
        for host in 0..3 {
            servers.crash(host);
        }
        servers.contract.record_disk_loss(NodeIndex(0));
        servers.wait(1).unwrap();
        assert_eq!(servers.contract.epoch(), Some(0));
        servers.contract.record_disk_loss(NodeIndex(1));
        servers.wait(1).unwrap();
        assert_eq!(servers.contract.epoch(), None);
        assert!(servers.contract.may_need_operator());
    }

    #[test]
    fn two_lost_copies_are_a_majority_of_five_only_if_two_other_servers_have_failed() {
        for (crashed, is_permitted) in [(3, false), (4, true)] {
            let mut servers = Servers::new(5, true);
            servers.wait(20).unwrap();
            (0..crashed).for_each(|host| servers.crash(host));
            (0..2).for_each(|host| servers.contract.record_disk_loss(NodeIndex(host)));
            servers.wait(1).unwrap();
            assert_eq!(servers.contract.epoch().is_none(), is_permitted);
        }
    }

    #[test]
    fn consecutive_restarts_permit_no_loss() {
        let mut servers = Servers::new(3, false);
        for host in 0..3 {
            servers.crash(host);
            servers.wait(1).unwrap();
            servers.start(host);
            servers.wait(1).unwrap();
        }
        assert_eq!(servers.contract.epoch(), Some(0));
    }

    #[test]
    fn partitions_and_pauses_permit_no_loss() {
        let mut servers = Servers::new(3, false);
        let partition = Fault::Partition(vec![NodeIndex(0)], vec![NodeIndex(1), NodeIndex(2)]);
        servers.contract.record_fault(&partition);
        servers.contract.record_fault(&Fault::Pause(NodeIndex(1)));
        servers.crash(2);
        servers.wait(60).unwrap();
        assert_eq!(servers.contract.epoch(), Some(0));
    }

    #[test]
    fn writes_are_protected_again_once_the_servers_have_settled() {
        let mut servers = Servers::new(3, false);
        servers.crash(0);
        servers.crash(1);
        servers.wait(1).unwrap();
        servers.start(0);
        servers.start(1);
        servers.wait(9).unwrap();
        assert_eq!(servers.contract.epoch(), None);
        servers.wait(1).unwrap();
        assert_eq!(servers.contract.epoch(), Some(1));
        assert!(!servers.contract.may_need_operator());
    }

    #[test]
    fn only_the_failure_of_a_majority_excuses_an_outage() {
        for (crashed, limit, is_excused) in [(0, 6, false), (1, 10, false), (2, 10, true)] {
            let mut servers = Servers::new(3, true);
            servers.contract.require_progress("map");
            for host in 0..crashed {
                servers.crash(host);
            }
            servers.wait(limit).unwrap();
            assert_eq!(servers.wait(1).is_ok(), is_excused, "{crashed} crashed");
        }
    }

    #[test]
    fn bulk_traffic_extends_only_the_deadline_of_its_group() {
        for (group, limit) in [("files", 11), ("locks", 6)] {
            let mut servers = Servers::new(3, true);
            servers.contract.permit_backlog("files", 5 * SECOND);
            servers.contract.require_progress(group);
            servers.wait(limit).unwrap();
            assert!(servers.wait(1).is_err());
        }
    }

    #[test]
    fn the_failure_of_one_zone_excuses_no_outage() {
        for (has_zones, crashed, is_excused) in [
            (true, [0, 3, 6], false),
            (true, [0, 3, 4], true),
            (false, [0, 3, 6], true),
        ] {
            let mut servers = Servers::new(7, true);
            servers.contract.has_zones = has_zones;
            servers.contract.require_progress("map");
            crashed.into_iter().for_each(|host| servers.crash(host));
            assert_eq!(servers.wait(11).is_ok(), is_excused, "{crashed:?}");
        }
    }

    #[test]
    fn a_shutdown_counts_as_a_failure_only_while_a_fault_delays_it() {
        for is_partitioned in [false, true] {
            let mut servers = Servers::new(3, true);
            servers.contract.require_progress("map");
            servers.contract.record_shutdown(NodeIndex(0));
            servers.probes[0].is_ready = false;
            if is_partitioned {
                let sides = Fault::Partition(vec![NodeIndex(1)], vec![NodeIndex(0), NodeIndex(2)]);
                servers.contract.record_fault(&sides);
            }
            assert_eq!(servers.wait(11).is_ok(), is_partitioned);
        }
    }

    #[test]
    fn a_crash_makes_a_concurrent_shutdown_count_as_a_failure() {
        // The servers, whether they are durable, whether an outage is excused, and whether loss is
        // permitted.
        let cases = [
            (3, false, true, true),
            (3, true, true, false),
            (5, false, false, false),
        ];
        for case @ (count, is_durable, is_excused, is_permitted) in cases {
            let mut servers = Servers::new(count, is_durable);
            servers.contract.require_progress("map");
            servers.contract.record_shutdown(NodeIndex(1));
            servers.probes[1].is_ready = false;
            servers.wait(1).unwrap();
            assert_eq!(servers.contract.epoch(), Some(0), "{case:?}");
            servers.crash(2);
            assert_eq!(servers.wait(11).is_ok(), is_excused, "{case:?}");
            assert_eq!(servers.contract.epoch().is_none(), is_permitted, "{case:?}");
        }
    }

    #[test]
    fn a_shutdown_after_a_crash_loses_a_second_copy() {
        // The servers, whether they are durable, whether the crashed one is healthy again before
        // the shutdown, and whether loss is permitted.
        let cases = [
            (3, false, false, true),
            (3, false, true, false),
            (3, true, false, false),
            (5, false, false, false),
        ];
        for case @ (count, is_durable, has_returned, is_permitted) in cases {
            let mut servers = Servers::new(count, is_durable);
            servers.crash(2);
            if has_returned {
                servers.start(2);
            }
            servers.wait(1).unwrap();
            servers.contract.record_shutdown(NodeIndex(1));
            servers.probes[1].is_ready = false;
            servers.wait(1).unwrap();
            assert_eq!(servers.contract.epoch().is_none(), is_permitted, "{case:?}");
        }
    }

    #[test]
    fn only_exchanges_are_excused_if_a_shutdown_leaves_one_working_server() {
        for (count, is_exchange, is_excused) in
            [(3, true, true), (3, false, false), (4, true, false)]
        {
            let mut servers = Servers::new(count, true);
            if is_exchange {
                servers.contract.require_exchange("call");
            } else {
                servers.contract.require_progress("map");
            }
            servers.crash(1);
            servers.wait(1).unwrap();
            servers.contract.record_shutdown(NodeIndex(2));
            servers.probes[2].is_ready = false;
            assert_eq!(servers.wait(11).is_ok(), is_excused, "{count} servers");
        }
    }

    #[test]
    fn a_rolling_restart_excuses_no_failure_and_no_pause() {
        for is_durable in [false, true] {
            let mut servers = Servers::new(3, is_durable);
            for host in 0..3 {
                servers.contract.record_shutdown(NodeIndex(host));
                servers.contract.record_exit(NodeIndex(host), true);
                servers.probes[host as usize].is_ready = false;
                servers.wait(1).unwrap();
                for other in 0..3 {
                    assert_eq!(servers.excuse(other, Dependency::Group), None);
                }
                assert_eq!(servers.contract.excuse_pause(servers.now), None);
                servers.start(host);
                servers.wait(1).unwrap();
            }
        }
    }

    #[test]
    fn a_delayed_shutdown_loses_the_copy_before_the_process_exits() {
        for (is_durable, is_permitted) in [(false, true), (true, false)] {
            let mut servers = Servers::new(3, is_durable);
            let sides = Fault::Partition(vec![NodeIndex(1)], vec![NodeIndex(0), NodeIndex(2)]);
            servers.contract.record_fault(&sides);
            for host in [0, 2] {
                servers.contract.record_shutdown(NodeIndex(host));
                servers.probes[host as usize].is_ready = false;
            }
            servers.wait(1).unwrap();
            assert_eq!(servers.contract.epoch().is_none(), is_permitted);
        }
    }

    #[test]
    fn a_tolerated_crash_excuses_failures_only_briefly() {
        let mut servers = Servers::new(3, true);
        assert_eq!(servers.excuse(1, Dependency::Group), None);
        servers.crash(0);
        servers.wait(10).unwrap();
        assert_eq!(servers.excuse(1, Dependency::Group), Some(RECENT_FAULT));
        servers.wait(1).unwrap();
        assert_eq!(servers.excuse(1, Dependency::Group), None);
    }

    #[test]
    fn packet_loss_excuses_failures_only_until_it_ends() {
        let mut servers = Servers::new(3, true);
        let links = LinkFaults::default().with_loss_ppm(50_000);
        servers.contract.record_fault(&Fault::Links(links));
        servers.wait(30).unwrap();
        assert_eq!(servers.excuse(0, Dependency::Connection), Some(SLOWNESS));
        servers.contract.end_packet_faults();
        servers.wait(11).unwrap();
        assert_eq!(servers.excuse(0, Dependency::Connection), None);
    }

    #[test]
    fn a_lossy_path_excuses_no_outage() {
        let mut servers = Servers::new(3, true);
        servers.contract.require_progress("map");
        let lossy = LinkFaults::default().with_loss_ppm(LOSSES_PPM[0]);
        for (from, to) in [(0, 1), (1, 0), (3, 2)] {
            let fault = Fault::Path(NodeIndex(from), NodeIndex(to), lossy);
            servers.contract.record_fault(&fault);
        }
        assert!(servers.wait(11).is_err());
        assert_eq!(servers.excuse(3, Dependency::Group), Some(LOSSY_GATEWAY));
    }

    #[test]
    fn a_lasting_partition_excuses_only_its_victim() {
        let mut servers = Servers::new(3, true);
        servers.contract.require_progress("map");
        servers.contract.abandon(NodeIndex(2));
        servers.probes.pop();
        let sides = Fault::Partition(vec![NodeIndex(2)], vec![NodeIndex(0), NodeIndex(1)]);
        servers.contract.record_fault(&sides);
        assert!(servers.wait(11).is_err());
        assert_eq!(servers.excuse(0, Dependency::Group), None);
        assert_eq!(servers.excuse(2, Dependency::Group), Some(NO_MAJORITY));
    }

    #[test]
    fn an_exchange_is_progress_while_an_uncovered_group_keeps_the_server_unready() {
        for case @ (is_exchange, is_waiting, is_progress) in [
            (true, true, true),
            (true, false, false),
            (false, true, false),
        ] {
            let mut servers = Servers::new(3, true);
            if is_exchange {
                servers.contract.require_exchange("work");
            } else {
                servers.contract.require_progress("work");
            }
            let host = NodeIndex(0);
            servers.probes[0].is_ready = false;
            let contract = &mut servers.contract;
            contract.set_awaits_uncovered_group(host, is_waiting);
            servers.wait(6).unwrap();
            servers.contract.record_progress("work", host);
            assert_eq!(servers.wait(6).is_ok(), is_progress, "{case:?}");
            assert!(servers.wait(1).is_err(), "{case:?}");
        }
    }

    #[test]
    fn only_writes_of_ready_servers_are_progress() {
        for (writer, is_progress) in [(0, false), (1, true)] {
            let mut servers = Servers::new(3, true);
            servers.contract.require_progress("map");
            servers.crash(0);
            servers.wait(10).unwrap();
            servers.contract.record_progress("map", NodeIndex(writer));
            assert_eq!(servers.wait(10).is_ok(), is_progress);
        }
    }
}
