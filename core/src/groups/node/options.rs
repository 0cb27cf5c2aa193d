//! The options of a join, their validation, and the selection of the storage.

use std::collections::BTreeSet;
use std::sync::Arc;

use smalti_base::error::{Error, ErrorKind, context, invalid_input};
use smalti_base::id::GroupId;
use smalti_base::mutant;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_consensus::application::ReplicatedState;
use smalti_consensus::config::{Config, LeadershipPreference, Storage};
use smalti_consensus::entries::{Difference, Retention};
use smalti_consensus::ids::Position;
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteKey, WriteVerifier};

use super::table::MemberTable;
use crate::groups::error::empty_key;
use crate::groups::member::commands::COMMAND_TIMEOUT;
use crate::groups::member::feature::Feature;
use crate::groups::supervisor::{ContentType, Joiner, MemberSettings, Refusal};
use crate::tickets::Validators;

/// The options for joining a group, except for the state machine.
pub(in crate::groups) struct JoinOptions {
    pub(in crate::groups) table: MemberTable,
    /// The group's name in logs and metrics.
    pub(in crate::groups) name: Option<Name>,
    pub(in crate::groups) key: GroupKey,
    /// See [`GroupBuilder::in_family`](crate::groups::GroupBuilder::in_family).
    pub(in crate::groups) family: Option<GroupKey>,
    pub(in crate::groups) write_key: Option<WriteKey>,
    pub(in crate::groups) write_verifier: Option<WriteVerifier>,
    pub(in crate::groups) persists_write_key: bool,
    pub(in crate::groups) joiner: Joiner,
    pub(in crate::groups) config: Config,
    /// `None` selects the [default](Self::storage).
    pub(in crate::groups) requested_storage: Option<Storage>,
    pub(in crate::groups) retention: Retention,
    pub(in crate::groups) counts_downtime: bool,
    pub(in crate::groups) discards_on_conflict: bool,
    pub(in crate::groups) join_only: bool,
    pub(in crate::groups) command_timeout: Duration,
    /// The tickets that members must have.
    pub(in crate::groups) validators: Validators,
    /// The log entries whose commands are skipped.
    pub(in crate::groups) skipped: BTreeSet<Position>,
}

/// This node's initial replica of a group.
pub(crate) struct LocalReplica {
    pub(crate) state: Box<dyn ReplicatedState>,
    /// `None` if the application opens the replica only to read it.
    pub(crate) preference: Option<LeadershipPreference>,
    /// The application version that this node announces.
    pub(crate) version: u32,
    /// The type of the contents. If this is set, the join may share a running member with the same
    /// type and settings. It then uses neither `state` nor `feature`.
    pub(crate) contents: Option<ContentType>,
    pub(crate) feature: Arc<dyn Feature>,
}

impl JoinOptions {
    /// Returns the default options of an application.
    pub(in crate::groups) fn new(table: MemberTable, key: GroupKey) -> Self {
        Self {
            name: key.name().map(Name::from),
            key,
            family: None,
            write_key: None,
            write_verifier: None,
            persists_write_key: false,
            joiner: Joiner::Application,
            config: table.context().default_config.clone(),
            requested_storage: None,
            retention: Retention::default(),
            counts_downtime: false,
            discards_on_conflict: false,
            join_only: false,
            command_timeout: COMMAND_TIMEOUT,
            validators: Validators::default(),
            skipped: BTreeSet::new(),
            table,
        }
    }

    /// Returns the settings of a member with these options, which must have been validated.
    pub(super) fn settings(
        &self,
        name: Name,
        access: &WriteAccess,
        replica: &LocalReplica,
    ) -> MemberSettings {
        let verifier = access.verifier();
        MemberSettings {
            name,
            family: self
                .family
                .as_ref()
                .map(|it| it.group_id(verifier.as_ref())),
            contents: replica.contents,
            signature: replica.state.signature(),
            version: replica.version,
            config: self.config.clone(),
            counts_downtime: self.counts_downtime,
            persists_write_key: self.persists_write_key,
            validators: self.validators.clone(),
            preference: replica.preference,
            retention: self.retention,
        }
    }

