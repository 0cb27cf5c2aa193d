//! Metrics and readiness of a node.
//!
//! [`Network::metrics`](crate::Network::metrics) returns a [`Metrics`] handle, which takes a
//! [`MetricsSnapshot`] of the node's streams, functions, groups and connections.
//!
//! # Examples
//! ```no_run
//! # fn example(network: smalti::Network) {
//! let snapshot = network.metrics().read();
//! println!("{} peers", snapshot.peers);
//! if let Some(reasons) = snapshot.not_ready() {
//!     eprintln!("{reasons}");
//! }
//! # }
//! ```
//!
//! # Guarantees
//! - Metrics are per node. Nodes that share a process do not share counters.
//! - Hot paths record metrics with atomic additions only. All other values are computed when the
//!   metrics are read.

#[cfg(feature = "prometheus")]
mod openmetrics;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use smalti_base::id::{NetworkId, PeerId};
use smalti_base::time::Duration;

use crate::connections::Connections;
pub use crate::connections::RefusalReason;
use crate::discovery::Discovery;
use crate::discovery::cli::lasting_peers;
use crate::functions::Functions;
use crate::groups::Groups;
pub use crate::groups::metrics::{DiskMetrics, GroupMetrics};

use crate::meters::Histogram;
pub use crate::meters::{
    Direction, FunctionMetrics, FunctionRole, HistogramSnapshot, Retained, StreamMetrics,
};
pub use crate::runtime::DiskSpace;
use crate::store::Store;
use crate::streams::Streams;

