//! The results of an inspection, organized by group, stream and function. `--json` prints this
//! report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::Serialize;
use smalti::admin::{
    FunctionReport, GroupReport, HistoryReport, Inspection, StateMachineReport, StreamReport,
};
use smalti::discovery::Catalog;
use smalti::groups::{Conflict, Generation, Role, Unavailable, Waiting};
use smalti::logs::{LogStats, Retention};
use smalti::primitives::{Duration, WallTime};
use smalti::{FunctionId, GroupId, Network, PeerId, StreamId, Tag};
use smalti_base::text::{Name, escape_json};
use smalti_core::internal::raw::{self, CollectionKind};
use smalti_core::internal::{PeerPath, lasting_peers, path_to};

/// Two successive rounds of inspection responses.
pub(super) struct InspectionResponses<'a> {
    pub(super) first: &'a BTreeMap<PeerId, Inspection>,
    pub(super) second: &'a BTreeMap<PeerId, Inspection>,
    /// The time between the two rounds.
    pub(super) interval: Duration,
}

/// The status of a network.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// The network's id.
    pub(crate) network: String,
    /// The network's name, or a prefix of its id.
    pub(crate) name: Name,
    /// Whether membership was stable for a while before the inspection.
    pub(crate) settled: bool,
    /// A description of each problem. Empty if the network is healthy.
    pub(crate) problems: Vec<String>,
    pub(crate) peers: Vec<Peer>,
    pub(crate) streams: Vec<Stream>,
    pub(crate) groups: Vec<Group>,
    pub(crate) functions: Vec<Function>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Peer {
    pub(crate) id: PeerId,
    /// The node's name, if it has one.
    pub(crate) name: Option<String>,
    pub(crate) addresses: Vec<SocketAddr>,
    /// Whether this command reaches the peer only through a relay.
    pub(crate) relayed: bool,
    /// The names of the peer's tags, or their ids if the names are unknown.
    pub(crate) tags: Vec<Name>,
    /// The names or ids of the streams that the peer produces.
    pub(crate) streams: Vec<Name>,
    /// The smoothed round-trip time, in microseconds.
    pub(crate) rtt_us: Option<u64>,
    /// The uptime that the peer reports, in milliseconds.
    pub(crate) uptime_ms: u64,
    /// The time since the peer's last announcement, in milliseconds, subject to clock skew. Peers
    /// announce every 15 s on average.
    pub(crate) silent_ms: u64,
    /// Whether the peer responded to the inspection. If not, it is missing from the streams, groups
    /// and functions. Of a voter that discovery has forgotten, only the id and the name are known.
    pub(crate) answers: bool,
    /// The peer's data directory, if it has one.
    pub(crate) disk: Option<smalti::monitoring::DiskMetrics>,
}

impl Peer {
    /// Returns a peer that is not in the catalog.
    pub(super) fn absent(id: PeerId) -> Self {
        let label = id.short();
        Self {
            id,
            name: (!id.to_string().starts_with(&label)).then_some(label),
            addresses: Vec::new(),
            relayed: false,
            tags: Vec::new(),
            streams: Vec::new(),
            rtt_us: None,
            uptime_ms: 0,
            silent_ms: 0,
            answers: false,
            disk: None,
        }
    }

