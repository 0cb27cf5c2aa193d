//! The application's own files, on the simulated disk and, for comparison, on the other disks.

use std::cell::{Cell, OnceCell};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use smalti::collections::{Map, MapWriter};
use smalti::files::Files;
use smalti::{Network, NetworkBuilder};
use smalti_base::{Mutant, assert_noticed};
use smalti_sim::disk::DiskFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);
const NODE: &str = "node";

/// The size of a small volume, whose reserve is 1 MiB.
const CAPACITY: u64 = 8 << 20;

fn kind<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// One boot of the only host.
#[derive(Clone)]
struct Boot {
    number: u32,
    network: Network,
    files: Files,
    control: Control,
    wants_crash: Rc<Cell<bool>>,
}

impl Boot {
    /// Cuts the power. The test then continues with the next boot.
    async fn crash(&self) -> AppResult {
        self.wants_crash.set(true);
        std::future::pending().await
    }

    fn limit_capacity(&self) {
        let faults = DiskFaults::default().with_capacity_bytes(CAPACITY);
        self.control.disk(NODE).set_faults(faults);
    }

    fn free(&self) -> u64 {
        CAPACITY - self.control.disk(NODE).files().values().sum::<u64>()
    }

    async fn open_map(&self) -> Result<MapWriter<u32, String>, smalti::Error> {
        Map::builder(&self.network, "map").online_writer().await
    }

    /// Appends to many files concurrently, until the disk is full for each of them.
    async fn fill(&self) -> AppResult {
        let names = Vec::from_iter((0..32).map(|number| format!("filler-{number}")));
        let fillers = try_join_all(names.iter().map(|it| self.files.create(it))).await?;
        let errors = join_all(fillers.iter().map(async |file| {
            loop {
                if let Err(error) = file.append(vec![1; 16 << 10]).await {
                    return error.kind();
                }
            }
        }));
        assert_eq!(errors.await, [ErrorKind::StorageFull; 32]);
        Ok(())
    }
}

/// Runs `test` in each boot of a host with a data directory, until it returns.
fn run(seed: u64, test: impl AsyncFn(Boot) -> AppResult + 'static) {
    let test = Rc::new(test);
    let control = Rc::new(OnceCell::<Control>::new());
    let wants_crash = Rc::new(Cell::new(false));
    let boots = Cell::new(0);
    let (of_script, crash_of_script) = (control.clone(), wants_crash.clone());
    let app = move |network: Network| {
        let (test, control, wants_crash) = (test.clone(), control.clone(), wants_crash.clone());
        let number = boots.replace(boots.get() + 1);
        async move {
            let boot = Boot {
                number,
                files: network.files()?,
                network,
                control: control.get().expect("the script starts first").clone(),
                wants_crash,
            };
            test(boot).await
        }
    };
    let script = move |control: Control| {
        of_script.get_or_init(|| control.clone());
        let wants_crash = crash_of_script.clone();
        async move {
            while !control.has_finished(NODE) {
                let is_due = || wants_crash.get() || control.has_finished(NODE);
                control.wait_until(is_due).await;
                if wants_crash.take() {
                    control.crash(NODE);
                    control.sleep(SECOND).await;
                    control.restart(NODE);
                }
            }
        }
    };
    let simulation = Simulation::new(seed)
        .without_tokio_timers()
        .with_production_settings()
        .host_with(NODE, |node| node.with_data_dir("data"), app)
        .script(script);
    if let Err(error) = simulation.run() {
        panic!("{error}");
    }
}

