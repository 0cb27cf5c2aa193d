//! Whether the members of a group hold the same.
//!
//! A state machine may come to something else on one member than on the others: by a clock, by the order of a hashed map, by memory
//! that has gone bad. Nobody would notice until it leads. So members digest their states where they make snapshots of them, all at
//! the same entries, and tell each other. One that differs from a majority stops.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use smalti_base::id::{Digest, PeerId};
use smalti_consensus::{Generation, Index};

/// So many states are kept in mind for each member.
const KEPT: usize = 4;

/// The state after the last command at an entry.
pub(super) type Checked = (Index, Digest);

/// States that were digested, on their way to who compares them.
#[derive(Default)]
pub(super) struct Digested(Mutex<Vec<Checked>>);

impl Digested {
    pub(super) fn note(&self, checked: Checked) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.last() != Some(&checked) {
            all.push(checked);
        }
    }

    pub(super) fn take(&self) -> Vec<Checked> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// What comes of comparing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// This member holds something else at this entry than a majority of the voters does.
    IsWrong(Index),
    /// It holds something else than that member, and there is no majority that would tell who is right.
    Differs(Index, PeerId),
}

/// The latest states of the members, by digest.
#[derive(Default)]
pub(super) struct Agreement {
    generation: Option<Generation>,
    own: BTreeMap<Index, Digest>,
    others: BTreeMap<PeerId, BTreeMap<Index, Digest>>,
    /// The members with which a difference was told of.
    told: BTreeSet<PeerId>,
}

impl Agreement {
    /// States of different generations have nothing to do with each other.
    fn enter(&mut self, generation: Option<Generation>) {
        if self.generation != generation {
            *self = Self {
                generation,
                ..Self::default()
            };
        }
    }

    /// Notes a state of this member's.
    pub(super) fn hold(&mut self, generation: Option<Generation>, (index, digest): Checked) {
        self.enter(generation);
        keep(&mut self.own, index, digest);
    }

    /// Notes a state of another member's, which belongs to `theirs`.
    pub(super) fn hear(
        &mut self,
        generation: Option<Generation>,
        theirs: Option<Generation>,
        peer: PeerId,
        (index, digest): Checked,
    ) {
        self.enter(generation);
        if theirs == generation {
            keep(self.others.entry(peer).or_default(), index, digest);
        }
    }

    /// Compares what is known. `voters` are all, this member among them if it votes.
    pub(super) fn judge(&mut self, me: PeerId, voters: &[PeerId]) -> Option<Verdict> {
        let majority = voters.len() / 2 + 1;
        for (index, own) in self.own.iter().rev() {
            let others = voters.iter().filter(|peer| **peer != me);
            let mut differ = Vec::new();
            let mut counts: BTreeMap<&Digest, usize> = BTreeMap::new();
            for peer in others {
                if let Some(theirs) = self.others.get(peer).and_then(|held| held.get(index))
                    && theirs != own
                {
                    differ.push(*peer);
                    *counts.entry(theirs).or_default() += 1;
                }
            }
            // What others hold alike is right only where they are a majority without this one: of two that differ nobody knows who is.
            if counts.values().any(|count| *count >= majority) {
                return Some(Verdict::IsWrong(*index));
            }
            if let Some(new) = differ.into_iter().find(|peer| self.told.insert(*peer)) {
                return Some(Verdict::Differs(*index, new));
            }
        }
        None
    }
}

fn keep(held: &mut BTreeMap<Index, Digest>, index: Index, digest: Digest) {
    held.insert(index, digest);
    while held.len() > KEPT {
        held.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATION: Option<Generation> = Some(Generation(Digest::from_bytes([1; 32])));

    fn peer(n: u8) -> PeerId {
        PeerId::from_bytes([n; 32])
    }

    fn state(index: u64, n: u8) -> Checked {
        (Index(index), Digest::from_bytes([n; 32]))
    }

    /// What member 0 finds where the voters hold this at one entry.
    fn judged(held: &[u8]) -> Option<Verdict> {
        let mut agreement = Agreement::default();
        agreement.hold(GENERATION, state(7, held[0]));
        for (n, digest) in held.iter().enumerate().skip(1) {
            agreement.hear(GENERATION, GENERATION, peer(n as u8), state(7, *digest));
        }
        let voters: Vec<PeerId> = (0..held.len()).map(|n| peer(n as u8)).collect();
        agreement.judge(peer(0), &voters)
    }

    #[test]
    fn who_differs_from_a_majority_is_wrong_and_without_one_nobody_is() {
        let index = Index(7);
        assert_eq!(judged(&[5, 5, 5]), None);
        assert_eq!(judged(&[5, 6, 6]), Some(Verdict::IsWrong(index)));
        assert_eq!(judged(&[5, 5, 6]), Some(Verdict::Differs(index, peer(2))));
        assert_eq!(judged(&[5, 6]), Some(Verdict::Differs(index, peer(1))));
        assert_eq!(judged(&[5, 6, 7]), Some(Verdict::Differs(index, peer(1))));
        assert_eq!(judged(&[5, 6, 6, 5, 6]), Some(Verdict::IsWrong(index)));
    }

    #[test]
    fn only_states_at_the_same_entry_of_the_same_generation_are_compared() {
        let mut agreement = Agreement::default();
        let voters = [0, 1, 2].map(peer);
        agreement.hold(GENERATION, state(7, 1));
        for other in [1, 2] {
            agreement.hear(GENERATION, GENERATION, peer(other), state(8, 2));
            agreement.hear(GENERATION, None, peer(other), state(7, 2));
        }
        assert_eq!(agreement.judge(peer(0), &voters), None);
        agreement.hold(GENERATION, state(8, 3));
        let wrong = Verdict::IsWrong(Index(8));
        assert_eq!(agreement.judge(peer(0), &voters), Some(wrong));
        agreement.hold(None, state(8, 3));
        assert_eq!(agreement.judge(peer(0), &voters), None);
    }

    #[test]
    fn a_difference_is_told_once_for_each_member() {
        let mut agreement = Agreement::default();
        let voters = [0, 1].map(peer);
        for index in 1..9 {
            agreement.hold(GENERATION, state(index, 1));
            agreement.hear(GENERATION, GENERATION, peer(1), state(index, 2));
            let verdict = agreement.judge(peer(0), &voters);
            assert_eq!(verdict.is_some(), index == 1);
        }
        assert_eq!(agreement.own.len(), KEPT);
    }
}
