//! Prevents all idle workers of a node from claiming the same message.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use smalti_base::sync::IgnorePoison;
use smalti_collections::log::Queue;
use smalti_consensus::{Generation, Index};

/// The generation and the applied index of this node's copy of a log, and whether it is online.
pub(super) type AppliedState = (Option<Generation>, Index, bool);

/// Counts the messages that this node's workers have requested since the state last changed.
///
/// A rejected worker waits for the next change. The claim of an admitted worker is a command, so
/// the state changes when the claim commits, or when this node loses or regains its leader.
#[derive(Default)]
pub(super) struct ClaimLimiter(Mutex<RequestedMessages>);

#[derive(Default)]
struct RequestedMessages {
    state: AppliedState,
    counts: BTreeMap<(Arc<str>, Queue), u64>,
}

impl ClaimLimiter {
    /// Returns whether a worker may claim `limit` messages from `queue`, which has `available`
    /// messages in `state`.
    pub(super) fn admit(
        &self,
        state: AppliedState,
        queue: (Arc<str>, Queue),
        available: u64,
        limit: u32,
    ) -> bool {
        let mut requested = self.0.lock().ignore_poison();
        if std::mem::replace(&mut requested.state, state) != state {
            requested.counts.clear();
        }
        let count = requested.counts.entry(queue).or_default();
        let is_admitted = *count < available;
        if is_admitted {
            *count += u64::from(limit);
        }
        is_admitted
    }

    /// Forgets the requests after a claim has failed, because the state may not have changed.
    pub(super) fn reset(&self) {
        self.0.lock().ignore_poison().counts.clear();
    }
}
