//! The persistent state of hosts, which consists of a disk and the stores on it.
//!
//! A simulation with real stores runs the production store on the files of the disk.
//! Other simulations use in-memory [images](images).

mod images;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::StorageError;
use smalti_core::runtime::OpenStore;

use self::images::{PersistedStore, SharedStore};
use super::state::{BootId, Run};
use crate::disk::{DiskSequence, SimDisk};

/// The disk of a host and its stores, by directory. The disk persists across boots.
pub(super) struct HostDisk {
    disk: SimDisk,
    stores: BTreeMap<String, SharedStore>,
    /// The number of store writes that were lost in crashes.
    lost: u64,
}

/// A copy of the contents of a host's disk.
pub(super) struct DiskImage {
    files: Vec<(String, Vec<u8>)>,
    stores: Vec<(String, PersistedStore)>,
}

impl HostDisk {
    pub(super) const fn new(disk: SimDisk) -> Self {
        Self {
            disk,
            stores: BTreeMap::new(),
            lost: 0,
        }
    }

    pub(super) const fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// Completes all syncs up to the sequence number `through`.
    pub(super) fn end_syncs(&self, through: DiskSequence) {
        self.disk.end_syncs(through);
        for store in self.stores.values() {
            images::lock(store).end_syncs(through);
        }
    }

    /// Simulates a power loss.
    pub(super) fn crash(&mut self) {
        let at = self.disk.crash_at_random_point();
        for store in self.stores.values() {
            let random_below = |bound| self.disk.random_below(bound);
            self.lost += images::lock(store).crash(at, random_below);
        }
    }

    /// Returns a copy of the contents. The host must have crashed.
    pub(super) fn image(&self) -> DiskImage {
        let copy =
            |(name, store): (&String, &SharedStore)| (name.clone(), images::lock(store).clone());
        DiskImage {
            files: self.disk.all_contents(),
            stores: self.stores.iter().map(copy).collect(),
        }
    }

    /// Copies the contents of `image` to the disk.
    pub(super) fn restore(&mut self, image: &DiskImage) {
        for (name, contents) in &image.files {
            self.disk.put(name, contents.clone());
        }
        for (directory, persisted) in &image.stores {
            *images::lock(&self.store(directory)) = persisted.clone();
        }
    }

    /// Flips `bits` bits in each file, and marks the store images as corrupt unless `bits` is zero.
    pub(super) fn corrupt(&self, bits: u32) {
        self.disk.corrupt_all(bits);
        if bits > 0 {
            for store in self.stores.values() {
                images::lock(store).corrupt();
            }
        }
    }

    /// Returns the number of writes that were lost in all crashes.
    pub(super) fn lost_writes(&self) -> u64 {
        self.lost + self.disk.lost_changes()
    }

    /// Returns the store in `directory`, and creates an empty store if there is none.
    fn store(&mut self, directory: &str) -> SharedStore {
        let store = self.stores.entry(directory.to_owned()).or_default();
        SharedStore::clone(store)
    }
}

/// Opens the store in a directory of the host's disk. This is the production store if the run uses
/// real stores.
pub(super) fn open(
    run: &Run,
    boot: BootId,
    directory: &Path,
    network: NetworkId,
    configured_key: Option<SecretKey>,
) -> Result<OpenStore, StorageError> {
    let directory = directory.to_string_lossy();
    run.lock().host_mut(boot.node).has_data_dir = true;
    let disk = run.lock().host(boot.node).disk.disk().clone();
    let Some(mount) = disk.mount_directory(&directory) else {
        return Err(StorageError::InUse {
            subject: directory.into_owned(),
        });
    };
    let generate_key = || SecretKey::from_bytes(run.lock().next_seed(boot, "secret key"));
    if run.lock().real_stores {
        let mount: std::sync::Arc<dyn smalti_core::runtime::Disk> = mount;
        return smalti::backend::open_directory(
            &mount,
            &network,
            configured_key.as_ref(),
            generate_key,
        );
    }
    let persisted = run.lock().host_mut(boot.node).disk.store(&directory);
    images::open(mount, persisted, network, configured_key, generate_key)
}
