//! Inspections, with which a peer queries a node's groups, streams and functions, and the names
//! that the node knows for ids.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{FunctionId, GroupId, PeerId, StreamId, Tag};
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_base::wire::{WireVersion, bounded_list};
use smalti_consensus::driver::Role;
use smalti_consensus::ids::{Generation, Index, Term};
use smalti_consensus::messages::MEMBERS_MAX;
use smalti_messaging::streams::refusal_for;

use super::protocol::{AdminMessage, Exchange, exchange};
use crate::collections::CollectionKind;
use crate::connections::{Connections, LinkError};
use crate::discovery::Discovery;
use crate::functions::Functions;
use crate::groups::NAME_LEN_MAX;
use crate::groups::metrics::{DiskMetrics, GroupMetrics, StateMachineReport};
use crate::groups::{Conflict, Groups, ListedMember, Unavailable, Waiting};
use crate::meters::{Direction, FunctionMetrics, FunctionRole, StreamMetrics};
use crate::streams::{Streams, SubscriptionRefusal};

/// The maximum number of reports of all kinds that are sent or accepted in one inspection.
const REPORTS_MAX: usize = 10_000;

/// The maximum number of group reports that are accepted in one inspection. They are much larger
/// than other reports, and a node also reports the groups that have stopped.
const GROUP_REPORTS_MAX: usize = 2 * smalti_discovery::GROUPS_MAX;

/// The maximum number of reasons for refused subscriptions that are reported per stream.
const REFUSALS_MAX: usize = 8;

/// One part of the response to an inspection.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The name of a tag of the node.
    Tag(Tag, Name),
    /// Sent once per group.
    Group(Box<GroupReport>),
    /// Sent once per stream and direction.
    Stream(Box<StreamReport>),
    /// Sent once per function that the node has served, and once per function that it has called.
    Function(Box<FunctionReport>),
    /// Sent once per stream for which the node retains a history.
    History(HistoryReport),
    /// Sent if the node has a data directory.
    Disk(DiskMetrics),
    /// The node serves as a bootstrap peer, and sends its registrations of durable groups.
    Registrar,
    Registered(GroupId, Name),
    /// The name of a voter that has left the catalog.
    Voter(PeerId, Name),
    /// Sent once per node on the bootstrap list.
    BootstrapPeer(Option<PeerId>),
    /// Follows the report of a group that has [diverged](GroupReport::diverged_at) on the node.
    Diverged(GroupId, Index),
    /// Follows the report of a group with an application's state machine.
    Machine(GroupId, StateMachineReport),
}

/// The state that a node reports about itself when it is [inspected](crate::admin::Admin::inspect).
///
/// The contents are not verified. They include names and error messages, but no keys or values.
/// Each string is a [`Name`] or a [`DisplayText`](crate::primitives::DisplayText), so it is safe to
/// print with `Display`.
///
/// # Examples
/// ```no_run
/// # async fn example(
/// #     network: smalti::Network,
/// #     peer: smalti::PeerId,
/// # ) -> Result<(), Box<dyn std::error::Error>> {
/// for group in network.admin().inspect(peer).await?.groups {
///     println!("{}: {:?} in term {}", group.name, group.role, group.term);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Inspection {
    /// The names of the node's tags. Tags whose names the node does not know are omitted.
    pub tags: BTreeMap<Tag, Name>,
    /// The size and the health of the node's data directory, if it has one.
    pub disk: Option<DiskMetrics>,
    /// The node's groups, including those of collections.
    pub groups: Vec<GroupReport>,
    /// The durable groups that exist according to the node's registrations, each with its name.
    /// Their members may be unreachable. Empty unless the node serves as a bootstrap peer.
    pub registered: BTreeMap<GroupId, Name>,
    /// Whether the node serves as a bootstrap peer of any node.
    pub is_bootstrap_peer: bool,
    /// The id of each node on this node's bootstrap list, or `None` if no node answers at its
    /// address.
    pub bootstrap_peers: Vec<Option<PeerId>>,
    /// The streams that the node has produced or consumed.
    pub streams: Vec<StreamReport>,
    /// The functions that the node has served or called.
    pub functions: Vec<FunctionReport>,
    /// The retained histories of the streams that the node produces.
    pub histories: Vec<HistoryReport>,
    /// The names of voters and registered members that have left the catalog, as [`PeerId::short`]
    /// returns them on the inspected node. Nodes whose names it does not know are omitted.
    pub departed_voters: BTreeMap<PeerId, Name>,
}

