//! A registrar's rows for one group.

use std::collections::BTreeMap;

use smalti_base::id::PeerId;
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::io::Config;
use super::messages::{DurableRegistration, Export, NAMED_MAX, Obstacle, Row};
use super::proof::Tombstones;
use super::{FAILURE_TIMEOUT, LINK_TIMEOUT};
use crate::config::Storage;
use crate::driver::{Claim, Registration, Unconfirmed};
use crate::entries::Deletions;

/// A past moment, which may precede the start of this node's clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    at: Instant,
    earlier_by: Duration,
}

impl Moment {
    pub(super) const fn new(now: Instant, age: Duration) -> Self {
        Self {
            at: now,
            earlier_by: age,
        }
    }

    pub(super) const fn age(self, now: Instant) -> Duration {
        now.since(self.at).saturating_add(self.earlier_by)
    }
}

/// A row, and the registrar's liveness information about its node.
#[derive(Debug)]
pub(super) struct TrackedRow {
    pub(super) row: Row,
    /// The time of the node's last message, or `None` while the session that sent the row is open.
    pub(super) last_contact: Option<Moment>,
    /// The start time of the node's process, unless the row was imported.
    pub(super) started: Option<Moment>,
}

/// The maximum number of characters of a group's name that a registrar stores.
const NAME_LEN_MAX: usize = 100;

/// A registrar's knowledge of one group.
#[derive(Debug, Default)]
pub(super) struct GroupRows {
    pub(super) slots: BTreeMap<PeerId, TrackedRow>,
    pub(super) tombstones: Tombstones,
    record: Option<DurableRegistration>,
    /// The first name that a writer has stated.
    name: String,
    /// The value of the registrar's counter when the group last gained a blocking row.
    pub(super) version: u64,
    /// The value of the registrar's counter when the group last gained a tombstone.
    pub(super) deleted_at: u64,
}

impl GroupRows {
    pub(super) fn is_empty(&self) -> bool {
        self.tombstones.is_empty() && self.slots.is_empty() && self.record.is_none()
    }

    /// Returns whether no node uses the group, and a tombstone names its registration.
    pub(super) fn appears_deleted(&self) -> bool {
        let is_named = |it: DurableRegistration| self.tombstones.name(it.generation.origin());
        self.slots.is_empty() && self.record.is_none_or(is_named)
    }

    /// Returns the group's name if it is registered as durable, and not deleted.
    pub(super) fn durable_name(&self) -> Option<&str> {
        let record = self.record?;
        (!self.tombstones.name(record.generation.origin())).then_some(&self.name)
    }

    pub(super) fn learn_name(&mut self, name: &str) {
        if self.name.is_empty() {
            self.name = name.chars().take(NAME_LEN_MAX).collect();
        }
    }

    /// Replaces the row of `peer`, which has verified the deletions in `deleted`.
    pub(super) fn insert(&mut self, peer: PeerId, slot: TrackedRow, deleted: &Deletions) {
        // Only a deletion or an operator's creation raises the epoch. The name must then open again
        // once the in-memory group has ended.
        //
        // Safety: the registration remains, because this member may lack the group's tickets.
        if let (Storage::InMemory, Claim::Member(it)) = (slot.row.storage, &slot.row.claim)
            && let Some(record) = &mut self.record
        {
            record.permits_in_memory |= it.epoch > record.epoch;
        }
        if let (Storage::Durable, Claim::Member(it)) = (slot.row.storage, &slot.row.claim) {
            let replaces = self.record.is_some_and(|old| {
                (it.epoch >= old.epoch && it.replaces.contains(&old.generation))
                    || deleted.contains(&old.generation)
            });
            let record = DurableRegistration {
                generation: it.generation,
                epoch: it.epoch,
                permits_in_memory: false,
            };
            self.register(record, replaces);
        }
        self.slots.insert(peer, slot);
    }

    /// Stores a durable registration. If two unrelated generations have the same epoch, the one
    /// that was registered first is retained.
    pub(super) fn register(&mut self, record: DurableRegistration, replaces: bool) {
        if replaces || self.record.is_none_or(|old| record.epoch > old.epoch) {
            self.record = Some(record);
        }
    }

