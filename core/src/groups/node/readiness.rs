//! The readiness of a node, and the redundancy of its groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smalti_base::id::GroupId;
use smalti_base::time::{Duration, Instant};

use super::interest::Interest;
use super::table::{ListedMember, MemberTable};
use crate::discovery::cli::lasting_peers;
use crate::groups::member::inbox::Event;
use crate::groups::status::GroupStatus;
use crate::groups::status::health::{ReadinessScope, Unavailable};
use crate::groups::status::metrics::{GroupMetrics, StateMachineReport};
use crate::groups::supervisor::{Decision, Input};
use crate::store::Store;

/// The uptime after which a node's startup ends even if its application has opened no group.
const STARTUP_MAX: Duration = Duration::from_secs(60);

/// The interval at which the node reviews its groups.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The number of consecutive reviews that must find a problem before it is logged. A restart of
/// another node usually takes less time.
const REVIEWS_BEFORE_WARNING: u32 = 3;

/// Decides whether the node is ready. Its startup ends when it first reports that it is.
pub(crate) struct Readiness {
    table: MemberTable,
    has_started: AtomicBool,
    /// Each [`StartupDelay`] has a clone.
    delays: Arc<()>,
    /// Each [`ReadinessBlock`] has a clone.
    blocks: Arc<()>,
}

/// A guard that keeps a starting node unready, while a task looks for groups to host.
pub(crate) struct StartupDelay {
    _counted: Arc<()>,
}

/// A guard that keeps the node unready even after its startup, while the settings of a host do not
/// fit a stored group.
pub(crate) struct ReadinessBlock {
    _counted: Arc<()>,
}

/// The metrics of a node's groups.
pub(crate) struct GroupsMetrics {
    pub(crate) groups: Vec<GroupMetrics>,
    /// See [`is_joining_groups`](crate::monitoring::MetricsSnapshot::is_joining_groups).
    pub(crate) is_joining: bool,
}

impl Readiness {
    pub(in crate::groups) fn new(table: MemberTable) -> Self {
        Self {
            table,
            has_started: AtomicBool::new(false),
            delays: Arc::default(),
            blocks: Arc::default(),
        }
    }

    pub(crate) fn delay_startup(&self) -> StartupDelay {
        StartupDelay {
            _counted: self.delays.clone(),
        }
    }

    pub(crate) fn block(&self) -> ReadinessBlock {
        ReadinessBlock {
            _counted: self.blocks.clone(),
        }
    }

    /// Returns the status and the metrics of each group, and ends the startup if the node is ready.
    ///
    /// The startup ends only when readiness is reported. It would otherwise end between two groups
    /// that the application opens sequentially.
    pub(crate) fn report_metrics(&self) -> GroupsMetrics {
        let node = self.table.context();
        let is_starting = !self.has_started.load(Ordering::Relaxed);
        let is_searching = is_starting
            && (Arc::strong_count(&self.delays) > 1 || !self.table.groups_to_resume().is_empty());
        let is_joining = is_searching || Arc::strong_count(&self.blocks) > 1;
        let groups = self.metrics();
        if is_starting && !is_joining && !groups.iter().any(|it| it.blocks_readiness) {
            let uptime = node.tasks.runtime().now().since(node.started_at);
            let supervisor = &self.table.lock().supervisor;
            let has_groups =
                supervisor.has_hosts() || groups.iter().any(|it| supervisor.is_open(&it.group));
            self.has_started
                .fetch_or(has_groups || uptime >= STARTUP_MAX, Ordering::Relaxed);
        }
        GroupsMetrics { groups, is_joining }
    }

