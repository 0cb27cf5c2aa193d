//! Monitors that check each node's view of its peers and measure the traffic of an announcement.

use std::collections::BTreeMap;

use smalti_base::id::{Incarnation, PeerId};
use smalti_base::time::Duration;
use smalti_base::wire::FRAME_HEADER_LEN;
use smalti_discovery::{EntryVersion, Event, Message, PeerEntry, SyncMessage};
use smalti_sim::NodeIndex;
use smalti_sim::time::SimTime;

use super::membership::OverlayMembers;
use super::{bytes, coverage_points};
use crate::Coverage;

/// Each node's view of its peers since its last boot.
///
/// A purged peer may reappear only with a newer entry. Once a node has learned that a peer has
/// departed, the peer must not reappear there with an entry that is older than the departure.
///
/// The age of an entry excludes its time in transit, which only a paused receiver can extend beyond
/// `purge_after`. After a pause, a stale entry may thus reappear at a node that has forgotten it.
pub(super) struct PeerViews {
    /// For each node, the last reported entry of each peer, and whether the peer has since been
    /// removed.
    nodes: Vec<BTreeMap<PeerId, LastEntry>>,
    /// For each node, the departures that it has received by gossip, with their expiry times.
    departures: Vec<BTreeMap<PeerId, (EntryVersion, SimTime)>>,
    purge_after: Duration,
    /// Whether any node has been paused.
    pub(super) has_paused: bool,
}

#[derive(Clone, Copy)]
struct LastEntry {
    incarnation: Incarnation,
    version: EntryVersion,
    removed_at: Option<SimTime>,
}

/// The time in which a departure reaches every node if there are no faults.
const DEPARTURE_PROPAGATION_TIME: Duration = Duration::from_secs(5);

impl PeerViews {
    pub(super) fn new(nodes: u32, purge_after: Duration) -> Self {
        Self {
            nodes: vec![BTreeMap::new(); nodes as usize],
            departures: vec![BTreeMap::new(); nodes as usize],
            purge_after,
            has_paused: false,
        }
    }

    pub(super) fn forget(&mut self, node: NodeIndex) {
        self.nodes[node.0 as usize].clear();
        self.departures[node.0 as usize].clear();
    }

    /// Records the departures in a `message` that `node` receives. Like the node, this ignores a
    /// departure whose age has reached `purge_after`.
    pub(super) fn message(&mut self, now: SimTime, node: NodeIndex, message: &Message) {
        let Message::Gossip { records } = message else {
            return;
        };
        let departures = &mut self.departures[node.0 as usize];
        let purge_after = self.purge_after;
        for record in records {
            let entry = &record.entry;
            let age = Duration::from_millis(record.age_ms.into());
            if entry.is_departed() && age < purge_after {
                let known = departures.entry(*entry.id()).or_default();
                *known = (entry.version(), now + (purge_after - age)).max(*known);
            }
        }
    }

    /// Records and checks an `event` that `node` has emitted.
    pub(super) fn event(
        &mut self,
        now: SimTime,
        node: NodeIndex,
        event: &Event,
        members: &OverlayMembers,
        coverage: &mut Coverage,
    ) {
        match event {
            Event::PeerDiscovered(entry) | Event::PeerUpdated(entry) => {
                self.on_entry(now, node, entry, coverage);
            }
            Event::PeerDeparted(peer) => self.on_departed(now, node, peer, members, coverage),
            Event::DuplicateIdentity { .. } => coverage.reach(coverage_points::DUPLICATE_IDENTITY),
            _ => {}
        }
    }

    fn on_entry(
        &mut self,
        now: SimTime,
        node: NodeIndex,
        entry: &PeerEntry,
        coverage: &mut Coverage,
    ) {
        let view = &mut self.nodes[node.0 as usize];
        let incarnation = *entry.incarnation();
        let version = entry.version();
        let departed = self.departures[node.0 as usize].get(entry.id());
        assert!(
            departed.is_none_or(|(departed, until)| version > *departed || now > *until),
            "{node} rediscovered {} after receiving its departure: {entry:?}",
            entry.id(),
        );
        if let Some(last) = view.get(entry.id())
            && let Some(removed_at) = last.removed_at
        {
            // The node remembers the entry for `purge_after`, by a clock that may run fast.
            let is_forgotten = now.since(removed_at) > self.purge_after * 9 / 10;
            let is_stale = last.incarnation == incarnation && version <= last.version;
            assert!(
                !is_stale || (is_forgotten && self.has_paused),
                "{node} rediscovered the purged peer {} from a stale entry: {entry:?}",
                entry.id(),
            );
            coverage.reach(coverage_points::REDISCOVERED);
        }
        let last = LastEntry {
            incarnation,
            version,
            removed_at: None,
        };
        view.insert(*entry.id(), last);
    }

