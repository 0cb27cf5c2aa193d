//! Damages the files of a store, and then opens and reads it.
//!
//! The store must not panic. For each group, it must report damage or return exactly the data that
//! was written. The last commit may be missing if its commit marker was also altered.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use smalti_base::id::{Digest, GroupId, Incarnation, NetworkId, SecretKey};
use smalti_consensus::entries::{Batch, CommandsBuilder, Configuration, Entry, Payload, SessionId};
use smalti_consensus::ids::{Generation, Index, Position, Runs, Sequence, Term};
use smalti_consensus::storage::{
    HardState, Manifest, Recovered, StagedChunk, StorageEngine, StorageError, Write,
};
use smalti_core::runtime::Disk;
use smalti_core::{Wal, WalOptions};
use smalti_sim::disk::SimDisk;
use smalti_sim::rng::Streams;

use crate::Seed;
use crate::script::Script;

const GROUPS: [&str; 2] = ["a", "b"];

/// The length of the start of a segment, which holds its header and its commit markers.
const FIRST_PAGE_LEN: usize = 4_096;

/// The maximum growth of a file per alteration, so that the input size bounds the file size.
const GROWTH_MAX: usize = 1 << 12;

type Files = BTreeMap<String, Vec<u8>>;

/// The state of each of the [`GROUPS`].
type Contents = [Result<Option<Recovered>, StorageError>; 2];

/// The files of an intact store, and its contents after the last two commits.
struct IntactStore {
    files: Files,
    last: Contents,
    before: Contents,
}

static INTACT: LazyLock<IntactStore> = LazyLock::new(intact);

/// Runs the target on one input.
///
/// # Panics
/// Panics if the store panics, returns data that was never written, or silently loses data.
pub fn run(input: &[u8]) {
    let mut script = Script::new(input);
    let mut files = INTACT.files.clone();
    // A directory without any data is indistinguishable from a new one.
    while !script.is_empty() && files.len() > 3 {
        alter(&mut files, &mut script);
    }
    let (newest, intact) = INTACT.files.last_key_value().expect("there are segments");
    let first_page = files.get(newest).and_then(|it| it.get(..FIRST_PAGE_LEN));
    let has_markers = first_page == intact.get(..FIRST_PAGE_LEN);
    let disk = SimDisk::new(&Streams::new(1));
    for (name, contents) in files {
        disk.put(&name, contents);
    }
    let found = match open(&disk) {
        Ok(mut store) => contents(&mut store),
        Err(error) => [Err(error.clone()), Err(error)],
    };
    for (group, found) in found.into_iter().enumerate() {
        match &found {
            Ok(Some(salvaged)) if salvaged.damage.is_some() => {}
            Ok(found) => {
                let is = |written: &Contents| match (found, &written[group]) {
                    (Some(found), Ok(Some(written))) => found.is_equivalent_to(written),
                    _ => false,
                };
                assert!(
                    is(&INTACT.last) || (!has_markers && is(&INTACT.before)),
                    "the store returns other data than was written"
                );
            }
            Err(
                StorageError::Corrupt { .. }
                | StorageError::Missing { .. }
                | StorageError::Foreign { .. },
            ) => {}
            Err(error) => panic!("unexpected error without disk faults: {error}"),
        }
    }
}

/// Removes, truncates or extends a file, or changes some of its bytes, as the script specifies.
fn alter(files: &mut Files, script: &mut Script<'_>) {
    let name = files.keys().nth_back(script.below(files.len())).cloned();
    let (name, mut file) = name
        .and_then(|name| files.remove_entry(&name))
        .expect("the index is in range");
    let action = script.below(8);
    let at = script.short() % (file.len() + 1);
    let rest = file[at..].iter_mut();
    match action {
        0 => return,
        1 => file.truncate(at),
        2 => file.resize(file.len() + at % GROWTH_MAX, script.byte()),
        3 => rest.take(64 * script.below(256)).for_each(|byte| *byte = 0),
        4 => rest.zip(script.bytes()).for_each(|(old, new)| *old = *new),
        5 => {
            let from = script.short() % (file.len() + 1);
            let len = (64 * script.below(256)).min(file.len() - at.max(from));
            file.copy_within(from..from + len, at);
        }
        _ => rest.take(1).for_each(|byte| *byte ^= script.byte()),
    }
    files.insert(name, file);
}

