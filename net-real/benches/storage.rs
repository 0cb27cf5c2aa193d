//! Compares a commit of the store with a sync of a plain file, and measures durable commands per
//! second.
//!
//! `cargo bench -p smalti --bench storage [-- DIRECTORY]`
//!
//! The directory selects the disk to measure. The default is in Cargo's target directory.

use std::fs::{self, File, OpenOptions};
use std::io::{Seek, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use smalti::backend::{OsDisk, RedbStorage};
use smalti_base::id::{GroupId, Incarnation, SecretKey};
use smalti_consensus::{
    Batch, CommandsBuilder, Entry, HardState, Index, Payload, Runs, Sequence, SessionId, Storage,
    Term, Write,
};

const ROUNDS: usize = 5;
const SYNCS: usize = 200;
const IN_FLIGHT: usize = 1_024;
const COMMAND: [u8; 64] = [7; 64];

fn main() {
    // Cargo adds `--bench`.
    let argument = std::env::args().skip(1).find(|arg| !arg.starts_with('-'));
    let tmp = || Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-storage");
    let directory = argument.map_or_else(tmp, PathBuf::from);
    let scratch = directory.join(format!("smalti-{}", std::process::id()));
    fs::create_dir_all(&scratch).expect("failed to create the directory");
    println!("in {}: median and 99th percentile", scratch.display());
    for round in 1..=ROUNDS {
        println!("round {round}");
        let mut appended = create_file(&scratch.join("appended"), 0);
        report("4 KiB appended, synced", 0, || {
            append(&mut appended, 4_096);
        });
        let mut in_place = create_file(&scratch.join("in-place"), 1 << 20);
        report("4 KiB in place, synced", 0, || {
            in_place.seek(SeekFrom::Start(0)).expect("failed to seek");
            append(&mut in_place, 4_096);
        });
        let mut large = create_file(&scratch.join("large"), 0);
        report("68 KiB appended, synced", IN_FLIGHT, || {
            append(&mut large, IN_FLIGHT * (COMMAND.len() + 4));
        });
        for (name, groups, commands) in [
            ("commit of 1 command", 1, 1),
            ("commit of 1,024 commands in one entry", 1, IN_FLIGHT),
            ("commit of 1,024 commands in 16 groups", 16, IN_FLIGHT / 16),
        ] {
            let mut store = Store::open(&scratch.join("store"), groups);
            report(name, groups * commands, || store.commit(commands));
            drop(store);
            fs::remove_dir_all(scratch.join("store")).expect("failed to remove the directory");
        }
        recover(&scratch.join("store"));
    }
    fs::remove_dir_all(&scratch).expect("failed to remove the directory");
}

/// Runs `call` `SYNCS` times, and prints its latency and the resulting commands per second.
fn report(name: &str, commands: usize, mut call: impl FnMut()) {
    let mut times: Vec<Duration> = (0..SYNCS)
        .map(|_| {
            let start = Instant::now();
            call();
            start.elapsed()
        })
        .collect();
    times.sort_unstable();
    let (median, high) = (times[SYNCS / 2], times[SYNCS * 99 / 100]);
    let total: Duration = times.iter().sum();
    let rate = (commands * SYNCS) as f64 / total.as_secs_f64();
    let rate = (commands > 0).then(|| format!("{commands:>6} per sync, {rate:>9.0}/s"));
    println!(
        "  {name:<40} {:>8.0} us {:>8.0} us {}",
        median.as_secs_f64() * 1e6,
        high.as_secs_f64() * 1e6,
        rate.unwrap_or_default()
    );
}

fn create_file(path: &Path, len: usize) -> File {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true);
    let mut file = options.open(path).expect("failed to create the file");
    file.write_all(&vec![1; len]).expect("failed to write");
    file.sync_all().expect("disk I/O failed");
    file
}

fn append(file: &mut File, len: usize) {
    file.write_all(&vec![2; len]).expect("failed to write");
    file.sync_data().expect("disk I/O failed");
}

/// A store and the last log index of its groups.
struct Store {
    store: RedbStorage,
    groups: Vec<GroupId>,
    last: Index,
}

impl Store {
    fn open(directory: &Path, groups: usize) -> Self {
        let disk = OsDisk::open(directory).expect("failed to open the directory");
        let store = RedbStorage::open(Arc::new(disk), None, || SecretKey::from("bench"));
        let name = |group: usize| GroupId::from(format!("group {group}"));
        Self {
            store: store.expect("disk I/O failed"),
            groups: (0..groups).map(name).collect(),
            last: Index::ZERO,
        }
    }

    /// Appends one entry of `commands` commands to each group, and syncs.
    fn commit(&mut self, commands: usize) {
        self.last = self.last.next();
        for group in &self.groups {
            let mut batch = CommandsBuilder::default();
            (0..commands).for_each(|_| batch.push(&COMMAND));
            let entry = Entry {
                term: Term(1),
                index: self.last,
                payload: Payload::Commands(Batch {
                    session: SessionId(Index(1)),
                    first: Sequence(1),
                    acked_through: Sequence::ZERO,
                    time: smalti_consensus::LogTime::default(),
                    commands: batch.take(),
                }),
            };
            let begins = self.last == Index(1);
            let write = Write {
                hard_state: begins.then_some(HARD_STATE),
                entries: vec![entry],
                ..Write::default()
            };
            self.store.write(group, write).expect("failed to write");
        }
        self.store.sync().expect("disk I/O failed");
    }
}

const HARD_STATE: HardState = HardState {
    incarnation: Incarnation::from_bytes([1; 16]),
    boot: 1,
    runs: Runs::NONE,
    generation: None,
    term: Term(1),
    vote: None,
    seals: [None; 4],
};

/// Measures how long it takes to reopen and read a store of 64 MiB.
fn recover(directory: &Path) {
    let mut store = Store::open(directory, 1);
    for _ in 0..1_000 {
        store.commit(IN_FLIGHT);
    }
    let group = store.groups[0];
    drop(store);
    let start = Instant::now();
    let mut store = Store::open(directory, 1);
    let opened = start.elapsed();
    let found = store.store.load(&group).expect("failed to load the group");
    let entries = found.map_or(0, |found| found.entries.len());
    let len = fs::metadata(directory.join("node.store")).expect("the store file should exist");
    println!(
        "  open {opened:?}, then read {entries} entries {:?}; a file of {} MiB",
        start.elapsed() - opened,
        len.len() >> 20
    );
    drop(store);
    fs::remove_dir_all(directory).expect("failed to remove the directory");
}