/// The size of the history that a producer retains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HistoryReport {
    /// The id of the stream.
    pub stream: StreamId,
    /// The number of messages that are available to late consumers.
    pub messages: u64,
    /// The size of those messages in memory or on disk, in bytes.
    pub bytes: u64,
}

/// A node's counters for one function, since the node started.
///
/// # Examples
/// ```
/// use smalti::admin::FunctionReport;
///
/// fn mean_latency(report: &FunctionReport) -> std::time::Duration {
///     report.time.div_f64(report.calls.max(1) as f64)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FunctionReport {
    /// The id of the function.
    pub function: FunctionId,
    /// The name of the function on the inspected node.
    pub name: Name,
    /// Whether the counters describe the node as a handler (`true`) or as a caller (`false`).
    pub is_served: bool,
    /// The number of calls that had a reply.
    pub calls: u64,
    /// The total duration of those calls.
    pub time: Duration,
    /// The number of calls that were refused or had no reply.
    pub refused: u64,
}

/// A node's counters for one stream, since the node started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamReport {
    /// The id of the stream.
    pub stream: StreamId,
    /// The name of the stream on the inspected node.
    pub name: Name,
    /// Whether the counters describe the node as a producer (`true`) or as a consumer (`false`).
    pub is_produced: bool,
    /// The number of messages. A message is counted once per consumer.
    pub messages: u64,
    /// The encoded size of those messages, in bytes.
    pub bytes: u64,
    /// The number of messages that the node's consumers have missed.
    pub missed: u64,
    /// The number of subscriptions of the node's consumers that are currently refused, for up to
    /// eight reasons.
    #[serde(deserialize_with = "bounded_list::vec::<_, _, REFUSALS_MAX>")]
    pub refused: Vec<(SubscriptionRefusal, u64)>,
}

/// The status that an inspected node reports for one of its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupReport {
    /// The id of the group.
    pub group: GroupId,
    /// The name of the group on the inspected node.
    pub name: Name,
    /// The generation that the node belongs to.
    pub generation: Option<Generation>,
    /// The node's Raft role.
    pub role: Role,
    /// The latest term that the node has seen.
    pub term: Term,
    /// The leader that the node knows, which may be the node itself.
    pub leader: Option<PeerId>,
    /// The voters according to the node's log.
    #[serde(deserialize_with = "bounded_list::shared::<_, _, MEMBERS_MAX>")]
    pub voters: Arc<[PeerId]>,
    /// The index of the last entry in the node's log.
    pub last: Index,
    /// The index at which the log ended [before it was
    /// damaged](crate::groups::GroupStatus::last_before_damage), if the node is suspended.
    pub last_before_damage: Option<Index>,
    /// The highest log index that the node knows to be committed.
    pub committed: Index,
    /// The index of the last entry that the node has applied.
    pub applied: Index,
    /// Whether the group is [online](crate::groups::GroupConditions::online) on the node.
    pub is_online: bool,
    /// The unreachable voters, if the group has lost its quorum.
    #[serde(deserialize_with = "decode_missing")]
    pub missing: Option<Arc<[PeerId]>>,
    /// A conflict between two generations of the group, if one is waiting for an operator to
    /// resolve it.
    pub conflict: Option<Conflict>,
    /// Why the group cannot serve on that node, or `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// The kind of the collection, or `None` for a group with a custom state machine.
    pub(crate) collection: Option<CollectionKind>,
    /// Whether the node is a [passive](crate::groups::MemberFlags::is_passive) member.
    pub is_passive: bool,
    /// The number of [replicas](crate::groups::GroupStatus::replicas) that the node can reach.
    pub replicas: u32,
    /// Whether the group is [under-replicated](GroupMetrics::is_under_replicated).
    pub is_under_replicated: bool,
    /// The limits on the retained messages or events.
    pub retention: crate::groups::Retention,
    /// The statistics, if the group is a log.
    pub log: Option<crate::logs::LogStats>,
    /// Whether the group requires [tickets](crate::tickets).
    pub requires_tickets: bool,
    /// The index at which the node's replica has
    /// [diverged](crate::groups::GroupStatus::diverged_at). It is sent as a separate report.
    #[serde(skip)]
    pub diverged_at: Option<Index>,
    /// The versions, the timers and the events, if the node runs an application's state machine.
    /// Nodes with Smalti 0.1 do not report them. They are sent as a separate report.
    #[serde(skip)]
    pub state_machine: Option<StateMachineReport>,
}