    /// Returns the status and the metrics of each group.
    pub(crate) fn metrics(&self) -> Vec<GroupMetrics> {
        let node = self.table.context();
        let store = node.resources.store.as_ref();
        let stall = store.and_then(Store::stall);
        let is_full = store.is_some_and(Store::is_exhausted);
        let pause = node.connections.liveness().last_pause();
        let resumed_at = pause.map_or(Instant::ZERO, |pause| pause.end);
        let is_starting = !self.has_started.load(Ordering::Relaxed);
        let is_alone = lasting_peers(&node.discovery.catalog()).next().is_none();
        let now = node.tasks.runtime().now();
        let metrics = self.table.list().into_iter().map(|member| {
            let status = member.status.get();
            let read_stall = member
                .event_store
                .get()
                .and_then(|store| store.reads.stall(resumed_at));
            let stall = stall.max(read_stall).filter(|_| member.has_disk());
            // A write that lacks space is repeated, and therefore looks like a stalled one.
            let disk = stall.map(|duration| {
                if is_full {
                    Unavailable::DiskFull
                } else {
                    Unavailable::DiskStalled(duration)
                }
            });
            let unavailable = Unavailable::of(&status, disk);
            let scope = ReadinessScope {
                is_starting,
                is_open: member.is_open,
                is_hosted: member.is_hosted,
                age: now.since(member.joined_at),
            };
            let blocks = |reason: &Unavailable| reason.blocks_readiness(&status, scope);
            let lacks_copies = status.has_lost_replica || (status.replicas == 1 && !is_alone);
            GroupMetrics {
                log: None,
                state_machine: state_machine_report(&member, &status),
                group: member.group,
                name: member.name.clone(),
                blocks_readiness: unavailable.as_ref().is_some_and(blocks),
                unavailable,
                is_under_replicated: member.has_disk() && status.stopped.is_none() && lacks_copies,
                status,
                commands: member.meter.commands.read(),
                applies: member.meter.applies.read(),
                strong_reads: member.meter.strong_reads.read(),
                elections: member.meter.elections.read(),
            }
        });
        metrics.collect()
    }

    /// Logs lasting problems that do not affect readiness, and ends the members that are unused.
    pub(in crate::groups) async fn review_groups(self: Arc<Self>) {
        let node = self.table.context();
        let mut under_replicated = Streaks::default();
        let mut leaderless = Streaks::default();
        loop {
            node.tasks.sleep(REVIEW_INTERVAL, "review groups").await;
            self.abandon_unused_groups().await;
            let groups = self.metrics();
            for group in under_replicated.update(&groups, |it| it.is_under_replicated) {
                let replicas = group.status.replicas;
                let voters = group.status.voters.len();
                tracing::warn!(group = %group.name, replicas, voters, "group is under-replicated");
            }
            let lacks_leader = |it: &GroupMetrics| {
                it.status.leader.is_none() && it.status.stopped.is_none() && !it.blocks_readiness
            };
            for group in leaderless.update(&groups, lacks_leader) {
                tracing::warn!(group = %group.name, "group has no leader, but the node is ready");
            }
        }
    }

    /// Ends each member that has neither a handle nor a generation, unless it can join one.
    async fn abandon_unused_groups(&self) {
        let node = self.table.context();
        let forming = self
            .table
            .list()
            .into_iter()
            .filter(|it| it.status.borrow().generation.is_none());
        let mut forming = Vec::from_iter(forming.map(|it| it.group));
        if !forming.is_empty() {
            let existing = node.members_by_group(&node.discovery.catalog());
            forming.retain(|group| !existing.contains_key(group));
        }
        for group in forming {
            let interest = Interest::new(&self.table, group);
            let answer = interest.submit(Input::Abandon).await;
            if let (Decision::Share, Some(member)) = (answer.decision, answer.member) {
                member.inbox.send(Event::Abandon(Box::new(interest)));
            }
        }
    }
}

fn state_machine_report(member: &ListedMember, status: &GroupStatus) -> Option<StateMachineReport> {
    if member.settings.contents.is_some() || member.is_passive || status.flags.is_passive {
        return None;
    }
    let events = member.event_store.get()?.status();
    Some(StateMachineReport {
        version: member.settings.version,
        highest_required_version: status.highest_required_version,
        timers: status.timers,
        events: events.first..events.lineage.end(),
    })
}

/// The number of consecutive reviews in which each group has had a problem.
#[derive(Default)]
struct Streaks(BTreeMap<GroupId, u32>);

impl Streaks {
    /// Records a review, and returns the groups whose problem must be logged now.
    fn update<'a>(
        &mut self,
        groups: &'a [GroupMetrics],
        has_problem: impl Fn(&GroupMetrics) -> bool,
    ) -> Vec<&'a GroupMetrics> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for group in groups.iter().filter(|it| has_problem(it)) {
            let streak = before
                .get(&group.group)
                .map_or(1, |it| it.saturating_add(1));
            self.0.insert(group.group, streak);
            if streak == REVIEWS_BEFORE_WARNING {
                due.push(group);
            }
        }
        due
    }
}
