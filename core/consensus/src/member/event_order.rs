//! Exchanges the [digests of the order](OrderDigest) within events, to detect
//! [divergence](super::divergence).

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::wire::WireVersion;

use super::divergence::{DigestTable, Divergence, voter_peers};
use crate::application::Effects;
use crate::context::Context;
use crate::driver::{Event, StopReason};
use crate::event_log::OrderDigest;
use crate::ids::Index;
use crate::messages::{Message, ReplicaDigest};
use crate::node::LocalNode;
use crate::raft::Raft;

/// Returns whether a leader must append a snapshot point, so that the comparison starts.
///
/// No digest is compared while it covers an event of Smalti 0.1. Once the last voter is upgraded, a
/// digest that starts at a new point covers none.
pub(super) fn needs_snapshot_point(node: &LocalNode, raft: &Raft, effects: &Effects) -> bool {
    let known_from = node.events.tracker().order_known_from();
    let is_upgraded = |voter| {
        let peer = node.ctx.peer(voter);
        *voter == node.ctx.me() || peer.is_some_and(|it| it.wire_version >= WireVersion::V18)
    };
    effects
        .last_order()
        .is_some_and(|(_, own)| Some(own.first) < known_from)
        && raft.configuration().voters.iter().all(is_upgraded)
}

/// The recent digests of the order of all members.
#[derive(Debug, Default)]
pub(super) struct OrderDigests {
    table: DigestTable<OrderDigest>,
    /// The index of the last digest that each connected peer has been sent.
    sent: BTreeMap<PeerId, Index>,
    /// Whether the last applied entry needs a digest, because no periodic checkpoint covers the
    /// last commands before a group becomes idle.
    wants_last: bool,
    /// Whether there are digests to send or to compare.
    has_news: bool,
}

impl OrderDigests {
    /// Starts again with `peer`, which may have restarted with another version.
    pub(super) fn connected(&mut self, ctx: &Context, peer: PeerId) {
        self.table
            .retain_peers(|other| *other != peer && ctx.peers.contains_key(other));
        self.resend(peer);
    }

    /// Schedules all retained digests for `peer`.
    pub(super) fn resend(&mut self, peer: PeerId) {
        self.sent.remove(&peer);
        self.wants_last = true;
        self.has_news = true;
    }

    pub(super) fn receive(&mut self, sender: PeerId, index: Index, digest: OrderDigest) {
        self.table.record_peer(sender, index, digest);
        self.has_news = true;
    }

    /// Records the new digests of `effects`.
    pub(super) fn collect(&mut self, effects: &Effects) {
        let mut digests = effects.take_order_checkpoints();
        if let Some((index, digest)) = effects.last_order()
            && (std::mem::take(&mut self.wants_last) || self.table.is_awaited(index))
        {
            digests.push_back((index, digest));
        }
        for (index, digest) in digests {
            self.table.record_own(index, digest);
            self.has_news = true;
        }
    }

    /// Sends and compares the new digests that cover no event before `known_from`. Returns whether
    /// there was anything to do.
    ///
    /// A replay re-emits the events of Smalti 0.1, whose order could differ between members. The
    /// member serves their stored copies, so that order must not stop it.
    pub(super) fn exchange(
        &mut self,
        ctx: &mut Context,
        raft: &Raft,
        known_from: u64,
    ) -> Result<bool, StopReason> {
        if !std::mem::take(&mut self.has_news) || mutant!(ctx.config, EventOrderIgnored) {
            return Ok(false);
        }
        self.table.retain_own(|digest| digest.first >= known_from);
        // Only the digests of voters count.
        if raft.is_voter() {
            self.send(ctx);
        }
        // Safety: consumers switch between members, so they would receive different events at one
        // offset.
        match self.table.compare(&voter_peers(raft)) {
            Some(Divergence::FromMajority(index)) => {
                let own = self
                    .table
                    .own_after(Index(index.0.saturating_sub(1)))
                    .next();
                let offset = own.map_or(0, |(_, digest)| digest.first);
                return Err(StopReason::EventsDiffer { offset });
            }
            Some(Divergence::FromPeer(index, peer)) => ctx.event(Event::Diverged(peer, index)),
            None => {}
        }
        Ok(true)
    }

    fn send(&mut self, ctx: &mut Context) {
        self.sent.retain(|peer, _| ctx.peers.contains_key(peer));
        for peer in ctx.bonded_peers() {
            let sent = self.sent.entry(peer).or_default();
            for (index, digest) in self.table.own_after(*sent) {
                let digest = ReplicaDigest::EventOrder(digest);
                ctx.send_unaddressed(peer, Message::StateDigest { index, digest });
                *sent = index;
            }
        }
    }

    /// See [`DigestTable::disputed`].
    pub(super) fn disputed(&self, me: PeerId, voters: &[PeerId]) -> Option<Index> {
        self.table.disputed(me, voters)
    }
}
