//! Collects the intervals and the instants that a timeline draws.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;
use smalti_core::observer::{Activity, Event, Outcome, SpanId};

use crate::NodeIndex;
use crate::time::SimTime;

/// The maximum number of requests and messages on a page. Older ones are omitted.
const FREQUENT_MAX: usize = 50_000;

/// The category of a [`TimelineItem`], which selects its row and its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TimelineItemKind {
    Down,
    Paused,
    Partitioned,
    Leader,
    Lease,
    /// A command, a query, a call, or the handling of a call.
    Request,
    /// A message that was sent to a stream.
    Send,
    /// Any other event of a node.
    Event,
    /// A fault that is not drawn as an interval.
    Fault,
    /// An [operation](crate::operation_enabled) of the application.
    Operation,
    /// A buggify point that has fired.
    Buggify,
}

/// The outcome of an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Ok,
    Failed,
    Unknown,
    /// The activity was cancelled, its host crashed, or the run ended first.
    Unfinished,
}

/// An interval on the timeline, or an instant if `start` and `end` are equal.
#[derive(Clone, Debug, Serialize)]
pub(super) struct TimelineItem {
    /// The index of the host. The script and the network use an index that belongs to no host.
    pub(super) host: NodeIndex,
    pub(super) kind: TimelineItemKind,
    pub(super) start: SimTime,
    pub(super) end: SimTime,
    pub(super) label: String,
    pub(super) status: Status,
    /// A description of the outcome, or an empty string.
    pub(super) result: String,
}

impl TimelineItem {
    pub(super) const fn at(
        time: SimTime,
        host: NodeIndex,
        kind: TimelineItemKind,
        label: String,
    ) -> Self {
        Self {
            host,
            kind,
            start: time,
            end: time,
            label,
            status: Status::Ok,
            result: String::new(),
        }
    }

    fn ended(self, end: SimTime, status: Status, result: String) -> Self {
        Self {
            end,
            status,
            result,
            ..self
        }
    }
}

/// The items of a run so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recording {
    /// The activities that have not ended.
    activities: BTreeMap<SpanId, TimelineItem>,
    /// The fault intervals that have not ended.
    conditions: BTreeMap<(NodeIndex, TimelineItemKind), TimelineItem>,
    /// The number of restarts of each host that has run.
    boots: BTreeMap<NodeIndex, u32>,
    /// The most recent requests and messages. They have a separate queue, so that they do not evict
    /// other items.
    frequent: VecDeque<TimelineItem>,
    others: Vec<TimelineItem>,
    /// The number of items that were removed from `frequent`.
    pub(super) omitted: u64,
}

impl Recording {
    /// Adds an event that the node of `host` has reported.
    pub(crate) fn add(&mut self, now: SimTime, host: NodeIndex, event: Event<'_>) {
        let (kind, label) = match event {
            Event::Started(span, activity) => {
                let (kind, label) = describe(activity);
                self.activities
                    .insert(span, TimelineItem::at(now, host, kind, label));
                return;
            }
            Event::Ended(span, outcome) => return self.end(now, span, outcome),
            Event::State(_) | Event::IdAppended(_) => return,
            Event::Sent(stream) => (TimelineItemKind::Send, format!("send {}", stream.label())),
            Event::SnapshotRestored => (TimelineItemKind::Event, "snapshot restored".to_owned()),
            Event::QuorumLost(group) => (TimelineItemKind::Event, format!("{group} lost quorum")),
            Event::LeaseExpired(leases) => (
                TimelineItemKind::Event,
                format!("lease of {} expired", leases.label()),
            ),
            Event::Subscribed(stream, _) => (
                TimelineItemKind::Event,
                format!("subscribed to {}", stream.label()),
            ),
            Event::MessagesMissed(stream) => (
                TimelineItemKind::Event,
                format!("missed messages of {}", stream.label()),
            ),
        };
        self.push(TimelineItem::at(now, host, kind, label));
    }

