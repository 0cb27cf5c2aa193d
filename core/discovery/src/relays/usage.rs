//! Tracks which of the relays that carry a node's paths have stopped.
//!
//! A relay forwards packets until the end of its shutdown, and a connection through it would then
//! remain in use until its idle timeout. A node therefore closes those connections, and dials no
//! path through the relay until the relay provides a new one.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::wire::CloseCode;

/// The number of stopped relays that a node remembers.
const STOPPED_MAX: usize = 64;

/// The relays through which a node has opened paths.
#[derive(Debug, Default)]
pub struct RelayUsage {
    running: BTreeMap<PeerId, SocketAddr>,
    /// The addresses of the relays that have stopped, oldest first.
    stopped: VecDeque<SocketAddr>,
    #[cfg(feature = "testing")]
    mutant: Option<smalti_base::Mutant>,
}

impl RelayUsage {
    /// Records that `relay` has provided a path, so it has restarted if it had stopped.
    pub fn path_opened(&mut self, relay: PeerId, address: SocketAddr) {
        self.running.insert(relay, address);
        self.stopped.retain(|it| *it != address);
    }

    /// Handles a change of the catalog, which is the only source of information about the relays of
    /// other nodes. Returns whether a relay has stopped.
    pub fn catalog_changed(&mut self, is_listed: impl Fn(&PeerId) -> bool) -> bool {
        self.stop(|relay| !is_listed(relay))
    }

    /// Handles the code with which `relay` has closed its link. Returns whether it has stopped.
    pub fn link_closed(&mut self, relay: PeerId, code: CloseCode) -> bool {
        code == CloseCode::GRACEFUL_SHUTDOWN && self.stop(|other| *other == relay)
    }

    /// Returns whether the paths through the relay at `address` must not be used.
    #[must_use]
    pub fn has_stopped(&self, address: SocketAddr) -> bool {
        self.stopped.contains(&address) && !mutant!(self, StoppedRelayUsed)
    }

    fn stop(&mut self, has_stopped: impl Fn(&PeerId) -> bool) -> bool {
        let before = self.running.len();
        self.running.retain(|relay, address| {
            if has_stopped(relay) {
                self.stopped.push_back(*address);
            }
            !has_stopped(relay)
        });
        self.stopped
            .drain(..self.stopped.len().saturating_sub(STOPPED_MAX));
        self.running.len() < before
    }
}

#[cfg(test)]
mod tests {
    use smalti_base::{Mutant, assert_noticed};

    use super::*;

    fn assert_stopped_relay_is_avoided(mut usage: RelayUsage) {
        let relay = PeerId::from_bytes([1; 32]);
        let address = ([10, 0, 0, 1], 1).into();
        usage.path_opened(relay, address);
        assert!(!usage.link_closed(relay, CloseCode::CANCELLED));
        assert!(!usage.catalog_changed(|_| true) && !usage.has_stopped(address));
        assert!(usage.link_closed(relay, CloseCode::GRACEFUL_SHUTDOWN));
        assert!(usage.has_stopped(address), "a stopped relay is avoided");
        usage.path_opened(relay, address);
        assert!(!usage.has_stopped(address));
        assert!(usage.catalog_changed(|_| false) && usage.has_stopped(address));
    }

    #[test]
    fn a_stopped_relay_is_avoided_until_it_provides_a_path() {
        assert_stopped_relay_is_avoided(RelayUsage::default());
        assert_noticed(
            &[(
                Mutant::StoppedRelayUsed,
                assert_stopped_relay_is_avoided,
                "a stopped relay is avoided",
            )],
            |mutant| RelayUsage {
                mutant: Some(mutant),
                ..RelayUsage::default()
            },
        );
    }
}