    /// Removes the rows of nodes that have failed or have a successor with the same name.
    pub(super) fn expire(&mut self, now: Instant, config: &Config) {
        if self.slots.values().all(|slot| slot.last_contact.is_none()) {
            return;
        }
        let names = self
            .slots
            .iter()
            .filter_map(|(peer, slot)| Some((*peer, slot.row.name?, slot.started?.age(now))));
        let names: Vec<_> = names.collect();
        self.slots.retain(|peer, slot| {
            let Some(silence) = slot.last_contact.map(|last_contact| last_contact.age(now)) else {
                return true;
            };
            let namesakes = names.iter();
            let namesakes = namesakes.filter(|it| it.0 != *peer && Some(it.1) == slot.row.name);
            let Some(longest_uptime) = namesakes.map(|it| it.2).max() else {
                return silence < FAILURE_TIMEOUT;
            };
            // If the two processes have held the name at the same time, neither is a restart of the
            // other. They may, for example, run on two machines with the same host name.
            if longest_uptime >= silence && !mutant!(config, SuccessorUptimeNotChecked) {
                slot.row.name = None;
                return silence < FAILURE_TIMEOUT;
            }
            // A node that is still alive reconnects within the link timeout.
            silence < LINK_TIMEOUT
        });
        // Safety: a durable registration never expires. A group whose members are down would
        // otherwise be created again, empty.
        if mutant!(config, DurableRegistrationExpires)
            && self.members(&Deletions::NONE).next().is_none()
        {
            self.record = None;
        }
    }

    fn members(&self, deleted: &Deletions) -> impl Iterator<Item = (PeerId, &Registration)> {
        let members = self.slots.iter();
        members.filter_map(|(peer, slot)| match &slot.row.claim {
            Claim::Member(it) if !deleted.contains(&it.generation) => Some((*peer, it)),
            _ => None,
        })
    }

    /// Returns the durable registration, if it concerns a new group with this storage.
    fn record_for(&self, storage: Storage) -> Option<DurableRegistration> {
        self.record
            .filter(|it| storage == Storage::Durable || !it.permits_in_memory)
    }

    /// Returns the reason why `client` may not create the group.
    ///
    /// Safety: only the deletions that the client has verified count. The author of a tombstone may
    /// lack the group's tickets, in which case the members keep their data.
    pub(super) fn obstacle(
        &self,
        client: PeerId,
        storage: Storage,
        deleted: &Deletions,
    ) -> Option<Obstacle> {
        let record = self
            .record_for(storage)
            .filter(|it| !deleted.contains(&it.generation));
        registered(record, self.members(deleted)).or_else(|| {
            let mut others = self.slots.iter().filter(|(peer, _)| **peer != client);
            let attempt = others.find(|(_, slot)| slot.row.is_attempt);
            attempt.map(|(peer, _)| Obstacle::Attempt(*peer))
        })
    }

    /// Returns the generations that prevent the confirmation of `own`.
    pub(super) fn rivals(
        &self,
        own: &Registration,
        storage: Storage,
        deleted: &Deletions,
    ) -> Option<Obstacle> {
        let is_rival = |generation, epoch| {
            generation != own.generation
                && epoch >= own.epoch
                && !deleted.contains(&generation)
                && !own.replaces.contains(&generation)
        };
        // A recovered generation holds data, so its only rivals are other recoveries of the same
        // data.
        let is_created = own.unconfirmed == Some(Unconfirmed::Created);
        let members = self.members(deleted).filter(|(_, other)| {
            let is_sibling = other.replaces.iter().any(|it| own.replaces.contains(it));
            is_rival(other.generation, other.epoch) && (is_created || is_sibling)
        });
        let record = self
            .record_for(storage)
            .filter(|it| is_created && is_rival(it.generation, it.epoch));
        registered(record, members)
    }

    /// Returns the blocking rows. `silence` returns the time since the last message from a slot's
    /// node.
    pub(super) fn export(&self, silence: impl Fn(&PeerId, &TrackedRow) -> Duration) -> Export {
        let rows = self.slots.iter().filter(|(_, slot)| slot.row.blocks());
        let rows = rows.map(|(peer, slot)| (*peer, slot.row.clone(), silence(peer, slot)));
        Export {
            record: self.record,
            name: self.record.map(|_| self.name.clone()).unwrap_or_default(),
            tombstones: self.tombstones.clone(),
            rows: rows.collect(),
        }
    }

    /// Returns the state that must survive a restart. The rows of durable members are omitted,
    /// because `record` already registers their generation.
    pub(super) fn stored(&self) -> Export {
        let mut export = self.export(|_, _| Duration::ZERO);
        let rows = &mut export.rows;
        rows.retain(|(_, row, _)| row.is_attempt || row.storage == Storage::InMemory);
        export
    }
}

fn registered<'a>(
    record: Option<DurableRegistration>,
    members: impl Iterator<Item = (PeerId, &'a Registration)>,
) -> Option<Obstacle> {
    let mut epoch = record.map_or(0, |it| it.epoch);
    let mut named = Vec::new();
    for (peer, registration) in members {
        epoch = epoch.max(registration.epoch);
        if named.len() < NAMED_MAX {
            named.push(peer);
        }
    }
    (record.is_some() || !named.is_empty()).then_some(Obstacle::Registered {
        is_durable: record.is_some(),
        epoch,
        members: named,
    })
}
