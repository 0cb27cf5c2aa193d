//! Uses node names to prove that a member of an in-memory group has failed.

use std::collections::{BTreeMap, BTreeSet};

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::Instant;

use super::GenerationScope;
use super::recovery_probe::ProbeAnswer;
use crate::config::Storage;
use crate::context::Context;
use crate::entries::Payload;
use crate::ids::{Member, ReportedVoter};
use crate::raft::Raft;

/// Returns the voters of an in-memory group, for a hello to `addressee`.
///
/// A new member may receive the log, and then outlive all members that have met a failed voter.
/// Without the name, it could not recognize the successor of that voter.
pub(crate) fn reported_voters(
    now: Instant,
    ctx: &Context,
    raft: &Raft,
    addressee: PeerId,
) -> Vec<ReportedVoter> {
    if ctx.config.storage == Storage::Durable {
        return Vec::new();
    }
    let voters = raft.log().voters_since(raft.commit());
    let needs_names = voters.iter().all(|voter| voter.peer != addressee)
        && !mutant!(ctx.config, VoterNamesNotReported);
    let report = |member: Member| {
        let is_named = needs_names && member.peer != ctx.me().peer;
        let name = ctx.reported_name(now, member.peer).filter(|_| is_named);
        ReportedVoter { member, name }
    };
    voters.into_iter().map(report).collect()
}

/// Returns each of the `known` members that this node has met and that has a successor, which is a
/// connected process that has replaced it under the same name.
pub(super) fn known_successors(
    scope: &GenerationScope<'_>,
    known: &BTreeSet<Member>,
) -> Vec<(PeerId, PeerId)> {
    let pairs = known.iter().filter_map(|member| {
        let successor = scope.node.ctx.successor_of(scope.now, &member.peer)?;
        has_unique_name(scope, &successor).then_some((member.peer, successor))
    });
    pairs.collect()
}

/// Maps each known member to its successor, if that is this node or is among `answers`.
pub(super) fn successors(
    scope: &GenerationScope<'_>,
    known: &BTreeSet<Member>,
    answers: &BTreeMap<PeerId, ProbeAnswer>,
) -> BTreeMap<PeerId, PeerId> {
    let ctx = &scope.node.ctx;
    // The member with the best log may have started after a voter failed, so it relies on the
    // members that have met that voter. Its own log may mark a name as shared that theirs does not.
    let reported = answers.values();
    let reported = reported.flat_map(|answer| &answer.surviving_state.successors);
    let reported = reported.copied().filter(|(member, successor)| {
        ctx.names.of(member).is_none() && has_unique_name(scope, successor)
    });
    let takes_part = |peer: &PeerId| answers.contains_key(peer) || *peer == ctx.me().peer;
    let pairs = reported.chain(known_successors(scope, known));
    pairs
        .filter(|(_, successor)| takes_part(successor))
        .collect()
}

/// Returns whether `peer` has a name that the log does not mark as shared.
fn has_unique_name(scope: &GenerationScope<'_>, peer: &PeerId) -> bool {
    // Check unapplied `SharedName` entries too. Such an entry may be committed although this member
    // does not know that yet.
    scope.node.ctx.names.of(peer).is_some_and(|name| {
        let mut entries = scope.applied.remaining(scope.raft.log());
        !scope.applied.status.shared_names().contains(&name)
            && !entries.any(|entry| entry.payload == Payload::SharedName(name))
    })
}
