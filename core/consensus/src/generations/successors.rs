//! Uses node names to prove that a member of an in-memory group has failed.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::recovery_probe::ProbeAnswer;
use crate::group::state::Group;
use crate::{NamedVoter, NodeName, Payload};

impl Group {
    /// Returns the local node's name and uptime, for a hello.
    pub(crate) fn name_and_uptime(&self, now: Instant) -> Option<(NodeName, Duration)> {
        self.name.map(|it| (it.name, now.since(it.since)))
    }

    /// Returns the names of the other voters, for a hello to `addressee`.
    ///
    /// A new member may receive the log, and then outlive all members that have met a failed voter.
    /// Without the name, it could not recognize the successor of that voter.
    pub(crate) fn voter_names(&self, now: Instant, addressee: PeerId) -> Vec<NamedVoter> {
        let voters = self.raft.log().voters_since(self.raft.commit());
        let peers = || voters.iter().map(|voter| voter.peer);
        if peers().any(|peer| peer == addressee) || mutant!(self.config, VoterNamesNotReported) {
            return Vec::new();
        }
        let others = peers().filter(|peer| *peer != self.raft.me().peer);
        let named = others.filter_map(|peer| self.ctx.named_voter(now, peer));
        named.collect()
    }

    /// Records the name and uptime from a peer's hello.
    pub(crate) fn record_name(&mut self, now: Instant, peer: PeerId, named: (NodeName, Duration)) {
        let (name, uptime) = named;
        // Safety: a successor must have started after the last message from its predecessor. A
        // duplicate name could otherwise fork the group during a partition.
        let ignores_uptime = mutant!(self.config, SuccessorStartedEarlier);
        let started_at = if ignores_uptime { now } else { now - uptime };
        self.ctx.names.insert(peer, name, started_at, now);
    }

    /// Appends a `SharedName` entry if two members use the same name at the same time. Without the
    /// entry, a third member that never sees both at once could mistake one for a restart of the
    /// other. It would then consider a member failed that is only partitioned.
    pub(super) fn log_shared_name(&mut self, now: Instant) {
        if let Some(name) = self.ctx.unlogged_shared_name(now)
            && !mutant!(self.config, SharedNameNotLogged)
        {
            self.propose(now, Payload::SharedName(name));
        }
    }

    /// Returns each known member that this node has met and that has a successor, which is a
    /// connected process that has replaced it under the same name.
    pub(super) fn known_successors(&self, now: Instant) -> impl Iterator<Item = (PeerId, PeerId)> {
        self.recovering.known.iter().filter_map(move |member| {
            let successor = self.ctx.successor_of(now, &member.peer)?;
            self.has_unique_name(&successor)
                .then_some((member.peer, successor))
        })
    }

    /// Maps each known member to its successor, if that is this node or is among `answers`.
    pub(crate) fn successors(
        &self,
        now: Instant,
        answers: &BTreeMap<PeerId, ProbeAnswer>,
    ) -> BTreeMap<PeerId, PeerId> {
        // The member with the best log may have started after a voter failed, so it relies on the
        // members that have met that voter. Its own log may mark a name as shared that theirs does
        // not.
        let reported = answers.values();
        let reported = reported.flat_map(|answer| &answer.surviving_state.successors);
        let reported = reported.copied().filter(|(member, successor)| {
            self.ctx.names.of(member).is_none() && self.has_unique_name(successor)
        });
        let takes_part = |peer: &PeerId| answers.contains_key(peer) || *peer == self.raft.me().peer;
        let pairs = reported.chain(self.known_successors(now));
        pairs
            .filter(|(_, successor)| takes_part(successor))
            .collect()
    }

    /// Returns whether `peer` has a name that the log does not mark as shared.
    fn has_unique_name(&self, peer: &PeerId) -> bool {
        // Check unapplied `SharedName` entries too. Such an entry may be committed although this
        // member does not know that yet.
        self.ctx.names.of(peer).is_some_and(|name| {
            let mut entries = self.unapplied_entries();
            !self.ctx.names.shared.contains(&name)
                && !entries.any(|entry| entry.payload == Payload::SharedName(name))
        })
    }
}
