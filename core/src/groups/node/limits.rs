//! Notifies the members when their share of the node's memory or disk changes.

use super::table::MemberTable;
use crate::groups::member::inbox::Event;
use crate::watch;

/// Notifies all groups whenever an input of their limits changes.
pub(in crate::groups) async fn announce_limits<T: Send + Sync>(
    table: MemberTable,
    mut input: watch::Receiver<T>,
) {
    while input.changed().await.is_ok() {
        for group in table.joined_groups() {
            table.send_event(group, Event::LimitsChanged);
        }
    }
}

/// Notifies each group whose snapshot receives its turn on the disk.
pub(in crate::groups) async fn announce_turns(table: MemberTable) {
    let mut saving = table.context().resources.saving.subscribe();
    while saving.changed().await.is_ok() {
        let holders = saving.borrow().holders();
        for (group, _) in holders {
            table.send_event(group, Event::LimitsChanged);
        }
    }
}
