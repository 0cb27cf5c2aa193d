//! Simulated local discovery, which stands in for mDNS.

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, ListingChange, LocalDiscovery, Presence};

use super::state::{BootId, Run};
use super::waiting::sleep;
use crate::NodeIndex;
use crate::rng::between;
use crate::time::SimTime;

/// The maximum delay until two searching hosts discover each other. The actual delay is different
/// for each pair of hosts, and changes when either host restarts.
const DISCOVERY_DELAY_MAX: Duration = Duration::from_secs(1);

/// The interval at which a host polls for new peers.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The announcement of a host.
pub(super) struct Announcement {
    boot: BootId,
    since: SimTime,
    presence: Presence,
}

/// The local discovery of one boot of a host.
pub(super) struct SimLocalDiscovery {
    run: Run,
    boot: BootId,
    since: SimTime,
    seen: BTreeMap<NodeIndex, SeenHost>,
}

/// A host that is listed.
struct SeenHost {
    boot: BootId,
    peer: PeerId,
}

impl SimLocalDiscovery {
    /// Announces `presence` and starts searching for peers.
    pub(super) fn new(run: Run, boot: BootId, presence: Presence) -> Self {
        let mut state = run.lock();
        let since = state.sim_time(boot);
        let announcement = Announcement {
            boot,
            since,
            presence,
        };
        state.announcements.insert(boot.node, announcement);
        drop(state);
        Self {
            run,
            boot,
            since,
            seen: BTreeMap::new(),
        }
    }

    /// Returns a newly discovered host. A host is not discovered while a partition blocks its
    /// packets to this host.
    fn discover(&mut self) -> Option<PeerAddr> {
        let state = self.run.lock();
        let now = state.sim_time(self.boot);
        let network = state.announcements.get(&self.boot.node)?.presence.network;
        let (node, announcement) = state.announcements.iter().find(|(node, announcement)| {
            let is_new = **node != self.boot.node
                && !self.seen.contains_key(node)
                && announcement.presence.network == network
                && state.is_live(announcement.boot)
                && !state.faults.is_partitioned(**node, self.boot.node);
            is_new && {
                let boots = (self.boot.boot, announcement.boot.boot);
                let pair = format!("host {} sees {} {boots:?}", self.boot.node.0, node.0);
                let delay = between(
                    &mut state.streams.stream(&pair),
                    Duration::ZERO,
                    DISCOVERY_DELAY_MAX,
                );
                now >= announcement.since.max(self.since) + delay
            }
        })?;
        let found = PeerAddr::new(
            announcement.presence.peer,
            announcement.presence.addresses.clone(),
        );
        let node = *node;
        let boot = announcement.boot;
        drop(state);
        let peer = found.id;
        self.seen.insert(node, SeenHost { boot, peer });
        Some(found)
    }

    /// Removes a host whose announcement has ended, and returns its id.
    fn unlist(&mut self) -> Option<PeerId> {
        let state = self.run.lock();
        let (node, _) = self.seen.iter().find(|(node, seen)| {
            let announcement = state.announcements.get(node);
            announcement.is_none_or(|it| it.boot != seen.boot || it.presence.peer != seen.peer)
                || !state.is_live(seen.boot)
        })?;
        let node = *node;
        drop(state);
        self.seen.remove(&node).map(|seen| seen.peer)
    }
}

impl LocalDiscovery for SimLocalDiscovery {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(async {
            loop {
                if let Some(peer) = self.unlist() {
                    return ListingChange::Unlisted(peer);
                }
                if let Some(found) = self.discover() {
                    return ListingChange::Listed(found);
                }
                sleep(POLL_INTERVAL).await;
            }
        })
    }

    fn discovery_delay(&self) -> Duration {
        DISCOVERY_DELAY_MAX
    }
}

/// A local discovery that never finds a peer.
pub(super) struct NoDiscovery;

impl LocalDiscovery for NoDiscovery {
    fn next(&mut self) -> BoxFuture<'_, ListingChange> {
        Box::pin(std::future::pending())
    }

    fn discovery_delay(&self) -> Duration {
        Duration::ZERO
    }
}

impl Drop for SimLocalDiscovery {
    fn drop(&mut self) {
        // Withdraw the announcement. This destructor also runs when the host crashes.
        if let Some(mut state) = self.run.try_lock() {
            let boot = self.boot;
            state
                .announcements
                .retain(|_, announcement| announcement.boot != boot);
        }
    }
}
