//! Opens the production store on the simulated disk of a host.

#[cfg(test)]
mod tests;

use std::path::Path;

use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::storage::StorageError;
use smalti_core::runtime::OpenStore;
use smalti_core::{Wal, WalOptions};

use super::state::{BootId, Run};

/// The size of a segment in bytes. A short run would never fill a segment of the production size,
/// and so would never start or clean one.
const SEGMENT_LEN: u64 = 256 << 10;

/// Opens the store in a directory of the host's disk.
pub(super) fn open(
    run: &Run,
    boot: BootId,
    directory: &Path,
    network: NetworkId,
    configured_key: Option<SecretKey>,
) -> Result<OpenStore, StorageError> {
    let directory = directory.to_string_lossy();
    run.lock().host_mut(boot.node).has_data_dir = true;
    let disk = run.lock().host(boot.node).disk.clone();
    let Some(mount) = disk.mount_directory(&directory) else {
        return Err(StorageError::InUse {
            subject: directory.into_owned(),
        });
    };
    let options = WalOptions {
        segment_len: SEGMENT_LEN,
        ..WalOptions::new(network, configured_key)
    };
    let new_key = || SecretKey::from_bytes(run.lock().next_seed(boot, "secret key"));
    Wal::open(mount, &options, new_key).map(OpenStore::from)
}
