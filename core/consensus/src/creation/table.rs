//! A registrar's rows for one group.

use std::collections::BTreeMap;

use smalti_base::id::{Digest, PeerId};
use smalti_base::mutant;
use smalti_base::time::{Duration, Instant};

use super::io::Config;
use super::messages::{DurableRegistration, Export, NAMED_MAX, Obstacle, Row, VoterReport};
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

impl TrackedRow {
    /// Withdraws the claim and the attempt, so that the row blocks nothing and expires.
    pub(super) fn clear(&mut self, now: Instant) {
        self.row.claim = Claim::None;
        self.row.is_attempt = false;
        self.last_contact = Some(Moment::new(now, Duration::ZERO));
    }

    /// Returns the time since the node's last message, which is zero while its session is open.
    fn silence(&self, now: Instant) -> Duration {
        self.last_contact.map_or(Duration::ZERO, |it| it.age(now))
    }
}

/// The period in which the node of a row has certainly run, as ages of its ends.
#[derive(Clone, Copy)]
struct NamedRun {
    peer: PeerId,
    name: Digest,
    uptime: Duration,
    silence: Duration,
}

/// Whether other nodes rely on a registrar's rows of in-memory voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duty {
    RemembersVoters,
    /// The registrar has no seat and no client, so it would never learn that a voter has ended. It
    /// reads the tables of the seats before it takes one.
    None,
}

/// The maximum number of characters of a group's name that a registrar stores.
const NAME_LEN_MAX: usize = 100;

/// A registrar's knowledge of one group.
#[derive(Debug, Default)]
pub(super) struct GroupRows {
    pub(super) slots: BTreeMap<PeerId, TrackedRow>,
    pub(super) tombstones: Tombstones,
    record: Option<DurableRegistration>,
    /// The latest report of a leader. It is not stored, because the leader repeats it on each link.
    report: Option<VoterReport>,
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

    /// Records the voters that `leader` reports.
    pub(super) fn report(&mut self, leader: PeerId, report: VoterReport, config: &Config) {
        let Some(Claim::Member(own)) = self.slots.get(&leader).map(|it| &it.row.claim) else {
            return;
        };
        // Safety: an unconfirmed generation would otherwise end the rows of the rivals that block
        // it.
        let is_confirmed = own.unconfirmed.is_none() || mutant!(config, UnconfirmedReportsVoters);
        // Safety: a deposed leader does not know the voters that its successor has added.
        let is_outdated = self.report.as_ref().is_some_and(|latest| {
            latest.generation == report.generation && latest.term > report.term
        }) && !mutant!(config, DeposedLeaderReportsVoters);
        if own.generation == report.generation && is_confirmed && !is_outdated {
            self.report = Some(report);
        }
    }

    /// Returns for how long all nodes of an in-memory group have been silent, if that is at least
    /// the failure timeout.
    pub(super) fn unreachable_for(&self, now: Instant) -> Option<Duration> {
        let silence = self.slots.values().map(|it| it.silence(now)).min();
        silence.filter(|it| *it >= FAILURE_TIMEOUT && self.record.is_none())
    }

    /// Removes the rows of nodes that have a successor with the same name, and those of silent
    /// nodes that cannot be voters of an in-memory group.
    pub(super) fn expire(&mut self, now: Instant, duty: Duty, config: &Config) {
        if self.members(&Deletions::NONE).next().is_none() {
            self.report = None;
        }
        if self.slots.values().all(|slot| slot.last_contact.is_none()) {
            return;
        }
        let runs = self.slots.iter().filter_map(|(peer, slot)| {
            Some(NamedRun {
                peer: *peer,
                name: slot.row.name?,
                uptime: slot.started?.age(now),
                silence: slot.silence(now),
            })
        });
        let runs = Vec::from_iter(runs);
        let report = self.report.as_ref();
        self.slots.retain(|peer, slot| {
            if slot.last_contact.is_none() {
                return true;
            }
            let silence = slot.silence(now);
            // A node that is still alive reconnects within the link timeout.
            if has_successor(now, *peer, slot, &runs, config) {
                return silence < LINK_TIMEOUT;
            }
            // Safety: a silent voter may be partitioned, and still serve its group.
            let may_vote = slot.row.storage == Storage::InMemory
                && matches!(slot.row.claim, Claim::Member(_))
                && report.is_none_or(|it| it.voters.contains(peer))
                && !mutant!(config, VoterRegistrationExpires);
            (may_vote && duty == Duty::RemembersVoters) || silence < FAILURE_TIMEOUT
        });
        // Safety: a durable registration never expires. A group whose members are down would
        // otherwise be created again, empty.
        if mutant!(config, DurableRegistrationExpires)
            && self.members(&Deletions::NONE).next().is_none()
        {
            self.record = None;
        }
    }