    /// Validates the keys, and returns the group's verifier if the group has a write key.
    pub(in crate::groups) fn verifier(&self) -> Result<Option<WriteVerifier>, Error> {
        if self.key.is_empty() || self.write_key.as_ref().is_some_and(WriteKey::is_empty) {
            return Err(empty_key());
        }
        let of_key = self.write_key.as_ref().map(WriteKey::verifier);
        match (of_key, self.write_verifier) {
            (Some(expected), Some(actual)) if actual != expected => Err(invalid_input(format!(
                "the write key has the verifier {expected}, which does not match the configured \
                 verifier {actual}; set only one of them, or use the key's verifier"
            ))),
            _ => Ok(of_key.or(self.write_verifier)),
        }
    }

    /// Completes and validates the options of a member with this `preference`, and returns the
    /// group's write policy.
    pub(in crate::groups) fn validate(
        &mut self,
        preference: Option<LeadershipPreference>,
    ) -> Result<WriteAccess, Error> {
        let variation = self.table.context().tasks.runtime().variation();
        variation.apply_to(&mut self.config);
        self.config.storage = self.storage();
        self.config
            .validate()
            .map_err(|error| context("invalid consensus configuration", error))?;
        self.validate_storage(preference)?;
        let access = match (self.verifier()?, self.write_key.take()) {
            (_, Some(key)) => WriteAccess::Writer(key),
            (None, None) => WriteAccess::Open,
            (Some(_), None) => {
                return Err(Error::new(
                    ErrorKind::PermissionDenied,
                    "a replica requires the write key, but only its verifier is set; provide the \
                     write key, or connect as a client",
                ));
            }
        };
        self.require_data_dir(self.key.group_id(access.verifier().as_ref()))?;
        Ok(access)
    }

    pub(super) fn name_of(&self, group: GroupId) -> Name {
        self.name.clone().unwrap_or_else(|| group.short().into())
    }

    /// See [`GroupBuilder::declare_host`](crate::groups::GroupBuilder::declare_host).
    pub(in crate::groups) fn declare_host(
        mut self,
        prefix: &str,
        replica: &LocalReplica,
    ) -> Result<(), Error> {
        let access = self.validate(replica.preference)?;
        let settings = Arc::new(self.settings(prefix.into(), &access, replica));
        let declared = self
            .table
            .update(|it| it.supervisor.host(prefix.to_owned(), settings.clone()));
        declared.map_err(|it| it.into_error(format_args!("failed to host '{prefix}'")))
    }

    /// Returns the storage of this node's replica.
    pub(in crate::groups) fn storage(&self) -> Storage {
        // Safety: an application that sets a data directory expects its data to survive a restart.
        // `recover_after` declares that the data may be lost, and is invalid for a durable group.
        let prefers_memory =
            self.config.recover_after.is_some() || mutant!(self.config, DataDirectoryUnused);
        match self.requested_storage {
            Some(storage) => storage,
            None if prefers_memory => Storage::InMemory,
            None => self.table.context().default_storage,
        }
    }

    /// Returns whether the member may join a durable group without a disk, provided that it cannot
    /// vote.
    pub(super) fn leaves_storage_open(&self) -> bool {
        self.requested_storage.is_none()
            && self.config.recover_after.is_none()
            && self.table.context().resources.store.is_none()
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
    fn validate_storage(&self, preference: Option<LeadershipPreference>) -> Result<(), Error> {
        // The member may share the settings of durable voters, such as `min_voters`.
        if self.adopts_storage(preference) {
            return Ok(());
        }
        let result = self.config.validate_storage();
        result.map_err(|error| context("invalid consensus configuration", error))
    }

    /// Checks that a durable member has a data directory.
    fn require_data_dir(&self, group: GroupId) -> Result<(), Error> {
        if self.storage() == Storage::InMemory || self.table.context().resources.store.is_some() {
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
        let has_adopted = self.table.context().resources.store.is_none()
            && self
                .table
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
