//! The counts and durations that a node keeps of itself, for whoever looks at it from outside.
//!
//! Each node has its own metrics: several share a process. Code on hot paths counts by atomic additions alone; all else is read when
//! somebody asks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use smalti_base::id::{NetworkId, PeerId};
use smalti_base::time::Duration;

use crate::connections::Connections;
pub use crate::connections::RefusalReason;
use crate::discovery::Discovery;
use crate::functions::Functions;
use crate::groups::Groups;
pub use crate::groups::metrics::GroupMetrics;
pub use crate::meters::{
    Direction, FunctionMetrics, FunctionRole, HistogramSnapshot, Retained, StreamMetrics,
};
use crate::store::Store;
use crate::streams::Streams;

/// A node's metrics, to be [read](Self::read) at any moment. A clone is the same node's; none keeps the node alive.
#[derive(Clone)]
pub struct Metrics {
    pub(crate) network: NetworkId,
    pub(crate) discovery: Discovery,
    pub(crate) streams: Streams,
    pub(crate) groups: Groups,
    pub(crate) functions: Functions,
    pub(crate) connections: Connections,
    /// `None` where there is no data directory.
    pub(crate) store: Option<Store>,
    pub(crate) served_at: Arc<OnceLock<SocketAddr>>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

/// The counts and durations of a node since its start, and how it stands at this moment.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MetricsSnapshot {
    /// The network that the node is in.
    pub network: NetworkId,
    /// The node.
    pub peer: PeerId,
    /// The node's [name](crate::NetworkBuilder::with_name), if it has one.
    pub name: Option<Arc<str>>,
    /// The other nodes of the network, as far as this one knows.
    pub peers: usize,
    /// The bootstrap peers that the node cannot reach, each with the duration of the outage.
    pub unreachable_bootstrap_peers: BTreeMap<String, Duration>,
    /// By how much this node's clock is behind those of most others, at least. Zero where it is less than [`max_time_drift`](crate::discovery::Config::max_time_drift).
    pub clock_behind: Duration,
    /// How often peers have broken a protocol.
    pub violations: u64,
    /// The number of refused connections and requests, for every reason.
    pub refusals: BTreeMap<RefusalReason, u64>,
    /// How long it took to write to disk, with the sync; `None` without a data directory.
    pub disk_writes: Option<HistogramSnapshot>,
    /// The streams that are open on this node, or were closed in the last five minutes.
    pub streams: Vec<StreamMetrics>,
    /// The groups that the node is in, those of collections among them.
    pub groups: Vec<GroupMetrics>,
    /// The functions that have had a handler or caller on this node in the last five minutes.
    pub functions: Vec<FunctionMetrics>,
}

impl Metrics {
    /// Where they are [served](crate::NetworkBuilder::with_prometheus_addr) over HTTP; `None` where they are not.
    #[must_use]
    pub fn served_at(&self) -> Option<SocketAddr> {
        self.served_at.get().copied()
    }

    /// How often peers have broken a protocol.
    pub(crate) fn violations(&self) -> u64 {
        self.connections.violations() + self.groups.violations()
    }

    /// Records the address that the metrics server is bound to.
    pub(crate) fn are_served_at(&self, address: SocketAddr) {
        self.served_at.get_or_init(|| address);
    }

    /// Reads all. Takes a lock for a moment for each group, and none that a hot path waits for.
    #[must_use]
    pub fn read(&self) -> MetricsSnapshot {
        MetricsSnapshot {
            network: self.network,
            peer: self.discovery.local_id(),
            name: self.discovery.me().name().map(Arc::from),
            peers: self.discovery.catalog().peers().count(),
            unreachable_bootstrap_peers: self
                .groups
                .unreachable_bootstrap_peers()
                .into_iter()
                .collect(),
            clock_behind: self.discovery.clock_behind(),
            violations: self.violations(),
            refusals: self.connections.refusals(),
            disk_writes: self.store.as_ref().map(Store::writes),
            streams: self.streams.metrics(),
            groups: self.groups.metrics(),
            functions: self.functions.metrics(),
        }
    }
}

impl MetricsSnapshot {
    /// Returns why the node is not ready, or `None` if all of its groups can serve.
    ///
    /// The text is the body of `/readyz`. It has one line for each
    /// [unavailable](crate::groups::Unavailable) group, with the reason and the remedy.
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        let line = |group: &GroupMetrics| {
            let (name, reason) = (&group.name, group.unavailable.as_ref()?);
            Some(format!("group {name}: {reason}; {}", reason.remedy()))
        };
        let lines: Vec<String> = self.groups.iter().filter_map(line).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}
