//! The actual membership of the network, against which catalogs are checked.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use smalti_base::id::{Incarnation, PeerId, SecretKey};
use smalti_base::time::WallTime;
use smalti_base::wire::PeerAddr;
use smalti_sim::NodeIndex;
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;

/// The port of every node.
const PORT: u16 = 4433;

/// All nodes of the run, including those that have not started yet.
pub(super) struct OverlayMembers {
    nodes: Vec<Member>,
    by_id: BTreeMap<PeerId, NodeIndex>,
}

/// The state of one node across restarts.
pub(super) struct Member {
    pub(super) key: SecretKey,
    pub(super) address: PeerAddr,
    /// The incarnation that is currently live, if any.
    pub(super) live: Option<Incarnation>,
    /// Whether the current incarnation has left.
    pub(super) has_left: bool,
    /// Whether the current incarnation has raised its entry's version above that of an earlier
    /// incarnation.
    pub(super) has_raised: bool,
    /// Whether the node has no neighbours.
    pub(super) is_isolated: bool,
    /// The wall-clock time of the last start.
    pub(super) started: Option<WallTime>,
    /// The incarnations that have left, with their departure times.
    pub(super) left: BTreeMap<Incarnation, SimTime>,
}

impl OverlayMembers {
    pub(super) fn new(streams: &Streams, nodes: u32) -> Self {
        let nodes: Vec<Member> = (0..nodes)
            .map(|number| Member::new(streams, number))
            .collect();
        let numbered = (0..).map(NodeIndex).zip(&nodes);
        let by_id = numbered.map(|(node, member)| (member.address.id, node));
        Self {
            by_id: by_id.collect(),
            nodes,
        }
    }

    pub(super) fn id(&self, node: NodeIndex) -> PeerId {
        self.nodes[node.0 as usize].address.id
    }

    pub(super) fn node(&self, id: &PeerId) -> Option<NodeIndex> {
        self.by_id.get(id).copied()
    }

    pub(super) fn address(&self, node: NodeIndex) -> PeerAddr {
        self.nodes[node.0 as usize].address.clone()
    }

    pub(super) fn member(&self, node: NodeIndex) -> &Member {
        &self.nodes[node.0 as usize]
    }

    pub(super) fn member_mut(&mut self, node: NodeIndex) -> &mut Member {
        &mut self.nodes[node.0 as usize]
    }

    pub(super) fn has_left(&self, node: NodeIndex) -> bool {
        self.nodes[node.0 as usize].has_left
    }

    /// Returns the live nodes in index order.
    pub(super) fn live(&self) -> impl Iterator<Item = (NodeIndex, PeerId, Incarnation)> {
        let numbered = (0..).map(NodeIndex).zip(&self.nodes);
        numbered.filter_map(|(node, member)| Some((node, member.address.id, member.live?)))
    }
}

impl Member {
    fn new(streams: &Streams, number: u32) -> Self {
        let key = SecretKey::from_rng(&mut streams.stream(&format!("key of node {number}")));
        let [_, high, middle, low] = number.to_be_bytes();
        let ip = Ipv4Addr::new(10, high, middle, low);
        Self {
            address: PeerAddr::new(key.peer_id(), [SocketAddr::from((ip, PORT))]),
            key,
            live: None,
            has_left: false,
            has_raised: false,
            is_isolated: true,
            started: None,
            left: BTreeMap::new(),
        }
    }
}