    fn on_departed(
        &mut self,
        now: SimTime,
        node: NodeIndex,
        peer: &PeerId,
        members: &OverlayMembers,
        coverage: &mut Coverage,
    ) {
        let last = self.nodes[node.0 as usize].get_mut(peer);
        let last =
            last.unwrap_or_else(|| panic!("{node} removed {peer}, which it never discovered"));
        last.removed_at = Some(now);
        let member = members.node(peer).map(|peer| members.member(peer));
        match member.and_then(|member| member.left.get(&last.incarnation)) {
            Some(left) if now.since(*left) > DEPARTURE_PROPAGATION_TIME => {
                coverage.reach(coverage_points::DEPARTURE_LEARNT_LATE);
            }
            Some(_) => {}
            None if member.is_some_and(|member| member.live == Some(last.incarnation)) => {
                coverage.reach(coverage_points::LIVE_PEER_PURGED);
            }
            None => coverage.reach(coverage_points::CRASHED_PEER_PURGED),
        }
    }
}

/// Measures traffic in bytes.
pub(super) struct TrafficMeter {
    /// The peer whose announcement is measured, and the first version that counts.
    pub(super) announcement: Option<(PeerId, EntryVersion)>,
    /// The bytes that each node has sent for the announcement.
    pub(super) sent: Vec<usize>,
    /// The node whose synchronisation is measured.
    pub(super) joiner: Option<NodeIndex>,
    /// The bytes sent in both directions in the joiner's sessions. `messages` counts the messages.
    pub(super) sync_bytes: usize,
    pub(super) messages: u32,
}

impl TrafficMeter {
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            announcement: None,
            sent: vec![0; nodes as usize],
            joiner: None,
            sync_bytes: 0,
            messages: 0,
        }
    }

    /// Counts the bytes of `message` that are caused by the measured announcement. These are the
    /// parts that refer to the announcement, plus the frame and message headers. The headers count
    /// in full, even if other records share them. A `Prune` does not identify an announcement and
    /// is always counted.
    pub(super) fn gossip(&mut self, node: NodeIndex, message: &Message) {
        let Some((peer, version)) = &self.announcement else {
            return;
        };
        let parts: usize = match message {
            Message::Gossip { records } => records
                .iter()
                .filter(|record| record.entry.id() == peer && record.entry.version() >= *version)
                .map(bytes::len)
                .sum(),
            Message::IHave { entries } => entries
                .iter()
                .filter(|entry| entry.peer == *peer && entry.version >= *version)
                .map(bytes::len)
                .sum(),
            Message::Graft { peers } => {
                let grafted = peers.iter().filter(|grafted| *grafted == peer);
                grafted.map(bytes::len).sum()
            }
            Message::Prune => 1,
            Message::Neighbor { .. }
            | Message::NeighborReply { .. }
            | Message::Disconnect
            | Message::ForwardJoin { .. }
            | Message::Shuffle { .. }
            | Message::ShuffleReply { .. } => 0,
        };
        if parts > 0 {
            self.sent[node.0 as usize] += parts + MESSAGE_HEADER_LEN + FRAME_HEADER_LEN;
        }
    }

    /// Counts a `message` that is exchanged between `node` and `with`.
    pub(super) fn session(&mut self, node: NodeIndex, with: NodeIndex, message: &SyncMessage) {
        if self
            .joiner
            .is_some_and(|joiner| joiner == node || joiner == with)
        {
            self.sync_bytes += bytes::wire_len(message);
            self.messages += 1;
        }
    }
}

/// The length of a message's variant tag and list length.
const MESSAGE_HEADER_LEN: usize = 3;
