//! Whether the members of each group hold the same after the same entries.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, GroupId};
use smalti_core::witness::Held;

use super::current::CurrentRun;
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
    fn hold(&mut self, node: NodeIndex, held: &Held) {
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

/// Takes note of what a member holds, in the run that is under way.
pub(super) fn note(held: Held) {
    let Some(run) = CurrentRun::get() else {
        return;
    };
    let mut state = run.lock();
    if let Some(node) = state.host_here()
        && !state.host(node).fenced
    {
        state.agreement.hold(node, &held);
    }
}