    fn end(&mut self, now: SimTime, span: SpanId, outcome: Outcome<'_>) {
        let (status, result) = match outcome {
            Outcome::Ok => (Status::Ok, String::new()),
            Outcome::Committed(index) => (Status::Ok, format!("#{index}")),
            Outcome::Failed(reason) => (Status::Failed, reason.to_string()),
            Outcome::Unknown(reason) => (Status::Unknown, reason.to_string()),
            Outcome::Cancelled => (Status::Unfinished, "cancelled".to_owned()),
        };
        if let Some(item) = self.activities.remove(&span) {
            self.push(item.ended(now, status, result));
        }
    }

    /// Records whether `host` is running, and how often it has been restarted.
    pub(crate) fn set_boot(&mut self, now: SimTime, host: NodeIndex, boot: u32, is_down: bool) {
        // A deployment reserves hosts for later replicas, which are not down before they start.
        if is_down && !self.has_run(host) {
            return;
        }
        // Compare the boot numbers, because the host may have both crashed and restarted since the
        // last call.
        let has_restarted = self.boots.insert(host, boot).is_some_and(|old| old != boot);
        if is_down || has_restarted {
            let open = std::mem::take(&mut self.activities).into_iter();
            let (interrupted, others): (BTreeMap<_, _>, _) =
                open.partition(|(_, item)| item.host == host);
            self.activities = others;
            for item in interrupted.into_values() {
                self.push(item.ended(now, Status::Unfinished, "host crashed".to_owned()));
            }
            self.set_condition(now, host, TimelineItemKind::Down, Some("down"));
        }
        if !is_down {
            self.set_condition(now, host, TimelineItemKind::Down, None);
        }
    }

    pub(crate) fn has_run(&self, host: NodeIndex) -> bool {
        self.boots.contains_key(&host)
    }

    /// Starts, changes or ends a fault interval. `label` is `None` if the fault is not active.
    pub(crate) fn set_condition(
        &mut self,
        now: SimTime,
        host: NodeIndex,
        kind: TimelineItemKind,
        label: Option<&str>,
    ) {
        let key = (host, kind);
        if self.conditions.get(&key).map(|item| &*item.label) == label {
            return;
        }
        if let Some(item) = self.conditions.remove(&key) {
            self.push(TimelineItem { end: now, ..item });
        }
        if let Some(label) = label {
            let item = TimelineItem::at(now, host, kind, label.to_owned());
            self.conditions.insert(key, item);
        }
    }

    fn push(&mut self, item: TimelineItem) {
        if !matches!(
            item.kind,
            TimelineItemKind::Request | TimelineItemKind::Send
        ) {
            return self.others.push(item);
        }
        if self.frequent.len() == FREQUENT_MAX {
            self.frequent.pop_front();
            self.omitted += 1;
        }
        self.frequent.push_back(item);
    }

    /// Returns the time of the latest item.
    pub(super) fn latest(&self) -> Option<SimTime> {
        let items = self.others.iter().chain(&self.frequent);
        items.chain(self.activities.values()).map(|it| it.end).max()
    }

    /// Returns all items. Intervals that are still open last until `end`.
    pub(super) fn finish(self, end: SimTime) -> Vec<TimelineItem> {
        let open = self.activities.into_values();
        let open = open.chain(self.conditions.into_values());
        let open = open.map(|item| item.ended(end, Status::Unfinished, String::new()));
        let ended = self.others.into_iter().chain(self.frequent);
        ended.chain(open).collect()
    }
}

fn describe(activity: Activity<'_>) -> (TimelineItemKind, String) {
    match activity {
        Activity::Leadership { name, term, .. } => (
            TimelineItemKind::Leader,
            format!("leads {name}, term {term}"),
        ),
        Activity::Lease(leases, _) => (
            TimelineItemKind::Lease,
            format!("lease of {}", leases.label()),
        ),
        Activity::Command { group, operation } => {
            (TimelineItemKind::Request, format!("{operation} {group}"))
        }
        Activity::Query(group) => (TimelineItemKind::Request, format!("read {group}")),
        Activity::Call(function) => (
            TimelineItemKind::Request,
            format!("call {}", function.label()),
        ),
        Activity::Serve(function) => (
            TimelineItemKind::Request,
            format!("serve {}", function.label()),
        ),
    }
}
