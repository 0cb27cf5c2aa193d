//! Receives the events that nodes report, and forwards them to the checks, the fault injector and
//! the timeline.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use smalti_base::id::{GroupId, PeerId, StreamId};
use smalti_core::observer::{Activity, Event, IdAppend, MessageId, Outcome, SpanId};

use super::current::CurrentRun;
use super::injector::Trigger;
use super::state::{BootId, HostState, RunState};
use crate::NodeIndex;
use crate::hasher::digest;
use crate::runner::Milestone;
use crate::time::SimTime;
use crate::timeline::{Recording, TimelineItemKind};

/// The information that a run derives from the events of its nodes.
#[derive(Default)]
pub(super) struct Observations {
    /// The events of the current step at which a crash can be aimed.
    pub(super) triggers: Vec<(NodeIndex, Trigger)>,
    /// The features that were used and the notable events that occurred.
    pub(super) milestones: BTreeSet<Milestone>,
    /// Set if the run is recorded for a timeline.
    pub(super) recording: Option<Box<Recording>>,
    /// The activities in progress whose outcome the run needs to observe.
    open: BTreeMap<SpanId, OpenActivity>,
    /// The host, the time and the group of the most recent successful write.
    last_write: Option<(NodeIndex, SimTime, GroupDigest)>,
    /// The groups in which a successful write was immediately followed by another write.
    first_writes: BTreeSet<GroupDigest>,
    /// The most recent leader of each group.
    leaders: BTreeMap<GroupId, BootId>,
    /// The consumer, the stream and the producer of each subscription so far.
    subscriptions: BTreeSet<(NodeIndex, StreamId, PeerId)>,
    /// The first append of each message id.
    first_appends: BTreeMap<MessageId, IdAppend>,
}

/// A digest of the name of a group.
type GroupDigest = u64;

/// The kind of an activity that has not ended.
#[derive(Clone, Copy)]
enum OpenActivity {
    Command(GroupDigest),
    Call,
    Serve,
    /// A lease with its holder and its TTL.
    Lease(NodeIndex, Duration),
}

/// Handles an event of the host that is running on this thread.
pub(super) fn observe(event: Event<'_>) {
    let Some(run) = CurrentRun::get() else {
        return;
    };
    let mut state = run.lock();
    // The destructors of a crashed host also report events, which are not part of the run.
    match state
        .current_host()
        .filter(|host| !state.host(*host).fenced)
    {
        Some(host) => state.observe(host, event),
        None => {
            if let Event::Ended(span, _) = event {
                state.observations.open.remove(&span);
            }
        }
    }
}

impl RunState {
    /// Records which hosts are down, paused or partitioned, if the run is recorded for a timeline.
    pub(super) fn record_conditions(&mut self) {
        let Some(recording) = &mut self.observations.recording else {
            return;
        };
        let hosts = || (0..).map(NodeIndex).zip(&self.hosts);
        for (node, host) in hosts() {
            recording.set_boot(self.now, node, host.boot, host.fenced);
            if !recording.has_run(node) {
                continue;
            }
            let paused = host.paused.then_some("paused");
            recording.set_condition(self.now, node, TimelineItemKind::Paused, paused);
            let others = hosts().filter(|(other, _)| recording.has_run(*other));
            let unreachable = others.filter_map(|(other, HostState { name, .. })| {
                let is_blocked = |from, to| self.faults.is_partitioned(from, to);
                match (is_blocked(node, other), is_blocked(other, node)) {
                    (true, true) => Some(name.to_string()),
                    (true, false) => Some(format!("{name} (outgoing)")),
                    (false, true) => Some(format!("{name} (incoming)")),
                    (false, false) => None,
                }
            });
            let names = unreachable.collect::<Vec<_>>().join(", ");
            let label = (!names.is_empty()).then(|| format!("partitioned from {names}"));
            recording.set_condition(
                self.now,
                node,
                TimelineItemKind::Partitioned,
                label.as_deref(),
            );
        }
    }

