//! The state of a node's links to the registrars, and the lists that those have reported.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smalti_base::backoff::Backoff;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::list::BootstrapList;
use super::messages::RegistrarStatus;

pub(super) const RETRY: Backoff =
    Backoff::exponential(Duration::from_millis(500), Duration::from_secs(3));
/// The maximum number of registrars, including those on the lists of other registrars.
const LISTED_MAX: usize = 128;

/// The retry state of a lookup, an address or a link that is down.
#[derive(Clone, Copy, Debug)]
pub(super) struct Down {
    pub(super) since: Instant,
    pub(super) retry_at: Instant,
    failures: u32,
}

impl Down {
    pub(super) const fn new(since: Instant) -> Self {
        Self {
            since,
            retry_at: since,
            failures: 0,
        }
    }

    /// Returns whether a retry is due, and if so schedules the next one.
    pub(super) fn is_due(&mut self, now: Instant) -> bool {
        let is_due = now >= self.retry_at;
        if is_due {
            self.retry_at = now + RETRY.nth(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        is_due
    }
}

#[derive(Debug)]
pub(super) enum RegistrarLink {
    Down(Down),
    Up {
        last_contact: Instant,
        status: Option<RegistrarStatus>,
    },
}

/// The links that a node wants, including the one to its own registrar.
#[derive(Debug, Default)]
pub(super) struct RegistrarLinks {
    pub(super) by_peer: BTreeMap<PeerId, RegistrarLink>,
}

impl RegistrarLinks {
    pub(super) fn connected(&self) -> impl Iterator<Item = PeerId> {
        let links = self.by_peer.iter();
        links.filter_map(|(peer, link)| matches!(link, RegistrarLink::Up { .. }).then_some(*peer))
    }

    pub(super) fn status(&self, peer: &PeerId) -> Option<&RegistrarStatus> {
        match self.by_peer.get(peer)? {
            RegistrarLink::Up { status, .. } => status.as_ref(),
            RegistrarLink::Down(_) => None,
        }
    }

    /// Returns whether `peer` has replied on an open link.
    pub(super) fn answers(&self, peer: &PeerId) -> bool {
        self.status(peer).is_some()
    }

    /// Returns since when `peer` is unreachable, if its link is wanted and down.
    pub(super) fn down_since(&self, peer: &PeerId) -> Option<Instant> {
        match self.by_peer.get(peer)? {
            RegistrarLink::Down(down) => Some(down.since),
            RegistrarLink::Up { .. } => None,
        }
    }

    /// Returns for how long the link to `peer` has been down.
    pub(super) fn downtime(&self, now: Instant, peer: &PeerId) -> Duration {
        let since = self.down_since(peer);
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns `peers` and, transitively, the registrars on their lists. The list of `local` is
    /// not followed, because its registrar still reports the list of the previous turn.
    pub(super) fn listed_by(
        &self,
        local: PeerId,
        peers: impl IntoIterator<Item = PeerId>,
    ) -> BTreeSet<PeerId> {
        let mut listed = BTreeSet::new();
        let mut queue = VecDeque::from_iter(peers);
        while let Some(peer) = queue.pop_front() {
            if listed.len() < LISTED_MAX && listed.insert(peer) && peer != local {
                let status = self.status(&peer).into_iter();
                queue.extend(status.flat_map(|it| it.list.peers()));
            }
        }
        listed
    }

    /// Removes from `agreeing` each registrar whose own list has no quorum in it.
    pub(super) fn retain_backed(
        &self,
        agreeing: &mut BTreeSet<PeerId>,
        has_quorum: impl Fn(&BootstrapList, &BTreeSet<PeerId>) -> bool,
    ) {
        let is_backed = |peer: &PeerId, agreeing: &BTreeSet<PeerId>| {
            let status = self.status(peer);
            status.is_some_and(|status| has_quorum(&status.list, agreeing))
        };
        while let Some(peer) = agreeing.iter().find(|it| !is_backed(it, agreeing)).copied() {
            agreeing.remove(&peer);
        }
    }
}
