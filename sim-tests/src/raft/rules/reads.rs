//! The rule for a member's own strong reads: a read completes only once the member has applied a
//! read index that was obtained after the read began.
//!
//! The index comes from a leader's reply to a request that was first sent after that time, or from
//! a quorum that has confirmed the member's own leadership since then.

use std::collections::BTreeMap;

use smalti_consensus::driver::ReadId;
use smalti_consensus::ids::Index;

use super::MemberView;
use super::leader::{LeaderRules, ReadArrival};
use super::points::{self, ReachedPoints};
use super::tally::Electorate;

#[derive(Debug)]
struct LocalRead {
    /// The number of different requests that the member had sent when the read began.
    earlier_requests: usize,
    /// The arrival of the read in the member's latest term as the leader, until it is confirmed.
    arrival: Option<ReadArrival>,
    /// The lowest read index that has been obtained for the read.
    index: Option<Index>,
}

impl LocalRead {
    fn obtain(&mut self, index: Index) {
        self.index = Some(self.index.map_or(index, |known| known.min(index)));
    }
}

/// The pending reads of a node.
#[derive(Default)]
pub(super) struct LocalReads {
    pending: BTreeMap<ReadId, LocalRead>,
    /// The position of each request id in the order of their first transmissions. The ids do not
    /// always increase, because a read needs another index after a change of the generation.
    requests: BTreeMap<u64, usize>,
}

impl LocalReads {
    /// Records a new read, and its `arrival` if the member leads.
    pub(super) fn start(&mut self, id: ReadId, arrival: Option<ReadArrival>) {
        let read = LocalRead {
            earlier_requests: self.requests.len(),
            arrival,
            index: None,
        };
        self.pending.insert(id, read);
    }

    pub(super) fn fail(&mut self, id: ReadId) {
        self.pending.remove(&id);
    }

    /// Lets the pending reads arrive at the member itself, which has become the leader.
    pub(super) fn restart_at(&mut self, mut arrive: impl FnMut() -> ReadArrival) {
        for read in self.pending.values_mut() {
            read.arrival = Some(arrive());
        }
    }

    /// Discards the read indexes, which are meaningless in another generation.
    pub(super) fn forget_indexes(&mut self) {
        for read in self.pending.values_mut() {
            read.arrival = None;
            read.index = None;
        }
    }

    pub(super) fn requested(&mut self, id: u64) {
        let position = self.requests.len();
        self.requests.entry(id).or_insert(position);
    }

    pub(super) fn on_reply(
        &mut self,
        id: u64,
        index: Index,
        view: &MemberView,
        reached: &mut ReachedPoints,
    ) {
        // An unknown id belongs to an earlier run of the node.
        let Some(&position) = self.requests.get(&id) else {
            return;
        };
        for read in self.pending.values_mut() {
            if position >= read.earlier_requests {
                read.obtain(index);
                reached.add_if(index > view.commit, points::READ_INDEX_AHEAD);
            } else {
                reached.add(points::READ_AFTER_REQUEST);
            }
        }
    }

    /// Records the read indexes of the reads that a quorum has confirmed to `leader`.
    pub(super) fn confirm(&mut self, leader: &LeaderRules, electorate: &Electorate<'_>) {
        for read in self.pending.values_mut() {
            let is_confirmed =
                |it: &mut ReadArrival| leader.tally_read(*it, electorate).is_quorum();
            if let Some(arrival) = read.arrival.take_if(is_confirmed) {
                read.obtain(arrival.index_min);
            }
        }
    }

    /// Checks a read that completes with the state at `applied`.
    pub(super) fn check_ready(&mut self, id: ReadId, applied: Index, view: &MemberView) {
        let me = view.me;
        let read = self.pending.remove(&id);
        let Some(index) = read.as_ref().and_then(|read| read.index) else {
            panic!(
                "{me} completes {id:?}, but neither a quorum nor a leader has confirmed it since \
                 it began: {read:?}"
            );
        };
        assert!(
            applied >= index,
            "{me} completes {id:?} at {applied}, but its read index is at least {index}"
        );
    }
}
