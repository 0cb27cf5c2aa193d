//! Updates the store and the table's list of stored groups together.

use smalti_base::id::GroupId;
use smalti_consensus::storage::StorageError;

use super::stored::GroupDescriptor;
use super::table::MemberTable;
use crate::groups::worker::StoreCleanup;
use crate::store::events::writer::remove_events;
use crate::store::{GroupStore, retry_briefly};

/// Stores the descriptor of a durable group that is about to start. Returns the previous one,
/// unless the store has held no data of the group.
pub(super) fn remember(
    table: &MemberTable,
    store: &GroupStore,
    group: GroupId,
    descriptor: GroupDescriptor,
) -> Option<GroupDescriptor> {
    store.set_descriptor(descriptor.encode());
    table.lock().stored.replace(group, descriptor)
}

/// Erases everything that the node stores of `group`, which must have no member.
pub(in crate::groups) async fn erase(
    table: &MemberTable,
    group: GroupId,
) -> Result<(), StorageError> {
    let node = table.context();
    let Some(store) = &node.resources.store else {
        return Ok(());
    };
    table.lock().stored.protect_record(group);
    store.forget(group).await?;
    table.lock().stored.remove(group);
    node.resources.set_damaged(group, false);
    let disk = node.skipped.disk().await.ok_or(StorageError::Closed)?;
    remove_events(&node.tasks, disk, group).await
}

/// Waits until the store reflects the reason why its member has ended. `replaced` is the descriptor
/// that the member has replaced when it started.
pub(super) async fn clean_up(
    table: &MemberTable,
    store: GroupStore,
    group: GroupId,
    cleanup: StoreCleanup,
    replaced: Option<GroupDescriptor>,
) -> Result<(), StorageError> {
    let node = table.context();
    if cleanup == StoreCleanup::UndoJoin {
        if let Some(replaced) = replaced {
            remember(table, &store, group, replaced);
        }
        return Ok(());
    }
    if cleanup == StoreCleanup::RecordDeletion
        && let Some(encoded) = table.lock().stored.update(group, |it| it.is_deleted = true)
    {
        store.set_descriptor(encoded);
    }
    table.lock().stored.remove(group);
    node.resources.set_damaged(group, false);
    if cleanup == StoreCleanup::Forget {
        return store.forget().await;
    }
    retry_briefly(&node.tasks, || store.sync()).await?;
    // The lock orders the removal before any join, which first takes its group off the list.
    let mut state = table.lock();
    if let Some(oldest) = state.stored.record_deletion(group)
        && let Some(store) = &node.resources.store
    {
        drop(store.forget(oldest));
    }
    Ok(())
}
