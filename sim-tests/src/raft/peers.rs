//! Maps between node indexes and peer ids.

use smalti_base::id::{Digest, PeerId};
use smalti_sim::NodeIndex;

/// Returns the peer id of a node. The last byte is the node's index, but ids do not sort by index.
pub(super) fn peer(node: NodeIndex) -> PeerId {
    PEERS[node.0 as usize]
}

/// Returns the node that has this peer id.
pub(super) fn node(peer: &PeerId) -> NodeIndex {
    NodeIndex(u32::from(peer.as_bytes()[31]))
}

/// The maximum number of nodes.
pub(super) const NODES_MAX: usize = 16;

static PEERS: std::sync::LazyLock<[PeerId; NODES_MAX]> = std::sync::LazyLock::new(|| {
    std::array::from_fn(|number| {
        let number = number as u8;
        let mut bytes = *Digest::of("raft scenarios: a peer", &[&[number]]).as_bytes();
        bytes[31] = number;
        PeerId::from_bytes(bytes)
    })
});
