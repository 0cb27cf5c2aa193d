//! Logs the peers that join and leave, without letting short-lived clients fill the log.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::time::Instant;
use smalti_discovery::PeerEntry;

use super::cli::CLI_TAG;
use crate::task::log_limit::LogLimit;

/// Returns whether the peer has joined a group or serves a function.
pub(super) fn is_server(entry: &PeerEntry) -> bool {
    !entry.groups().is_empty() || !entry.functions().is_empty()
}

/// Logs each [server](is_server), and other peers up to a rate limit. The
/// departure of a peer is logged only if its arrival was.
#[derive(Default)]
pub(super) struct PeerLog {
    peers: BTreeMap<PeerId, Arrival>,
    clients: LogLimit,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Logged,
    Suppressed,
}

impl PeerLog {
    /// Handles the entry of a new or changed peer.
    pub(super) fn seen(&mut self, now: Instant, entry: &PeerEntry) {
        let previous = self.peers.get(entry.id()).copied();
        if previous == Some(Arrival::Logged) || entry.has_tag(&CLI_TAG) {
            return;
        }
        let admitted = match previous {
            _ if is_server(entry) => Some(0),
            None => self.clients.admit(now),
            Some(_) => return,
        };
        let peer = entry.id().short();
        let addresses = entry.addresses();
        let arrival = if let Some(suppressed) = admitted {
            let suppressed = (suppressed > 0).then_some(suppressed);
            tracing::info!(%peer, ?addresses, suppressed, "peer joined");
            Arrival::Logged
        } else {
            tracing::debug!(%peer, ?addresses, "peer joined");
            Arrival::Suppressed
        };
        self.peers.insert(*entry.id(), arrival);
    }

    /// Handles a peer that has left or expired.
    pub(super) fn left(&mut self, peer: &PeerId) {
        match self.peers.remove(peer) {
            Some(Arrival::Logged) => tracing::info!(peer = %peer.short(), "peer left"),
            Some(Arrival::Suppressed) => tracing::debug!(peer = %peer.short(), "peer left"),
            None => {}
        }
    }
}
