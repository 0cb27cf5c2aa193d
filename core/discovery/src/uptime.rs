//! Ranks peers by their uptime, so that short-lived nodes do not displace long-running ones.
//!
//! The longer a node has been running, the more likely it is to still be running. Kademlia prefers
//! old contacts for this reason (Maymounkov and Mazières, "Kademlia: A Peer-to-peer Information
//! System Based on the XOR Metric", 2002). A node that exits without a leave message remains in the
//! catalog for minutes, so most entries can belong to dead nodes.

use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};

use super::catalog::Record;
use super::records::Records;

/// The uptime from which a peer is long-lived. All long-lived peers rank equally, so that the
/// oldest node of a large network does not attract most links and syncs.
pub const LONG_LIVED: Duration = Duration::from_secs(300);

/// The difference in uptime that the transit of an entry can usually explain. The wall clocks order
/// such nodes, so a larger value would let a wrong clock rank more short-lived nodes above a server.
const UPTIME_TOLERANCE: Duration = Duration::from_secs(1);

/// The relative probability with which a peer is chosen. The lowest weights are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Weight(pub(super) u64);

impl Weight {
    /// The weight of a peer whose entry is overdue. Such a peer is probably dead, but is dialled if
    /// there is no better one, because it may be on the other side of a partition.
    const OVERDUE: Self = Self(1);

    /// Returns the weight of a peer that has been running for `uptime`.
    pub(super) fn of_uptime(uptime: Duration) -> Self {
        Self(1_000 * (1 + uptime.min(LONG_LIVED).as_secs()))
    }

    /// Returns the weight of the peer of `record`.
    pub(super) fn of_record(records: &Records, now: Instant, record: &Record) -> Self {
        if records.catalog().is_record_overdue(now, record) {
            Self::OVERDUE
        } else {
            Self::of_uptime(record.entry.announced_uptime())
        }
    }

    /// Returns the weight of `peer`. A peer without an entry has usually just started.
    pub(super) fn of_peer(records: &Records, now: Instant, peer: &PeerId) -> Self {
        match records.catalog().record(peer) {
            Some(record) => Self::of_record(records, now, record),
            None => Self::of_uptime(Duration::ZERO),
        }
    }
}

/// Returns whether the peer of `record` started before this node.
///
/// Two nodes must not each consider the other older. The comparison of uptimes is independent of
/// clock skew, but omits the time that the entry spent in transit. Nodes of a similar uptime
/// therefore compare their run numbers and ids, on which they agree.
pub(super) fn is_older(records: &Records, now: Instant, record: &Record) -> bool {
    let Some(own) = records.own() else {
        return false;
    };
    let uptime = |it: &Record| it.entry.announced_uptime() + records.age(now, it);
    let rank = |it: &Record| (it.version.run, it.entry.id);
    if uptime(record).abs_diff(uptime(own)) > UPTIME_TOLERANCE {
        uptime(record) > uptime(own)
    } else {
        rank(record) < rank(own)
    }
}
