//! The persistent state of hosts, which consists of a disk and the stores on it.
//!
//! A simulation with real QUIC or real stores runs the production store on the files of the disk.
//! Other simulations use in-memory [images](images).

mod images;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::StorageError;
use smalti_core::runtime::OpenStore;

use self::images::{Kept, Shared};
use super::state::{Life, Run};
use crate::disk::{Place, SimDisk};

/// The disk of a host and its stores, by directory. The disk persists across boots.
pub(super) struct HostDisk {
    disk: SimDisk,
    stores: BTreeMap<String, Shared>,
    /// The number of store writes that were lost in crashes.
    lost: u64,
}

/// A copy of the contents of a host's disk.
pub(super) struct DiskImage {
    files: Vec<(String, Vec<u8>)>,
    stores: Vec<(String, Kept)>,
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
    pub(super) fn end_syncs(&self, through: Place) {
        self.disk.end_syncs(through);
        for store in self.stores.values() {
            images::lock(store).end_syncs(through);
        }
    }

    /// Simulates a power loss.
    pub(super) fn crash(&mut self) {
        let at = self.disk.crash_somewhere();
        for store in self.stores.values() {
            let draw = |bound| self.disk.draw_below(bound);
            self.lost += images::lock(store).crash(at, draw);
        }
    }

    /// Returns a copy of the contents. The host must have crashed.
    pub(super) fn image(&self) -> DiskImage {
        let copy = |(name, store): (&String, &Shared)| (name.clone(), images::lock(store).clone());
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
        for (directory, kept) in &image.stores {
            *images::lock(&self.store(directory)) = kept.clone();
        }
    }

    /// Flips `bits` bits in each file, and marks the store images as corrupt unless `bits` is zero.
    pub(super) fn rot(&self, bits: u32) {
        self.disk.rot_all(bits);
        if bits > 0 {
            for store in self.stores.values() {
                images::lock(store).rot();
            }
        }
    }

    /// Returns the number of writes that were lost in all crashes.
    pub(super) fn lost_writes(&self) -> u64 {
        self.lost + self.disk.lost_changes()
    }

    /// Returns the store in `directory`, and creates an empty store if there is none.
    fn store(&mut self, directory: &str) -> Shared {
        let store = self.stores.entry(directory.to_owned()).or_default();
        Shared::clone(store)
    }
}

/// Opens the store in a directory of the host's disk. This is the production store if the run uses
/// real stores.
pub(super) fn open(
    run: &Run,
    life: Life,
    directory: &Path,
    network: NetworkId,
    given: Option<SecretKey>,
) -> Result<OpenStore, StorageError> {
    let directory = directory.to_string_lossy();
    let disk = run.lock().host(life.node).disk.disk().clone();
    let Some(mount) = disk.mount_directory(&directory) else {
        return Err(StorageError::InUse {
            what: directory.into_owned(),
        });
    };
    let fresh = || SecretKey::from_bytes(run.lock().draw_seed(life, "secret key"));
    #[cfg(feature = "full")]
    if run.lock().real_stores {
        let mount: std::sync::Arc<dyn smalti_core::runtime::Disk> = mount;
        return smalti::backend::open_directory(&mount, &network, given.as_ref(), fresh);
    }
    let kept = run.lock().host_mut(life.node).disk.store(&directory);
    images::open(mount, kept, network, given, fresh)
}
