//! The answer of a node to peers that inspect it: its groups, its streams, its functions, and the names behind its ids.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use smalti_base::id::{FunctionId, GroupId, PeerId, StreamId, Tag};
use smalti_base::schema::Difference;
use smalti_base::text;
use smalti_base::time::Duration;
use smalti_base::wire::Alpn;
use smalti_consensus::{Generation, Index, Role, Term};

use crate::collections::export::{CollectionKind, Export};
use crate::connections::link::{Access, Link, Protocol};
use crate::connections::{Connections, LinkError, Listener, Permit};
use crate::discovery::Discovery;
use crate::functions::Functions;
use crate::groups::metrics::GroupMetrics;
use crate::groups::{Conflict, Groups, Unavailable};
use crate::meters::{Direction, FunctionMetrics, FunctionRole, StreamMetrics};
use crate::streams::Streams;
use crate::task::Tasks;

/// The most that is told and taken in of one node: groups, streams, functions, names and consumers together.
const REPORTS_MAX: usize = 10_000;

/// The estimated memory of one report, in bytes.
const REPORT_BYTES: usize = 512;

/// The longest name that is told, in bytes. The rest is cut off.
const NAME_LEN_MAX: usize = 100;

/// The questions that peers ask about a node.
pub(crate) struct Inspections;

impl Protocol for Inspections {
    const ALPN: Alpn = Alpn::new("/smalti/inspections/2");
    const ACCESS: Access = Access::Network;
    const MESSAGE_LEN_MAX: usize = 64 << 10;
    type Message = Message;
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// The question, which the node that opens the link sends once. The answer is all of the others, until the stream ends.
    Ask,
    /// The name of a tag of the node.
    Tag(
        Tag,
        #[serde(deserialize_with = "text::deserialize")] Box<str>,
    ),
    /// One for each group.
    Group(Box<GroupReport>),
    /// One for each stream, and way that its messages go.
    Stream(Box<StreamReport>),
    /// One for each consumer that cannot read a stream.
    Unread(Box<IncompatibleConsumer>),
    /// One for each function that the node has served, and for each that it has called.
    Function(Box<FunctionReport>),
    /// One for each stream of which the node keeps what it has sent.
    History(HistoryReport),
    /// The name of a voter that has left the catalog.
    Voter(
        PeerId,
        #[serde(deserialize_with = "text::deserialize")] Box<str>,
    ),
}

/// The answer of a node that was inspected. Nothing of it is proved.
///
/// All strings are escaped and truncated, so that they are safe to print.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The names of its tags, as far as it knows them.
    pub tags: BTreeMap<Tag, Box<str>>,
    /// Its groups; collections are groups too.
    pub groups: Vec<GroupReport>,
    /// The streams that it has produced or consumed.
    pub streams: Vec<StreamReport>,
    /// The consumers that cannot read its streams.
    pub incompatible_consumers: Vec<IncompatibleConsumer>,
    /// The functions that it has served or called.
    pub functions: Vec<FunctionReport>,
    /// What it keeps of the streams that it produces.
    pub histories: Vec<HistoryReport>,
    /// The names under which it knew voters that have left the catalog, as [`PeerId::short`]
    /// returns them on that node.
    pub departed_voters: BTreeMap<PeerId, Box<str>>,
}

/// What a producer keeps of what it has sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HistoryReport {
    /// The stream.
    pub stream: StreamId,
    /// The messages that late consumers can have.
    pub messages: u64,
    /// What they take in memory or on disk, in bytes.
    pub bytes: u64,
}

/// The counts that a node has kept of a function since its start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FunctionReport {
    /// The function.
    pub function: FunctionId,
    /// Its name on that node.
    #[serde(deserialize_with = "text::deserialize")]
    pub name: Box<str>,
    /// Whether the node serves it, or calls it on others.
    pub is_served: bool,
    /// Calls that had a reply.
    pub calls: u64,
    /// How long they took together.
    pub time: Duration,
    /// Calls that were refused, or had no reply.
    pub refused: u64,
}

