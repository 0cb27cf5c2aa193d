//! Decides when the catalog of a new node lists the nodes that were already running.

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::super::SyncState;
use super::super::overlay::views::LINK_TIMEOUT;
use super::{CatalogChange, Discovery};

impl Discovery {
    /// Records that the catalog now contains that of `peer`.
    ///
    /// A peer that has run for less than the timeout of a dial may itself be waiting for its
    /// bootstrap peers. The sync then counts only when no better one can follow.
    pub(super) fn synced_with(&mut self, now: Instant, peer: &PeerId) {
        if self.catalog().sync_state() == SyncState::Synced {
            return;
        }
        let uptime = self.catalog().record(peer).map_or(Duration::ZERO, |it| {
            it.entry.announced_uptime() + self.records.age(now, it)
        });
        let counts_at = now + LINK_TIMEOUT.saturating_sub(uptime);
        self.synced_at = self.synced_at.min(counts_at);
    }

    /// Publishes the progress towards the first sync.
    pub(super) fn update_sync_state(&mut self, now: Instant) {
        if self.catalog().sync_state() == SyncState::Dialling && self.views.has_bootstrap_failed() {
            self.advance_sync(SyncState::Isolated);
        }
        if self.synced_at == Instant::FAR_FUTURE {
            return;
        }
        // Safety: two nodes that start together could otherwise sync only with each other, and
        // their producers would skip the consumers of all older nodes.
        if self.synced_at <= now || !self.is_joining() || mutant!(self.config, NewcomerTrusted) {
            self.synced_at = Instant::FAR_FUTURE;
            self.advance_sync(SyncState::Synced);
        }
    }

    /// Returns whether this node is joining through a peer, or is syncing with a neighbour.
    fn is_joining(&self) -> bool {
        let pending = self.pending_syncs.iter();
        let mut syncing = self.sessions.outgoing_peers().chain(pending);
        self.views.is_joining() || syncing.any(|peer| self.views.is_active(peer))
    }

    pub(super) fn advance_sync(&mut self, state: SyncState) {
        if self.records.advance_sync(state) {
            self.change(CatalogChange::Content);
        }
    }
}
