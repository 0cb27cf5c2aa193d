//! Logs a warning if a node searches for peers and finds none.

use smalti_base::time::Duration;
use smalti_discovery::BootstrapPeer;

use super::Discovery;
use super::cli::lasting_peers;
use crate::task::Tasks;

const WARN_AFTER: Duration = Duration::from_secs(10);

/// Logs one warning if the node has found no peer after 10 s.
///
/// Logs nothing if the node is meant to run alone. That is the case if it has no bootstrap peer
/// except itself and is not searching with mDNS or the DHT (`is_searching`).
pub(crate) fn warn_if_isolated(
    tasks: &Tasks,
    discovery: &Discovery,
    bootstrap: &[BootstrapPeer],
    is_searching: bool,
) {
    let local = discovery.local_id();
    let others = bootstrap.iter().filter(|peer| peer.id != Some(local));
    let has_address = others.clone().any(BootstrapPeer::has_address);
    let bootstrap: Vec<String> = others.map(ToString::to_string).collect();
    if bootstrap.is_empty() && !is_searching {
        return;
    }
    let timers = tasks.clone();
    let mut catalog = discovery.catalog_watch();
    tasks.spawn("wait for the first peer", async move {
        let found = catalog.wait_for(|catalog| lasting_peers(catalog).next().is_some());
        let found = timers.timeout(WARN_AFTER, "first peer", found).await;
        if found.is_some() {
            return;
        }
        if bootstrap.is_empty() {
            tracing::warn!(
                "no peer found after {WARN_AFTER:?}; set bootstrap peers if this network blocks \
                 discovery, or `no_auto_bootstrap` if this node is meant to run alone"
            );
        } else if !has_address {
            tracing::warn!(
                bootstrap = %bootstrap.join(" "),
                "no peer found after {WARN_AFTER:?}; the bootstrap peers have no address, so \
                 specify them as ID@HOST:PORT or enable the DHT"
            );
        } else {
            tracing::warn!(
                bootstrap = %bootstrap.join(" "),
                "no peer found after {WARN_AFTER:?}; check that the bootstrap peers listen on the \
                 listed ports with the same network name and secret, and that UDP is not blocked"
            );
        }
    });
}
