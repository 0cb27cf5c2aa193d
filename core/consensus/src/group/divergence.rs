//! Detection of replicas whose state has diverged.
//!
//! A state machine that reads a clock, iterates over a hash map or runs on faulty memory can reach
//! a different state on one member. Raft does not notice this. Members therefore hash their state
//! at each snapshot point, which is the same log index on all of them, and exchange the digests. A
//! member that differs from a majority of the voters stops.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::{Digest, PeerId};

use crate::{Generation, Index};

/// The number of recent digests that are retained for each member.
const DIGESTS_MAX: usize = 4;

/// A difference between the local state and that of other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Divergence {
    /// A majority of the voters agrees on another state at this index.
    FromMajority(Index),
    /// This voter has another state at this index, and no majority shows which one is correct.
    FromPeer(Index, PeerId),
}

/// The recent state digests of all members of one generation.
#[derive(Debug, Default)]
pub(super) struct StateDigests {
    generation: Option<Generation>,
    own: BTreeMap<Index, Digest>,
    others: BTreeMap<PeerId, BTreeMap<Index, Digest>>,
    /// The peers for which [`Divergence::FromPeer`] has been returned.
    reported: BTreeSet<PeerId>,
}

impl StateDigests {
    /// Records a digest of the local state in `generation`.
    pub(super) fn record_own(
        &mut self,
        generation: Option<Generation>,
        index: Index,
        digest: Digest,
    ) {
        self.enter(generation);
        insert_bounded(&mut self.own, index, digest);
    }

    /// Records a digest of `peer`, which belongs to the same `generation` as this member.
    pub(super) fn record_peer(
        &mut self,
        generation: Option<Generation>,
        peer: PeerId,
        index: Index,
        digest: Digest,
    ) {
        self.enter(generation);
        insert_bounded(self.others.entry(peer).or_default(), index, digest);
    }

    /// Compares the local digests with those of `voters`, which includes this member if it votes.
    pub(super) fn compare(&mut self, voters: &[PeerId]) -> Option<Divergence> {
        let majority = voters.len() / 2 + 1;
        for (index, own) in self.own.iter().rev() {
            let mut differing = Vec::new();
            let mut counts: BTreeMap<&Digest, usize> = BTreeMap::new();
            for peer in voters {
                if let Some(theirs) = self.others.get(peer).and_then(|all| all.get(index))
                    && theirs != own
                {
                    differing.push(*peer);
                    *counts.entry(theirs).or_default() += 1;
                }
            }
            // Only a majority identifies the faulty member. If a single differing peer were enough,
            // one faulty member would stop all correct ones.
            if counts.values().any(|count| *count >= majority) {
                return Some(Divergence::FromMajority(*index));
            }
            if let Some(peer) = differing.into_iter().find(|it| self.reported.insert(*it)) {
                return Some(Divergence::FromPeer(*index, peer));
            }
        }
        None
    }

    /// Discards the digests of an earlier generation, whose log indexes are unrelated.
    fn enter(&mut self, generation: Option<Generation>) {
        if self.generation != generation {
            *self = Self {
                generation,
                ..Self::default()
            };
        }
    }
}

fn insert_bounded(digests: &mut BTreeMap<Index, Digest>, index: Index, digest: Digest) {
    digests.insert(index, digest);
    if digests.len() > DIGESTS_MAX {
        digests.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATION: Option<Generation> = Some(Generation(Digest::from_bytes([1; 32])));

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 32])
    }

    fn digest(n: u8) -> Digest {
        Digest::from_bytes([n; 32])
    }

    /// Returns the result on voter 0 if the voters have these states at index 7.
    fn compare(states: &[u8]) -> Option<Divergence> {
        let mut digests = StateDigests::default();
        digests.record_own(GENERATION, Index(7), digest(states[0]));
        for (n, state) in (0..).zip(states).skip(1) {
            digests.record_peer(GENERATION, peer(n), Index(7), digest(*state));
        }
        let voters: Vec<PeerId> = (0..).take(states.len()).map(peer).collect();
        digests.compare(&voters)
    }

    #[test]
    fn only_a_majority_identifies_the_faulty_member() {
        let from_majority = Some(Divergence::FromMajority(Index(7)));
        let from_peer = |n| Some(Divergence::FromPeer(Index(7), peer(n)));
        assert_eq!(compare(&[5, 5, 5]), None);
        assert_eq!(compare(&[5, 6, 6]), from_majority);
        assert_eq!(compare(&[5, 5, 6]), from_peer(2));
        assert_eq!(compare(&[5, 6]), from_peer(1));
        assert_eq!(compare(&[5, 6, 7]), from_peer(1));
        assert_eq!(compare(&[5, 6, 6, 5, 6]), from_majority);
    }

    #[test]
    fn only_digests_of_voters_at_the_same_index_and_generation_are_compared() {
        let mut digests = StateDigests::default();
        let voters = [0, 1, 2].map(peer);
        digests.record_own(GENERATION, Index(7), digest(1));
        for voter in [1, 2] {
            digests.record_peer(GENERATION, peer(voter), Index(8), digest(2));
            digests.record_peer(GENERATION, peer(voter + 2), Index(7), digest(2));
        }
        assert_eq!(digests.compare(&voters), None);
        digests.record_own(GENERATION, Index(8), digest(3));
        let from_majority = Divergence::FromMajority(Index(8));
        assert_eq!(digests.compare(&voters), Some(from_majority));
        digests.record_own(None, Index(8), digest(3));
        assert_eq!(digests.compare(&voters), None);
    }

    #[test]
    fn each_differing_peer_is_reported_once() {
        let mut digests = StateDigests::default();
        let voters = [0, 1].map(peer);
        for index in 1..9 {
            digests.record_own(GENERATION, Index(index), digest(1));
            digests.record_peer(GENERATION, peer(1), Index(index), digest(2));
            assert_eq!(digests.compare(&voters).is_some(), index == 1);
        }
        assert_eq!(digests.own.len(), DIGESTS_MAX);
    }
}
