//! The commands that the checker runs as the operator.

use std::time::Duration;

use smalti_base::id::GroupId;
use smalti_core::Network;
use smalti_core::groups::GroupStatus;

use super::app::group_name;
use super::cluster::DeploymentChecker;
use crate::remedies::reported_commands;

/// An operator command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Forces the recovery of a group that has lost its quorum.
    Recover,
    /// Creates an empty group.
    Create,
    /// Creates the group from the [backup](DeploymentChecker::back_up).
    Restore,
    /// Resolves a conflict in favour of the active generation.
    Resolve,
}

impl DeploymentChecker {
    /// Takes a backup of `group`.
    ///
    /// # Errors
    /// Fails if the group is unavailable.
    pub async fn back_up(&self, group: usize) -> Result<(), String> {
        let host = &self.shop.replicas()[0];
        let began = self.now();
        let backup = self.on(host, group, async move |network, _| {
            let mut backup = Vec::new();
            let id = id(&network, group)?;
            let taken = network.admin().backup(id, &mut backup).await;
            taken.map(|_| backup).map_err(|error| error.to_string())
        });
        let backup = backup.await??;
        self.board.get().groups[group].backup = Some((began, backup));
        Ok(())
    }

    /// Permits the loss of the writes to `group` that were acknowledged after the backup began.
    pub fn permit_loss_since_backup(&self, group: usize) {
        let writes = &mut self.board.get().groups[group];
        let began = writes.backup.as_ref().map(|(began, _)| *began);
        for write in writes.acknowledged.values_mut() {
            write.may_be_lost |= Some(write.at) >= began;
        }
    }

    /// Returns how long the operator waits before applying `remedy`.
    pub(super) fn intervention_delay(&self, remedy: Remedy) -> Duration {
        let intervention_delay = self.setup().intervention_delay;
        match remedy {
            // These commands fail until the members have been unreachable for 60 s.
            Remedy::Create | Remedy::Restore => intervention_delay.max(Duration::from_secs(65)),
            Remedy::Recover | Remedy::Resolve => intervention_delay,
        }
    }

    /// Returns the status of `group` on each replica that reports the command of `remedy`.
    fn reporting(&self, group: usize, remedy: Remedy) -> Vec<(String, GroupStatus)> {
        let command = format!("{remedy:?}").to_lowercase();
        let name = group_name(group);
        let mut statuses = self.statuses(group);
        statuses.retain(|(host, _)| {
            let metrics = self.board.get().processes[host].network.metrics().read();
            let groups = metrics.groups.iter().filter(|it| *it.name == name);
            let mut reasons = groups.filter_map(|it| it.unavailable.as_ref());
            reasons.any(|reason| reported_commands(reason).contains(&command))
        });
        statuses
    }

    /// Returns the command that the replicas report for `group`, or `None` if they report none or
    /// `permitted` does not allow it.
    pub(super) fn required(&self, group: usize, permitted: Remedy) -> Option<Remedy> {
        let statuses = self.statuses(group);
        let statuses = || statuses.iter().map(|(_, status)| status);
        let is_stranded = |(_, status): &(String, GroupStatus)| {
            statuses().any(|it| it.is_online && it.generation != status.generation)
        };
        // A conflict can be resolved only if both generations have a leader. Here, too few of the
        // old disks have returned for the old generation to elect one.
        if permitted == Remedy::Resolve
            && (self.reporting(group, Remedy::Recover).iter()).any(is_stranded)
        {
            return Some(Remedy::Recover);
        }
        let creates = matches!(permitted, Remedy::Create | Remedy::Restore);
        let is_required = !self.reporting(group, permitted).is_empty()
            && (!creates || statuses().all(|status| status.waiting.is_some()));
        is_required.then_some(permitted)
    }

    pub(super) async fn apply(&self, group: usize, remedy: Remedy) -> Result<(), String> {
        self.control
            .note(&format!("operator: {remedy:?} group {group}"));
        tracing::info!(group, ?remedy, "operator runs a command");
        self.board.get().groups[group].was_forced = true;
        let backup = self.board.get().groups[group].backup.clone();
        let statuses = self.reporting(group, remedy).into_iter();
        let best = statuses.max_by_key(|(_, it)| it.applied);
        let (host, status) = best.ok_or("no replica reports the command")?;
        let result = self.on(
            &host,
            group,
            async move |network, map| -> smalti_sim::AppResult {
                match remedy {
                    Remedy::Recover => map.recover()?,
                    Remedy::Create => network.admin().create(id(&network, group)?)?,
                    Remedy::Restore => {
                        let (_, backup) = backup.ok_or("there is no backup")?;
                        let backup = smalti_core::admin::Backup::open(&backup[..]).await?;
                        network
                            .admin()
                            .restore(id(&network, group)?, backup)
                            .await?;
                    }
                    Remedy::Resolve => {
                        map.resolve(status.conflict.ok_or("there is no conflict")?.active)?;
                    }
                }
                Ok(())
            },
        );
        let failed = |error| format!("{remedy:?} failed on {host}: {error}{}", self.describe());
        result.await?.map_err(failed)
    }
}

fn id(network: &Network, group: usize) -> Result<GroupId, String> {
    let groups = network.metrics().read().groups;
    let name = group_name(group);
    let found = groups.iter().find(|it| *it.name == name);
    found
        .map(|it| it.group)
        .ok_or(format!("the node has no group {name}"))
}
