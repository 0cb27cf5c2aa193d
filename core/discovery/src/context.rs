//! The context that the components of the state machine share while it handles one input.

use std::collections::VecDeque;

use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;
use smalti_base::id::PeerId;
use smalti_base::time::{Duration, Instant};
use smalti_base::wire::PeerAddr;

use super::catalog::Record;
use super::io::Output;
use super::messages::Message;
use super::range::Range;
use super::records::Records;
use super::uptime::Weight;

pub(super) struct Context<'a> {
    pub(super) now: Instant,
    pub(super) rng: &'a mut ChaCha8Rng,
    pub(super) records: &'a Records,
    pub(super) outputs: &'a mut VecDeque<Output>,
}

impl Context<'_> {
    pub(super) fn send(&mut self, peer: PeerId, message: Message) {
        self.outputs.push_back(Output::Send(peer, message));
    }

    /// Returns a uniformly random element of `list`.
    pub(super) fn choose<T: Clone>(&mut self, list: &[T]) -> Option<T> {
        match list.len() {
            0 => None,
            len => Some(list[self.rng.random_range(0..len as u64) as usize].clone()),
        }
    }

    /// Returns up to `count` random elements of `list`, and reorders `list`.
    pub(super) fn sample<T: Clone>(&mut self, list: &mut [T], count: usize) -> Vec<T> {
        let count = count.min(list.len());
        for i in 0..count {
            let other = self.rng.random_range(i as u64..list.len() as u64) as usize;
            list.swap(i, other);
        }
        list[..count].to_vec()
    }

    /// Returns a random live peer that satisfies `accept`, or `None` if [`TRIES_MAX`] tries find
    /// none.
    ///
    /// The search starts at a random point of the id space, so it does not scan the catalog. Ids
    /// are uniformly distributed, which makes the result random enough.
    pub(super) fn random_peer(&mut self, accept: impl Fn(&PeerId) -> bool) -> Option<PeerAddr> {
        let mut start = [0; 32];
        self.rng.fill_bytes(&mut start);
        let mut start = PeerId::from_bytes(start);
        for _ in 0..TRIES_MAX.min(self.records.catalog().len()) {
            let found = self.records.catalog().next_from(&start)?.entry.id;
            if accept(&found)
                && let Some(address) = self.records.address_of(&found)
            {
                return Some(address);
            }
            start = successor(&found);
        }
        None
    }

    /// Returns a random live peer that satisfies `accept`, with a probability that is proportional
    /// to its [`Weight`].
    ///
    /// This scans the catalog, because a sample would miss a few servers among many dead clients.
    pub(super) fn long_lived_peer(&mut self, accept: impl Fn(&Record) -> bool) -> Option<PeerAddr> {
        let mut total = 0;
        let mut candidates = Vec::new();
        for record in self.records.catalog().records(&Range::ALL) {
            // A tombstone has no addresses.
            if !record.entry.addresses().is_empty() && accept(record) {
                total += Weight::of_record(self.records, self.now, record).0;
                candidates.push((total, record));
            }
        }
        let point = (total > 0).then(|| self.rng.random_range(0..total))?;
        let chosen = candidates.partition_point(|(end, _)| *end <= point);
        Some(candidates[chosen].1.entry.address())
    }

    /// Returns whether the next choice of a peer prefers long-lived ones. The other choices are
    /// uniform, so that newcomers find neighbours and partitions heal.
    pub(super) fn prefers_long_lived(&mut self) -> bool {
        self.rng.random()
    }

    /// Returns the position of a random peer among those in `peers` with the lowest [`Weight`].
    pub(super) fn shortest_lived(&mut self, peers: impl Iterator<Item = PeerId>) -> Option<usize> {
        let weights = peers.map(|peer| Weight::of_peer(self.records, self.now, &peer));
        let weights: Vec<_> = weights.collect();
        let lowest = *weights.iter().min()?;
        let positions = (0..weights.len()).filter(|position| weights[*position] == lowest);
        self.choose(&positions.collect::<Vec<_>>())
    }

    /// Returns a uniformly random duration between `mean * (1 - part)` and `mean * (1 + part)`.
    pub(super) fn jittered(&mut self, mean: Duration, part: f64) -> Duration {
        let low = mean.mul_f64(1.0 - part).as_nanos() as u64;
        let high = mean.mul_f64(1.0 + part).as_nanos() as u64;
        Duration::from_nanos(self.rng.random_range(low..=high.max(low)))
    }
}

/// The maximum number of peers that a search for a random peer examines.
const TRIES_MAX: usize = 16;

/// Returns the successor of `id`, wrapping around at the end of the id space.
fn successor(id: &PeerId) -> PeerId {
    let mut bytes = *id.as_bytes();
    for byte in bytes.iter_mut().rev() {
        *byte = byte.wrapping_add(1);
        if *byte != 0 {
            break;
        }
    }
    PeerId::from_bytes(bytes)
}
