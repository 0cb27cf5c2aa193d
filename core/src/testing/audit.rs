//! Checks the files of a node as its next start would find them.

use std::error::Error;
use std::sync::Arc;

use smalti_consensus::event_log::{EventBatch, EventRange, EventWrite};
use smalti_consensus::storage::StorageEngine;

use crate::runtime::Disk;
use crate::store::events::file::{FileRead, READ_LEN, read_range};
use crate::store::events::files::EventFiles;
use crate::{Network, Wal, WalOptions};

/// Checks that the data directory of `network` holds all data that the node's durable groups
/// retain, so that the node alone could serve that data. `copy` must return a new copy of the
/// directory, which the check modifies.
///
/// # Errors
/// Describes the first data that is damaged or missing. The newest events of a busy group may be
/// missing only because they are not written yet.
pub fn audit_store(
    network: &Network,
    copy: impl FnOnce() -> Result<Arc<dyn Disk>, Box<dyn Error>>,
) -> Result<(), Box<dyn Error>> {
    let running = network.groups().table().durable_event_stores().into_iter();
    let running: Vec<_> = running.map(|(id, events)| (id, events.status())).collect();
    let copy = copy()?;
    let options = WalOptions::new(network.network_id(), None);
    let mut wal = Wal::open(copy.clone(), &options, || {
        crate::SecretKey::from_bytes([0; 32])
    })?;
    for group in wal.groups().copied().collect::<Vec<_>>() {
        let is_running = running.iter().any(|(id, _)| *id == group);
        if is_running {
            continue;
        }
        let Some(stored) = wal.load(&group)? else {
            continue;
        };
        // Only the record remains of a deleted group. A group that cannot run passively is neither
        // started nor repaired until the application opens it.
        if stored.hard_state.generation.is_some() && !network.groups().table().is_dormant(&group) {
            return Err("a stored group is not running".into());
        }
    }
    for (group, status) in running {
        let name = network.groups().table().name_of(group);
        let stored = wal.load(&group)?.ok_or("a group is not stored")?;
        if stored.is_suspended() {
            return Err(format!("{name} would be suspended: {:?}", stored.damage).into());
        }
        for chunk in stored.snapshot.iter().flat_map(|snapshot| &snapshot.chunks) {
            chunk.read()?;
        }
        let mut files = EventFiles::new(copy.clone(), true, group);
        files.write(&EventWrite::default())?;
        for mut range in status.lineage.ranges_from(status.first) {
            while let EventRange { first, end, .. } = range
                && first < end
            {
                let read = read_range(&*copy, &files.files, &mut None, range, READ_LEN)?;
                let FileRead::Events(batches) = read else {
                    return Err(format!("{name} lacks the event at offset {first}").into());
                };
                range.first = batches.last().map_or(end, EventBatch::end);
            }
        }
    }
    Ok(())
}
