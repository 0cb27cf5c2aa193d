//! The fault layer, which decides whether and when each packet arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng;
use rand_chacha::ChaCha8Rng;

use super::{Fault, LinkFaults};
use crate::NodeIndex;
use crate::rng::{Streams, below, chance, exponential};
use crate::time::{SimTime, nanos};

/// The arrival times of a packet. A lost packet has no copies, and a duplicated packet has two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// The arrival time of the first copy.
    pub first: Option<SimTime>,
    /// The arrival time of the second copy.
    pub second: Option<SimTime>,
    /// The corruption to apply, as a byte offset modulo the packet length and a non-zero XOR mask.
    pub corrupt: Option<(u64, u8)>,
}

/// The timing of a message that is retransmitted until it arrives.
#[cfg(any(test, feature = "testing"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmission {
    /// The time at which the successful copy is sent. The message is lost if the sender has crashed
    /// by then.
    pub leaves: SimTime,
    /// The arrival time.
    pub arrives: SimTime,
}

/// The simulated network, which applies partitions, latency and packet faults.
///
/// Each class of fault uses a separate random stream.
///
/// # Examples
/// ```
/// use smalti_sim::NodeIndex;
/// use smalti_sim::faults::{Fault, LinkFaults};
/// use smalti_sim::internal::FaultLayer;
/// use smalti_sim::rng::Streams;
/// use smalti_sim::time::SimTime;
///
/// let a = NodeIndex(0);
/// let b = NodeIndex(1);
/// let mut network = FaultLayer::new(&Streams::new(7), LinkFaults::default());
/// network.apply(&Fault::PartitionOneWay(vec![a], vec![b]));
/// assert!(network.packet(SimTime::ZERO, a, b, 100).first.is_none());
/// assert!(network.packet(SimTime::ZERO, b, a, 100).first.is_some());
/// ```
#[derive(Clone, Debug)]
pub struct FaultLayer {
    default: LinkFaults,
    paths: BTreeMap<(NodeIndex, NodeIndex), LinkFaults>,
    partitions: PartitionMatrix,
    /// The time until which each bandwidth-limited path is occupied by earlier packets.
    busy_until: BTreeMap<(NodeIndex, NodeIndex), SimTime>,
    /// The arrival time of the last packet on each path, if paths preserve the order of packets.
    last_arrivals: Option<BTreeMap<(NodeIndex, NodeIndex), SimTime>>,
    loss: ChaCha8Rng,
    latency: ChaCha8Rng,
    duplicate: ChaCha8Rng,
    reorder: ChaCha8Rng,
    corrupt: ChaCha8Rng,
}

impl FaultLayer {
    /// Creates a network that applies `links` to all paths.
    #[must_use]
    pub fn new(streams: &Streams, links: LinkFaults) -> Self {
        Self {
            default: links,
            paths: BTreeMap::new(),
            partitions: PartitionMatrix::default(),
            busy_until: BTreeMap::new(),
            last_arrivals: None,
            loss: streams.stream("net/loss"),
            latency: streams.stream("net/latency"),
            duplicate: streams.stream("net/duplicate"),
            reorder: streams.stream("net/reorder"),
            corrupt: streams.stream("net/corrupt"),
        }
    }

    /// Lets each path deliver its packets in order, unless they are reordered or duplicated.
    ///
    /// On a real path, latency varies because packets wait in queues, which preserve their order.
    /// Independent latencies would reorder most packets of a burst, and QUIC treats that as loss.
    pub(crate) fn with_ordered_paths(mut self) -> Self {
        self.last_arrivals = Some(BTreeMap::new());
        self
    }