/// A group that exists in the network, returned by
/// [`Network::list_groups`](crate::Network::list_groups).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedGroup {
    /// The id of the group.
    pub group: GroupId,
    /// The name that a member reports, or `None` if no member has answered. It is not verified.
    pub name: Option<Name>,
    /// The nodes that store the group's log and may write, according to the catalog.
    pub members: Vec<PeerId>,
}

fn decode_missing<'de, D: serde::Deserializer<'de>>(
    from: D,
) -> Result<Option<Arc<[PeerId]>>, D::Error> {
    let missing = Option::<bounded_list::BoundedVec<_, MEMBERS_MAX>>::deserialize(from)?;
    Ok(missing.map(|peers| peers.0.into()))
}

impl GroupReport {
    fn new(metrics: GroupMetrics, groups: &Groups) -> Self {
        let status = metrics.status;
        let member = groups.table().find(metrics.group);
        let contents = member
            .as_ref()
            .map(ListedMember::report)
            .unwrap_or_default();
        let events = member.as_ref().and_then(|it| it.event_store.get());
        Self {
            group: metrics.group,
            name: truncate_name(&metrics.name),
            generation: status.generation,
            role: status.role,
            term: status.term,
            leader: status.leader,
            voters: status.voters,
            last: status.last.index,
            last_before_damage: status.last_before_damage,
            committed: status.committed,
            applied: status.applied,
            is_online: status.is_online,
            missing: status.quorum_lost,
            conflict: status.conflict,
            is_passive: status.flags.is_passive,
            replicas: status.replicas,
            is_under_replicated: metrics.is_under_replicated,
            retention: events.map(|it| it.status().retention).unwrap_or_default(),
            collection: CollectionKind::reported(&contents),
            log: contents.into_log(),
            unavailable: metrics.unavailable,
            diverged_at: status.diverged_at,
            state_machine: metrics.state_machine,
            requires_tickets: member.is_some_and(|it| it.keyring.gate.is_some()),
        }
    }

    /// Replaces the reasons that a peer of wire version `version` cannot decode.
    pub(super) fn restrict_to(&mut self, version: WireVersion) {
        if version >= WireVersion::V18 {
            return;
        }
        if let Some(Unavailable::CreatedAgain { missing, .. }) = &self.unavailable {
            self.unavailable = Some(Unavailable::QuorumLost(missing.clone()));
        }
        if let Some(Unavailable::Forming(Some(
            waiting @ (Waiting::MissingVoters(_) | Waiting::Sealed(_)),
        ))) = &mut self.unavailable
        {
            // This reason names only members that prevent `smalti group create`.
            *waiting = Waiting::Members {
                is_durable: false,
                members: Arc::default(),
            };
        }
    }
}

impl StreamReport {
    /// Replaces the refusals that a peer of wire version `version` cannot decode.
    pub(super) fn restrict_to(&mut self, version: WireVersion) {
        for (refusal, count) in std::mem::take(&mut self.refused) {
            let refusal = refusal_for(refusal, version);
            match self.refused.iter_mut().find(|it| it.0 == refusal) {
                Some((_, total)) => *total += count,
                None => self.refused.push((refusal, count)),
            }
        }
    }
}

