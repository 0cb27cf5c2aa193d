//! Runs the durable groups that the node stores, but that its application has not opened.
//!
//! Such a group still counts this node as a voter. If the node stayed away, a rollback to a version
//! of the application that lacks the group would cost the group its quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::error::{Error, ErrorKind};
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::sync::IgnorePoison;
use smalti_base::text::Name;
use smalti_base::time::Duration;
use smalti_base::wire;
use smalti_consensus::config::{LeadershipPreference, Storage};
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteKey, WriteVerifier};
use smalti_consensus::storage::StorageError;

use super::commands::COMMAND_TIMEOUT;
use super::feature::InactiveFeature;
use super::join::{JoinOptions, LocalReplica};
use super::registry::Groups;
use crate::groups::Retention;
use crate::groups::admin::authorization::WriterRequirements;
use crate::groups::state::passive::PassiveState;
use crate::groups::supervisor::Joiner;
use crate::groups::worker::StoreCleanup;
use crate::groups::worker::inbox::Event;
use crate::store::events::writer::remove_events;
use crate::store::{GroupStore, retry_briefly};
use crate::tickets::Validators;

/// The time that the application has to open a group before the node starts a passive member.
/// Without the delay, the node would load most groups twice.
const PASSIVE_DELAY: Duration = Duration::from_millis(500);

/// The number of deleted groups whose record the node retains. The bootstrap peers retain the
/// tombstones of the others.
const DELETED_MAX: usize = 64;

/// The keys and settings that a passive member requires. The store retains them with the group.
#[derive(Serialize, Deserialize)]
pub(crate) struct GroupDescriptor {
    name: String,
    key: [u8; 32],
    write_verifier: Option<[u8; 32]>,
    /// `None` if the group has no write key, or if the application has not chosen to persist it.
    write_key: Option<[u8; 32]>,
    signature: UniqueId,
    #[serde(with = "smalti_consensus::stored")]
    preference: LeadershipPreference,
    max_voters: u32,
    min_voters: u32,
    /// Whether the group requires tickets. It then has no passive member, because only the
    /// application can validate them, and a member must not serve peers without that check.
    requires_tickets: bool,
    /// Whether the store holds only the record of a deletion.
    is_deleted: bool,
}

impl GroupDescriptor {
    pub(super) fn new(
        options: &JoinOptions,
        name: &str,
        access: &WriteAccess,
        replica: &LocalReplica,
    ) -> Self {
        let write_key = match access {
            WriteAccess::Writer(key) if options.persists_write_key => Some(*key.as_bytes()),
            _ => None,
        };
        Self {
            name: name.to_owned(),
            key: *options.key.as_bytes(),
            write_verifier: access.verifier().map(|it| *it.as_bytes()),
            write_key,
            signature: replica.state.signature(),
            preference: replica.preference.unwrap_or(LeadershipPreference::Observer),
            max_voters: options.config.max_voters,
            min_voters: options.config.min_voters,
            requires_tickets: !options.validators.is_empty(),
            is_deleted: false,
        }
    }

    /// Returns why the group has no passive member, or `None` if it can have one.
    const fn dormancy(&self) -> Option<&'static str> {
        if self.requires_tickets {
            Some("it requires tickets, which only the application can validate")
        } else if self.write_verifier.is_some() && self.write_key.is_none() {
            Some("its write key is not stored; see persist_write_key and persist_write_secret")
        } else {
            None
        }
    }

    async fn join(self, groups: &Groups) -> Result<(), Error> {
        let mut config = groups.default_config().clone();
        // The node's default is meant for in-memory groups, and must not cost this group a voter.
        config.recover_after = None;
        let options = JoinOptions {
            groups: groups.clone(),
            name: Some(self.name.into()),
            key: GroupKey::from_bytes(self.key),
            family: None,
            write_key: self.write_key.map(WriteKey::from_bytes),
            write_verifier: self.write_verifier.map(WriteVerifier::from_bytes),
            persists_write_key: self.write_key.is_some(),
            joiner: Joiner::Store,
            config: config
                .with_max_voters(self.max_voters)
                .with_min_voters(self.min_voters),
            requested_storage: Some(Storage::Durable),
            retention: Retention::default(),
            counts_downtime: false,
            discards_on_conflict: false,
            join_only: true,
            command_timeout: COMMAND_TIMEOUT,
            validators: Validators::default(),
            skipped: BTreeSet::new(),
        };
        let signature = self.signature;
        let replica = LocalReplica {
            state: Box::new(PassiveState { signature }),
            preference: Some(self.preference),
            version: 0,
            contents: None,
            feature: Arc::new(InactiveFeature::default()),
        };
        let joined = options.join(replica).await?;
        if self.is_deleted {
            joined
                .member
                .inbox
                .send(Event::Input(smalti_consensus::driver::Input::RewriteRecord));
        }
        Ok(())
    }

    fn encode(&self) -> Bytes {
        wire::encode(self)
            .expect("keys and numbers can be encoded")
            .into()
    }
}

