//! The commands that the checker runs as the operator.

use std::collections::BTreeSet;

use super::cluster::Cluster;

/// An operator command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Forces the recovery of a group that has lost its quorum.
    Recover,
    /// Creates an empty group.
    Create,
    /// Resolves a conflict in favour of the generation of the first replica.
    Resolve,
}

impl Cluster {
    /// Returns whether the status of `group` tells an operator to apply `remedy`.
    pub(super) fn requires(&self, group: usize, remedy: Remedy) -> bool {
        let statuses = self.statuses(group);
        let mut statuses = statuses.iter().map(|(_, status)| status);
        match remedy {
            Remedy::Recover => statuses.any(|status| status.stalled.is_some()),
            Remedy::Create => statuses.all(|status| status.waiting.is_some()),
            Remedy::Resolve => {
                statuses
                    .map(|it| it.generation)
                    .collect::<BTreeSet<_>>()
                    .len()
                    > 1
            }
        }
    }

    pub(super) async fn apply(&self, group: usize, remedy: Remedy) -> Result<(), String> {
        self.control
            .note(&format!("operator: {remedy:?} group {group}"));
        tracing::info!(group, ?remedy, "operator acts");
        let statuses = self.statuses(group);
        match remedy {
            Remedy::Recover => {
                let stalled = statuses.iter().filter(|(_, it)| it.stalled.is_some());
                let best = stalled.max_by_key(|(_, status)| status.applied);
                let (host, _) = best.ok_or("no replica reports a lost quorum")?;
                self.on(host, group, async |_, map| map.recover()).await
            }
            Remedy::Create | Remedy::Resolve => Err(format!("no command {remedy:?}")),
        }
    }
}
