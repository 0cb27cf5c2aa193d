//! Tells group creation whether the catalog lists other members of the node's groups.

use std::collections::BTreeSet;

use smalti_base::id::GroupId;
use smalti_consensus::creation::GroupInput;
use smalti_discovery::{Catalog, PeerEntry, Selection};

use super::table::MemberTable;

/// Reports for each group whether the catalog lists a member, whenever that changes.
pub(in crate::groups) async fn watch_catalog(table: MemberTable) {
    let mut watch = table.context().discovery.catalog_watch();
    let mut co_members = Selection::default();
    loop {
        report_advertised(&table, &watch.current(), &mut co_members);
        crate::select! {
            // Fails only if the node shuts down.
            changed = watch.changed() => if changed.is_err() { return },
            () = table.0.added.notified() => {},
        }
    }
}

/// Reports the changes in `catalog`. `co_members` caches the peers that share a group with this
/// node.
fn report_advertised(table: &MemberTable, catalog: &Catalog, co_members: &mut Selection) {
    let members = &mut table.lock().entries;
    // If this node has just joined a group, clear the cache so that the whole catalog is
    // scanned. The worker must learn of all existing members immediately. Otherwise, it could
    // create the group a second time.
    if members.values().any(|entry| entry.is_advertised.is_none()) {
        *co_members = Selection::default();
    }
    co_members.update(catalog, |entry| {
        entry
            .groups()
            .keys()
            .any(|group| members.contains_key(group))
    });
    // Iterate over the groups of each peer, not over this node's groups. A peer in the catalog
    // is in few groups, but this node may be in many.
    let groups = co_members.peers().flat_map(PeerEntry::groups);
    let advertised = groups.filter_map(|(group, info)| info.generation.map(|_| *group));
    let advertised: BTreeSet<GroupId> = advertised.collect();
    for (group, entry) in &mut *members {
        let is_advertised = advertised.contains(group);
        if entry.is_advertised.replace(is_advertised) != Some(is_advertised) {
            table
                .context()
                .creation
                .send(*group, GroupInput::Advertised(is_advertised));
        }
    }
}