    fn observe(&mut self, host: NodeIndex, event: Event<'_>) {
        let now = self.current_time();
        if let Some(recording) = &mut self.observations.recording {
            recording.add(now, host, event);
        }
        let seen = &mut self.observations;
        let milestone = match event {
            Event::Started(span, activity) => self.started(host, span, activity),
            Event::Ended(span, outcome) => seen.ended(host, now, span, outcome),
            Event::State(state) => {
                self.divergence_check.compare(host, &state);
                None
            }
            Event::SnapshotRestored => Some(Milestone::SnapshotRestore),
            Event::QuorumLost(_) => Some(Milestone::QuorumLoss),
            Event::LeaseExpired(_) => Some(Milestone::LeaseExpiry),
            Event::Sent(_) => {
                seen.triggers.push((host, Trigger::Acknowledged));
                None
            }
            Event::Subscribed(stream, producer) => {
                Some(if seen.subscriptions.insert((host, stream, producer)) {
                    Milestone::Subscription
                } else {
                    Milestone::Resubscription
                })
            }
            Event::MessagesMissed(_) => None,
            Event::IdAppended(append) => Some(seen.id_appended(append)),
        };
        self.observations.milestones.extend(milestone);
    }

    fn started(
        &mut self,
        host: NodeIndex,
        span: SpanId,
        activity: Activity<'_>,
    ) -> Option<Milestone> {
        let (open, milestone) = match activity {
            Activity::Leadership { group, .. } => return Some(self.elected(host, group)),
            Activity::Query(_) => return None,
            Activity::Command { group, .. } => {
                let now = self.current_time();
                let group = digest(group);
                self.observations.write_started(host, now, group);
                (OpenActivity::Command(group), Milestone::Write)
            }
            Activity::Call(_) => (OpenActivity::Call, Milestone::Call),
            Activity::Serve(_) => (OpenActivity::Serve, Milestone::Call),
            Activity::Lease(_, ttl) => (OpenActivity::Lease(host, ttl), Milestone::Lease),
        };
        self.observations.open.insert(span, open);
        Some(milestone)
    }

    fn elected(&mut self, node: NodeIndex, group: GroupId) -> Milestone {
        let boot = self.host(node).boot;
        let seen = &mut self.observations;
        seen.triggers.push((node, Trigger::Elected));
        let previous = seen.leaders.insert(group, BootId { node, boot });
        // Count a failover only if the old leader has failed. A leadership transfer by a healthy
        // leader does not count.
        let has_failed = |old: BootId| {
            !self.is_live(old)
                || self.host(old.node).paused
                || self.faults.is_partitioned(old.node, node)
                || self.faults.is_partitioned(node, old.node)
        };
        match previous {
            Some(old) if old.node != node && has_failed(old) => Milestone::Failover,
            _ => Milestone::Election,
        }
    }
}

impl Observations {
    /// Returns the holder and the TTL of each lease that is held.
    pub(super) fn leases(&self) -> impl Iterator<Item = (NodeIndex, Duration)> {
        self.open.values().filter_map(|activity| match *activity {
            OpenActivity::Lease(holder, ttl) => Some((holder, ttl)),
            _ => None,
        })
    }

    fn id_appended(&mut self, append: IdAppend) -> Milestone {
        let first = self.first_appends.entry(append.id).or_insert(append);
        // Each member reports the first append. A log that has lost its state can also append an id
        // again within the window.
        let age = append.elapsed.saturating_sub(first.elapsed);
        if append.offset != first.offset && age >= append.window {
            Milestone::ExpiredId
        } else {
            Milestone::AppendWithId
        }
    }

    /// Learns which writes are followed by another write, and reports the start of such a write.
    fn write_started(&mut self, host: NodeIndex, now: SimTime, group: GroupDigest) {
        match self.last_write {
            Some((writer, at, first)) if (writer, at) == (host, now) => {
                self.first_writes.insert(first);
            }
            _ if self.first_writes.contains(&group) => {
                self.triggers.push((host, Trigger::FirstWrite));
            }
            _ => {}
        }
    }

    fn ended(
        &mut self,
        host: NodeIndex,
        now: SimTime,
        span: SpanId,
        outcome: Outcome<'_>,
    ) -> Option<Milestone> {
        match (self.open.remove(&span)?, outcome) {
            (OpenActivity::Command(group), Outcome::Ok | Outcome::Committed(_)) => {
                self.last_write = Some((host, now, group));
                self.triggers.push((host, Trigger::Acknowledged));
                None
            }
            (OpenActivity::Call | OpenActivity::Serve, Outcome::Ok | Outcome::Committed(_)) => {
                self.triggers.push((host, Trigger::Acknowledged));
                None
            }
            (OpenActivity::Command(_), Outcome::Failed(_) | Outcome::Unknown(_)) => {
                Some(Milestone::FailedWrite)
            }
            (OpenActivity::Call, Outcome::Unknown(_)) => Some(Milestone::UnknownCall),
            (OpenActivity::Lease(..), Outcome::Failed(_)) => Some(Milestone::LeaseLoss),
            _ => None,
        }
    }
}
