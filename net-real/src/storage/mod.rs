//! Durable storage for a node's groups and its secret key.
//!
//! One [`RedbStorage`] serves all groups of a node. It uses one main file on a [`Disk`], which is
//! an [`OsDisk`] in production, so one fsync makes the pending writes of all groups durable. The
//! file consists of a header page, two pages of commit markers, a journal and a redb database
//! (`file.rs`):
//!
//! - The header identifies the file as a store and contains the format version.
//! - The journal contains the commits that are not yet in the database (`journal.rs`). The first
//!   invalid record ends the journal. That record is either a commit that never became durable, or
//!   a durable commit that was corrupted later. The commit marker distinguishes the two cases.
//! - A commit marker records the number of durable commits. It is written after each fsync and is
//!   not synced separately. If the last commit fails its checksums, both redb and the journal
//!   assume a torn write and roll back to the previous commit. Without the marker, they would
//!   silently drop durable data that was corrupted later (Alagappan et al., Protocol-Aware Recovery
//!   for Consensus-Based Storage, FAST 2018). With the marker, such corruption is detected and
//!   reported. The only undetectable case is a corrupt last commit whose marker was also lost in a
//!   power failure.
//! - The marker also records whether the store was closed cleanly. If it was not, its last fsync
//!   may have failed. After such a failure, the operating system returns data that will never reach
//!   the disk (Rebello et al., Can Applications Recover from fsync Failures?, ATC 2020). The parts
//!   of the file that the last fsync covered are therefore rewritten first (`unsynced.rs`).
//! - When the store is opened, redb verifies the checksums of all pages and recovers from any
//!   crash. Its writes are buffered until the whole store has been validated (`backend.rs`), so a
//!   corrupt file is not modified.
//! - Each row has a checksum over its table, key and value (`rows.rs`), which is verified on every
//!   read.
//!
//! Snapshots of more than 64 KiB are stored in separate files (`snapshots.rs`).
//!
//! redb may panic on a file that was modified externally. The panic is caught and reported as
//! corruption, unless the binary is built with `panic = "abort"`.

mod backend;
mod engine;
mod file;
mod guard;
mod journal;
mod network_file;
mod os_disk;
mod redb_storage;
mod rows;
mod snapshot_file;
mod snapshots;
mod unsynced;

use std::sync::Arc;

pub use os_disk::OsDisk;
pub use redb_storage::RedbStorage;
use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::StorageError;

use smalti_core::runtime::{Disk, OpenStore};

/// Opens the store in the data directory `disk` for a node of `network`, creating it if necessary.
///
/// A directory belongs to the network for which it was created, and to one secret key. That key is
/// `configured_key`, or the result of `fresh` if `configured_key` is `None`. Reopening the
/// directory returns the stored key.
///
/// # Errors
/// Fails under the same conditions as [`RedbStorage::open`]. Also returns [`StorageError::Foreign`]
/// if the directory belongs to another network, and [`StorageError::Missing`] if the store file is
/// missing from a directory that was in use.
pub fn open_directory(
    disk: &Arc<dyn Disk>,
    network: &NetworkId,
    configured_key: Option<&SecretKey>,
    fresh: impl FnOnce() -> SecretKey,
) -> Result<OpenStore, StorageError> {
    let has_network_file = network_file::belongs_to(&**disk, network)?;
    // The network file is written only after the store has been created. If the network file exists
    // without a store, the store has been lost. Do not create a new store, because the node would
    // forget its Raft votes.
    if has_network_file && file::StoreFile::open(&**disk)?.is_none() {
        return Err(StorageError::Missing {
            subject: format!("{} in {}", file::NAME, disk.describe()),
            existing: format!("the file {}", network_file::NAME),
        });
    }
    let store = RedbStorage::open(Arc::clone(disk), configured_key, fresh)?;
    if !has_network_file {
        network_file::write(&**disk, network)?;
    }
    Ok(store.into())
}
