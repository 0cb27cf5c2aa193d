//! Reports the results of mDNS and the DHT to the state machine.

use smalti_base::time::Duration;
use smalti_discovery::Command;

use super::Discovery;
use crate::runtime::LocalDiscovery;
use crate::task::Tasks;

/// The maximum time for which the creation of groups waits for the DHT's bootstrap. Without a
/// limit, the nodes of a local network could create no group while the internet is unreachable.
const BOOTSTRAP_WAIT_MAX: Duration = Duration::from_secs(60);

/// Searches for peers for as long as the node runs.
///
/// The returned future completes when the node has had the time to find a running network.
pub(crate) fn search_for_peers(
    tasks: &Tasks,
    discovery: &Discovery,
    mut source: Box<dyn LocalDiscovery>,
) -> impl Future<Output = ()> + use<> {
    let bootstrapped = source.bootstrapped();
    let duration = 2 * source.discovery_delay();
    let discovery = discovery.clone();
    tasks.spawn("search for nodes", async move {
        loop {
            let change = source.next().await;
            // Fails only if the node shuts down.
            let _ = discovery.request(Command::Listing(change)).await;
        }
    });
    let tasks = tasks.clone();
    async move {
        // Safety: the node can find no peer before the bootstrap has ended. If that time counted,
        // it would create groups that already exist.
        let bootstrapped = tasks.timeout(BOOTSTRAP_WAIT_MAX, "DHT bootstrap", bootstrapped);
        if bootstrapped.await.is_none() {
            tracing::warn!(
                "DHT is unreachable after {BOOTSTRAP_WAIT_MAX:?}; groups no longer wait for it"
            );
        }
        let end = tasks.runtime().now() + duration;
        tasks.runtime().sleep_until(end, "search for nodes").await;
    }
}
