//! Checks that the members of a group have the same state after applying the same entries.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, GroupId};
use smalti_core::observer::ReplicaState;

use crate::NodeIndex;

/// The number of state digests that are retained. Members that lag further behind are not compared.
const RETAINED_MAX: usize = 4_096;

/// Identifies a state by group, generation, log index and application version.
type StateKey = (GroupId, Digest, u64, u32);

/// Compares the state digests that group members report.
///
/// The check stores each digest with the first host that reported it.
#[derive(Default)]
pub(super) struct DivergenceCheck {
    held: BTreeMap<StateKey, (Digest, NodeIndex)>,
    /// The keys of `held` in insertion order, for eviction.
    order: std::collections::VecDeque<StateKey>,
    /// The first divergence that was found.
    pub(super) mismatch: Option<StateMismatch>,
}

/// Two members whose states differ after the same entry.
pub(super) struct StateMismatch {
    pub(super) hosts: [NodeIndex; 2],
    pub(super) entry: u64,
}

impl DivergenceCheck {
    /// Compares the state of `node` with that of the first member that applied the same entry.
    pub(super) fn compare(&mut self, node: NodeIndex, held: &ReplicaState) {
        let entry = held.version.index.0;
        let key = (
            held.group,
            held.version.generation.0,
            entry,
            held.encoding_version,
        );
        let (first, first_host) = *self.held.entry(key).or_insert_with(|| {
            self.order.push_back(key);
            (held.state, node)
        });
        if first != held.state && self.mismatch.is_none() {
            let hosts = [first_host, node];
            self.mismatch = Some(StateMismatch { hosts, entry });
        }
        if self.order.len() > RETAINED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.held.remove(&oldest);
        }
    }
}
