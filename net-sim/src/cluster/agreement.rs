//! Whether the members of each group hold the same after the same entries.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, GroupId};
use smalti_core::observer::ReplicaState;

use crate::NodeIndex;

/// So many states are kept in mind. Members that are further behind are not compared.
const KEPT: usize = 4_096;

/// A state: of which group and generation, after which entry, and of which version of the application.
type Place = (GroupId, Digest, u64, Digest);

/// What members hold, and who was the first to.
#[derive(Default)]
pub(super) struct Agreement {
    held: BTreeMap<Place, (Digest, NodeIndex)>,
    /// The last places, in the order in which they were first come to.
    order: std::collections::VecDeque<Place>,
    /// The first that were found to differ.
    pub(super) difference: Option<Difference>,
}

/// Two members that hold something else after the same entry.
pub(super) struct Difference {
    pub(super) hosts: [NodeIndex; 2],
    pub(super) entry: u64,
}

impl Agreement {
    /// Compares the state of `node` with that of the first member that applied the same entry.
    pub(super) fn compare(&mut self, node: NodeIndex, held: &ReplicaState) {
        let entry = held.version.index.0;
        let place = (held.group, held.version.generation.0, entry, held.commands);
        let (first, by) = *self.held.entry(place).or_insert_with(|| {
            self.order.push_back(place);
            (held.state, node)
        });
        if first != held.state && self.difference.is_none() {
            let hosts = [by, node];
            self.difference = Some(Difference { hosts, entry });
        }
        if self.order.len() > KEPT
            && let Some(oldest) = self.order.pop_front()
        {
            self.held.remove(&oldest);
        }
    }
}