    fn members(&self, deleted: &Deletions) -> impl Iterator<Item = RegisteredMember<'_>> {
        let members = self.slots.iter();
        members.filter_map(|(peer, slot)| match &slot.row.claim {
            Claim::Member(it) if !deleted.contains(&it.generation) => Some(RegisteredMember {
                peer: *peer,
                registration: it,
                slot,
            }),
            _ => None,
        })
    }

    /// Returns the registered members that are not connected.
    pub(super) fn silent_members(&self) -> impl Iterator<Item = PeerId> {
        let members = self.members(&Deletions::NONE);
        members.filter_map(|it| it.slot.last_contact.map(|_| it.peer))
    }

    /// Returns a connected node that waits to join or create the group.
    pub(super) fn connected_candidate(&self) -> Option<PeerId> {
        let waits = |it: &TrackedRow| it.row.claim == Claim::Candidate && it.last_contact.is_none();
        let mut slots = self.slots.iter();
        slots.find_map(|(peer, slot)| waits(slot).then_some(*peer))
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
        now: Instant,
        client: PeerId,
        storage: Storage,
        deleted: &Deletions,
    ) -> Option<Obstacle> {
        let record = self
            .record_for(storage)
            .filter(|it| !deleted.contains(&it.generation));
        registered(now, record, self.members(deleted)).or_else(|| {
            let mut others = self.slots.iter().filter(|(peer, _)| **peer != client);
            let attempt = others.find(|(_, slot)| slot.row.is_attempt);
            attempt.map(|(peer, _)| Obstacle::Attempt(*peer))
        })
    }

    /// Returns the generations that prevent the confirmation of `own`.
    pub(super) fn rivals(
        &self,
        now: Instant,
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
        let members = self.members(deleted).filter(|member| {
            let other = member.registration;
            let is_sibling = other.replaces.iter().any(|it| own.replaces.contains(it));
            is_rival(other.generation, other.epoch) && (is_created || is_sibling)
        });
        let record = self
            .record_for(storage)
            .filter(|it| is_created && is_rival(it.generation, it.epoch));
        registered(now, record, members)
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

/// Returns whether a later process has the name of the silent node of `slot`. Erases the name if
/// another process has held it at the same time.
fn has_successor(
    now: Instant,
    peer: PeerId,
    slot: &mut TrackedRow,
    runs: &[NamedRun],
    config: &Config,
) -> bool {
    let name = slot.row.name;
    let silence = slot.silence(now);
    let mut namesakes = runs
        .iter()
        .filter(|it| it.peer != peer && Some(it.name) == name);
    // The times of an imported row are unreliable, because a stored row does not record them. Its
    // successor may have started before this registrar.
    let Some(uptime) = slot.started.map(|it| it.age(now)) else {
        return namesakes.any(|it| it.silence < silence);
    };
    // Safety: two processes that have run at the same time only share a name, for example on two
    // machines with the same host name. The margin covers a last message that was handled late.
    let overlap = |it: &NamedRun| {
        uptime
            .min(it.uptime)
            .saturating_sub(silence.max(it.silence))
    };
    if namesakes.clone().any(|it| overlap(it) >= LINK_TIMEOUT)
        && !mutant!(config, SuccessorUptimeNotChecked)
    {
        slot.row.name = None;
        return false;
    }
    // A predecessor may still have a row if the node has restarted twice.
    namesakes.any(|it| it.uptime < uptime)
}

/// A row that registers a generation.
struct RegisteredMember<'a> {
    peer: PeerId,
    registration: &'a Registration,
    slot: &'a TrackedRow,
}

fn registered<'a>(
    now: Instant,
    record: Option<DurableRegistration>,
    members: impl Iterator<Item = RegisteredMember<'a>>,
) -> Option<Obstacle> {
    let mut epoch = record.map_or(0, |it| it.epoch);
    let (mut recent, mut silent) = (Vec::new(), Vec::new());
    for member in members {
        epoch = epoch.max(member.registration.epoch);
        let is_recent = member.slot.silence(now) < FAILURE_TIMEOUT;
        let named = if is_recent { &mut recent } else { &mut silent };
        if named.len() < NAMED_MAX {
            named.push(member.peer);
        }
    }
    if record.is_some() || !recent.is_empty() {
        return Some(Obstacle::Registered {
            is_durable: record.is_some(),
            epoch,
            members: recent,
        });
    }
    (!silent.is_empty()).then_some(Obstacle::Silent {
        epoch,
        voters: silent,
    })
}
