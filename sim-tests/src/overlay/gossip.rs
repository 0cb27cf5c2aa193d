//! Gossip links between sans-IO state machines, managed as the discovery worker manages real links.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_discovery::{Input, Message};
use smalti_sim::NodeIndex;

use super::bytes::wire_len;
use super::coverage_points;
use super::membership::OverlayMembers;
use super::network::OverlayContext;
use crate::Coverage;
use crate::sans_io::{LinkClosed, LinkId, LinkInput, Links};

/// The gossip links of all nodes.
#[derive(Default)]
pub(super) struct Gossip {
    pub(super) links: Links<Message>,
    nodes: Vec<NodeLinks>,
}

/// The links of one node since its last boot.
#[derive(Clone, Default)]
struct NodeLinks {
    /// The active link to each peer.
    open: BTreeMap<NodeIndex, GossipEnd>,
    /// The links that are still being dialled.
    dialling: BTreeMap<LinkId, NodeIndex>,
}

#[derive(Clone, Copy)]
struct GossipEnd {
    link: LinkId,
    opened_by: PeerId,
}

impl Gossip {
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            links: Links::default(),
            nodes: vec![NodeLinks::default(); nodes as usize],
        }
    }

    /// Discards the in-memory state of a crashed node.
    pub(super) fn forget(&mut self, node: NodeIndex) {
        self.nodes[node.0 as usize] = NodeLinks::default();
    }

    pub(super) fn connect(&mut self, node: NodeIndex, to: NodeIndex, ctx: &mut OverlayContext) {
        let link = self.links.connect(node, to, ctx);
        self.nodes[node.0 as usize].dialling.insert(link, to);
    }

    pub(super) fn disconnect(
        &mut self,
        node: NodeIndex,
        from: NodeIndex,
        ctx: &mut OverlayContext,
    ) {
        let ends = &mut self.nodes[node.0 as usize];
        if let Some(end) = ends.open.remove(&from) {
            self.links.finish(end.link, node, ctx);
        }
        let dialling = ends.dialling.iter();
        let cancelled: Vec<_> = dialling
            .filter(|(_, to)| **to == from)
            .map(|(link, _)| *link)
            .collect();
        ends.dialling.retain(|_, to| *to != from);
        for link in cancelled {
            self.links.close(link, node, ctx);
        }
    }

    /// Closes all links of a leaving node after its pending messages have been delivered.
    pub(super) fn leave(&mut self, node: NodeIndex, ctx: &mut OverlayContext) {
        let ends = std::mem::take(&mut self.nodes[node.0 as usize]);
        for end in ends.open.values() {
            self.links.finish(end.link, node, ctx);
        }
        for link in ends.dialling.keys() {
            self.links.close(*link, node, ctx);
        }
    }

    pub(super) fn send(
        &mut self,
        node: NodeIndex,
        to: NodeIndex,
        message: Message,
        ctx: &mut OverlayContext,
    ) {
        let Some(end) = self.nodes[node.0 as usize].open.get(&to) else {
            return;
        };
        // The length is only needed if the path has a bandwidth limit.
        let bandwidth = ctx.faults().links(node, to).bandwidth;
        let len = bandwidth.map_or(0, |_| wire_len(&message));
        self.links.send(end.link, node, message, len, ctx);
    }

    /// Converts a link event at `node` into an input for its state machine.
    pub(super) fn input(
        &mut self,
        node: NodeIndex,
        input: LinkInput<Message>,
        members: &OverlayMembers,
        coverage: &mut Coverage,
        ctx: &mut OverlayContext,
    ) -> Option<Input> {
        let ends = &mut self.nodes[node.0 as usize];
        match input {
            LinkInput::Incoming(link, peer) => {
                if members.has_left(node) {
                    self.links.close(link, node, ctx);
                    return None;
                }
                let opened_by = members.id(peer);
                self.adopt(
                    node,
                    peer,
                    GossipEnd { link, opened_by },
                    members,
                    coverage,
                    ctx,
                )
            }
            LinkInput::Opened(link, peer) => {
                ends.dialling.remove(&link)?;
                let opened_by = members.id(node);
                self.adopt(
                    node,
                    peer,
                    GossipEnd { link, opened_by },
                    members,
                    coverage,
                    ctx,
                )
            }
            LinkInput::Failed(link, peer, _) => {
                ends.dialling.remove(&link)?;
                Some(Input::ConnectFailed(members.id(peer)))
            }
            LinkInput::Message(link, peer, message) => {
                let from = members.id(peer);
                (ends.open.get(&peer)?.link == link).then_some(Input::Message { from, message })
            }
            LinkInput::Finished(link, peer) => ends.lost(link, peer, members),
            LinkInput::Closed(link, peer, reason) => {
                match reason {
                    LinkClosed::TimedOut => coverage.reach(coverage_points::LINK_TIMED_OUT),
                    LinkClosed::Reset => coverage.reach(coverage_points::LINK_RESET),
                    LinkClosed::Overflow => coverage.reach(coverage_points::LINK_OVERFLOW),
                    LinkClosed::ByPeer | LinkClosed::Refused | LinkClosed::Unreachable => {}
                }
                ends.lost(link, peer, members)
            }
        }
    }

    /// Makes a link the active link to a peer. If both nodes dialled simultaneously, the link
    /// opened by the node with the smaller peer id wins. If one node opened both links, it must
    /// have lost the first, so the second wins.
    fn adopt(
        &mut self,
        node: NodeIndex,
        peer: NodeIndex,
        end: GossipEnd,
        members: &OverlayMembers,
        coverage: &mut Coverage,
        ctx: &mut OverlayContext,
    ) -> Option<Input> {
        let open = &mut self.nodes[node.0 as usize].open;
        if let Some(present) = open.get(&peer) {
            if present.opened_by == end.opened_by {
                coverage.reach(coverage_points::DIALLED_AGAIN);
            } else {
                coverage.reach(coverage_points::BOTH_DIALLED);
            }
            if present.opened_by < end.opened_by {
                self.links.close(end.link, node, ctx);
                return None;
            }
        }
        if let Some(replaced) = open.insert(peer, end) {
            self.links.finish(replaced.link, node, ctx);
        }
        Some(Input::Connected(members.id(peer)))
    }
}

impl NodeLinks {
    fn lost(&mut self, link: LinkId, peer: NodeIndex, members: &OverlayMembers) -> Option<Input> {
        if self.open.get(&peer)?.link != link {
            return None;
        }
        self.open.remove(&peer);
        Some(Input::Disconnected(members.id(peer)))
    }
}