/// The groups in the node's store.
pub(super) struct StoredGroups {
    /// The encoded descriptors. Each of these groups must have a running member, unless it is
    /// [dormant](Groups::dormant_groups).
    descriptors: Mutex<BTreeMap<GroupId, Bytes>>,
    /// The groups whose passive member has failed to start, each with the kind of the error.
    failed: Mutex<BTreeMap<GroupId, ErrorKind>>,
    /// The groups that the store held when the node started, by name and signature.
    by_name: BTreeMap<(String, UniqueId), Vec<GroupId>>,
    /// The groups of which the store holds only the record of a deletion, the oldest first.
    deleted: Mutex<VecDeque<GroupId>>,
}

impl StoredGroups {
    pub(super) fn new(descriptors: Vec<(GroupId, Bytes)>) -> Self {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (group, encoded) in &descriptors {
            // An invalid descriptor is reported when its member starts.
            if let Ok(descriptor) = wire::decode::<GroupDescriptor>(encoded)
                && !descriptor.is_deleted
            {
                let name = (descriptor.name, descriptor.signature);
                by_name.entry(name).or_default().push(*group);
            }
        }
        Self {
            descriptors: Mutex::new(descriptors.into_iter().collect()),
            by_name,
            failed: Mutex::default(),
            deleted: Mutex::default(),
        }
    }
}

impl Groups {
    /// Logs a warning if the store holds another group with the name and the signature of `group`.
    /// The secrets are part of a group's id, so a wrong secret opens a different, empty collection.
    pub(super) fn warn_of_other_secrets(&self, group: GroupId, name: &Name, signature: UniqueId) {
        let stored = &self.0.stored;
        let namesakes = stored.by_name.get(&(String::from(&**name), signature));
        let descriptors = stored.descriptors.lock().ignore_poison();
        let is_other = |other: &&GroupId| **other != group && descriptors.contains_key(other);
        if let Some(other) = namesakes.into_iter().flatten().find(is_other) {
            tracing::warn!(
                group = %name,
                stored = %other.short(),
                "opening a different collection than the stored one with this name; check the secrets"
            );
        }
    }

    /// Returns whether the stored `group` requires tickets, if its descriptor is known.
    pub(super) fn stored_ticket_requirement(&self, group: GroupId) -> Option<bool> {
        let descriptors = self.0.stored.descriptors.lock().ignore_poison();
        let descriptor: GroupDescriptor = wire::decode(descriptors.get(&group)?).ok()?;
        (!descriptor.is_deleted).then_some(descriptor.requires_tickets)
    }

    /// Prevents the removal of the stored record of `group`, which is about to be opened.
    pub(super) fn protect_record(&self, group: GroupId) {
        self.0
            .stored
            .deleted
            .lock()
            .ignore_poison()
            .retain(|it| *it != group);
    }

    /// Stores the descriptor of a durable group that is about to start. Returns the previous one,
    /// unless the store has held no data of the group.
    pub(super) fn remember(
        &self,
        store: &GroupStore,
        group: GroupId,
        descriptor: &GroupDescriptor,
    ) -> Option<GroupDescriptor> {
        let encoded = descriptor.encode();
        store.set_descriptor(encoded.clone());
        self.0.stored.failed.lock().ignore_poison().remove(&group);
        let mut descriptors = self.0.stored.descriptors.lock().ignore_poison();
        let previous = descriptors.insert(group, encoded)?;
        let previous: GroupDescriptor = wire::decode(&previous).ok()?;
        (!previous.is_deleted).then_some(previous)
    }