async fn check_contents(files: &Files) -> AppResult {
    let file = files.create_new("a").await?;
    file.write_at(2, "cd").await?;
    file.write_at(9, "").await?;
    assert_eq!(file.append("ef").await?, 4);
    assert_eq!(file.read_at(0, 4).await?, b"\0\0cd");
    assert_eq!(file.read_at(4, usize::MAX).await?, b"ef");
    assert_eq!(file.read_at(u64::MAX, 1).await?, b"");
    file.set_len(3).await?;
    file.set_len(4).await?;
    file.sync().await?;
    assert_eq!(files.read("a").await?, b"\0\0c\0");
    assert_eq!(
        kind(file.set_len(1 << 62).await),
        Some(ErrorKind::StorageFull)
    );
    let too_large = Some(ErrorKind::FileTooLarge);
    assert_eq!(kind(file.write_at(u64::MAX, "a").await), too_large);
    assert_eq!(files.open_or_create("a").await?.len().await?, 4);
    assert_eq!(files.create("a").await?.len().await?, 0);

    let append = async |byte: u8| files.open_or_create("b").await?.append([byte; 3]).await;
    let offsets = try_join_all((0..50).map(append)).await?;
    let appended = files.read("b").await?;
    assert_eq!(appended.len(), 150);
    for (byte, offset) in (0..).zip(offsets) {
        assert_eq!(appended[offset as usize..][..3], [byte; 3]);
    }

    // A handle follows its file, and not the name.
    files.rename("a", "b").await?;
    file.append("old").await?;
    assert_eq!(files.read("b").await?, b"old");
    files.write("b", "new").await?;
    assert_eq!(files.read("b").await?, b"new");
    files.remove("b").await?;
    assert_eq!(file.read_at(0, 9).await?, b"old");
    Ok(())
}

async fn check_names(files: &Files) -> AppResult {
    let longest = "z".repeat(255);
    // The store has files with the first three names.
    let names = ["identity-1", "lock", "wal-1", &longest];
    for name in names {
        assert_eq!(kind(files.open(name).await), Some(ErrorKind::NotFound));
        assert_eq!(kind(files.remove(name).await), Some(ErrorKind::NotFound));
        files.write(name, name).await?;
        files.rename(name, name).await?;
        let exists = Some(ErrorKind::AlreadyExists);
        assert_eq!(kind(files.create_new(name).await), exists);
    }
    for name in [
        "",
        "..",
        "../identity-1",
        "/a",
        r"a\b",
        "a\0",
        "nul",
        "Lock",
    ] {
        let invalid = Some(ErrorKind::InvalidFilename);
        assert_eq!(kind(files.create(name).await), invalid);
        assert_eq!(kind(files.read(name).await), invalid);
        assert_eq!(kind(files.remove(name).await), invalid);
        assert_eq!(kind(files.rename("lock", name).await), invalid);
        assert_eq!(kind(files.rename(name, "lock").await), invalid);
    }
    assert_eq!(files.list().await?, names);
    let missing = files.read("missing").await.err().ok_or("the file exists")?;
    assert!(
        missing
            .to_string()
            .starts_with("failed to read 'missing': ")
    );
    Ok(())
}

/// Checks the behaviour that all disks share, and shuts the node down.
async fn check_operations(network: &Network) -> AppResult {
    let files = network.files()?;
    check_contents(&files).await?;
    check_names(&files).await?;
    let file = files.open("lock").await?;
    network.shutdown().await;
    for error in [file.append("late").await.err(), files.list().await.err()] {
        assert!(error.is_some_and(|it| it.to_string().ends_with("the node has shut down")));
    }
    Ok(())
}

#[test]
fn files_work_on_the_simulated_disk() {
    run(1, async |boot| check_operations(&boot.network).await);
}

#[tokio::test]
async fn files_work_in_the_memory_of_a_test_node() -> AppResult {
    check_operations(&Network::for_test().await?).await
}

fn loopback_node() -> NetworkBuilder {
    let node = Network::builder("files").no_auto_bootstrap();
    node.with_addresses([([127, 0, 0, 1], 0).into()])
}