impl From<StreamMetrics> for StreamReport {
    fn from(metrics: StreamMetrics) -> Self {
        Self {
            stream: metrics.stream,
            name: truncate_name(&metrics.name),
            is_produced: metrics.direction == Direction::Produced,
            messages: metrics.messages,
            bytes: metrics.bytes,
            missed: metrics.missed,
            refused: metrics.refused.into_iter().take(REFUSALS_MAX).collect(),
        }
    }
}

impl From<FunctionMetrics> for FunctionReport {
    fn from(metrics: FunctionMetrics) -> Self {
        Self {
            function: metrics.function,
            name: truncate_name(&metrics.name),
            is_served: metrics.served == FunctionRole::Handler,
            calls: metrics.calls.count(),
            time: metrics.calls.sum,
            refused: metrics.refused,
        }
    }
}

/// Returns `name`, or its start and an ellipsis if it exceeds [`NAME_LEN_MAX`].
fn truncate_name(name: &str) -> Name {
    const ELLIPSIS: &str = "...";
    if name.len() <= NAME_LEN_MAX {
        return name.into();
    }
    let mut ends = (0..=NAME_LEN_MAX - ELLIPSIS.len()).rev();
    let start = ends.find_map(|end| name.get(..end)).unwrap_or_default();
    format!("{start}{ELLIPSIS}").into()
}

/// The components of a node that provide its inspection reports.
#[derive(Clone)]
pub(crate) struct InspectionSources {
    pub(crate) discovery: Discovery,
    pub(crate) groups: Groups,
    pub(crate) streams: Streams,
    pub(crate) functions: Functions,
}

impl InspectionSources {
    /// Returns the reports of those of the `wanted` groups that this node has joined.
    pub(super) fn group_reports(&self, wanted: &BTreeSet<GroupId>) -> Vec<Report> {
        let groups = self.groups.readiness().metrics().into_iter();
        let groups = groups.filter(|it| wanted.contains(&it.group));
        let report = |it| Report::Group(Box::new(GroupReport::new(it, &self.groups)));
        groups.map(report).collect()
    }

    /// Returns the reports that answer an inspection.
    pub(super) async fn reports(&self) -> Vec<Report> {
        let mut reports = Vec::from_iter(self.groups.disk_metrics().map(Report::Disk));
        let durable = self.groups.context().registered().await;
        reports.extend(
            durable
                .bootstrap_peers
                .into_iter()
                .map(Report::BootstrapPeer),
        );
        if let Some(groups) = durable.registered {
            let report = |(id, name): (_, String)| Report::Registered(id, truncate_name(&name));
            reports.push(Report::Registrar);
            reports.extend(groups.into_iter().map(report));
        }
        for tag in self.discovery.me().tags() {
            reports.extend(
                tag.name()
                    .map(|name| Report::Tag(*tag, truncate_name(name))),
            );
        }
        // A node that waits for a voter may never have met it, unlike their bootstrap peer.
        let mut voters = durable.silent_members;
        for group in self.groups.readiness().metrics() {
            let unreachable = group.status.quorum_lost.as_deref().unwrap_or_default();
            voters.extend(group.status.voters.iter().chain(unreachable).copied());
            if let Some(Waiting::MissingVoters(members) | Waiting::Members { members, .. }) =
                &group.status.waiting
            {
                voters.extend(members.iter().copied());
            }
            let report = Box::new(GroupReport::new(group, &self.groups));
            let diverged = report
                .diverged_at
                .map(|at| Report::Diverged(report.group, at));
            let machine = report.state_machine.clone();
            let machine = machine.map(|it| Report::Machine(report.group, it));
            reports.push(Report::Group(report));
            reports.extend(diverged.into_iter().chain(machine));
        }
        for stream in self.streams.metrics() {
            if let Some(retained) = stream.retained {
                reports.push(Report::History(HistoryReport {
                    stream: stream.stream,
                    messages: retained.messages,
                    bytes: retained.bytes,
                }));
            }
            reports.push(Report::Stream(Box::new(stream.into())));
        }
        for function in self.functions.metrics() {
            reports.push(Report::Function(Box::new(function.into())));
        }
        let catalog = self.discovery.catalog();
        let departed = voters
            .into_iter()
            .filter(|voter| catalog.get(voter).is_none());
        // An abbreviated id must not replace the name that another node reports.
        let named = departed.filter(|voter| !voter.to_string().starts_with(&voter.short()));
        reports.extend(named.map(|voter| Report::Voter(voter, voter.short().into())));
        reports.truncate(REPORTS_MAX);
        reports
    }
}

