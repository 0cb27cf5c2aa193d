//! Detection of replicas whose state or events have diverged.
//!
//! A state machine that reads a clock, iterates over a hash map or runs on faulty memory can reach
//! a different state on one member. Raft does not notice this. Members therefore hash their state
//! at each snapshot point, which is the same log index on all of them, and exchange the digests. A
//! member whose canonical state differs from that of a majority of the voters stops. Other states
//! have only a fingerprint, and a difference is only reported. A state can contain bytes whose
//! encoding varies, such as the JSON of a hash map, and stopping a correct member would be worse.
//!
//! Members compare the running digests of their events in the same way, about once per second of
//! the log clock. That comparison also detects a new version of the application that emits other
//! events for the same commands.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::{Digest, PeerId};

use crate::application::EventCheckpoint;
use crate::event_log::OrderDigest;
use crate::ids::Index;
use crate::raft::Raft;

/// The number of recent digests that are retained for each member.
const DIGESTS_MAX: usize = 16;

/// A difference between the local state and that of other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Divergence {
    /// A majority of the voters agrees on another state at this index.
    FromMajority(Index),
    /// This voter has another state at this index, and no majority shows which one is correct.
    FromPeer(Index, PeerId),
}

/// A digest that members compare.
pub(super) trait ComparedDigest: Copy + Eq {
    /// Returns whether the two digests prove a difference. Unequal ones need not be comparable.
    fn contradicts(&self, other: &Self) -> bool {
        self != other
    }
}

impl ComparedDigest for Digest {}
impl ComparedDigest for EventCheckpoint {}
impl ComparedDigest for u64 {}

impl ComparedDigest for OrderDigest {
    /// A member that has started from a snapshot between two snapshot points covers other events.
    /// The number of sequences differs if a version of the application has changed their types.
    fn contradicts(&self, other: &Self) -> bool {
        self.first == other.first && self.sequences == other.sequences && self != other
    }
}

/// Returns the nodes whose digests count.
pub(super) fn voter_peers(raft: &Raft) -> Vec<PeerId> {
    let voters = raft.configuration().voters.iter();
    voters.map(|voter| voter.peer).collect()
}

/// The recent digests of all members of one generation.
#[derive(Debug)]
pub(super) struct DigestTable<D> {
    own: BTreeMap<Index, D>,
    others: BTreeMap<PeerId, BTreeMap<Index, D>>,
    /// The peers for which [`Divergence::FromPeer`] has been returned.
    reported: BTreeSet<PeerId>,
}

impl<D> Default for DigestTable<D> {
    fn default() -> Self {
        Self {
            own: BTreeMap::new(),
            others: BTreeMap::new(),
            reported: BTreeSet::new(),
        }
    }
}

impl<D: ComparedDigest> DigestTable<D> {
    /// Records a digest of the local state.
    pub(super) fn record_own(&mut self, index: Index, digest: D) {
        insert_bounded(&mut self.own, index, digest);
    }

    /// Records a digest of `peer`.
    pub(super) fn record_peer(&mut self, peer: PeerId, index: Index, digest: D) {
        insert_bounded(self.others.entry(peer).or_default(), index, digest);
    }

    /// Compares the local digests with those of `voters`, which includes this member if it votes.
    pub(super) fn compare(&mut self, voters: &[PeerId]) -> Option<Divergence> {
        // Only a majority identifies the faulty member. If a single differing peer were enough, one
        // faulty member would stop all correct ones.
        let is_outvoted = |it: &Contradiction<D>| self.has_majority(it.index, it.theirs, voters);
        let outvoted = self.contradictions(voters).find(is_outvoted);
        match outvoted {
            Some(it) => Some(Divergence::FromMajority(it.index)),
            None => self.compare_with_peers(voters),
        }
    }

    /// Returns a voter that has another digest, and that has not been returned before.
    pub(super) fn compare_with_peers(&mut self, voters: &[PeerId]) -> Option<Divergence> {
        let is_new = |it: &Contradiction<D>| !self.reported.contains(&it.peer);
        let Contradiction { index, peer, .. } = self.contradictions(voters).find(is_new)?;
        self.reported.insert(peer);
        Some(Divergence::FromPeer(index, peer))
    }

    /// Returns the latest index at which a voter contradicts the member `me`, unless a majority has
    /// confirmed its digest at that index or a later one.
    pub(super) fn disputed(&self, me: PeerId, voters: &[PeerId]) -> Option<Index> {
        let index = self.contradictions(voters).next()?.index;
        let own_vote = usize::from(voters.contains(&me));
        let mut later = self.own.range(index..);
        let is_confirmed = later
            .any(|(index, own)| self.votes(*index, *own, voters) + own_vote > voters.len() / 2);
        (!is_confirmed).then_some(index)
    }

    /// Returns the digests of `voters` that contradict the local ones, starting with the newest.
    fn contradictions(&self, voters: &[PeerId]) -> impl Iterator<Item = Contradiction<D>> {
        self.own.iter().rev().flat_map(move |(&index, own)| {
            let digests = self.digests_at(index, voters);
            let differing = digests.filter(move |(_, theirs)| own.contradicts(theirs));
            differing.map(move |(peer, theirs)| Contradiction {
                index,
                peer,
                theirs,
            })
        })
    }

    /// Returns the local digests after `index`.
    pub(super) fn own_after(&self, index: Index) -> impl Iterator<Item = (Index, D)> {
        self.own
            .range(index.next()..)
            .map(|(index, own)| (*index, *own))
    }

    /// Discards the local digests for which `is_retained` returns `false`.
    pub(super) fn retain_own(&mut self, is_retained: impl Fn(&D) -> bool) {
        self.own.retain(|_, own| is_retained(own));
    }

