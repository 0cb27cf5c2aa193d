//! The descriptors of the groups in the store of a node.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smalti_base::error::ErrorKind;
use smalti_base::id::{GroupId, UniqueId};
use smalti_base::text::Name;
use smalti_base::wire::{self, WireDecodeError};
use smalti_consensus::config::LeadershipPreference;
use smalti_consensus::keys::{GroupKey, WriteAccess, WriteVerifier};

use crate::groups::admin::authorization::WriterRequirements;
use crate::groups::member::local::LocalMember;

/// The number of deleted groups whose record the node retains. The bootstrap peers retain the
/// tombstones of the others.
pub(super) const DELETED_MAX: usize = 64;

/// The keys and settings that a passive member requires. The store retains them with the group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GroupDescriptor {
    pub(super) name: String,
    pub(super) key: [u8; 32],
    pub(super) write_verifier: Option<[u8; 32]>,
    /// `None` if the group has no write key, or if the application has not chosen to persist it.
    pub(super) write_key: Option<[u8; 32]>,
    pub(super) signature: UniqueId,
    #[serde(with = "smalti_consensus::stored")]
    pub(super) preference: LeadershipPreference,
    pub(super) max_voters: u32,
    pub(super) min_voters: u32,
    /// Whether the group requires tickets. It then has no passive member, because only the
    /// application can validate them, and a member must not serve peers without that check.
    pub(super) requires_tickets: bool,
    /// Whether the store holds only the record of a deletion.
    pub(super) is_deleted: bool,
}

impl GroupDescriptor {
    pub(super) fn new(member: &LocalMember, preference: Option<LeadershipPreference>) -> Self {
        let settings = &member.settings;
        let access = &member.keyring.access;
        let write_key = match access {
            WriteAccess::Writer(key) if settings.persists_write_key => Some(*key.as_bytes()),
            _ => None,
        };
        Self {
            name: String::from(&*settings.name),
            key: *member.keyring.key.as_bytes(),
            write_verifier: access.verifier().map(|it| *it.as_bytes()),
            write_key,
            signature: settings.signature,
            preference: preference.unwrap_or(LeadershipPreference::Observer),
            max_voters: settings.config.max_voters,
            min_voters: settings.config.min_voters,
            requires_tickets: !settings.validators.is_empty(),
            is_deleted: false,
        }
    }

    /// Returns the credentials that the group requires of its writers.
    pub(super) fn writer_requirements(&self) -> WriterRequirements {
        WriterRequirements {
            key: GroupKey::from_bytes(self.key),
            verifier: self.write_verifier.map(WriteVerifier::from_bytes),
            requires_tickets: self.requires_tickets,
        }
    }

    /// Returns why the group has no passive member, or `None` if it can have one.
    pub(super) const fn dormancy(&self) -> Option<&'static str> {
        if self.requires_tickets {
            Some("it requires tickets, which only the application can validate")
        } else if self.write_verifier.is_some() && self.write_key.is_none() {
            Some("its write key is not stored; see persist_write_key and persist_write_secret")
        } else {
            None
        }
    }

    pub(super) fn encode(&self) -> Bytes {
        wire::encode(self)
            .expect("keys and numbers can be encoded")
            .into()
    }
}

/// A stored group that has no member, because it cannot run passively.
pub(crate) struct DormantGroup {
    pub(crate) name: Name,
    pub(in crate::groups) reason: &'static str,
}

/// The groups in the node's store.
#[derive(Default)]
pub(super) struct StoredGroups {
    /// Each of these groups must have a running member, unless it is a [`DormantGroup`]. An invalid
    /// descriptor is reported when its member starts.
    descriptors: BTreeMap<GroupId, Result<GroupDescriptor, WireDecodeError>>,
    /// The groups whose passive member has failed to start, each with the kind of the error.
    failed: BTreeMap<GroupId, ErrorKind>,
    /// The groups that the store held when the node started, by name and signature.
    by_name: BTreeMap<(String, UniqueId), Vec<GroupId>>,
    /// The groups of which the store holds only the record of a deletion, the oldest first.
    deleted: VecDeque<GroupId>,
}