/// Inspects `peer` and collects its reports, or only the reports of `groups`.
pub(crate) async fn inspect(
    connections: &Connections,
    peer: PeerId,
    groups: Option<Vec<GroupId>>,
) -> Result<Inspection, LinkError> {
    let reports_max = groups.as_ref().map_or(REPORTS_MAX, Vec::len);
    let request = |_: &_| match &groups {
        Some(groups) => AdminMessage::InspectGroups(groups.clone()),
        None => AdminMessage::Inspect,
    };
    let Exchange {
        mut link,
        mut response,
    } = exchange(connections, peer, request).await?;
    let mut inspection = Inspection::default();
    for remaining in (0..reports_max).rev() {
        let Some(AdminMessage::Report(report)) = response.take() else {
            break;
        };
        inspection.add(report);
        if remaining > 0 {
            response = link.recv().await?;
        }
    }
    Ok(inspection)
}

impl Inspection {
    /// Adds a report of a peer, which may not have respected the limits.
    fn add(&mut self, mut report: Report) {
        let name = match &mut report {
            Report::Tag(_, name) | Report::Registered(_, name) | Report::Voter(_, name) => {
                Some(name)
            }
            Report::Group(report) => Some(&mut report.name),
            Report::Stream(report) => Some(&mut report.name),
            Report::Function(report) => Some(&mut report.name),
            Report::Disk(_)
            | Report::Diverged(..)
            | Report::Machine(..)
            | Report::Registrar
            | Report::BootstrapPeer(_)
            | Report::History(_) => None,
        };
        if let Some(name) = name {
            *name = truncate_name(name);
        }
        match report {
            Report::Tag(tag, name) => drop(self.tags.insert(tag, name)),
            Report::Disk(disk) => self.disk = Some(disk),
            Report::Registrar => self.is_bootstrap_peer = true,
            Report::BootstrapPeer(peer) => self.bootstrap_peers.push(peer),
            Report::Registered(id, name) => drop(self.registered.insert(id, name)),
            Report::Group(_) if self.groups.len() == GROUP_REPORTS_MAX => {}
            Report::Group(report) => self.groups.push(*report),
            Report::Diverged(id, index) => {
                if let Some(report) = self.groups.last_mut().filter(|it| it.group == id) {
                    report.diverged_at = Some(index);
                }
            }
            Report::Machine(id, machine) => {
                if let Some(report) = self.groups.last_mut().filter(|it| it.group == id) {
                    report.state_machine = Some(machine);
                }
            }
            Report::Stream(report) => self.streams.push(*report),
            Report::Function(report) => self.functions.push(*report),
            Report::History(report) => self.histories.push(report),
            Report::Voter(id, name) => drop(self.departed_voters.insert(id, name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::wire;

    use super::*;

    #[test]
    fn a_peer_can_exceed_neither_the_number_of_groups_nor_the_length_of_a_name() {
        let mut inspection = Inspection::default();
        let name = Name::from("n".repeat(2 * NAME_LEN_MAX));
        for _ in 0..=GROUP_REPORTS_MAX {
            let mut report: Box<GroupReport> = wire::take(&mut &[0; 512][..]).unwrap();
            report.name = name.clone();
            inspection.add(Report::Group(report));
        }
        assert_eq!(inspection.groups.len(), GROUP_REPORTS_MAX);
        assert_eq!(inspection.groups[0].name.len(), NAME_LEN_MAX);
    }
}