    /// Returns the latest local digest before `index` that a majority of `voters` has confirmed.
    pub(super) fn confirmed_before(&self, index: Index, voters: &[PeerId]) -> Option<D> {
        let mut earlier = self.own.range(..index);
        let confirmed = earlier.rfind(|(index, own)| self.has_majority(**index, **own, voters));
        confirmed.map(|(_, own)| *own)
    }

    /// Returns the latest local digest.
    pub(super) fn latest(&self) -> Option<(Index, D)> {
        let (index, digest) = self.own.last_key_value()?;
        Some((*index, *digest))
    }

    /// Returns whether `peer` has sent a digest.
    pub(super) fn knows(&self, peer: &PeerId) -> bool {
        self.others.contains_key(peer)
    }

    /// Returns whether a peer has sent a digest for `index`, and this member has recorded none.
    pub(super) fn is_awaited(&self, index: Index) -> bool {
        let mut others = self.others.values();
        others.any(|digests| digests.contains_key(&index)) && !self.own.contains_key(&index)
    }

    /// Returns whether any peer has sent a digest.
    pub(super) fn knows_any_peer(&self) -> bool {
        !self.others.is_empty()
    }

    /// Discards the digests of the peers for which `is_retained` returns `false`.
    pub(super) fn retain_peers(&mut self, is_retained: impl Fn(&PeerId) -> bool) {
        self.others.retain(|peer, _| is_retained(peer));
    }

    /// Returns the digests that `voters` have sent for `index`.
    fn digests_at(&self, index: Index, voters: &[PeerId]) -> impl Iterator<Item = (PeerId, D)> {
        let digest_of = move |peer: &PeerId| Some((*peer, *self.others.get(peer)?.get(&index)?));
        voters.iter().filter_map(digest_of)
    }

    fn has_majority(&self, index: Index, digest: D, voters: &[PeerId]) -> bool {
        self.votes(index, digest, voters) > voters.len() / 2
    }

    /// Returns the number of other voters that have `digest` at `index`.
    fn votes(&self, index: Index, digest: D, voters: &[PeerId]) -> usize {
        let digests = self.digests_at(index, voters);
        digests.filter(|(_, theirs)| *theirs == digest).count()
    }
}

/// A digest of a voter that contradicts the local one.
struct Contradiction<D> {
    index: Index,
    peer: PeerId,
    theirs: D,
}

fn insert_bounded<D>(digests: &mut BTreeMap<Index, D>, index: Index, digest: D) {
    digests.insert(index, digest);
    if digests.len() > DIGESTS_MAX {
        digests.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 32])
    }

    fn digest(n: u8) -> Digest {
        Digest::from_bytes([n; 32])
    }

    /// Returns the result on voter 0 if the voters have these states at index 7.
    fn compare(states: &[u8]) -> Option<Divergence> {
        let mut digests = DigestTable::default();
        digests.record_own(Index(7), digest(states[0]));
        for (n, state) in (0..).zip(states).skip(1) {
            digests.record_peer(peer(n), Index(7), digest(*state));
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
    fn only_digests_of_voters_at_the_same_index_are_compared() {
        let mut digests = DigestTable::default();
        let voters = [0, 1, 2].map(peer);
        digests.record_own(Index(7), digest(1));
        for voter in [1, 2] {
            digests.record_peer(peer(voter), Index(8), digest(2));
            digests.record_peer(peer(voter + 2), Index(7), digest(2));
        }
        assert_eq!(digests.compare(&voters), None);
        digests.record_own(Index(8), digest(3));
        let from_majority = Divergence::FromMajority(Index(8));
        assert_eq!(digests.compare(&voters), Some(from_majority));
    }

    #[test]
    fn a_digest_is_confirmed_only_by_a_majority() {
        let mut digests = DigestTable::default();
        let voters = [0, 1, 2].map(peer);
        for (index, states) in [(1, [1_u64, 1, 1]), (2, [2, 2, 9]), (3, [3, 9, 9])] {
            digests.record_own(Index(index), states[0]);
            digests.record_peer(peer(1), Index(index), states[1]);
            digests.record_peer(peer(2), Index(index), states[2]);
        }
        assert_eq!(digests.confirmed_before(Index(3), &voters), Some(1));
        assert_eq!(digests.confirmed_before(Index(1), &voters), None);
    }

    #[test]
    fn a_digest_is_disputed_until_a_majority_confirms_it_or_a_later_one() {
        let mut digests = DigestTable::default();
        let voters = [0, 1, 2].map(peer);
        let disputed = |digests: &DigestTable<_>| digests.disputed(peer(0), &voters);
        digests.record_own(Index(1), digest(1));
        digests.record_peer(peer(3), Index(1), digest(9));
        assert_eq!(disputed(&digests), None);
        digests.record_peer(peer(1), Index(1), digest(9));
        digests.record_own(Index(2), digest(2));
        assert_eq!(disputed(&digests), Some(Index(1)));
        digests.record_peer(peer(2), Index(2), digest(2));
        assert_eq!(disputed(&digests), None);
        // A member without a vote needs two voters.
        assert_eq!(digests.disputed(peer(3), &voters), Some(Index(1)));
    }

    #[test]
    fn each_differing_peer_is_reported_once() {
        let mut digests = DigestTable::default();
        let voters = [0, 1].map(peer);
        for index in 1..40 {
            digests.record_own(Index(index), digest(1));
            digests.record_peer(peer(1), Index(index), digest(2));
            assert_eq!(digests.compare(&voters).is_some(), index == 1);
        }
        assert_eq!(digests.own.len(), DIGESTS_MAX);
    }
}
