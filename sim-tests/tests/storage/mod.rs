//! Tests of the Raft stores: their common guarantees, and the behaviour of the durable store on a
//! disk that loses or tears writes, fails, fills up or corrupts data.

mod conformance;
mod corruption;
mod crashes;
mod errors;
mod script;
mod snapshot_files;

use std::collections::BTreeMap;
use std::sync::Arc;

use smalti::backend::RedbStorage;
use smalti_base::id::{GroupId, SecretKey};
use smalti_consensus::{Recovered, Storage, StorageError};
use smalti_sim::disk::SimDisk;

/// The file of the store.
const FILE: &str = "node.store";
/// The file offset of the journal, which follows the store's header pages.
const JOURNAL_AT: usize = 12_288;
/// The file offset of the database, which follows the journal.
const DATABASE_AT: usize = JOURNAL_AT + 262_144;

/// The stored state of each group.
type Contents = BTreeMap<GroupId, Recovered>;

fn key() -> SecretKey {
    SecretKey::from("the node")
}

/// Opens the store for the current boot of the host.
fn open(disk: &SimDisk) -> Result<RedbStorage, StorageError> {
    RedbStorage::open(disk.mount(), None, key)
}

/// Returns the complete contents of a store.
fn contents(store: &mut RedbStorage) -> Result<Contents, StorageError> {
    let groups: Vec<GroupId> = store.groups().copied().collect();
    let mut contents = Contents::new();
    for group in groups {
        if let Some(mut found) = store.load(&group)? {
            for chunk in found.snapshot.iter_mut().flat_map(|it| &mut it.chunks) {
                *chunk = chunk.read()?.into();
            }
            contents.insert(group, found);
        }
    }
    Ok(contents)
}

/// Opens the store and returns its complete contents.
fn read(disk: &SimDisk) -> Result<Contents, StorageError> {
    contents(&mut open(disk)?)
}

#[test]
fn store_is_bound_to_the_key_it_was_created_with() {
    let disk = SimDisk::new(&smalti_sim::rng::Streams::new(1));
    let open = |configured_key: Option<&SecretKey>| {
        let mount = Arc::clone(&disk.mount());
        let store = RedbStorage::open(mount, configured_key, || SecretKey::from("fresh"));
        store.map(|store| store.secret_key().peer_id())
    };
    let created = open(Some(&key()));
    assert_eq!(created, Ok(key().peer_id()));
    assert_eq!(open(None), created);
    assert_eq!(open(Some(&key())), created);
    let refused = open(Some(&SecretKey::from("another")));
    assert!(matches!(refused, Err(StorageError::Foreign { .. })));

    let other = SimDisk::new(&smalti_sim::rng::Streams::new(2));
    let fresh = RedbStorage::open(other.mount(), None, || SecretKey::from("fresh"));
    let fresh = fresh.unwrap().secret_key().peer_id();
    assert_eq!(fresh, SecretKey::from("fresh").peer_id());
}

#[test]
fn foreign_file_is_not_modified() {
    let no_stores: [(&str, &[u8]); 3] = [
        ("a text", b"groceries: bread, milk"),
        ("nothing", b""),
        ("zeros", &[0; 100_000]),
    ];
    for (name, bytes) in no_stores {
        let disk = SimDisk::new(&smalti_sim::rng::Streams::new(1));
        disk.put(FILE, bytes.to_vec());
        let refused = open(&disk).map(drop);
        let is_refused = match name {
            // An empty file is rejected as corrupt, because it could be a truncated store.
            "nothing" => matches!(refused, Err(StorageError::Corrupt { .. })),
            _ => matches!(refused, Err(StorageError::Foreign { .. })),
        };
        assert!(is_refused, "{name}: {refused:?}");
        assert_eq!(disk.contents(FILE).as_deref(), Some(bytes), "{name}");
    }
}
