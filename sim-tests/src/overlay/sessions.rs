//! Synchronisation sessions between sans-IO state machines. As in the discovery worker, each
//! session has a dedicated link.

use std::collections::BTreeMap;

use smalti_discovery::{Input, SessionId, SyncMessage};
use smalti_sim::NodeIndex;

use super::bytes::wire_len;
use super::coverage_points;
use super::membership::OverlayMembers;
use super::network::OverlayContext;
use crate::Coverage;
use crate::sans_io::{LinkId, LinkInput, Links};

/// The sessions of all nodes.
#[derive(Default)]
pub(super) struct Sessions {
    pub(super) links: Links<SyncMessage>,
    nodes: Vec<NodeSessions>,
}

/// The sessions of one node since its last boot.
#[derive(Clone, Default)]
struct NodeSessions {
    links: BTreeMap<SessionId, (LinkId, NodeIndex)>,
    sessions: BTreeMap<LinkId, SessionId>,
    incoming: u64,
}

impl Sessions {
    pub(super) fn new(nodes: u32) -> Self {
        Self {
            links: Links::default(),
            nodes: vec![NodeSessions::default(); nodes as usize],
        }
    }

    /// Discards the in-memory state of a crashed node, and returns the number of sessions that were
    /// open.
    pub(super) fn forget(&mut self, node: NodeIndex) -> usize {
        std::mem::take(&mut self.nodes[node.0 as usize]).links.len()
    }

    pub(super) fn open(
        &mut self,
        node: NodeIndex,
        session: SessionId,
        with: NodeIndex,
        ctx: &mut OverlayContext,
    ) {
        let link = self.links.connect(node, with, ctx);
        self.nodes[node.0 as usize].insert(session, link, with);
    }

    /// Sends `message` if the session is open.
    pub(super) fn send(
        &mut self,
        node: NodeIndex,
        session: SessionId,
        message: SyncMessage,
        ctx: &mut OverlayContext,
    ) {
        let ends = &self.nodes[node.0 as usize];
        if let Some((link, with)) = ends.links.get(&session) {
            let bandwidth = ctx.faults().links(node, *with).bandwidth;
            let len = bandwidth.map_or(0, |_| wire_len(&message));
            self.links.send(*link, node, message, len, ctx);
        }
    }

    /// Returns the peer of `session`.
    pub(super) fn other_end(&self, node: NodeIndex, session: SessionId) -> Option<NodeIndex> {
        let ends = &self.nodes[node.0 as usize];
        ends.links.get(&session).map(|(_, with)| *with)
    }

    pub(super) fn close(&mut self, node: NodeIndex, session: SessionId, ctx: &mut OverlayContext) {
        if let Some(link) = self.nodes[node.0 as usize].remove(session) {
            self.links.finish(link, node, ctx);
        }
    }

    /// Closes all sessions of a leaving node.
    pub(super) fn leave(&mut self, node: NodeIndex, ctx: &mut OverlayContext) {
        let ends = std::mem::take(&mut self.nodes[node.0 as usize]);
        for (link, _) in ends.links.values() {
            self.links.close(*link, node, ctx);
        }
    }

    /// Converts a link event at `node` into an input for its state machine.
    pub(super) fn input(
        &mut self,
        node: NodeIndex,
        input: LinkInput<SyncMessage>,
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
                ends.incoming += 1;
                let session = SessionId::Incoming(ends.incoming);
                ends.insert(session, link, peer);
                let peer = members.id(peer);
                Some(Input::SyncOpened { session, peer })
            }
            LinkInput::Opened(..) => None,
            LinkInput::Message(link, _, message) => {
                let session = *ends.sessions.get(&link)?;
                Some(Input::SyncMessage { session, message })
            }
            LinkInput::Finished(link, _) => {
                let session = *ends.sessions.get(&link)?;
                self.close(node, session, ctx);
                let cause = None;
                Some(Input::SyncClosed { session, cause })
            }
            LinkInput::Failed(link, _, reason) | LinkInput::Closed(link, _, reason) => {
                let session = *ends.sessions.get(&link)?;
                ends.remove(session);
                coverage.reach(coverage_points::SESSION_LOST);
                let cause = Some(format!("{reason:?}").into());
                Some(Input::SyncClosed { session, cause })
            }
        }
    }
}

impl NodeSessions {
    fn insert(&mut self, session: SessionId, link: LinkId, with: NodeIndex) {
        self.links.insert(session, (link, with));
        self.sessions.insert(link, session);
    }

    fn remove(&mut self, session: SessionId) -> Option<LinkId> {
        let (link, _) = self.links.remove(&session)?;
        self.sessions.remove(&link);
        Some(link)
    }
}
