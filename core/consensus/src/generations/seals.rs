//! Decides whether a member may leave its generation under a seal.

use smalti_base::id::PeerId;
use smalti_base::mutant;

use super::GenerationScope;
use crate::entries::{Payload, Seal};
use crate::ids::{Index, Member};

/// Records that `peer` has left this member's generation under the committed `seal`.
pub(crate) fn on_seal_reported(scope: &mut GenerationScope<'_>, peer: PeerId, seal: Seal) {
    if scope.generation == seal.generation() {
        scope.node.handshakes.record_seal(peer, seal);
        scope.raft.record_committed(seal.at);
    }
}

/// Returns the seal that allows this member to leave its generation. The seal was either applied
/// locally or reported by a member that has left.
pub(super) fn seal_to_leave_by(scope: &GenerationScope<'_>) -> Option<Seal> {
    // Safety: until the seal is committed, the generation may still count on this member.
    if mutant!(scope.node.ctx.config, LeavesBeforeCommit) {
        return uncommitted_seal(scope);
    }
    if let Some(seal) = scope.applied.status.seal() {
        return is_final(scope, seal).then_some(*seal);
    }
    // Ignore seals that peers have reported while this member has a live leader. The member then
    // learns the status of the generation from the log.
    if scope.raft.has_live_leader(scope.now) {
        return None;
    }
    let reported = scope.node.handshakes.seals().map(|(_, seal)| seal);
    let reported = reported.filter(|seal| seal.generation() == scope.generation);
    let latest = reported.max_by_key(|seal| seal.at.index)?;
    is_final(scope, &latest).then_some(latest)
}

/// Returns whether this member may still leave under `seal`. A later entry may have reopened the
/// generation.
///
/// The member must stay once its log contains the entry that reopens the generation, even if it
/// does not know that entry to be committed. The member has acknowledged the entry, so the
/// generation may have reopened and may rely on this member for the quorum of later commands. There
/// is one exception. If so many voters have left under the seal that the remaining voters form no
/// quorum, the entry cannot have been committed, and the member may leave.
fn is_final(scope: &GenerationScope<'_>, seal: &Seal) -> bool {
    let raft = &scope.raft;
    let applied = scope.applied;
    let reopens = |index| {
        let payload = raft.log().entry(Index(index)).map(|entry| &entry.payload);
        matches!(payload, Some(Payload::Reopened { seal: of }) if *of == seal.at)
    };
    if mutant!(scope.node.ctx.config, LeavesAfterReopening) {
        return true;
    }
    // This member has applied the reopening, so the entry is committed.
    if applied.status.seal().is_none() && applied.index > seal.at.index {
        return false;
    }
    let mut later_indexes = seal.at.index.0 + 1..=raft.last().index.0;
    if !later_indexes.any(reopens) {
        return true;
    }
    let has_left = |voter: &Member| {
        scope.node.handshakes.seals().any(|(peer, by)| {
            peer == voter.peer
                && by.generation() == seal.generation()
                && by.at.index <= seal.at.index
        })
    };
    !raft.configuration().is_quorum(|voter| !has_left(voter))
}

/// Returns the seal that would result if the whole log were committed. Only a deliberate bug uses
/// this.
fn uncommitted_seal(scope: &GenerationScope<'_>) -> Option<Seal> {
    let config = &scope.node.ctx.config;
    let applied = scope.applied;
    let mut status = applied.status.clone();
    for entry in applied.remaining(scope.raft.log()) {
        status.apply(config, scope.generation, applied.commands, entry);
    }
    status.seal().copied()
}