/// Windows cannot measure the free space, and would try to extend a file beyond it.
#[cfg(unix)]
#[tokio::test]
async fn files_work_on_the_real_disk_and_survive_a_restart() -> AppResult {
    let name = format!("files-{}", std::process::id());
    let directory = std::path::Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let first = loopback_node().with_data_dir(&directory).build().await?;
    let subdirectory = directory.join("files");
    assert!(!subdirectory.exists());
    check_operations(&first).await?;
    assert_eq!(std::fs::read(subdirectory.join("wal-1"))?, b"wal-1");
    // These are the remains of an interrupted `write`, and the file of an operator.
    for name in ["~7", "README"] {
        std::fs::write(subdirectory.join(name), name)?;
    }

    // The handles of the first node still exist, and must not lock the directory.
    let second = loopback_node().with_data_dir(&directory).build().await?;
    assert_eq!(second.local().id(), first.local().id());
    assert_eq!(second.files()?.read("lock").await?, b"lock");
    assert_eq!(second.files()?.list().await?.len(), 4);
    assert!(!subdirectory.join("~7").exists() && subdirectory.join("README").exists());
    second.shutdown().await;
    Ok(std::fs::remove_dir_all(directory)?)
}

#[tokio::test]
async fn a_node_without_a_data_directory_has_no_files() -> AppResult {
    let error = loopback_node().build().await?.files().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("with_data_dir"), "{error}");
    Ok(())
}

#[test]
fn names_and_synced_contents_of_files_survive_power_failures() {
    const CRASHES: u32 = 8;
    let losses = Cell::new(0);
    run(1, async move |boot| {
        let (files, contents) = (&boot.files, |number: u32| vec![number as u8 + 1; 4_000]);
        if let Some(previous) = boot.number.checked_sub(1) {
            assert_eq!(files.list().await?, ["replaced", "synced", "unsynced"]);
            assert!(files.read("replaced").await? == contents(previous));
            assert!(files.read("synced").await? == contents(previous));
            let is_lost = files.read("unsynced").await? != contents(previous);
            losses.set(losses.get() + u32::from(is_lost));
        }
        if boot.number == CRASHES {
            assert!(losses.get() > 0, "no unsynced write was lost");
            return Ok(());
        }
        files.write("replaced", contents(boot.number)).await?;
        for name in ["synced", "unsynced"] {
            let file = files.create("partial").await?;
            file.append(contents(boot.number)).await?;
            if name == "synced" {
                file.sync().await?;
            }
            files.rename("partial", name).await?;
        }
        boot.crash().await
    });
}

#[test]
fn a_failed_write_of_a_whole_file_retains_the_old_contents() {
    run(1, async |boot| {
        let (files, disk) = (&boot.files, boot.control.disk(NODE));
        files.write("a", "old").await?;
        for fail in [Control::fail_write, Control::fail_sync] {
            fail(&boot.control, NODE);
            sleep(SECOND / 10).await;
            assert!(files.write("a", "new").await.is_err());
            assert_eq!(files.read("a").await?, b"old");
            assert!(!disk.files().keys().any(|name| name.contains('~')));
        }
        Ok(())
    });
}

fn assert_failed_sync_fails_the_later_ones((): ()) {
    run(1, async |boot| {
        let journal = boot.files.create("journal").await?;
        let other_task = journal.clone();
        other_task.append("record").await?;
        boot.control.fail_sync(NODE);
        sleep(SECOND / 10).await;
        assert!(journal.sync().await.is_err());
        assert!(other_task.sync().await.is_err(), "a lost write is synced");

        let reopened = boot.files.open_or_create("journal").await?;
        reopened.write_at(0, "record").await?;
        Ok(reopened.sync().await?)
    });
}

#[test]
fn a_failed_sync_of_a_file_is_reported_to_all_its_clones() {
    let test: fn(()) = assert_failed_sync_fails_the_later_ones;
    test(());
    assert_noticed(
        &[(
            Mutant::FailedFileSyncForgotten,
            test,
            "a lost write is synced",
        )],
        |mutant| Mutant::enable_on_thread(Some(mutant)),
    );
    Mutant::enable_on_thread(None);
}