    /// Changes the descriptor of a stored group in memory, and returns its new encoding.
    fn update_descriptor(
        &self,
        group: GroupId,
        change: impl FnOnce(&mut GroupDescriptor),
    ) -> Option<Bytes> {
        let mut descriptors = self.0.stored.descriptors.lock().ignore_poison();
        let encoded = descriptors.get_mut(&group)?;
        let mut descriptor = wire::decode(encoded).ok()?;
        change(&mut descriptor);
        *encoded = descriptor.encode();
        Some(encoded.clone())
    }

    /// Stores the preference of a reader that has become a writer, so that it votes passively too.
    pub(super) fn remember_preference(&self, group: GroupId, preference: LeadershipPreference) {
        if let Some(encoded) = self.update_descriptor(group, |it| it.preference = preference) {
            self.send_event(group, Event::Descriptor(encoded));
        }
    }

    /// Returns the stored groups that have no member.
    fn idle_groups(&self) -> BTreeMap<GroupId, Bytes> {
        let mut stored = self.0.stored.descriptors.lock().ignore_poison().clone();
        let members = self.members();
        stored.retain(|group, _| !members.contains_key(group));
        stored
    }

    /// Returns the stored groups whose passive member has yet to start.
    pub(super) fn groups_to_resume(&self) -> Vec<GroupId> {
        let idle = self.idle_groups().into_iter();
        idle.filter_map(|(group, it)| self.dormancy(group, &it).is_none().then_some(group))
            .collect()
    }

