//! Helper functions that start nodes.

use std::panic::Location;
use std::sync::Once;
use std::time::Duration;

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use smalti::discovery::Config;
use smalti::groups::ConsensusConfig;
use smalti::*;

/// The timeout of every wait in these tests. It only detects hangs, so it must not expire on a busy
/// machine. Test a deadline of the product in the simulator instead.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Trade {
    pub(crate) number: u64,
    pub(crate) text: String,
}

pub(crate) fn trade(number: u64) -> Trade {
    Trade {
        number,
        text: format!("trade {number}"),
    }
}

/// Awaits `future`, and panics with `description` if it hangs.
pub(crate) async fn soon<T>(description: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out waiting for: {description}"),
    }
}

/// Awaits `future`, and panics with the caller's location if it hangs.
#[track_caller]
pub(crate) fn bounded<T>(future: impl Future<Output = T>) -> impl Future<Output = T> {
    let caller = Location::caller();
    let limited = async { tokio::time::timeout(TIMEOUT, future).await };
    limited.map(move |output| output.unwrap_or_else(|_| panic!("timed out at {caller}")))
}

/// Returns the default configuration, except that a strong read times out only if it hangs.
pub(crate) fn consensus_config() -> ConsensusConfig {
    ConsensusConfig::default().with_query_timeout(TIMEOUT)
}

/// Enables logging if `TEST_TRACE` is set to `on`, to `trace` for all levels, or to a filter.
pub(crate) fn trace() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let filter = match std::env::var("TEST_TRACE").as_deref() {
            Err(_) => return,
            Ok("on") => "info,smalti=debug,smalti_core=debug".to_owned(),
            Ok(filter) => filter.to_owned(),
        };
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            // The test harness does not capture this writer, so `--nocapture` is not needed.
            .with_writer(std::io::stderr)
            .init();
    });
}

pub(crate) async fn node(network: &str, tags: &[&str], bootstrap: Option<&Network>) -> Network {
    trace();
    let mut config =
        Config::builder().with_tags(tags.iter().map(|tag| Tag::from(*tag)).collect::<Vec<_>>());
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    Network::builder(network)
        .no_auto_bootstrap()
        .with_addresses([([127, 0, 0, 1], 0).into()])
        .with_discovery(config)
        .build()
        .await
        .expect("loopback has a free port")
}

pub(crate) async fn pair(network: &str) -> (Network, Network) {
    let first = node(network, &["first"], None).await;
    let second = node(network, &["second"], Some(&first)).await;
    (first, second)
}
