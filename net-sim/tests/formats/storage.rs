//! The fixtures of a data directory and of a backup.
//!
//! The nodes are simulated, so their clocks do not depend on the date of the test run.

use std::cell::RefCell;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use smalti_base::id::SecretKey;
use smalti_base::wire::{self, PeerAddr};
use smalti_consensus::creation::StoredTable;
use smalti_consensus::entries::Payload;
use smalti_consensus::storage::{StorageEngine, StorageError};
use smalti_core::admin::Backup;
use smalti_core::runtime::Disk;
use smalti_core::testing::{FileId, FileKind, RecordReader};
use smalti_core::{Network, NetworkBuilder, Wal, WalOptions};
use smalti_sim::disk::SimDisk;
use smalti_sim::rng::Streams;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::Files;
use crate::application::{Application, Extras};

const NETWORK: &str = "formats";
const HOST: &str = "node";
const DIRECTORY: &str = "data";
/// The [`Files`] of the data directory. Their names are too long for a checkout on Windows.
const ARCHIVE: &str = "data.postcard";
const BACKUP: &str = "groups.backup";

/// The unit in bytes in which the unused end of a segment is removed.
const PAGE_LEN: usize = 4_096;

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

fn key() -> SecretKey {
    SecretKey::from("the frozen node")
}

/// Runs `test` on a node whose data directory starts with `files`. The node is the bootstrap peer
/// of one other node.
fn run(files: Files, test: impl AsyncFn(Network, Control) -> AppResult + 'static) -> Outcome {
    let control = Rc::new(RefCell::new(None));
    let test = Rc::new(test);
    let of_script = control.clone();
    let is_new = files.is_empty();
    let address = Rc::new(RefCell::new(None));
    let of_peer = address.clone();
    let simulation = Simulation::new(1)
        .with_production_settings()
        .duration(Duration::from_secs(600))
        .script(move |control| {
            for (name, contents) in &files {
                control.disk(HOST).put(name, contents.clone());
            }
            of_script.replace(Some(control));
            std::future::ready(())
        })
        .host_on_runtime(HOST, move |runtime| {
            let control = control.clone();
            let test = test.clone();
            let address = address.clone();
            async move {
                let mut builder = NetworkBuilder::new(NETWORK).with_data_dir(DIRECTORY);
                if is_new {
                    builder = builder.with_secret_key(key());
                }
                let network = builder.build_on(runtime).await?;
                assert_eq!(network.local().id(), key().peer_id());
                address.replace(Some(network.local().addr()));
                test(network, control.take().expect("the script starts first")).await
            }
        });
    let simulation = simulation.host_on_runtime("peer", move |runtime| {
        let address = of_peer.clone();
        async move {
            sleep(Duration::from_secs(1)).await;
            let bootstrap: PeerAddr = address.take().ok_or("the node has not started")?;
            let builder = NetworkBuilder::new(NETWORK).with_bootstrap(bootstrap);
            let _network = builder.with_secret_key("peer").build_on(runtime).await?;
            sleep(Duration::from_secs(30)).await;
            Ok(())
        }
    });
    match simulation.run() {
        Ok(_) => Ok(()),
        Err(error) => Err(error.to_string().into()),
    }
}

/// Returns a backup, and the data directory of a node that has crashed.
pub(crate) fn write() -> Outcome<Files> {
    let written = Rc::new(RefCell::new(Files::new()));
    let of_node = written.clone();
    run(Files::new(), async move |network, control| {
        let application = Application::open(&network).await?;
        application.write().await?;
        let _lease = Extras::open(&network).await?.write(&network).await?;
        let mut backup = Vec::new();
        for group in application.groups() {
            network.admin().backup(group, &mut backup).await?;
        }
        // The node saves its snapshots and its known peers in the background.
        sleep(Duration::from_secs(6)).await;
        let archive = postcard::to_stdvec(&copy(&control.disk(HOST)))?;
        let mut files = of_node.borrow_mut();
        files.insert(ARCHIVE.to_owned(), archive);
        files.insert(BACKUP.to_owned(), backup);
        Ok(())
    })?;
    Ok(written.take())
}

/// Returns the files of a disk, without the space that is only reserved.
fn copy(disk: &SimDisk) -> Files {
    let mut files = Files::new();
    for name in disk.files().into_keys() {
        let mut contents = disk.contents(&name).expect("the file exists");
        if name.contains("wal-") {
            let used = contents.iter().rposition(|byte| *byte != 0);
            // A record may end with a few zeros.
            contents.truncate((used.unwrap_or(0) + 16).next_multiple_of(PAGE_LEN));
        }
        files.insert(name, contents);
    }
    files.remove("data/reserve");
    files
}

/// Returns the files of the data directory in the fixtures of one version.
fn unpack(fixtures: &Files) -> Files {
    postcard::from_bytes(&fixtures[ARCHIVE]).expect("the archive is intact")
}

/// Starts a node on the data directory in `files`, and checks its contents.
pub(crate) fn open_directory(files: &Files) -> Outcome {
    let files = unpack(files);
    check_files(&files)?;
    run(files, async |network, _| {
        let application = Application::open(&network).await?;
        Extras::open(&network).await?.check().await?;
        application.check().await
    })
}