    /// Returns why a stored group has no passive member, or `None` if it should have one.
    fn dormancy(&self, group: GroupId, encoded: &Bytes) -> Option<&'static str> {
        let failed = self.0.stored.failed.lock().ignore_poison();
        let failure = failed.get(&group);
        let failure = failure.map(|_| "its passive member has failed to start (see the log)");
        failure.or_else(|| wire::decode::<GroupDescriptor>(encoded).ok()?.dormancy())
    }

    /// Returns the stored groups that have no member because they cannot run passively, each with
    /// its name and the reason.
    pub(crate) fn dormant_groups(&self) -> BTreeMap<GroupId, (Name, &'static str)> {
        let describe = |(group, encoded): (GroupId, Bytes)| {
            let reason = self.dormancy(group, &encoded)?;
            match wire::decode::<GroupDescriptor>(&encoded) {
                Ok(descriptor) if descriptor.is_deleted => None,
                Ok(descriptor) => Some((group, (descriptor.name.into(), reason))),
                Err(_) => Some((group, (group.short().into(), reason))),
            }
        };
        self.idle_groups()
            .into_iter()
            .filter_map(describe)
            .collect()
    }

    /// Returns whether `group` has no member because it cannot run passively.
    #[cfg(feature = "testing")]
    pub(crate) fn is_dormant(&self, group: &GroupId) -> bool {
        let encoded = self.idle_groups().remove(group);
        encoded.is_some_and(|it| self.dormancy(*group, &it).is_some())
    }

    /// Starts a passive member for each stored group that has no member. Apart from the start of
    /// the node, this is necessary if a join has stopped a member and has then failed.
    pub(super) async fn resume_stored_groups(self) {
        let mut ended = self.watch_ended_members();
        let mut reported = BTreeMap::new();
        loop {
            self.0
                .tasks
                .sleep(PASSIVE_DELAY, "resume stored groups")
                .await;
            let dormant = self.dormant_groups();
            for (group, (name, reason)) in &dormant {
                if !reported.contains_key(group) && !self.context().shutdown.is_cancelled() {
                    tracing::warn!(
                        group = %name,
                        reason,
                        "stored group is not running until the application opens it"
                    );
                }
            }
            reported = dormant;
            // Liveness: the group still counts this node as a voter, and a disk can recover.
            let mut failed = self.0.stored.failed.lock().ignore_poison().clone();
            failed.retain(|_, kind| *kind == ErrorKind::Io);
            for group in self
                .groups_to_resume()
                .into_iter()
                .chain(failed.into_keys())
            {
                self.resume(group).await;
            }
            if self.context().shutdown.is_cancelled() {
                return;
            }
            // A failed start also ends a member. This task owns the sender too, so the call cannot
            // fail.
            let _ = ended.changed().await;
        }
    }

    /// Starts the passive member of a stored group, and records the result.
    async fn resume(&self, group: GroupId) {
        let stored = &self.0.stored;
        // The descriptor may have changed while the previous member was starting.
        let encoded = stored
            .descriptors
            .lock()
            .ignore_poison()
            .get(&group)
            .cloned();
        let joined = match encoded.map(|it| wire::decode::<GroupDescriptor>(&it)) {
            Some(Ok(it)) if it.dormancy().is_none() => it.join(self).await,
            Some(Err(error)) => Err(Error::new(ErrorKind::Incompatible, error)),
            _ => Ok(()),
        };
        let is_failure =
            |it: &Error| !matches!(it.kind(), ErrorKind::AlreadyExists | ErrorKind::Stopped);
        let mut failed = stored.failed.lock().ignore_poison();
        let Some(error) = joined.err().filter(is_failure) else {
            failed.remove(&group);
            return;
        };
        if failed.insert(group, error.kind()).is_none() {
            drop(failed);
            tracing::error!(group = %group.short(), %error, "failed to start a stored group");
            self.0.members_changed.send_replace(());
        }
    }

    /// Returns the credentials that a stored group requires of its writers.
    pub(super) fn stored_requirements(&self, group: GroupId) -> Option<WriterRequirements> {
        let descriptors = self.0.stored.descriptors.lock().ignore_poison();
        let descriptor: GroupDescriptor = wire::decode(descriptors.get(&group)?).ok()?;
        // The group may since have been created with other settings.
        (!descriptor.is_deleted).then(|| WriterRequirements {
            key: GroupKey::from_bytes(descriptor.key),
            verifier: descriptor.write_verifier.map(WriteVerifier::from_bytes),
            requires_tickets: descriptor.requires_tickets,
        })
    }

    /// Erases everything that the node stores of `group`, which must have no member.
    pub(super) async fn erase_stored(&self, group: GroupId) -> Result<(), StorageError> {
        let Some(store) = &self.0.resources.store else {
            return Ok(());
        };
        self.protect_record(group);
        store.forget(group).await?;
        let descriptors = &self.0.stored.descriptors;
        descriptors.lock().ignore_poison().remove(&group);
        self.0.resources.set_damaged(group, false);
        let disk = self.0.skipped.disk().await.ok_or(StorageError::Closed)?;
        remove_events(&self.0.tasks, disk, group).await
    }

    /// Waits until the store reflects the reason why its member has ended. `replaced` is the
    /// descriptor that the member has replaced when it started.
    pub(super) async fn clean_up(
        &self,
        store: GroupStore,
        group: GroupId,
        cleanup: StoreCleanup,
        replaced: Option<GroupDescriptor>,
    ) -> Result<(), StorageError> {
        if cleanup == StoreCleanup::UndoJoin {
            if let Some(replaced) = replaced {
                self.remember(&store, group, &replaced);
            }
            return Ok(());
        }
        if cleanup == StoreCleanup::RecordDeletion
            && let Some(encoded) = self.update_descriptor(group, |it| it.is_deleted = true)
        {
            store.set_descriptor(encoded);
        }
        let descriptors = &self.0.stored.descriptors;
        descriptors.lock().ignore_poison().remove(&group);
        self.0.resources.set_damaged(group, false);
        if cleanup == StoreCleanup::Forget {
            return store.forget().await;
        }
        retry_briefly(&self.0.tasks, || store.sync()).await?;
        let mut deleted = self.0.stored.deleted.lock().ignore_poison();
        deleted.push_back(group);
        // The lock orders the removal before any join, which first takes its group off the list.
        if deleted.len() > DELETED_MAX
            && let Some((oldest, store)) = deleted.pop_front().zip(self.0.resources.store.as_ref())
        {
            drop(store.forget(oldest));
        }
        Ok(())
    }
}