/// A handle for [reading](Self::read) a node's metrics.
///
/// Clones refer to the same node. A handle does not keep the node alive.
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) {
/// let metrics = network.metrics();
/// for group in metrics.read().groups {
///     println!("{}: applied index {}", group.name, group.status.applied);
/// }
/// # }
/// ```
#[derive(Clone)]
pub struct Metrics {
    pub(crate) network: NetworkId,
    pub(crate) discovery: Discovery,
    pub(crate) streams: Streams,
    pub(crate) groups: Groups,
    pub(crate) functions: Functions,
    pub(crate) connections: Connections,
    /// `None` if the node has no data directory.
    pub(crate) store: Option<Store>,
    pub(crate) served_at: Arc<OnceLock<SocketAddr>>,
    pub(crate) pauses: Arc<Histogram>,
    pub(crate) orphaned_handles: Arc<AtomicUsize>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

/// A node's current status, with its counters and histograms since it started.
///
/// # Examples
/// ```no_run
/// # fn example(network: smalti::Network) {
/// let snapshot = network.metrics().read();
/// println!("{} peers, {} groups", snapshot.peers, snapshot.groups.len());
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MetricsSnapshot {
    /// The id of the node's network.
    pub network: NetworkId,
    /// The id of the node.
    pub peer: PeerId,
    /// The node's [name](crate::NetworkBuilder::with_name), if it has one.
    pub name: Option<Arc<str>>,
    /// The number of other nodes in this node's catalog.
    pub peers: usize,
    /// The bootstrap peers that the node cannot reach, each with the duration of the outage.
    pub unreachable_bootstrap_peers: BTreeMap<String, Duration>,
    /// A lower bound on how far this node's clock is behind the clocks of most other nodes. Zero if
    /// the offset is less than [`max_time_drift`](crate::discovery::Config::max_time_drift).
    pub clock_behind: Duration,
    /// The periods of at least 0.5 s in which the node's runtime was blocked or its process was
    /// paused. Each duration can be up to 0.5 s too short.
    pub pauses: HistogramSnapshot,
    /// The number of handles that remained after the last [`Network`](crate::Network) was dropped
    /// without a call of [`shutdown`](crate::Network::shutdown). Zero while the node is running.
    pub orphaned_handles: usize,
    /// The number of protocol violations by peers.
    pub violations: u64,
    /// The number of refused connections and requests, by reason.
    pub refusals: BTreeMap<RefusalReason, u64>,
    /// The latency of disk writes, including the sync, or `None` without a data directory.
    pub disk_writes: Option<HistogramSnapshot>,
    /// The number of disk writes that took more than 0.5 s, including the sync, or `None` without a
    /// data directory.
    pub slow_syncs: Option<u64>,
    /// The size and the health of the data directory, if the node has one.
    pub disk: Option<DiskMetrics>,
    /// The streams that are open on this node, or were closed in the last five minutes.
    pub streams: Vec<StreamMetrics>,
    /// The groups that the node has joined, including those of collections.
    pub groups: Vec<GroupMetrics>,
    /// The functions that have had a handler or caller on this node in the last five minutes.
    pub functions: Vec<FunctionMetrics>,
    /// Whether the node is starting, and has yet to join groups that it stores or hosts. This is
    /// also set while the settings of a host are incompatible with a stored group.
    pub is_joining_groups: bool,
    /// Whether the node has no group, and has not reached a bootstrap peer yet. This is set for at
    /// most 45 s after the start, and not if the bootstrap list resolves to no other node.
    pub awaits_first_peer: bool,
}

impl Metrics {
    /// Returns the address of the [Prometheus
    /// endpoint](crate::NetworkBuilder::with_prometheus_addr), or `None` if the node does not serve
    /// one.
    #[must_use]
    pub fn served_at(&self) -> Option<SocketAddr> {
        self.served_at.get().copied()
    }

    /// Returns the number of protocol violations by peers.
    pub(crate) fn violations(&self) -> u64 {
        self.connections.violations() + self.groups.context().violations()
    }

    /// Records the address that the metrics server is bound to.
    pub(crate) fn set_served_at(&self, address: SocketAddr) {
        self.served_at.get_or_init(|| address);
    }

    /// Returns a snapshot of all metrics.
    ///
    /// This method briefly takes one lock per group, and takes no lock that a hot path waits for.
    #[must_use]
    pub fn read(&self) -> MetricsSnapshot {
        let groups = self.groups.readiness().report_metrics();
        MetricsSnapshot {
            network: self.network,
            peer: self.discovery.local_id(),
            name: self.discovery.me().name().map(Arc::from),
            peers: lasting_peers(&self.discovery.catalog()).count(),
            unreachable_bootstrap_peers: self
                .groups
                .unreachable_bootstrap_peers()
                .into_iter()
                .collect(),
            clock_behind: self.discovery.clock_behind(),
            pauses: self.pauses.read(),
            orphaned_handles: self.orphaned_handles.load(Ordering::Relaxed),
            violations: self.violations(),
            refusals: self.connections.refusals(),
            disk_writes: self.store.as_ref().map(Store::writes),
            slow_syncs: self.store.as_ref().map(Store::slow_syncs),
            disk: self.groups.disk_metrics(),
            streams: self.streams.metrics(),
            awaits_first_peer: groups.groups.is_empty() && self.discovery.awaits_first_peer(),
            groups: groups
                .groups
                .into_iter()
                .map(|it| GroupMetrics {
                    log: self
                        .groups
                        .table()
                        .find(it.group)
                        .and_then(|it| it.report().into_log()),
                    ..it
                })
                .collect(),
            is_joining_groups: groups.is_joining,
            functions: self.functions.metrics(),
        }
    }
}

impl MetricsSnapshot {
    /// Returns why the node is not ready, or `None` if it is ready.
    ///
    /// A node that has not been ready yet waits until all groups that its application has opened
    /// can serve. It also waits for the groups that it only stores or
    /// [hosts](crate::Network::host), unless they have had no leader for 10 s. A node without
    /// groups waits for its [first peer](Self::awaits_first_peer). Afterwards, only a fault of this
    /// node makes it unready, such as a stalled disk or a stopped member. A lost quorum does not,
    /// but [`GroupMetrics::unavailable`] still reports it.
    ///
    /// The startup ends with the first successful probe after the node has opened or hosted a
    /// group, or after 60 s without one. Afterwards, a group without a handle affects readiness
    /// only if it is hosted and has stopped, or if its disk is stalled. A node detects a stalled
    /// disk only while it has something to write.
    ///
    /// The wait for the first peer prevents a rolling update from replacing every address in a
    /// cached DNS answer.
    ///
    /// The text is the body of `/readyz`. It has one line for each group that keeps the node from
    /// being ready, with the [reason](crate::groups::Unavailable) and the remedy.
    ///
    /// # Examples
    /// ```no_run
    /// # fn example(network: smalti::Network) {
    /// // The response to a readiness probe.
    /// let (status, body) = match network.metrics().read().not_ready() {
    ///     Some(reasons) => (503, reasons),
    ///     None => (200, "ready".to_owned()),
    /// };
    /// # }
    /// ```
    #[must_use]
    pub fn not_ready(&self) -> Option<String> {
        let line = |group: &GroupMetrics| {
            let name = &group.name;
            let reason = group.unavailable.as_ref()?;
            Some(format!("group {name}: {reason}; {}", reason.remedy()))
        };
        let blocking = self.groups.iter().filter(|it| it.blocks_readiness);
        let mut lines: Vec<String> = blocking.filter_map(line).collect();
        if self.is_joining_groups {
            let line = "joining the groups that this node stores or hosts; wait, or see the log";
            lines.push(line.to_owned());
        }
        if self.awaits_first_peer {
            let line = "no bootstrap peer has answered yet; wait, or check the bootstrap list";
            lines.push(line.to_owned());
        }
        (!lines.is_empty()).then(|| lines.join("\n"))
    }
}