    /// Applies a network fault. Faults of nodes and disks are ignored.
    pub fn apply(&mut self, fault: &Fault) {
        // If the latency is lowered, new packets do not wait for those on the previous route.
        if let (Fault::Links(_) | Fault::Path(..), Some(arrivals)) =
            (fault, &mut self.last_arrivals)
        {
            arrivals.clear();
        }
        match fault {
            Fault::PartitionOneWay(from, to) => self.partitions.partition(from, to),
            Fault::Partition(left, right) => {
                self.partitions.partition(left, right);
                self.partitions.partition(right, left);
            }
            Fault::RepairOneWay(from, to) => self.partitions.repair(from, to),
            Fault::Repair(left, right) => {
                self.partitions.repair(left, right);
                self.partitions.repair(right, left);
            }
            Fault::EndPartitionOneWay(from, to) => self.partitions.end_partition(from, to),
            Fault::EndPartition(left, right) => {
                self.partitions.end_partition(left, right);
                self.partitions.end_partition(right, left);
            }
            Fault::RepairAll => self.partitions.clear(),
            Fault::Links(links) => self.default = *links,
            Fault::Path(from, to, links) => {
                self.paths.insert((*from, *to), *links);
            }
            Fault::Crash(_)
            | Fault::CrashAfter(..)
            | Fault::Terminate(_)
            | Fault::Restart(_)
            | Fault::Pause(_)
            | Fault::Resume(_)
            | Fault::SlowNode(..)
            | Fault::Drift(..)
            | Fault::Jump(..)
            | Fault::FailSync(_)
            | Fault::FailWrite(_)
            | Fault::FailRead(_)
            | Fault::Corrupt(..)
            | Fault::SlowDisk(..)
            | Fault::HangEventReads(..)
            | Fault::FillDisk(_)
            | Fault::FreeDisk(_)
            | Fault::ForgetMappings(_)
            | Fault::Relocate(_)
            | Fault::Buggify(_) => {}
        }
    }

    /// Stops losing, duplicating, reordering and corrupting packets. Latency and bandwidth remain.
    pub(crate) fn end_packet_faults(&mut self) {
        for links in self.paths.values_mut().chain([&mut self.default]) {
            *links = LinkFaults {
                latency: links.latency,
                bandwidth: links.bandwidth,
                buffer: links.buffer,
                ..LinkFaults::default()
            };
        }
    }

    /// Returns whether a partition drops the packets from `from` to `to`.
    #[must_use]
    pub fn is_partitioned(&self, from: NodeIndex, to: NodeIndex) -> bool {
        self.partitions.contains(from, to)
    }

    /// Returns the settings of the path from `from` to `to`.
    #[must_use]
    pub fn links(&self, from: NodeIndex, to: NodeIndex) -> LinkFaults {
        if self.paths.is_empty() {
            return self.default;
        }
        self.paths.get(&(from, to)).copied().unwrap_or(self.default)
    }

    /// Returns the minimum latency over all paths.
    #[must_use]
    pub fn least_latency(&self) -> Duration {
        let all = self.paths.values().chain([&self.default]);
        all.fold(Duration::MAX, |least, links| least.min(links.latency.min))
    }

    /// Decides whether and when a packet of `len` bytes that is sent at `now` arrives.
    ///
    /// A packet from a node to itself arrives immediately.
    pub fn packet(&mut self, now: SimTime, from: NodeIndex, to: NodeIndex, len: usize) -> Copies {
        if from == to {
            return Copies {
                first: Some(now),
                ..Copies::default()
            };
        }
        let links = self.links(from, to);
        let is_full = |until: &SimTime| *until > now + links.buffer;
        if links.bandwidth.is_some() && self.busy_until.get(&(from, to)).is_some_and(is_full) {
            return Copies::default();
        }
        let leaves = self.apply_bandwidth(now, from, to, len, &links);
        // Sample the latency even if the packet is lost, so that disabling packet loss does not
        // change the latency of other packets.
        let mut first = leaves + self.sample_latency(&links);
        let held_back = self.sample_reorder(&links);
        let second = chance(&mut self.duplicate, links.duplicate_ppm)
            .then(|| leaves + sample_latency(&mut self.duplicate, &links));
        let corrupt = chance(&mut self.corrupt, links.corrupt_ppm).then(|| {
            let random = self.corrupt.next_u64();
            (random >> 8, (random as u8).max(1))
        });
        let lost = chance(&mut self.loss, links.loss_ppm) || self.is_partitioned(from, to);
        if lost {
            return Copies::default();
        }
        if let Some(arrivals) = &mut self.last_arrivals {
            let last = arrivals.entry((from, to)).or_default();
            first = first.max(*last);
            *last = first;
        }
        Copies {
            first: Some(first + held_back),
            second,
            corrupt,
        }
    }