#[test]
fn a_full_disk_rejects_only_the_operations_that_need_space() {
    run(1, async |boot| {
        let files = &boot.files;
        let file = files.create("a").await?;
        file.append("abc").await?;
        boot.control.disk(NODE).set_full(true);
        let full = Some(ErrorKind::StorageFull);
        assert_eq!(kind(file.append("d").await), full);
        assert_eq!(kind(file.write_at(0, "d").await), full);
        assert_eq!(kind(file.set_len(4).await), full);
        assert_eq!(kind(files.write("a", "d").await), full);
        assert_eq!(kind(files.create("b").await), full);
        let exists = Some(ErrorKind::AlreadyExists);
        assert_eq!(kind(files.create_new("a").await), exists);
        file.set_len(2).await?;
        file.sync().await?;
        files.rename("a", "b").await?;
        assert_eq!(files.read("b").await?, b"ab");
        files.create("b").await?;
        files.remove("b").await?;
        boot.control.disk(NODE).set_full(false);
        Ok(files.write("a", "d").await?)
    });
}

#[test]
fn files_leave_the_reserve_and_the_headroom_free() {
    const ROWS: u32 = 100;
    const ROW_LEN: usize = 10_000;
    run(1, async |boot| {
        boot.limit_capacity();
        let state_len = u64::from(ROWS) * ROW_LEN as u64;
        let needed = CAPACITY / 8 + state_len;
        if boot.number == 0 {
            let map = boot.open_map().await?;
            for key in 0..ROWS {
                map.insert(key, "a".repeat(ROW_LEN)).await?;
            }
        }
        // After the crash, the files are written before the map is opened.
        boot.fill().await?;
        let free = boot.free();
        assert!(free >= needed, "the files use the headroom");
        // The headroom also covers the log, which can hold another copy of the state.
        assert!(free < needed + state_len, "{free} bytes are unused");
        let map = boot.open_map().await?;
        sleep(11 * SECOND).await;
        map.insert(ROWS, "the disk is full".to_owned()).await?;
        let disk = boot.network.metrics().read().disk;
        assert!(disk.is_some_and(|disk| !disk.is_full && disk.used < CAPACITY / 2));
        for name in boot.files.list().await? {
            boot.files.remove(&name).await?;
        }
        if boot.number == 0 {
            // The disk is tight, so the map has moved from the log to a snapshot file.
            let names = boot.control.disk(NODE).files();
            assert!(names.keys().any(|name| name.contains("snapshot-")));
            return boot.crash().await;
        }
        Ok(())
    });
}

#[test]
fn files_that_use_the_headroom_are_detected() {
    let test: fn(()) = |()| files_leave_the_reserve_and_the_headroom_free();
    assert_noticed(
        &[(Mutant::FilesUseHeadroom, test, "the files use the headroom")],
        |mutant| Mutant::enable_on_thread(Some(mutant)),
    );
    Mutant::enable_on_thread(None);
}

#[test]
fn files_are_not_part_of_a_group() {
    run(1, async |boot| {
        let secret = "only on this node";
        boot.files.write("snapshot-0", secret).await?;
        let map = boot.open_map().await?;
        map.insert(1, "replicated".to_owned()).await?;
        let (group, mut backup) = (map.group_id(), Vec::new());
        boot.network.admin().backup(group, &mut backup).await?;
        let backup = String::from_utf8_lossy(&backup);
        assert!(backup.contains("replicated") && !backup.contains(secret));
        // The first verification starts after 10 s.
        sleep(11 * SECOND).await;
        let disk = boot.network.metrics().read().disk;
        assert_eq!(disk.map(|disk| disk.damage_found), Some(0));
        map.delete().await?;
        boot.network.groups().forget(group).await?;
        assert_eq!(boot.files.read("snapshot-0").await?, secret.as_bytes());
        Ok(())
    });
}