/// A consumer that is there and cannot read what a producer sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct IncompatibleConsumer {
    /// The stream.
    pub stream: StreamId,
    /// The consumer's node.
    pub consumer: PeerId,
    /// The schema difference. `remote` describes the consumer's type.
    pub difference: Difference,
}

/// The counts that a node has kept of a stream since its start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StreamReport {
    /// The stream.
    pub stream: StreamId,
    /// Its name on that node.
    #[serde(deserialize_with = "text::deserialize")]
    pub name: Box<str>,
    /// Whether the node sends the messages, or has them from others.
    pub is_produced: bool,
    /// Messages; each counts once for each consumer.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// Messages that consumers of the node have missed.
    pub missed: u64,
}

/// Where a node says that it stands in one of its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupReport {
    /// The group.
    pub group: GroupId,
    /// Its name on that node.
    #[serde(deserialize_with = "text::deserialize")]
    pub name: Box<str>,
    /// The generation that the node belongs to.
    pub generation: Option<Generation>,
    /// What the node does in it.
    pub role: Role,
    /// The latest term that the node has seen.
    pub term: Term,
    /// The leader that the node follows, or itself.
    pub leader: Option<PeerId>,
    /// The voters, as far as the node's log goes.
    pub voters: Arc<[PeerId]>,
    /// Up to which entry of the log the node knows all to be committed.
    pub committed: Index,
    /// The latest entry that the node has applied.
    pub applied: Index,
    /// Commands and queries are answered at this node.
    pub is_online: bool,
    /// The voters that are silent, where too many are and the group has lost its quorum.
    pub missing: Option<Arc<[PeerId]>>,
    /// The conflict between generations of the group that waits for an operator.
    pub conflict: Option<Conflict>,
    /// Why the group cannot serve on that node, or `None` if it can.
    pub unavailable: Option<Unavailable>,
    /// The kind of the collection, or `None` for a group with a custom state machine.
    pub collection: Option<CollectionKind>,
}

impl GroupReport {
    fn new(metrics: GroupMetrics, groups: &Groups) -> Self {
        let status = metrics.status;
        Self {
            group: metrics.group,
            name: cut(&metrics.name),
            generation: status.generation,
            role: status.role,
            term: status.term,
            leader: status.leader,
            voters: status.voters,
            committed: status.committed,
            applied: status.applied,
            is_online: status.is_online,
            missing: status.quorum_lost,
            conflict: status.conflict,
            collection: Export::find(groups, metrics.group).map(|it| it.kind),
            // The cause can contain a panic message, which could exceed the message size.
            unavailable: metrics.unavailable.map(|reason| match reason {
                Unavailable::Stopped(cause) => Unavailable::Stopped(text::escape(&cause).into()),
                other => other,
            }),
        }
    }
}

impl From<StreamMetrics> for StreamReport {
    fn from(metrics: StreamMetrics) -> Self {
        Self {
            stream: metrics.stream,
            name: cut(&metrics.name),
            is_produced: metrics.direction == Direction::Produced,
            messages: metrics.messages,
            bytes: metrics.bytes,
            missed: metrics.missed,
        }
    }
}

impl From<FunctionMetrics> for FunctionReport {
    fn from(metrics: FunctionMetrics) -> Self {
        Self {
            function: metrics.function,
            name: cut(&metrics.name),
            is_served: metrics.served == FunctionRole::Handler,
            calls: metrics.calls.count(),
            time: metrics.calls.sum,
            refused: metrics.refused,
        }
    }
}

/// The name, or its beginning where it is too long.
fn cut(name: &str) -> Box<str> {
    text::escape_within(name, NAME_LEN_MAX).into()
}

/// The parts of a node that its answers tell of.
#[derive(Clone)]
pub(crate) struct Inspected {
    pub(crate) discovery: Discovery,
    pub(crate) groups: Groups,
    pub(crate) streams: Streams,
    pub(crate) functions: Functions,
}