    /// Returns the timing of a message of `len` bytes that is sent at `now` and retransmitted until
    /// it arrives.
    ///
    /// Packet loss therefore appears as delay. Partitions are ignored.
    #[cfg(any(test, feature = "testing"))]
    pub fn reliable(
        &mut self,
        now: SimTime,
        from: NodeIndex,
        to: NodeIndex,
        len: usize,
    ) -> Transmission {
        /// The number of transmissions after which the message arrives regardless of packet loss.
        const TRANSMISSIONS_MAX: u32 = 16;
        /// The minimum retransmission timeout.
        const RETRANSMIT_MIN: Duration = Duration::from_millis(20);

        if from == to {
            return Transmission {
                leaves: now,
                arrives: now,
            };
        }
        let links = self.links(from, to);
        let mut leaves = self.apply_bandwidth(now, from, to, len, &links);
        let mut timeout = RETRANSMIT_MIN.max(links.latency.mean * 3);
        for _ in 1..TRANSMISSIONS_MAX {
            if !chance(&mut self.loss, links.loss_ppm) {
                break;
            }
            leaves = leaves + timeout;
            timeout *= 2;
        }
        let held_back = self.sample_reorder(&links);
        Transmission {
            leaves,
            arrives: leaves + self.sample_latency(&links) + held_back,
        }
    }

    /// Samples a latency for the path from `from` to `to`.
    #[cfg(any(test, feature = "testing"))]
    pub fn latency(&mut self, from: NodeIndex, to: NodeIndex) -> Duration {
        let links = self.links(from, to);
        self.sample_latency(&links)
    }

    fn sample_latency(&mut self, links: &LinkFaults) -> Duration {
        sample_latency(&mut self.latency, links)
    }

    fn sample_reorder(&mut self, links: &LinkFaults) -> Duration {
        if chance(&mut self.reorder, links.reorder_ppm) {
            let delay = below(
                &mut self.reorder,
                nanos(links.reorder_delay).saturating_add(1),
            );
            return Duration::from_nanos(delay);
        }
        Duration::ZERO
    }

    /// Returns the time at which `len` bytes that are sent at `now` have left the sender, given the
    /// bandwidth limit of the path.
    fn apply_bandwidth(
        &mut self,
        now: SimTime,
        from: NodeIndex,
        to: NodeIndex,
        len: usize,
        links: &LinkFaults,
    ) -> SimTime {
        let Some(bandwidth) = links.bandwidth else {
            return now;
        };
        let busy_until = self.busy_until.entry((from, to)).or_default();
        let takes = (len as u64).saturating_mul(1_000_000_000) / bandwidth.max(1);
        *busy_until = (*busy_until).max(now) + Duration::from_nanos(takes);
        *busy_until
    }
}

fn sample_latency(rng: &mut ChaCha8Rng, links: &LinkFaults) -> Duration {
    let min = nanos(links.latency.min);
    let mean = nanos(links.latency.mean);
    let max = nanos(links.latency.max);
    if mean <= min {
        return links.latency.min;
    }
    // The mean of the distribution is 1.5 half-lives.
    let latency = min.saturating_add(exponential(rng, (mean - min) / 3 * 2));
    Duration::from_nanos(latency.min(max.max(min)))
}

/// The number of active partitions on each directed path, with one row per sender.
///
/// Faults of different classes can partition the same path simultaneously. The path recovers when
/// all of them have ended.
#[derive(Clone, Debug, Default)]
struct PartitionMatrix {
    rows: BTreeMap<NodeIndex, Vec<u16>>,
}

impl PartitionMatrix {
    fn partition(&mut self, from: &[NodeIndex], to: &[NodeIndex]) {
        let len = to.iter().map(|node| node.0 as usize + 1).max().unwrap_or(0);
        for sender in from {
            let row = self.rows.entry(*sender).or_default();
            row.resize(row.len().max(len), 0);
            for node in to {
                let count = &mut row[node.0 as usize];
                *count = count.saturating_add(1);
            }
        }
    }

    /// Ends one partition on each path.
    fn end_partition(&mut self, from: &[NodeIndex], to: &[NodeIndex]) {
        self.lower(from, to, |count| count.saturating_sub(1));
    }

