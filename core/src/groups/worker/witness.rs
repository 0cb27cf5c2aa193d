//! Reports the state of a member to the simulator, which compares it with the other members.

use smalti_base::id::Digest;
use smalti_consensus::Index;

use super::Worker;
use crate::witness::{Held, Witness};

/// A simulator is told of the state each time that so many more entries were applied.
const WITNESSED_EVERY: u64 = 8;
/// ... or one for each so many bytes of it, where that is more.
const WITNESSED_LEN: u64 = 64;

impl Worker {
    /// Tells a simulator what this member holds, at every few entries: seldom where that is much.
    pub(super) fn bear_witness(&mut self, witness: Witness) {
        let Some(version) = self.version() else {
            return;
        };
        if version.index < self.witness_at {
            return;
        }
        let command_type = self.parts.writer.command_type();
        let schema = command_type.and_then(|it| it.schema.to_bytes());
        let schema = schema.unwrap_or_default();
        if let Some((state, len)) = self.parts.machine.state().digest() {
            // Powers of two, so that members tell of the same entries though one has told of more.
            let every = (len as u64 / WITNESSED_LEN).next_power_of_two();
            let every = every.max(WITNESSED_EVERY);
            self.witness_at = Index((version.index.0 / every + 1) * every);
            witness(Held {
                group: self.parts.group,
                version,
                commands: Digest::of("commands of a member", &[&schema]),
                state,
            });
        }
    }
}
