//! Tests of the Raft stores: their common guarantees, and the behaviour of the durable store on a
//! disk that loses or tears writes, fails, fills up or corrupts data.

mod buggy_disk;
mod cleaning;
mod conformance;
mod corruption;
mod crashes;
mod errors;
mod identity;
mod loading;
mod script;
mod snapshot_files;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti_base::id::{GroupId, NetworkId, SecretKey};
use smalti_consensus::storage::{Recovered, StorageEngine, StorageError};
use smalti_core::runtime::Disk;
use smalti_core::{Wal, WalOptions};
use smalti_sim::disk::SimDisk;

/// A segment size at which a few writes complete a segment.
const SEGMENT_LEN: u64 = 64 << 10;

/// The stored state of each group.
type Contents = BTreeMap<GroupId, Recovered>;

/// The contents of each file.
type Files = BTreeMap<String, Vec<u8>>;

fn key() -> SecretKey {
    SecretKey::from("the node")
}

fn options() -> WalOptions {
    WalOptions {
        segment_len: SEGMENT_LEN,
        ..WalOptions::new(NetworkId::from("storage"), None)
    }
}

/// Opens the store for the current boot of the host.
fn open(disk: &SimDisk) -> Result<Wal, StorageError> {
    open_on(disk.mount())
}

fn open_on(disk: Arc<dyn Disk>) -> Result<Wal, StorageError> {
    Wal::open(disk, &options(), key)
}

/// Returns the complete state of a group, or an error if the store could only salvage a part.
fn load(store: &mut Wal, group: &GroupId) -> Result<Option<Recovered>, StorageError> {
    let mut found = store.load(group)?;
    if let Some(detail) = found.as_mut().and_then(|found| found.damage.take()) {
        let subject = group.to_string();
        return Err(StorageError::Corrupt { subject, detail });
    }
    let snapshot = found.as_mut().and_then(|found| found.snapshot.as_mut());
    for chunk in snapshot.into_iter().flat_map(|it| &mut it.chunks) {
        *chunk = chunk.read()?.into();
    }
    Ok(found)
}

/// Returns the complete contents of a store.
fn contents(store: &mut Wal) -> Result<Contents, StorageError> {
    let groups: Vec<GroupId> = store.groups().copied().collect();
    let mut contents = Contents::new();
    for group in groups {
        contents.extend(load(store, &group)?.map(|found| (group, found)));
    }
    Ok(contents)
}

/// Opens the store and returns its complete contents.
fn read(disk: &SimDisk) -> Result<Contents, StorageError> {
    contents(&mut open(disk)?)
}

/// Returns the names of the files that start with `prefix`, in ascending order.
fn names(disk: &SimDisk, prefix: &str) -> Vec<String> {
    let mut names = disk.mount().list().expect("the disk is healthy");
    names.retain(|name| name.starts_with(prefix));
    names
}

fn files(disk: &SimDisk) -> Files {
    let read = |name: String| Some((name.clone(), disk.contents(&name)?));
    names(disk, "").into_iter().filter_map(read).collect()
}

/// Returns a new disk that holds `files`.
fn disk_with(files: &Files) -> SimDisk {
    let disk = SimDisk::new(&smalti_sim::rng::Streams::new(1));
    for (name, contents) in files {
        disk.put(name, contents.clone());
    }
    disk
}
