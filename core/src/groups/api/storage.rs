//! Selects the storage of a member.

use smalti_base::error::{Error, context, invalid_input};
use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::entries::Difference;

use super::join::JoinOptions;
use crate::groups::supervisor::Refusal;

impl JoinOptions {
    /// Returns the storage of this node's replica.
    pub(in crate::groups) fn storage(&self) -> Storage {
        // Safety: an application that sets a data directory expects its data to survive a restart.
        // `recover_after` declares that the data may be lost, and is invalid for a durable group.
        let prefers_memory =
            self.config.recover_after.is_some() || mutant!(self.config, DataDirectoryUnused);
        match self.requested_storage {
            Some(storage) => storage,
            None if prefers_memory => Storage::InMemory,
            None => self.groups.0.default_storage,
        }
    }

    /// Returns whether the member may join a durable group without a disk, provided that it cannot
    /// vote.
    pub(super) fn leaves_storage_open(&self) -> bool {
        self.requested_storage.is_none()
            && self.config.recover_after.is_none()
            && self.groups.0.resources.store.is_none()
    }

    /// Returns whether a member with this `preference` uses the storage of the other members.
    pub(in crate::groups) fn adopts_storage(
        &self,
        preference: Option<LeadershipPreference>,
    ) -> bool {
        self.leaves_storage_open()
            && preference.is_none_or(|it| it == LeadershipPreference::Observer)
    }

    /// Checks that the storage supports the consensus settings.
    pub(super) fn validate_storage(
        &self,
        preference: Option<LeadershipPreference>,
    ) -> Result<(), Error> {
        // The member may share the settings of durable voters, such as `min_voters`.
        if self.adopts_storage(preference) {
            return Ok(());
        }
        let result = self.config.validate_storage();
        result.map_err(|error| context("invalid consensus configuration", error))
    }

    /// Checks that a durable member has a data directory.
    pub(super) fn require_data_dir(&self, group: GroupId) -> Result<(), Error> {
        if self.storage() == Storage::InMemory || self.groups.0.resources.store.is_some() {
            return Ok(());
        }
        let name = self.name_of(group);
        Err(invalid_input(format!(
            "group '{name}' is durable, which requires a data directory; set one with \
             NetworkBuilder::with_data_dir, or remove the storage setting, with which a reader or \
             a writer with `without_vote` joins a durable group without a data directory"
        )))
    }

    /// Refuses a user that needs an in-memory member, if the node's member has adopted the storage
    /// of a durable group. The open would also fail if it were the first one on this node.
    pub(super) fn check_adopted_storage(
        &self,
        group: GroupId,
        preference: Option<LeadershipPreference>,
    ) -> Result<(), Error> {
        let has_adopted = self.groups.0.resources.store.is_none()
            && self
                .groups
                .find(group)
                .is_some_and(|it| it.storage.is_durable());
        if !has_adopted || self.adopts_storage(preference) {
            return Ok(());
        }
        let refusal = Refusal::Incompatible(Difference::Storage {
            ours: Storage::InMemory,
            theirs: Storage::Durable,
        });
        let name = self.name_of(group);
        Err(refusal.into_error(format_args!("failed to open '{name}'")))
    }
}
