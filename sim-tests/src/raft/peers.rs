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

/// Replaces the peer ids and the members in `text` with the names of their nodes, such as `n2`.
pub(super) fn with_node_names(text: &str) -> String {
    let mut text = text.to_owned();
    for peer in &*PEERS {
        let short = peer.short();
        let name = node(peer).to_string();
        text = text.replace(&format!("{:?}", node(peer)), &name);
        if !text.contains(&short) {
            continue;
        }
        let debug = format!("Member {{ peer: {short}, incarnation: ");
        text = replace_id(&text, &debug, " }", &name);
        text = replace_id(&text, &format!("{short}/"), "", &name);
        text = replace_id(&text, &short, "", &name);
    }
    text
}

/// Replaces each sequence of `prefix`, any hexadecimal digits and `suffix` with `name`.
fn replace_id(text: &str, prefix: &str, suffix: &str, name: &str) -> String {
    let mut parts: Vec<_> = text.split(prefix).collect();
    for part in &mut parts[1..] {
        let rest = part.trim_start_matches(|digit: char| digit.is_ascii_hexdigit());
        *part = rest.strip_prefix(suffix).unwrap_or(rest);
    }
    parts.join(name)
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

#[cfg(test)]
mod tests {
    use smalti_base::id::Incarnation;
    use smalti_consensus::ids::Member;
    use smalti_sim::rng::Streams;

    use super::*;

    #[test]
    fn each_node_has_one_name() {
        let peer = peer(NodeIndex(2));
        let incarnation = Incarnation::from_rng(&mut Streams::new(0).stream("test"));
        let member = Member { peer, incarnation };
        let text = format!("{peer} and {peer:?}, {member} and {{ {member:?} }}");
        assert_eq!(with_node_names(&text), "n2 and n2, n2 and { n2 }");
    }
}