impl StoredGroups {
    pub(super) fn new(descriptors: Vec<(GroupId, Bytes)>) -> Self {
        let mut stored = Self::default();
        for (group, encoded) in descriptors {
            stored.descriptors.insert(group, wire::decode(&encoded));
            if let Some(descriptor) = stored.existing(group) {
                let name = (descriptor.name.clone(), descriptor.signature);
                stored.by_name.entry(name).or_default().push(group);
            }
        }
        stored
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = GroupId> {
        self.descriptors.keys().copied()
    }

    pub(super) fn get(&self, group: GroupId) -> Option<&Result<GroupDescriptor, WireDecodeError>> {
        self.descriptors.get(&group)
    }

    /// Returns the valid descriptor of a group that is not deleted. A deleted group may since have
    /// been created with other settings.
    pub(super) fn existing(&self, group: GroupId) -> Option<&GroupDescriptor> {
        self.get(group)?.as_ref().ok().filter(|it| !it.is_deleted)
    }

    /// Returns another stored group with the name and the signature of `member`.
    pub(super) fn namesake(&self, member: &LocalMember) -> Option<GroupId> {
        let name = (String::from(&*member.name), member.settings.signature);
        let mut namesakes = self.by_name.get(&name)?.iter().copied();
        namesakes.find(|other| *other != member.group && self.descriptors.contains_key(other))
    }

    /// Sets the descriptor of `group`, and returns the [`existing`](Self::existing) one.
    pub(super) fn replace(
        &mut self,
        group: GroupId,
        descriptor: GroupDescriptor,
    ) -> Option<GroupDescriptor> {
        self.failed.remove(&group);
        let previous = self.descriptors.insert(group, Ok(descriptor))?;
        previous.ok().filter(|it| !it.is_deleted)
    }

    /// Changes the descriptor of `group` in memory, and returns its new encoding.
    pub(super) fn update(
        &mut self,
        group: GroupId,
        change: impl FnOnce(&mut GroupDescriptor),
    ) -> Option<Bytes> {
        let descriptor = self.descriptors.get_mut(&group)?.as_mut().ok()?;
        change(descriptor);
        Some(descriptor.encode())
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.descriptors.remove(&group);
    }

    /// Returns why a stored group has no passive member, or `None` if it should have one.
    pub(super) fn dormancy(&self, group: GroupId) -> Option<&'static str> {
        if self.failed.contains_key(&group) {
            return Some("its passive member has failed to start (see the log)");
        }
        self.get(group)?.as_ref().ok()?.dormancy()
    }

    /// Describes a group that cannot run passively, unless it is deleted.
    pub(super) fn describe_dormant(&self, group: GroupId) -> Option<DormantGroup> {
        let reason = self.dormancy(group)?;
        let name = match self.get(group)? {
            Ok(descriptor) if descriptor.is_deleted => return None,
            Ok(descriptor) => descriptor.name.clone().into(),
            Err(_) => group.short().into(),
        };
        Some(DormantGroup { name, reason })
    }

    /// Records that a passive member has failed to start. Returns whether that is new.
    pub(super) fn record_failure(&mut self, group: GroupId, kind: ErrorKind) -> bool {
        self.failed.insert(group, kind).is_none()
    }

    pub(super) fn clear_failure(&mut self, group: GroupId) {
        self.failed.remove(&group);
    }

    /// Returns the groups whose passive member has failed to start because of the disk.
    pub(super) fn disk_failures(&self) -> Vec<GroupId> {
        let failed = self
            .failed
            .iter()
            .filter(|(_, kind)| **kind == ErrorKind::Io);
        failed.map(|(group, _)| *group).collect()
    }

    /// Adds the record of a deletion. Returns the group whose record must be removed to make room.
    pub(super) fn record_deletion(&mut self, group: GroupId) -> Option<GroupId> {
        self.deleted.push_back(group);
        (self.deleted.len() > DELETED_MAX).then(|| self.deleted.pop_front())?
    }

    /// Prevents the removal of the stored record of `group`, which is about to be opened.
    pub(super) fn protect_record(&mut self, group: GroupId) {
        self.deleted.retain(|it| *it != group);
    }
}