fn mount(files: &Files) -> Arc<dyn Disk> {
    let disk = SimDisk::new(&Streams::new(0));
    for (name, contents) in files {
        disk.put(name, contents.clone());
    }
    disk.mount_directory(DIRECTORY).expect("the disk is new")
}

fn open_wal(disk: Arc<dyn Disk>) -> Result<Wal, StorageError> {
    Wal::open(disk, &WalOptions::new(NETWORK.into(), Some(key())), key)
}

/// Checks the stored data that an application cannot observe, and that the fixture has a snapshot
/// and later commands for each group.
fn check_files(files: &Files) -> Outcome {
    let disk = mount(files);
    let mut wal = open_wal(disk.clone())?;
    let mut deleted = 0;
    for group in Vec::from_iter(wal.groups().copied()) {
        let stored = wal.load(&group)?.ok_or("a listed group is not stored")?;
        if let Some(damage) = stored.damage {
            return Err(damage.into());
        }
        let mut entries = stored.entries.iter();
        let command = entries.rfind(|it| matches!(it.payload, Payload::Commands(_)));
        let command = command.map(|entry| entry.index);
        let snapshot = stored.snapshot.map(|it| it.manifest.position.index);
        if !stored.hard_state.deletions.is_empty() {
            deleted += 1;
        } else if snapshot.is_none() || command <= snapshot {
            return Err(
                format!("{group} has snapshot {snapshot:?} and command {command:?}").into(),
            );
        }
    }
    if deleted != 1 {
        return Err(format!("{deleted} groups are deleted").into());
    }
    if !files.keys().any(|name| name.contains("snapshot-")) {
        return Err("no snapshot has its own file".into());
    }

    // A node replaces the following files if it cannot read them.
    let file = disk.open("registrations")?;
    let id = FileId {
        kind: FileKind::Registrations,
        number: 0,
    };
    let record = RecordReader::new(file.clone(), id, 0).next_record(file.len()?)?;
    let table: StoredTable = wire::decode(&record.ok_or("the registrations are damaged")?.1)?;
    if !format!("{table:?}").contains("Tombstone {") {
        return Err("the registrations have no tombstone".into());
    }
    let line = str::from_utf8(&files["data/peers"])?.trim_end();
    let peer: PeerAddr = line.trim_end_matches(" new").parse()?;
    if peer.id != SecretKey::from("peer").peer_id() {
        return Err(format!("the known peer is {peer}").into());
    }
    Ok(())
}

/// Restores the backup in `files` on a new node, and checks the contents.
pub(crate) fn restore_backup(files: &Files) -> Outcome {
    let backup = files[BACKUP].clone();
    run(Files::new(), async move |network, _| {
        let application = Application::open(&network).await?;
        let mut rest = &backup[..];
        for group in application.groups() {
            let backup = Backup::open(&mut rest).await?;
            assert_eq!(backup.info().group(), group);
            network.admin().restore(group, backup).await?;
        }
        application.check().await
    })
}

/// Returns the error of loading all groups after `change` was applied to each record of the log.
fn load_changed(mut files: Files, change: fn(&mut [u8])) -> Result<(), StorageError> {
    const SEGMENT: &str = "wal-0000000001";
    let id = FileId {
        kind: FileKind::Wal,
        number: 1,
    };
    let file = mount(&files).open(SEGMENT).expect("the segment exists");
    let segment = files.get_mut(&format!("{DIRECTORY}/{SEGMENT}"));
    let segment = segment.expect("the segment exists");
    let mut reader = RecordReader::new(file, id, PAGE_LEN as u64);
    while let Ok(Some((extent, payload))) = reader.next_record(segment.len() as u64) {
        let mut payload = payload.to_vec();
        let mut record = BytesMut::new();
        change(&mut payload);
        id.encode_record(extent.position, &mut record, |out| out.extend(payload));
        segment[extent.position as usize..][..record.len()].copy_from_slice(&record);
    }
    let mut wal = open_wal(mount(&files))?;
    let groups = Vec::from_iter(wal.groups().copied());
    groups.iter().try_for_each(|it| wal.load(it).map(drop))
}

#[test]
fn intact_records_of_an_unknown_kind_are_not_treated_as_damage() {
    /// Overwrites the contents of a data record, if it holds a manifest or else an entry.
    fn overwrite(payload: &mut [u8], is_manifest: bool) {
        let mut rest = &*payload;
        if let Ok((0, _, key, _)) = wire::take::<(u8, [u8; 32], u64, [u64; 2])>(&mut rest)
            && (key == 0) == is_manifest
        {
            let start = payload.len() - rest.len();
            payload[start..].fill(u8::MAX);
        }
    }
    let files = &unpack(&crate::frozen()[&crate::current_version()]);
    assert_eq!(load_changed(files.clone(), |_| {}), Ok(()));
    let changes: [fn(&mut [u8]); 3] = [
        |payload| payload[0] = 100,
        |payload| overwrite(payload, true),
        |payload| overwrite(payload, false),
    ];
    for change in changes {
        let error = load_changed(files.clone(), change).unwrap_err();
        assert!(error.to_string().contains("unknown kind"), "{error}");
    }
}
