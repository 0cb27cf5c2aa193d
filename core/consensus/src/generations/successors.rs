//! Uses node names to prove that a member of an in-memory group has failed.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::recovery_probe::ProbeAnswer;
use crate::group::state::Group;
use crate::{NodeName, Payload};

impl Group {
    /// Returns the local node's name and uptime, for a hello.
    pub(crate) fn name_and_uptime(&self, now: Instant) -> Option<(NodeName, Duration)> {
        self.name.map(|it| (it.name, now.since(it.since)))
    }

    /// Records the name and uptime from a writer's hello.
    pub(crate) fn record_name(&mut self, now: Instant, peer: PeerId, named: (NodeName, Duration)) {
        let (name, uptime) = named;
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

    /// Maps each known member to its successor, which is the process that has replaced it under the
    /// same name. Only successors that are among `answers` are included.
    pub(crate) fn successors(
        &self,
        now: Instant,
        answers: &BTreeMap<PeerId, ProbeAnswer>,
    ) -> BTreeMap<PeerId, PeerId> {
        // Check unapplied `SharedName` entries too. Such an entry may be committed although this
        // member does not know that yet.
        let is_shared = |name| {
            let mut entries = self.unapplied_entries();
            entries.any(|entry| entry.payload == Payload::SharedName(name))
        };
        let known = self.recovering.known.iter();
        let pairs = known.filter_map(|member| {
            let successor = self.ctx.successor_of(now, &member.peer)?;
            let name = self.ctx.names.of(&successor)?;
            (answers.contains_key(&successor) && !is_shared(name))
                .then_some((member.peer, successor))
        });
        pairs.collect()
    }
}