fn open(disk: &SimDisk) -> Result<Wal, StorageError> {
    let options = WalOptions {
        segment_len: 24 << 10,
        ..WalOptions::new(NetworkId::from("fuzz"), None)
    };
    Wal::open(disk.mount(), &options, || SecretKey::from("the node"))
}

fn contents(store: &mut Wal) -> Contents {
    GROUPS.map(|group| store.load(&GroupId::from(group)))
}

/// Builds a store of two groups with logs and snapshot files, in eight commits and three segments.
fn intact() -> IntactStore {
    const HEALTHY: &str = "the disk has no faults";
    let disk = SimDisk::new(&Streams::new(1));
    let mut store = open(&disk).expect(HEALTHY);
    let mut before = contents(&mut store);
    for round in 1..=8 {
        before = contents(&mut store);
        for group in GROUPS {
            let written = store.write(&GroupId::from(group), write(round));
            written.expect(HEALTHY);
        }
        store.sync().expect(HEALTHY);
    }
    let last = contents(&mut store);
    let names = disk.mount().list().expect(HEALTHY).into_iter();
    let files = names.filter_map(|name| Some((name.clone(), disk.contents(&name)?)));
    IntactStore {
        files: files.collect(),
        last,
        before,
    }
}

/// Returns the write of a round: three entries, the last of which is long, and a snapshot in round
/// 5.
fn write(round: u64) -> Write {
    let position = Position {
        term: Term(1),
        index: Index(9),
    };
    let chunk = StagedChunk {
        position,
        number: 0,
        bytes: Bytes::from(vec![5; 70_000]).into(),
    };
    let manifest = Manifest {
        generation: Generation(Digest::of("fuzz", &[])),
        position,
        configuration: Configuration::default(),
        configured_at: Index(1),
        chunks: vec![Digest::of(
            "fuzz",
            &[&chunk.bytes.read().expect("in memory")],
        )],
        len: chunk.bytes.len_bytes(),
    };
    let has_snapshot = round == 5;
    Write {
        hard_state: Some(HardState {
            deletions: smalti_consensus::entries::Deletions::NONE,
            incarnation: Incarnation::from_bytes([1; 16]),
            boot: 1,
            runs: Runs::NONE.then(round),
            generation: Some(manifest.generation),
            term: Term(round),
            vote: None,
            seals: [None; 4],
            is_suspended: false,
        }),
        staged: has_snapshot.then_some(chunk),
        snapshot: has_snapshot.then_some(manifest),
        compact_through: has_snapshot.then_some(Index(4)),
        entries: (0..3).map(|n| entry(3 * round - 2 + n, n)).collect(),
        ..Write::default()
    }
}

fn entry(index: u64, nth: u64) -> Entry {
    let mut commands = CommandsBuilder::default();
    commands.push(&vec![index as u8; 1_500 * nth as usize]);
    Entry {
        term: Term(1),
        index: Index(index),
        payload: Payload::Commands(Batch {
            session: SessionId(Index(2)),
            first: Sequence(index),
            acked_through: Sequence::ZERO,
            time: smalti_consensus::ids::LogTime::default(),
            commands: commands.take(),
        }),
    }
}

/// Returns inputs that cover each kind of damage. The first byte selects a file, starting with the
/// newest segment.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let inputs: [(&str, &[u8]); 9] = [
        ("intact", &[]),
        ("removed", &[0, 0, 0, 0]),
        ("cut", &[0, 1, 0, 60]),
        ("lengthened", &[0, 2, 40, 16, 7]),
        ("zeros", &[1, 3, 0, 20, 64]),
        ("overwritten", &[3, 4, 0, 1, 2, 7, 7]),
        ("moved", &[1, 5, 0, 16, 0, 52, 64]),
        ("identity", &[6, 7, 40, 0, 1, 5, 7, 40, 0, 1]),
        ("record-and-marker", &[0, 7, 0, 60, 255, 0, 7, 0, 4, 1]),
    ];
    let seed = |(name, input): &(&str, &[u8])| ((*name).to_owned(), input.to_vec());
    inputs.iter().map(seed).collect()
}
