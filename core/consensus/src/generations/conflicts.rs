//! Reports conflicts between durable generations, and carries out an operator's `resolve`.
//!
//! The generation that the operator keeps appends [`Payload::Resolved`]. The discarded generation
//! learns of the decision from the next summary that it receives. Its members then switch to the
//! kept generation, as in any other merge.

use smalti_base::time::Instant;

use crate::group::state::Group;
use crate::{Conflict, Generation, Merge, Message, Payload};

impl Group {
    /// Returns the conflict that involves this member's generation, and the highest epoch of the
    /// winner that is known to the losing (sealed) generation.
    pub(crate) fn find_conflict(&self) -> Option<(Conflict, u32)> {
        let ours = self.raft.generation()?;
        let other_generation = |id| {
            let peer = self.ctx.peers.get(id)?;
            peer.generation.filter(|it| *it != ours)
        };
        let mut handshakes = self.handshakes.iter();
        let Some(winner) = self.generation_status.winner() else {
            let (winner, sealed) =
                handshakes.find_map(|(id, it)| Some((it.winner?, other_generation(id)?)))?;
            let active = ours;
            return Some((Conflict { sealed, active }, winner.epoch));
        };
        // The winner may have been recovered or replaced since the conflict was logged.
        let active = handshakes
            .filter(|(_, handshake)| handshake.winner.is_none())
            .filter_map(|(id, _)| other_generation(id))
            .max_by_key(|it| *it == winner.generation)
            .unwrap_or(winner.generation);
        let sealed = ours;
        Some((Conflict { sealed, active }, winner.epoch))
    }

    /// Returns the conflict if it makes this member reject commands and strong reads.
    pub(crate) fn blocking_conflict(&self) -> Option<Conflict> {
        self.generation_status.winner().and(self.merging.conflict)
    }

    /// Sends an operator's decision to the leader of the generation `keep`.
    pub(crate) fn resolve(&mut self, now: Instant, keep: Generation) {
        let found = self.find_conflict();
        let Some((discard, epoch)) =
            found.and_then(|(it, epoch)| Some((it.other_than(keep)?, epoch)))
        else {
            return;
        };
        let message = Message::Merge(Merge::Resolve {
            keep,
            discard,
            epoch,
        });
        let members = self.ctx.members_of(Some(keep));
        for member in members.map(|(member, _)| member).collect::<Vec<_>>() {
            self.send_to(member, message.clone());
        }
        self.on_resolve(now, keep, discard, epoch);
    }

    /// Appends an operator's decision if this member leads the generation `keep`.
    pub(crate) fn on_resolve(
        &mut self,
        now: Instant,
        keep: Generation,
        discard: Generation,
        epoch: u32,
    ) {
        if self.raft.generation() != Some(keep) || !self.may_propose() {
            return;
        }
        let ours = self.generation_status.summary(keep);
        let is_repeated = self.is_open() && ours.overrules == Some(discard) && ours.epoch > epoch;
        if !is_repeated && self.generation_status.seal().is_none() {
            let epoch = self
                .generation_status
                .winner()
                .map_or(0, |it| it.epoch)
                .max(epoch);
            self.propose(now, Payload::Resolved { discard, epoch });
        }
    }
}
