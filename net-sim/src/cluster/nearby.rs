//! Simulated local discovery, which stands in for mDNS.

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_core::discovery::PeerAddr;
use smalti_core::runtime::{BoxFuture, LocalDiscovery, Presence};

use super::state::{Life, Run};
use super::waiting::sleep;
use crate::NodeIndex;
use crate::rng::between;
use crate::time::SimTime;

/// The maximum delay until two searching hosts discover each other. The actual delay varies with
/// the pair of hosts and their boots.
const SEEN_WITHIN: Duration = Duration::from_secs(1);

/// The interval at which a host polls for new peers.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// The announcement of a host.
pub(super) struct Shown {
    life: Life,
    since: SimTime,
    presence: Presence,
}

/// The local discovery of one boot of a host.
pub(super) struct SimNearby {
    run: Run,
    life: Life,
    since: SimTime,
    /// The boot in which each host was last discovered.
    seen: BTreeMap<NodeIndex, u32>,
}

impl SimNearby {
    /// Announces `presence` and starts searching for peers.
    pub(super) fn new(run: Run, life: Life, presence: Presence) -> Self {
        let mut state = run.lock();
        let since = state.sim_time(life);
        let shown = Shown {
            life,
            since,
            presence,
        };
        state.shown.insert(life.node, shown);
        drop(state);
        Self {
            run,
            life,
            since,
            seen: BTreeMap::new(),
        }
    }

    /// Returns a newly discovered host. A host is not discovered while a partition blocks its
    /// packets to this host.
    fn look(&mut self) -> Option<PeerAddr> {
        let state = self.run.lock();
        let now = state.sim_time(self.life);
        let network = state.shown.get(&self.life.node)?.presence.network;
        let (node, shown) = state.shown.iter().find(|(node, shown)| {
            let is_new = **node != self.life.node
                && self.seen.get(node) != Some(&shown.life.life)
                && shown.presence.network == network
                && state.is_live(shown.life)
                && !state.faults.is_partitioned(**node, self.life.node);
            is_new && {
                let lives = (self.life.life, shown.life.life);
                let pair = format!("host {} sees {} {lives:?}", self.life.node.0, node.0);
                let delay = between(
                    &mut state.streams.stream(&pair),
                    Duration::ZERO,
                    SEEN_WITHIN,
                );
                now >= shown.since.max(self.since) + delay
            }
        })?;
        let found = PeerAddr::new(shown.presence.peer, shown.presence.addresses.clone());
        let (node, life) = (*node, shown.life.life);
        drop(state);
        self.seen.insert(node, life);
        Some(found)
    }
}

impl LocalDiscovery for SimNearby {
    fn next(&mut self) -> BoxFuture<'_, PeerAddr> {
        Box::pin(async {
            loop {
                if let Some(found) = self.look() {
                    return found;
                }
                sleep(LOOK_EVERY).await;
            }
        })
    }

    fn discovery_delay(&self) -> Duration {
        SEEN_WITHIN
    }
}

/// A local discovery that never finds a peer.
pub(super) struct Nobody;

impl LocalDiscovery for Nobody {
    fn next(&mut self) -> BoxFuture<'_, PeerAddr> {
        Box::pin(std::future::pending())
    }

    fn discovery_delay(&self) -> Duration {
        Duration::ZERO
    }
}

impl Drop for SimNearby {
    fn drop(&mut self) {
        // Withdraw the announcement, which also happens when the host crashes.
        if let Some(mut state) = self.run.try_lock() {
            let life = self.life;
            state.shown.retain(|_, shown| shown.life != life);
        }
    }
}