impl Inspected {
    /// Returns the reports that answer an inspection.
    fn answer(&self) -> impl Iterator<Item = Message> + use<> {
        let me = self.discovery.me();
        let named = |tag: &Tag| Some(Message::Tag(*tag, cut(tag.name()?)));
        let tags: Vec<Message> = me.tags().iter().filter_map(named).collect();
        let groups = self.groups.metrics();
        let catalog = self.discovery.catalog();
        let voters = groups.iter().flat_map(|group| {
            let unreachable = group.status.quorum_lost.as_deref().unwrap_or_default();
            group.status.voters.iter().chain(unreachable)
        });
        let departed = voters.filter(|voter| catalog.get(voter).is_none());
        let departed: BTreeSet<PeerId> = departed.copied().collect();
        let departed = departed.into_iter();
        let departed = departed.map(|voter| Message::Voter(voter, voter.short().into()));
        let (groups, registry) = (groups.into_iter(), self.groups.clone());
        let groups =
            groups.map(move |it| Message::Group(Box::new(GroupReport::new(it, &registry))));
        let streams = self.streams.metrics();
        let kept = |it: &StreamMetrics| {
            let kept = it.retained?;
            Some(Message::History(HistoryReport {
                stream: it.stream,
                messages: kept.messages,
                bytes: kept.bytes,
            }))
        };
        let histories: Vec<Message> = streams.iter().filter_map(kept).collect();
        let streams = streams.into_iter();
        let streams = streams.map(|stream| Message::Stream(Box::new(stream.into())));
        let unread = self.streams.unread().into_iter();
        let unread = unread.map(|(stream, consumer, difference)| {
            Message::Unread(Box::new(IncompatibleConsumer {
                stream,
                consumer,
                difference,
            }))
        });
        let functions = self.functions.metrics().into_iter();
        let functions = functions.map(|it| Message::Function(Box::new(it.into())));
        let all = tags.into_iter().chain(groups).chain(streams).chain(unread);
        let all = all.chain(functions).chain(histories).chain(departed);
        all.take(REPORTS_MAX)
    }
}

/// Answers peers for as long as the node runs.
pub(crate) async fn serve(tasks: Tasks, inspected: Inspected, listener: Listener<Inspections>) {
    let answer = |link, request, permit| answer(link, request, permit, inspected);
    listener.serve(tasks, "answer inspection", answer).await;
}

async fn answer(link: Link<Inspections>, request: Message, permit: Permit, inspected: Inspected) {
    let Message::Ask = request else {
        return;
    };
    let reports: Vec<Message> = inspected.answer().collect();
    permit.charge(reports.len() * REPORT_BYTES);
    let (mut sender, _receiver) = link.split();
    for report in reports {
        if let Err(error) = sender.send(&report).await {
            tracing::debug!(peer = %sender.peer().short(), %error, "an inspection was not answered");
            return;
        }
    }
    sender.finish();
    // The connection is kept until the answer is there. An error means that nobody waits for it.
    let _ = sender.stopped().await;
}

/// Asks `peer` what it says of itself.
pub(crate) async fn ask(connections: &Connections, peer: PeerId) -> Result<Inspection, LinkError> {
    let mut link = connections.open::<Inspections>(peer).await?;
    link.send(&Message::Ask).await?;
    let mut inspection = Inspection::default();
    for _ in 0..REPORTS_MAX {
        match link.recv().await? {
            Some(Message::Tag(tag, name)) => drop(inspection.tags.insert(tag, name)),
            Some(Message::Group(report)) => inspection.groups.push(*report),
            Some(Message::Stream(report)) => inspection.streams.push(*report),
            Some(Message::Unread(report)) => inspection.incompatible_consumers.push(*report),
            Some(Message::Function(report)) => inspection.functions.push(*report),
            Some(Message::History(report)) => inspection.histories.push(report),
            Some(Message::Voter(id, name)) => drop(inspection.departed_voters.insert(id, name)),
            Some(Message::Ask) | None => break,
        }
    }
    Ok(inspection)
}