    fn replaces(&self, old: &Self) -> bool {
        // Two nodes that have run at the same time merely share a name.
        let has_started_later = self.uptime_ms <= old.silent_ms;
        let has_same_name = self.name.is_some() && self.name == old.name;
        self.answers && !old.answers && has_same_name && has_started_later
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Stream {
    pub(crate) id: StreamId,
    pub(crate) name: Name,
    pub(crate) producers: Vec<PeerId>,
    pub(crate) consumers: Vec<PeerId>,
    /// The number of messages that producers send per second, counted once per consumer.
    pub(crate) messages_per_s: f64,
    pub(crate) bytes_per_s: f64,
    /// The number of messages that consumers have missed since they started.
    pub(crate) missed: u64,
    /// The number of messages that producers retain for late consumers.
    pub(crate) kept: u64,
    pub(crate) kept_bytes: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Function {
    pub(crate) id: FunctionId,
    pub(crate) name: Name,
    /// The peers that serve the function or have served it.
    pub(crate) handlers: Vec<PeerId>,
    pub(crate) callers: Vec<PeerId>,
    /// The number of replies per second from all handlers.
    pub(crate) calls_per_s: f64,
    /// The mean handler latency, in microseconds.
    pub(crate) mean_us: Option<u64>,
    /// The number of calls that handlers have rejected since they started.
    pub(crate) refused: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    pub(crate) name: Name,
    pub(crate) leader: Option<PeerId>,
    pub(crate) term: u64,
    /// The highest commit index of any member.
    pub(crate) committed: u64,
    /// The number of Raft entries that are committed per second. An entry can hold many writes.
    pub(crate) commits_per_s: f64,
    /// The number of entries that suspended members have discarded, and that no member has.
    #[serde(skip)]
    pub(crate) discarded: u64,
    pub(crate) voters: Vec<PeerId>,
    /// The unresponsive voters, if the group has lost its quorum.
    pub(crate) missing: Option<Vec<PeerId>>,
    /// The kind of the collection, or `None` for a custom state machine.
    pub(crate) collection: Option<CollectionKind>,
    /// The statistics, if the group is a log.
    pub(crate) log: Option<LogStats>,
    /// The limits on the retained messages or events.
    #[serde(skip)]
    pub(crate) retention: Retention,
    /// The number of further voters that can fail before the group loses its quorum.
    pub(crate) tolerates: usize,
    /// The number of replicas that the most up-to-date member can reach.
    pub(crate) replicas: u32,
    /// Whether the group is durable, and has lost a replica or has only one although it has peers.
    pub(crate) under_replicated: bool,
    pub(crate) requires_tickets: bool,
    /// The leases, if the group holds leases and the command has tried to read them.
    pub(crate) leases: Option<Leases>,
    pub(crate) members: Vec<Member>,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Leases {
    /// Whether `held` lists all leases. The list is incomplete if the read was refused or there are
    /// too many leases.
    pub(crate) complete: bool,
    pub(crate) held: Vec<Lease>,
}

#[derive(Debug, Serialize)]
pub(crate) struct Lease {
    /// The key as JSON, truncated if it is long.
    pub(crate) key: String,
    pub(crate) holder: PeerId,
    /// The fencing token.
    pub(crate) token: u64,
}

#[derive(Debug, Serialize)]
pub(crate) struct Member {
    pub(crate) peer: PeerId,
    /// `leader`, `follower`, `candidate`, `forming` or `stopped`.
    pub(crate) role: &'static str,
    /// Whether the member serves commands and queries.
    pub(crate) online: bool,
    /// Whether the member stores the group without its state machine, and so applies no entries.
    pub(crate) passive: bool,
    /// The number of committed entries that the member has not applied. An entry counts as
    /// committed if any member reported it as committed in the first of the two inspection rounds.
    pub(crate) behind: u64,
    /// Set if the member has lost quorum in its own generation of the group, while another
    /// generation is online.
    pub(crate) stranded: Option<Stranded>,
    /// The conflict between generations that this member reports.
    pub(crate) conflict: Option<Conflict>,
    /// The log index at which the member's state or events differ from those of a voter.
    pub(crate) diverged_at: Option<u64>,
    /// Why the group cannot serve on this member, or `None` if it can.
    pub(crate) unavailable: Option<Reason>,
    /// The versions, the timers and the events, if the member reports a custom state machine.
    pub(crate) state_machine: Option<StateMachineReport>,
}

/// The way in which the online generation of a group has succeeded that of a stranded member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stranded {
    Recovered,
    CreatedAgain,
}

impl Stranded {
    /// Compares the generation of a member without a quorum with the one that is online.
    pub(super) fn of(own: Generation, online: Generation) -> Option<Self> {
        if own == online {
            None
        } else if own.shares_origin(online) {
            Some(Self::Recovered)
        } else {
            Some(Self::CreatedAgain)
        }
    }
}

impl Member {
    /// Returns whether the member reports the [`Unavailable`] with this code.
    pub(crate) fn reports(&self, code: &str) -> bool {
        self.unavailable.as_ref().is_some_and(|it| it.code == code)
    }

    /// Returns the generation that has replaced the member's stale copy.
    pub(crate) fn created_again(&self) -> Option<Generation> {
        self.unavailable.as_ref()?.created_again
    }

    /// Returns the text of the `STATE` column.
    pub(crate) fn state(&self) -> String {
        let available = match self.diverged_at {
            Some(_) => "diverged",
            None if self.passive => "passive",
            None => "online",
        };
        let code = self.unavailable.as_ref().map_or(available, |it| it.code);
        code.replace('_', " ")
    }
}

/// An [`Unavailable`] as text.
#[derive(Debug, Serialize)]
pub(crate) struct Reason {
    pub(crate) code: &'static str,
    pub(crate) description: String,
    pub(crate) remedy: &'static str,
    /// Whether the member could create the group if an operator allowed it.
    #[serde(skip)]
    pub(crate) is_candidate: bool,
    /// The unreachable members of an existing group that the member is waiting to join.
    #[serde(skip)]
    pub(crate) awaited: Vec<PeerId>,
    /// The offsets of the first events that the member lacks.
    #[serde(skip)]
    pub(crate) missing_events: Option<std::ops::Range<u64>>,
    /// The generation that has replaced the member's stale copy.
    #[serde(skip)]
    pub(crate) created_again: Option<Generation>,
    /// Whether that generation has writes, which a recovery from the copy would displace.
    #[serde(skip)]
    pub(crate) would_displace: bool,
}

impl From<&Unavailable> for Reason {
    fn from(reason: &Unavailable) -> Self {
        Self {
            code: reason.code(),
            description: reason.to_string(),
            remedy: reason.remedy(),
            is_candidate: matches!(reason, Unavailable::Forming(Some(_))),
            awaited: match reason {
                Unavailable::Forming(Some(Waiting::Members { members, .. })) => members.to_vec(),
                _ => Vec::new(),
            },
            would_displace: matches!(
                reason,
                Unavailable::CreatedAgain {
                    has_writes: true,
                    ..
                }
            ),
            created_again: match reason {
                Unavailable::CreatedAgain { generation, .. } => Some(*generation),
                _ => None,
            },
            missing_events: match reason {
                Unavailable::MissingEvents(offsets) => Some(offsets.clone()),
                _ => None,
            },
        }
    }
}

/// The names of tags and streams. Names from the user take precedence over those that peers report.
pub(super) struct Names {
    tags: BTreeMap<Tag, Name>,
    streams: BTreeMap<StreamId, Name>,
}

impl Names {
    pub(super) fn new<'a>(
        known_names: &[String],
        reported: impl Iterator<Item = &'a Inspection> + Clone,
    ) -> Self {
        let tags = reported.clone().flat_map(|it| &it.tags);
        let tags = tags.map(|(tag, name)| (*tag, name.clone()));
        let streams = reported.flat_map(|it| &it.streams);
        let streams = streams.map(|it| (it.stream, it.name.clone()));
        Self {
            tags: tags
                .chain(
                    known_names
                        .iter()
                        .map(|name| (name.into(), name.as_str().into())),
                )
                .collect(),
            streams: streams
                .chain(
                    known_names
                        .iter()
                        .map(|name| (name.into(), name.as_str().into())),
                )
                .collect(),
        }
    }

    fn tag(&self, tag: &Tag) -> Name {
        let name = self.tags.get(tag).cloned();
        name.unwrap_or_else(|| tag.to_string().into())
    }

    fn stream(&self, stream: &StreamId) -> Name {
        let name = self.streams.get(stream).cloned();
        name.unwrap_or_else(|| stream.to_string().into())
    }
}

impl Report {
    pub(super) fn new(
        network: &Network,
        catalog: &Catalog,
        answers: &InspectionResponses<'_>,
        names: &Names,
        now: WallTime,
        settled: bool,
    ) -> Self {
        let peers = lasting_peers(catalog).map(|entry| Peer {
            id: *entry.id(),
            name: entry.name().map(str::to_owned),
            addresses: entry.addresses().to_vec(),
            relayed: path_to(network, *entry.id()) == Some(PeerPath::Relayed),
            tags: entry.tags().iter().map(|tag| names.tag(tag)).collect(),
            streams: entry
                .streams()
                .keys()
                .map(|stream| names.stream(stream))
                .collect(),
            rtt_us: catalog.rtt(entry.id()).map(micros),
            uptime_ms: micros(entry.uptime(now)) / 1_000,
            silent_ms: micros(now.since(entry.updated_at())) / 1_000,
            answers: answers.second.contains_key(entry.id()),
            disk: answers.second.get(entry.id()).and_then(|it| it.disk),
        });
        let mut report = Self {
            // A generated id admits its reader, and the dashboard has no authentication.
            network: match network.network_id() {
                id if id.is_generated() => id.short(),
                id => id.to_string(),
            },
            name: network.network_id().label(),
            settled,
            problems: Vec::new(),
            peers: peers.collect(),
            streams: streams(answers, names),
            groups: groups(answers),
            functions: functions(answers),
        };
        let answer = |voter: &PeerId| answers.second.contains_key(voter);
        report
            .groups
            .iter_mut()
            .for_each(|it| it.detect_lost_quorum(answer));
        // The consumers of a log or of a group's outputs report the group as a stream.
        let is_group = |name: &Name| report.groups.iter().any(|it| it.name == *name);
        report
            .streams
            .retain(|it| !it.producers.is_empty() || !is_group(&it.name));
        report.remove_replaced();
        // Discovery forgets a failed node, but its groups still depend on it.
        let voters = report.groups.iter().flat_map(|it| it.voters.clone());
        for voter in voters.collect::<BTreeSet<_>>() {
            report.add_absent(Peer::absent(voter));
        }
        report.peers.sort_by_cached_key(|peer| peer.id.short());
        report.problems = report.find_problems();
        report
            .problems
            .extend(refused_subscriptions(answers, names));
        report
    }

    /// Adds the peers of an earlier report as unresponsive if no peer responds now. Discovery
    /// forgets failed nodes, so the report would otherwise become empty.
    pub(crate) fn retain_failed(&mut self, earlier: Self) {
        if self.peers.iter().any(|peer| peer.answers) {
            return;
        }
        for peer in earlier.peers {
            self.add_absent(Peer {
                name: peer.name,
                addresses: peer.addresses,
                ..Peer::absent(peer.id)
            });
        }
    }

    /// Removes the failed peers that have restarted under the same name with a new id.
    pub(super) fn remove_replaced(&mut self) {
        let replaced = self
            .peers
            .iter()
            .filter(|old| self.peers.iter().any(|new| new.replaces(old)));
        let replaced: BTreeSet<PeerId> = replaced.map(|peer| peer.id).collect();
        self.peers.retain(|peer| !replaced.contains(&peer.id));
    }

    fn add_absent(&mut self, peer: Peer) {
        if !self.peers.iter().any(|it| it.id == peer.id) {
            self.peers.push(peer);
        }
    }

    pub(crate) fn to_json(&self) -> String {
        let json =
            serde_json::to_string_pretty(self).expect("ids and numbers always serialize as JSON");
        escape_json(&json) + "\n"
    }
}

impl Group {
    /// Marks the quorum as lost if no member is online and the responsive voters are not a
    /// majority. The members would report this too, but take longer to detect it.
    fn detect_lost_quorum(&mut self, answers: impl Fn(&PeerId) -> bool) {
        let missing = self.voters.iter().filter(|voter| !answers(voter));
        let missing: Vec<PeerId> = missing.copied().collect();
        if self.members.iter().all(|it| !it.online)
            && self.missing.is_none()
            && 2 * missing.len() >= self.voters.len()
            && !missing.is_empty()
        {
            self.missing = Some(missing);
        }
    }
}

fn groups(answers: &InspectionResponses<'_>) -> Vec<Group> {
    let mut groups: BTreeMap<GroupId, Vec<(PeerId, &GroupReport)>> = BTreeMap::new();
    for (peer, answer) in answers.second {
        for report in &answer.groups {
            groups
                .entry(report.group)
                .or_default()
                .push((*peer, report));
        }
    }
    let group = |(id, members): (GroupId, Vec<(PeerId, &GroupReport)>)| {
        // Describe the group using the most up-to-date report. Prefer online members, because a
        // partitioned member may have stale information.
        let freshness =
            |it: &GroupReport| (it.is_online, it.missing.is_none(), it.term, it.committed);
        let (_, latest) = members.iter().max_by_key(|(_, it)| freshness(it))?;
        // Members are not sampled at the same instant. To avoid reporting a false lag, compare each
        // member with the commit index of the previous inspection round.
        let before = answers.first.values().flat_map(|it| &it.groups);
        let before = before.filter(|it| it.group == id);
        let before = before.map(|it| it.committed.0).max();
        let committed = members.iter().map(|(_, it)| it.committed.0).max()?;
        let commits = before.map_or(0, |before| committed.saturating_sub(before));
        let last = members.iter().map(|(_, it)| it.last.0).max()?;
        let written = members
            .iter()
            .filter_map(|(_, it)| it.last_before_damage)
            .max();
        let is_healthy = |voter: &&PeerId| {
            let report = members.iter().find(|(peer, _)| peer == *voter);
            report.is_some_and(|(_, it)| {
                it.unavailable.is_none() && it.generation == latest.generation
            })
        };
        // A passive member has no statistics.
        let logs = members.iter().filter(|(_, it)| it.log.is_some());
        let log = logs.max_by_key(|(_, it)| freshness(it));
        let healthy = latest.voters.iter().filter(is_healthy).count();
        let members = members.iter().map(|(peer, it)| Member {
            peer: *peer,
            role: role(it.role),
            online: it.is_online,
            passive: it.is_passive,
            behind: before.unwrap_or(0).saturating_sub(
                if it.is_passive {
                    it.committed
                } else {
                    it.applied
                }
                .0,
            ),
            stranded: (it.generation.zip(latest.generation))
                .filter(|_| latest.is_online && latest.missing.is_none() && it.missing.is_some())
                .and_then(|(own, online)| Stranded::of(own, online)),
            conflict: it.conflict,
            diverged_at: it.diverged_at.map(|index| index.0),
            unavailable: it.unavailable.as_ref().map(Reason::from),
            state_machine: it.state_machine.clone(),
        });
        Some(Group {
            id,
            name: latest.name.clone(),
            leader: latest.leader,
            term: latest.term.0,
            committed,
            commits_per_s: commits as f64 / answers.interval.as_secs_f64().max(0.001),
            discarded: written.map_or(0, |written| written.0.saturating_sub(last)),
            voters: latest.voters.to_vec(),
            missing: latest.missing.as_ref().map(|missing| missing.to_vec()),
            collection: raw::collection_kind(latest),
            log: log.and_then(|(_, it)| it.log.clone()),
            retention: latest.retention,
            tolerates: healthy.saturating_sub(latest.voters.len() / 2 + 1),
            replicas: latest.replicas,
            requires_tickets: latest.requires_tickets,
            // The node counts this observer as a peer, which could not store a replica.
            under_replicated: latest.is_under_replicated
                && (answers.second.len() > 1 || latest.voters.len() > 1),
            leases: None,
            members: members.collect(),
        })
    };
    let mut groups: Vec<Group> = groups.into_iter().filter_map(group).collect();
    groups.sort_by(|one, other| one.name.cmp(&other.name));
    groups
}

const fn role(role: Role) -> &'static str {
    match role {
        Role::Forming => "forming",
        Role::Follower => "follower",
        Role::PreCandidate | Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
        _ => "unknown",
    }
}

/// Returns a problem for each peer, stream and reason with refused subscriptions.
fn refused_subscriptions(answers: &InspectionResponses<'_>, names: &Names) -> Vec<String> {
    let mut problems = Vec::new();
    for (peer, answer) in answers.second {
        for stream in &answer.streams {
            for (reason, count) in &stream.refused {
                let name = names.stream(&stream.stream);
                let peer = peer.short();
                let noun = if *count == 1 {
                    "subscription"
                } else {
                    "subscriptions"
                };
                problems.push(format!(
                    "stream {name}: {count} {noun} of {peer} refused: {reason}"
                ));
            }
        }
    }
    problems
}

fn streams(answers: &InspectionResponses<'_>, names: &Names) -> Vec<Stream> {
    let ids = answers.second.values().flat_map(|it| &it.streams);
    let ids: BTreeSet<StreamId> = ids.map(|it| it.stream).collect();
    let stream = |id: StreamId| {
        let by = |is_produced: bool| {
            let peers = answers.second.iter().filter_map(move |(peer, answer)| {
                let mut reports = answer.streams.iter();
                let report = reports.find(|it| it.stream == id && it.is_produced == is_produced)?;
                Some((*peer, report))
            });
            peers.collect::<Vec<(PeerId, &StreamReport)>>()
        };
        let produced = by(true);
        let consumed = by(false);
        let rate = |count: fn(&StreamReport) -> u64| {
            let since = produced.iter().filter_map(|(peer, now)| {
                let mut before = answers.first.get(peer)?.streams.iter();
                let before = before.find(|it| it.stream == id && it.is_produced);
                // A producer that started between the rounds started from zero.
                Some(count(now).saturating_sub(before.map_or(0, count)))
            });
            since.sum::<u64>() as f64 / answers.interval.as_secs_f64().max(0.001)
        };
        let kept = |count: fn(&HistoryReport) -> u64| {
            let histories = answers.second.values().flat_map(|it| &it.histories);
            let of_stream = histories.filter(|it| it.stream == id);
            of_stream.map(count).sum()
        };
        Stream {
            id,
            name: names.stream(&id),
            producers: produced.iter().map(|(peer, _)| *peer).collect(),
            consumers: consumed.iter().map(|(peer, _)| *peer).collect(),
            messages_per_s: rate(|it| it.messages),
            bytes_per_s: rate(|it| it.bytes),
            missed: consumed.iter().map(|(_, it)| it.missed).sum(),
            kept: kept(|it| it.messages),
            kept_bytes: kept(|it| it.bytes),
        }
    };
    let mut streams: Vec<Stream> = ids.into_iter().map(stream).collect();
    streams.sort_by(|one, other| one.name.cmp(&other.name));
    streams
}

fn functions(answers: &InspectionResponses<'_>) -> Vec<Function> {
    let reports = answers.second.iter().flat_map(|(peer, answer)| {
        let reports = answer.functions.iter();
        reports.map(|it| (it.function, (*peer, it)))
    });
    let mut all: BTreeMap<FunctionId, Vec<(PeerId, &FunctionReport)>> = BTreeMap::new();
    for (id, report) in reports {
        all.entry(id).or_default().push(report);
    }
    let function = |(id, reports): (FunctionId, Vec<(PeerId, &FunctionReport)>)| {
        let (handlers, callers): (Vec<_>, Vec<_>) = reports.iter().partition(|it| it.1.is_served);
        let new = handlers.iter().map(|(peer, now)| {
            let before = answers.first.get(peer).map(|it| it.functions.iter());
            let mut before = before.into_iter().flatten();
            let before = before.find(|it| it.function == id && it.is_served);
            // A handler that started between the rounds started from zero.
            let (calls, time) = before.map_or((0, Duration::ZERO), |it| (it.calls, it.time));
            let calls = now.calls.saturating_sub(calls);
            (calls, now.time.saturating_sub(time))
        });
        let (calls, time) = new.fold((0, Duration::ZERO), |(calls, time), it| {
            (calls + it.0, time + it.1)
        });
        Function {
            id,
            name: reports[0].1.name.clone(),
            handlers: handlers.iter().map(|it| it.0).collect(),
            callers: callers.iter().map(|it| it.0).collect(),
            calls_per_s: calls as f64 / answers.interval.as_secs_f64().max(0.001),
            mean_us: micros(time).checked_div(calls),
            refused: handlers.iter().map(|it| it.1.refused).sum(),
        }
    };
    let mut functions: Vec<Function> = all.into_iter().map(function).collect();
    functions.sort_by(|one, other| one.name.cmp(&other.name));
    functions
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
