//! The disk and the memory that the groups of a node share.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;

use smalti_base::id::GroupId;
use smalti_base::sync::IgnorePoison;
use smalti_consensus::entries::Deletions;
use smalti_consensus::limits::{DiskLimits, NodeLimits, SnapshotSource, TurnRequest};

use crate::groups::status::metrics::DiskMetrics;
use crate::store::Store;
use crate::store::events::budget::EventBudget;
use crate::watch;

/// The number of deleted groups that a running node remembers.
const DELETIONS_MAX: usize = 256;

/// The default memory budget in bytes.
pub(crate) const CACHE_BYTES: u64 = 32 << 20;

/// The requirements of one group's snapshots on the disk.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::groups) struct SnapshotNeeds {
    /// The snapshot that the group is saving.
    pub(in crate::groups) saving: Option<TurnRequest>,
    /// Whether the group lacks the space for a download.
    pub(in crate::groups) is_cramped: bool,
}

/// The snapshots that the groups of a node are saving, the oldest first.
#[derive(Default)]
pub(in crate::groups) struct SnapshotTurns(VecDeque<(GroupId, TurnRequest)>);

impl SnapshotTurns {
    /// Returns the oldest snapshot from each source.
    pub(in crate::groups) fn holders(&self) -> Vec<(GroupId, TurnRequest)> {
        let first = |source| self.0.iter().find(|(_, it)| it.source == source).copied();
        let sources = [SnapshotSource::Local, SnapshotSource::Download];
        sources.into_iter().filter_map(first).collect()
    }
}

/// The shared resources of a node's groups.
pub(in crate::groups) struct NodeResources {
    pub(in crate::groups) store: Option<Store>,
    pub(in crate::groups) events: EventBudget,
    cache_bytes: u64,
    /// The number of bytes that each group could cache.
    demands: Mutex<BTreeMap<GroupId, u64>>,
    /// The number of bytes that any one group may cache.
    pub(in crate::groups) cache_share: watch::Sender<u64>,
    /// Only a change of the [holders](SnapshotTurns::holders) is announced.
    pub(in crate::groups) saving: watch::Sender<SnapshotTurns>,
    /// The groups that wait for the space to download a snapshot.
    pub(in crate::groups) cramped: watch::Sender<BTreeSet<GroupId>>,
    disk: Mutex<DiskMetrics>,
    /// The groups with unrepaired damage. A member can restart before it has repaired its damage.
    damaged: Mutex<BTreeSet<GroupId>>,
    /// The deletions that the node has learned of, the oldest first.
    deletions: Mutex<VecDeque<(GroupId, Deletions)>>,
}

impl NodeResources {
    pub(in crate::groups) fn new(store: Option<Store>, cache_bytes: u64) -> Self {
        Self {
            store,
            events: EventBudget::default(),
            cache_bytes,
            demands: Mutex::default(),
            cache_share: watch::Sender::new(cache_bytes),
            saving: watch::Sender::new(SnapshotTurns::default()),
            cramped: watch::Sender::new(BTreeSet::new()),
            disk: Mutex::default(),
            damaged: Mutex::default(),
            deletions: Mutex::default(),
        }
    }

    /// Returns the current limits of a group.
    pub(in crate::groups) fn limits(&self, group: GroupId, is_durable: bool) -> NodeLimits {
        let store = self.store.as_ref().filter(|_| is_durable);
        let mut holders = self.saving.borrow().holders().into_iter();
        let mut disk = store.map_or_else(DiskLimits::default, |store| store.limits().get());
        // Liveness: the logs of the other groups may occupy the space that the download needs.
        disk.is_awaited = is_durable && !self.cramped.borrow().is_empty();
        NodeLimits {
            disk,
            cache_bytes: self.cache_share.get(),
            turn: holders.find_map(|(of, request)| (of == group).then_some(request)),
        }
    }

    /// Records what the snapshots of `group` require of the disk.
    pub(in crate::groups) fn set_snapshots(&self, group: GroupId, needs: SnapshotNeeds) {
        self.cramped.send_if_modified(|cramped| {
            if needs.is_cramped {
                cramped.insert(group)
            } else {
                cramped.remove(&group)
            }
        });
        self.saving.send_if_modified(|saving| {
            let entry = needs.saving.map(|request| (group, request));
            // Liveness: a snapshot retains its position in the queue. `is_cramped` can change with
            // each write of another group, so the snapshot that frees the space could starve.
            if entry.is_some_and(|it| saving.0.contains(&it)) {
                return false;
            }
            let before = saving.holders();
            saving.0.retain(|(other, _)| *other != group);
            saving.0.extend(entry);
            saving.holders() != before
        });
    }

    /// Returns the demand of a group whose applied entries would occupy `log_memory`, and whose
    /// changes or events occupy about as much again. It is rounded up to a power of two, so that
    /// the shares rarely change.
    pub(in crate::groups) fn demand_of(&self, log_memory: u64) -> u64 {
        let bytes = log_memory.saturating_mul(2);
        let rounded = bytes.max(16 << 10).checked_next_power_of_two();
        rounded.unwrap_or(u64::MAX).min(self.cache_bytes)
    }

