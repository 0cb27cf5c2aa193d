//! The owner of a data directory, and the two copies of its identity.

use smalti_base::id::{NetworkId, SecretKey};
use smalti_consensus::storage::StorageError;
use smalti_core::{Wal, WalOptions};

use crate::storage::writes::with_log;
use crate::storage::{Files, disk_with, files, key, open, options, read};

const COPIES: [&str; 2] = ["identity-1", "identity-2"];

/// The ways in which a file can be lost.
const LOSSES: [fn(&mut Files, &str); 3] = [
    |files, name| drop(files.remove(name)),
    |files, name| drop(files.insert(name.to_owned(), Vec::new())),
    |files, name| files.get_mut(name).expect("the file exists")[50] ^= 1,
];

#[test]
fn store_is_bound_to_its_key_and_its_network() {
    let disk = disk_with(&Files::new());
    let open = |network: &str, secret_key: Option<SecretKey>| {
        let options = WalOptions::new(NetworkId::from(network), secret_key);
        let store = Wal::open(disk.mount(), &options, || SecretKey::from("fresh"));
        store.map(|store| store.secret_key().peer_id())
    };
    let created = open("a", Some(key()));
    assert_eq!(created, Ok(key().peer_id()));
    assert_eq!(open("a", None), created);
    assert_eq!(open("a", Some(key())), created);
    for refused in [open("a", Some("another".into())), open("b", None)] {
        assert!(matches!(refused, Err(StorageError::Foreign { .. })));
    }
}

#[test]
fn store_without_a_configured_key_generates_one() {
    let disk = disk_with(&Files::new());
    let store = Wal::open(disk.mount(), &options(), || "fresh".into()).unwrap();
    let expected = SecretKey::from("fresh").peer_id();
    assert_eq!(store.secret_key().peer_id(), expected);
}

#[test]
fn a_lost_copy_is_restored_from_the_other() {
    let (run, _store) = with_log(0, 3, 100);
    let intact = files(&run.disk);
    for (name, lose) in COPIES
        .into_iter()
        .flat_map(|it| LOSSES.map(|lose| (it, lose)))
    {
        let mut damaged = intact.clone();
        lose(&mut damaged, name);
        let disk = disk_with(&damaged);
        assert_eq!(read(&disk), Ok(run.durable()));
        assert_eq!(files(&disk)[name], intact[name]);
    }
}

#[test]
fn data_without_an_identity_is_refused_and_not_modified() {
    let (run, _store) = with_log(0, 3, 100);
    for lose in LOSSES {
        let mut damaged = files(&run.disk);
        for name in COPIES {
            lose(&mut damaged, name);
        }
        let disk = disk_with(&damaged);
        let error = open(&disk).unwrap_err();
        assert!(error.to_string().contains("identity-1"), "{error}");
        assert_eq!(files(&disk), damaged);
    }
}

#[test]
fn other_formats_are_refused_and_not_modified() {
    let (run, _store) = with_log(0, 3, 100);
    let later = [&b"\x89smalti\n\xff\0"[..], &[1; 100]].concat();
    let mut with_later = files(&run.disk);
    with_later.extend(COPIES.map(|name| (name.to_owned(), later.clone())));
    let earlier = Files::from([("node.store".to_owned(), vec![1; 100])]);
    for found in [with_later, earlier] {
        let disk = disk_with(&found);
        let error = open(&disk).unwrap_err();
        assert!(matches!(error, StorageError::Foreign { .. }), "{error}");
        assert_eq!(files(&disk), found);
    }
}
