//! Explains why a node has found no peer, and keeps it unready while it may still find one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::sync::IgnorePoison;
use smalti_base::time::Duration;
use smalti_discovery::{BootstrapPeer, Catalog};

use super::Discovery;
use super::cli::lasting_peers;
use crate::connections::LinkError;
use crate::connections::scope::PROTECTION_HINT;
use crate::runtime::DialError;
use crate::task::Tasks;

const WARN_AFTER: Duration = Duration::from_secs(10);
/// The longest time for which a node is unready because no bootstrap peer has answered. It covers a
/// DNS answer that is cached for 30 s, and the backoff of the next dial.
const FIRST_PEER_WAIT: Duration = Duration::from_secs(45);

/// The bootstrap peers other than this node, each with the error of its last gossip link.
#[derive(Clone)]
pub(super) struct BootstrapErrors {
    peers: Arc<Mutex<Vec<DialledPeer>>>,
    /// Whether the node has found a peer, or has waited for [`FIRST_PEER_WAIT`].
    is_wait_over: Arc<AtomicBool>,
}

struct DialledPeer {
    peer: BootstrapPeer,
    /// The id or the placeholder under which the state machine dials the peer.
    id: PeerId,
    error: Option<LinkError>,
}

impl BootstrapErrors {
    pub(super) fn new(local: PeerId, bootstrap: &[BootstrapPeer]) -> Self {
        let others = bootstrap.iter().filter(|peer| peer.id != Some(local));
        let peers = others.map(|peer| DialledPeer {
            peer: peer.clone(),
            id: peer.peer_or_placeholder().id,
            error: None,
        });
        Self {
            peers: Arc::new(Mutex::new(peers.collect())),
            is_wait_over: Arc::default(),
        }
    }

    /// Records the result of a dial, if `id` belongs to a bootstrap peer.
    pub(super) fn record(&self, id: PeerId, error: Option<&LinkError>) {
        let mut peers = self.peers.lock().ignore_poison();
        for peer in peers.iter_mut().filter(|peer| peer.id == id) {
            peer.error = error.cloned();
        }
    }

    /// Describes each bootstrap peer, or returns `None` if there is none.
    fn describe(&self) -> Option<String> {
        let peers = self.peers.lock().ignore_poison();
        let parts = Vec::from_iter(peers.iter().map(DialledPeer::describe));
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}

impl DialledPeer {
    /// Returns whether the peer may be another running node. A name without an address is not, so
    /// that the first node of a deployment does not wait for those that start after it.
    const fn may_be_running(&self) -> bool {
        !matches!(
            self.error,
            Some(LinkError::LocalPeer | LinkError::Dial(DialError::Unresolved { .. }))
        )
    }

    fn describe(&self) -> String {
        let peer = &self.peer;
        let error = match &self.error {
            None if peer.has_address() => return format!("{peer}: no connection has failed yet"),
            // A dial waits while mDNS or the DHT searches for an address.
            None | Some(LinkError::Dial(DialError::NoAddress { .. })) => {
                let advice = "use ID@HOST:PORT or enable the DHT";
                return format!("{peer}: unresolved (no address is known, so {advice})");
            }
            Some(error) => error,
        };
        match error {
            LinkError::LocalPeer => format!("{peer}: {error}"),
            LinkError::Dial(DialError::Unresolved { .. }) => {
                format!("{peer}: unresolved ({error})")
            }
            LinkError::Dial(
                DialError::Unreachable { .. }
                | DialError::Handshake { .. }
                | DialError::EndpointClosed,
            )
            | LinkError::HelloTimeout { .. }
            | LinkError::Stream(_)
            | LinkError::Connection(_)
            | LinkError::ShuttingDown => format!("{peer}: unreachable ({error})"),
            _ => format!("{peer}: refused ({error})"),
        }
    }
}

impl Discovery {
    /// Returns whether the node has just started, and no bootstrap peer has answered yet.
    ///
    /// Such a node must not be ready. A rolling update would otherwise replace every address in a
    /// cached DNS answer, and the new nodes would not find each other until the answer expires.
    pub(crate) fn awaits_first_peer(&self) -> bool {
        let errors = self.bootstrap_errors();
        let is_over = errors.is_wait_over.load(Ordering::Relaxed) || mutant!(ReadyWithoutPeer);
        !is_over && (errors.peers.lock().ignore_poison().iter()).any(DialledPeer::may_be_running)
    }

    /// Returns why the node knows no peer, or `None` if it knows one.
    pub(crate) fn explain_isolation(&self) -> Option<String> {
        if lasting_peers(&self.catalog()).next().is_some() {
            return None;
        }
        let described = self.bootstrap_errors().describe();
        let described = described.unwrap_or_else(|| "no bootstrap peer is set".to_owned());
        Some(if self.is_protected() {
            format!("{described}; {PROTECTION_HINT}")
        } else {
            described
        })
    }
}

/// Waits for the first peer, and logs one warning if the node has found none after 10 s.
///
/// Logs nothing if the node is meant to run alone. That is the case if it has no bootstrap peer
/// except itself and is not searching with mDNS or the DHT (`is_searching`).
pub(crate) fn await_first_peer(tasks: &Tasks, discovery: &Discovery, is_searching: bool) {
    let errors = discovery.bootstrap_errors().clone();
    if errors.describe().is_none() && !is_searching {
        return;
    }
    let timers = tasks.clone();
    let hint = discovery.is_protected().then_some(PROTECTION_HINT);
    let mut catalog = discovery.catalog_watch();
    tasks.spawn("wait for the first peer", async move {
        let has_peer = |catalog: &Catalog| lasting_peers(catalog).next().is_some();
        let found = catalog.wait_for(has_peer);
        let is_alone = timers
            .timeout(WARN_AFTER, "first peer", found)
            .await
            .is_none();
        if is_alone {
            warn_of_isolation(&errors, hint);
            let found = catalog.wait_for(has_peer);
            let rest = FIRST_PEER_WAIT.saturating_sub(WARN_AFTER);
            timers.timeout(rest, "first peer", found).await;
        }
        errors.is_wait_over.store(true, Ordering::Relaxed);
    });
}

fn warn_of_isolation(errors: &BootstrapErrors, hint: Option<&str>) {
    if let Some(bootstrap) = errors.describe() {
        tracing::warn!(%bootstrap, hint, "no peer found after {WARN_AFTER:?}");
    } else if let Some(hint) = hint {
        tracing::warn!(
            "no peer found after {WARN_AFTER:?}; {hint}. If this node is meant to run alone, \
                 set `no_auto_bootstrap`"
        );
    } else {
        tracing::warn!(
            "no peer found after {WARN_AFTER:?}; set bootstrap peers if this network blocks \
                 discovery, or `no_auto_bootstrap` if this node is meant to run alone"
        );
    }
}