    /// Sets the demand of `group`, which is zero once the group has ended.
    pub(in crate::groups) fn set_demand(&self, group: GroupId, demand: u64) {
        let mut demands = self.demands.lock().ignore_poison();
        match demand {
            0 => demands.remove(&group),
            _ => demands.insert(group, demand),
        };
        let share = fair_share(self.cache_bytes, demands.values().copied().collect());
        self.cache_share
            .send_if_modified(|before| std::mem::replace(before, share) != share);
    }

    /// Verifies and repairs the files that the groups share. Returns `false` after an error.
    pub(in crate::groups) async fn verify_shared(&self) -> bool {
        let Some(store) = &self.store else {
            return true;
        };
        let verified = store.verify_shared().await;
        let repaired = *verified.as_ref().unwrap_or(&0);
        self.with_disk(|disk| {
            disk.damage_found += repaired;
            disk.repairs += repaired;
        });
        verified.is_ok()
    }

    pub(in crate::groups) fn record_deletions(&self, group: GroupId, deletions: Deletions) {
        let mut known = self.deletions.lock().ignore_poison();
        known.retain(|(other, _)| *other != group);
        if known.len() == DELETIONS_MAX {
            known.pop_front();
        }
        known.push_back((group, deletions));
    }

    /// Returns the groups that were deleted recently, each with its deleted generations.
    pub(in crate::groups) fn deletions(&self) -> BTreeMap<GroupId, Deletions> {
        self.deletions
            .lock()
            .ignore_poison()
            .iter()
            .copied()
            .collect()
    }

    pub(in crate::groups) fn is_damaged(&self, group: GroupId) -> bool {
        self.damaged.lock().ignore_poison().contains(&group)
    }

    /// Counts the start or the end of damage to the data of `group`.
    pub(in crate::groups) fn set_damaged(&self, group: GroupId, is_damaged: bool) {
        let mut damaged = self.damaged.lock().ignore_poison();
        self.with_disk(|disk| {
            if is_damaged {
                disk.damage_found += u64::from(damaged.insert(group));
            } else {
                disk.repairs += u64::from(damaged.remove(&group));
            }
        });
    }

    /// Passes the metrics of the disk to `access`, which may change them.
    pub(in crate::groups) fn with_disk<T>(&self, access: impl FnOnce(&mut DiskMetrics) -> T) -> T {
        access(&mut self.disk.lock().ignore_poison())
    }
}

/// Returns the highest limit per group at which all groups fit into `budget` (max-min fairness),
/// rounded down to a multiple of 64 KiB.
fn fair_share(budget: u64, mut demands: Vec<u64>) -> u64 {
    demands.sort_unstable();
    let mut left = budget;
    for (satisfied, demand) in demands.iter().enumerate() {
        let equal = left / (demands.len() - satisfied) as u64;
        if *demand > equal {
            return equal - equal % (64 << 10);
        }
        left -= demand;
    }
    budget
}

#[cfg(test)]
mod tests {
    use smalti_base::id::GroupId;
    use smalti_consensus::ids::Index;
    use smalti_consensus::limits::{SnapshotSource, TurnRequest};

    use super::{NodeResources, SnapshotNeeds, fair_share};

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_snapshot_retains_its_turn_while_the_free_space_changes() {
        let resources = NodeResources::new(None, MIB);
        let first = GroupId::named("first");
        let second = GroupId::named("second");
        let needs = |index| SnapshotNeeds {
            saving: Some(TurnRequest {
                index: Index(index),
                source: SnapshotSource::Local,
            }),
            is_cramped: false,
        };
        let turns = || [first, second].map(|group| resources.limits(group, true).turn);
        resources.set_snapshots(first, needs(1));
        resources.set_snapshots(second, needs(2));
        for is_cramped in [true, false] {
            let mut changed = needs(1);
            changed.is_cramped = is_cramped;
            resources.set_snapshots(first, changed);
            assert_eq!(turns(), [needs(1).saving, None]);
        }

        // The group's next snapshot waits for those of the other groups.
        resources.set_snapshots(first, needs(3));
        assert_eq!(turns(), [None, needs(2).saving]);
    }

    #[test]
    fn the_demand_covers_the_log_and_the_history() {
        let resources = NodeResources::new(None, 32 * MIB);
        assert_eq!(resources.demand_of(MIB), 2 * MIB);
        assert_eq!(resources.demand_of(u64::MAX), 32 * MIB);
    }

    #[test]
    fn busy_groups_share_what_the_small_ones_leave() {
        assert_eq!(fair_share(32 * MIB, vec![MIB, 2 * MIB]), 32 * MIB);
        assert_eq!(fair_share(32 * MIB, vec![32 * MIB; 4]), 8 * MIB);
        assert_eq!(
            fair_share(32 * MIB, vec![32 * MIB, 2 * MIB, 32 * MIB]),
            15 * MIB
        );
    }
}