    /// Ends all partitions on each path.
    fn repair(&mut self, from: &[NodeIndex], to: &[NodeIndex]) {
        self.lower(from, to, |_| 0);
    }

    fn lower(&mut self, from: &[NodeIndex], to: &[NodeIndex], lowered: impl Fn(u16) -> u16) {
        for sender in from {
            let Some(row) = self.rows.get_mut(sender) else {
                continue;
            };
            for node in to {
                if let Some(count) = row.get_mut(node.0 as usize) {
                    *count = lowered(*count);
                }
            }
            if row.iter().all(|count| *count == 0) {
                self.rows.remove(sender);
            }
        }
    }

    fn clear(&mut self) {
        self.rows.clear();
    }

    fn contains(&self, from: NodeIndex, to: NodeIndex) -> bool {
        if self.rows.is_empty() || from == to {
            return false;
        }
        let count = self.rows.get(&from).and_then(|row| row.get(to.0 as usize));
        count.is_some_and(|count| *count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeIndex = NodeIndex(0);
    const B: NodeIndex = NodeIndex(1);
    const FAR: NodeIndex = NodeIndex(700);

    fn layer(links: LinkFaults) -> FaultLayer {
        FaultLayer::new(&Streams::new(1), links)
    }

    fn arrivals(layer: &mut FaultLayer, count: usize) -> Vec<Copies> {
        (0..count)
            .map(|_| layer.packet(SimTime::ZERO, A, B, 100))
            .collect()
    }

    #[test]
    fn latencies_keep_their_bounds_and_their_mean() {
        let latency = Latency {
            min: Duration::from_millis(2),
            mean: Duration::from_millis(5),
            max: Duration::from_millis(30),
        };
        let mut layer = layer(LinkFaults {
            latency,
            ..LinkFaults::default()
        });
        let mut sum = Duration::ZERO;
        for copies in arrivals(&mut layer, 10_000) {
            let taken = copies.first.unwrap().since(SimTime::ZERO);
            assert!(taken >= latency.min && taken <= latency.max);
            sum += taken;
        }
        let mean = sum / 10_000;
        assert!(mean > Duration::from_micros(4_800) && mean < Duration::from_micros(5_200));
    }

    #[test]
    fn removing_packet_loss_does_not_change_latencies() {
        let lossy = LinkFaults {
            loss_ppm: 300_000,
            ..LinkFaults::default()
        };
        let with = arrivals(&mut layer(lossy), 1_000);
        let without = arrivals(&mut layer(LinkFaults::default()), 1_000);
        let lost = with.iter().filter(|copies| copies.first.is_none()).count();
        assert!((200..400).contains(&lost), "{lost}");
        for (with, without) in with.iter().zip(&without) {
            assert!(with.first.is_none() || with.first == without.first);
        }
    }

    #[test]
    fn each_link_fault_has_its_documented_effect() {
        let base = LinkFaults::constant(Duration::from_millis(1));
        let on_time = Some(SimTime::from(Duration::from_millis(1)));
        let all = |links| arrivals(&mut layer(links), 200);
        assert!(
            all(base)
                .iter()
                .all(|copies| copies.first == on_time && copies.corrupt.is_none())
        );
        let twice = all(LinkFaults {
            duplicate_ppm: 1_000_000,
            ..base
        });
        assert!(twice.iter().all(|copies| copies.second == on_time));
        let corrupt = all(LinkFaults {
            corrupt_ppm: 1_000_000,
            ..base
        });
        assert!(
            corrupt
                .iter()
                .all(|copies| copies.corrupt.is_some_and(|(_, by)| by != 0))
        );
        let held_back = all(LinkFaults {
            reorder_ppm: 500_000,
            reorder_delay: Duration::from_millis(9),
            ..base
        });
        let late = held_back
            .iter()
            .filter(|copies| copies.first > on_time)
            .count();
        assert!((60..140).contains(&late), "{late}");
    }

    #[test]
    fn bandwidth_limit_queues_packets() {
        let links = LinkFaults {
            bandwidth: Some(100_000),
            ..LinkFaults::constant(Duration::from_millis(1))
        };
        let copies = arrivals(&mut layer(links), 3);
        let taken: Vec<u64> = copies
            .iter()
            .map(|copies| copies.first.unwrap().as_nanos() / 1_000_000)
            .collect();
        assert_eq!(taken, [2, 3, 4]);
    }

    #[test]
    fn a_full_buffer_drops_packets() {
        let links = LinkFaults::default().with_bandwidth(100_000);
        let mut layer = layer(links);
        let copies = arrivals(&mut layer, 1_000);
        assert_eq!(copies.iter().filter_map(|it| it.first).count(), 251);
        // The dropped packets have used no bandwidth.
        let later = SimTime::ZERO + Duration::from_millis(1);
        assert!(layer.packet(later, A, B, 100).first.is_some());
    }

    #[test]
    fn one_way_partitions_are_repaired_individually() {
        let mut layer = layer(LinkFaults::default());
        layer.apply(&Fault::PartitionOneWay(vec![A], vec![B, FAR]));
        assert!(
            layer.is_partitioned(A, B)
                && layer.is_partitioned(A, FAR)
                && !layer.is_partitioned(B, A)
        );
        assert_eq!(layer.packet(SimTime::ZERO, A, B, 1), Copies::default());
        assert!(layer.packet(SimTime::ZERO, B, A, 1).first.is_some());
        layer.apply(&Fault::RepairOneWay(vec![A], vec![FAR]));
        assert!(layer.is_partitioned(A, B) && !layer.is_partitioned(A, FAR));
        layer.apply(&Fault::Partition(vec![A], vec![B]));
        assert!(layer.is_partitioned(B, A));
        layer.apply(&Fault::RepairAll);
        assert!(!layer.is_partitioned(A, B) && !layer.is_partitioned(B, A));
    }

    #[test]
    fn ending_one_partition_leaves_overlapping_partitions() {
        let left = vec![A, FAR];
        let right = vec![B];
        let mut layer = layer(LinkFaults::default());
        layer.apply(&Fault::Partition(left.clone(), right.clone()));
        layer.apply(&Fault::Partition(vec![A], vec![B]));
        layer.apply(&Fault::PartitionOneWay(vec![B], vec![A]));
        layer.apply(&Fault::EndPartition(vec![A], vec![B]));
        assert!(
            layer.is_partitioned(A, B)
                && layer.is_partitioned(B, A)
                && layer.is_partitioned(FAR, B)
        );
        layer.apply(&Fault::EndPartition(left, right));
        assert!(
            !layer.is_partitioned(A, B)
                && layer.is_partitioned(B, A)
                && !layer.is_partitioned(FAR, B)
        );
        layer.apply(&Fault::EndPartitionOneWay(vec![B], vec![A]));
        assert!(!layer.is_partitioned(B, A));
        // Ending a partition that is not active must not cancel a later partition.
        layer.apply(&Fault::EndPartitionOneWay(vec![B], vec![A]));
        layer.apply(&Fault::PartitionOneWay(vec![B], vec![A]));
        assert!(layer.is_partitioned(B, A));
    }

    #[test]
    fn repair_ends_all_overlapping_partitions() {
        let mut layer = layer(LinkFaults::default());
        for _ in 0..3 {
            layer.apply(&Fault::Partition(vec![A], vec![B, FAR]));
        }
        layer.apply(&Fault::RepairOneWay(vec![A], vec![B]));
        assert!(!layer.is_partitioned(A, B) && layer.is_partitioned(B, A));
        layer.apply(&Fault::Repair(vec![A], vec![B]));
        assert!(!layer.is_partitioned(B, A) && layer.is_partitioned(A, FAR));
    }

    #[test]
    fn loss_delays_a_reliable_message_and_never_drops_it() {
        let links = LinkFaults {
            loss_ppm: 500_000,
            ..LinkFaults::constant(Duration::from_millis(1))
        };
        let mut layer = layer(links);
        let taken: Vec<Transmission> = (0..1_000)
            .map(|_| layer.reliable(SimTime::ZERO, A, B, 1))
            .collect();
        let prompt = taken
            .iter()
            .filter(|sent| sent.leaves == SimTime::ZERO)
            .count();
        assert!((400..600).contains(&prompt), "{prompt}");
        assert!(
            taken
                .iter()
                .all(|sent| sent.arrives.since(sent.leaves).as_millis() == 1)
        );
    }

    use super::super::Latency;
}
