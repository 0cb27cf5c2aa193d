//! A large state, which is never encoded or decoded on the executor.
//!
//! A state is large if it exceeds 1 MiB. The states in these tests are only slightly larger,
//! because unoptimised builds process bytes slowly.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};

use bytes::Bytes;
use smalti::collections::{CollectionConfig, Map};
use smalti::groups::{ChunkReader, ConsensusConfig, RestoreError, Snapshot};

use super::*;

/// The number of chunks in the state, each of 64 KiB.
const CHUNKS: usize = 24;

/// The threads that have encoded or decoded a complete large state.
static THREADS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());

/// The count of a state that was decoded from too few chunks.
const INCOMPLETE: u8 = u8::MAX;
static HAS_RESTORED_INCOMPLETE: AtomicBool = AtomicBool::new(false);

/// Returns the builder of a node that takes a snapshot after every 2 MiB of commands, which is a
/// quarter of its memory budget.
fn small_node(bootstrap: Option<&Network>) -> NetworkBuilder {
    builder(bootstrap).with_cache_bytes(8 << 20)
}

fn record_thread() {
    THREADS
        .lock()
        .expect("no thread panics")
        .push(thread::current().id());
}

/// Counts its commands. The state is large after the first command.
#[derive(Clone, Copy)]
struct Padded(u8);

fn padded_chunks(commands: u8) -> impl Iterator<Item = Bytes> + Send {
    let count = if commands == 0 { 1 } else { CHUNKS };
    (1..=count).map(move |number| {
        if number == CHUNKS {
            record_thread();
        }
        Bytes::from([commands, number as u8].repeat(32 << 10))
    })
}

impl Snapshot for Padded {
    fn chunks(&self, _: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        Box::new(padded_chunks(self.0))
    }

    /// Ignores read errors, as a careless decoder does.
    fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
        let chunks: Vec<_> = chunks.flatten().collect();
        match chunks.len() {
            1 => {}
            CHUNKS => record_thread(),
            _ => return Ok(Self(INCOMPLETE)),
        }
        Ok(Self(chunks[0][0]))
    }
}

impl StateMachine for Padded {
    type Command = String;
    type Output = ();
    type Query = ();
    type QueryResult = u8;
    type Snapshot = Self;

    fn signature(&self) -> UniqueId {
        unique_id!("padded counter")
    }
    fn apply(&mut self, _: String, _: ApplyContext) {
        self.0 += 1;
    }
    fn query(&self, (): ()) -> u8 {
        self.0
    }
    fn snapshot(&self) -> Self {
        *self
    }
    fn restore(&mut self, state: Self) {
        HAS_RESTORED_INCOMPLETE.fetch_or(state.0 == INCOMPLETE, Ordering::Relaxed);
        *self = state;
    }
}

fn padded(network: &Network) -> GroupBuilder<Padded> {
    let group = network.groups().with_key(GroupKey::named("padded"));
    group.with_state_machine(Padded(0))
}

async fn wait_for_count(group: &Group<Padded>, count: u8) {
    loop {
        let applied = group.when().committed();
        if group.query((), Weak).await.expect("still running").result == count {
            return;
        }
        applied.await.expect("still running");
    }
}

/// Covers the generation switch of a member, which encodes the state that it discards.
#[tokio::test]
async fn a_member_discards_a_large_state_without_blocking_the_executor() {
    bounded(async {
        // Two nodes that do not know each other create a generation each. The older one wins.
        let first = small_node(None).build().await.unwrap();
        let winner = padded(&first).join().await.unwrap();
        winner.execute(String::new()).await.unwrap();
        let second = small_node(None).build().await.unwrap();
        let discarding =
            ConsensusConfig::default().with_recover_after(std::time::Duration::from_secs(60));
        let loser = padded(&second).with_consensus_config(discarding);
        let loser = loser.join().await.unwrap();
        assert!(compact(&loser, &loser).await > 1);

        let changed = loser.when().generation_changed();
        second.discovery().dial(first.local().addr()).await.unwrap();
        changed.await.unwrap();
        wait_for_count(&loser, 1).await;
    })
    .await;
    let threads = THREADS.lock().unwrap();
    assert!(!threads.is_empty());
    assert!(!threads.contains(&thread::current().id()));
}

/// Writes until `member` has compacted its log, and returns the number of commands.
async fn compact(writer: &Group<Padded>, member: &Group<Padded>) -> u8 {
    let mut count = 0;
    while member.status().first_retained.0 <= 1 {
        let command = "x".repeat(512 << 10);
        writer.execute(command).await.expect("still running");
        count += 1;
        // A writer that ran ahead of a slow member would add unnecessary work.
        wait_for_count(member, count).await;
    }
    count
}

#[tokio::test]
async fn a_large_state_in_memory_is_not_encoded_on_the_executor() {
    bounded(async {
        let node = small_node(None).build().await.unwrap();
        let group = padded(&node).join().await.unwrap();
        compact(&group, &group).await;
    })
    .await;
    assert!(!THREADS.lock().unwrap().contains(&thread::current().id()));
}

#[tokio::test]
async fn a_downloaded_snapshot_is_restored_after_a_restart_or_repaired_if_it_is_corrupt() {
    let scratch = GroupScratchDir::new("download");
    bounded(async {
        let start = async |bootstrap: Option<&Network>, name: &str| {
            let node = small_node(bootstrap).with_data_dir(scratch.0.join(name));
            let node = node.build().await.unwrap();
            let group = padded(&node).with_storage(Storage::Durable).join().await;
            (node, group)
        };
        let (first, leader) = start(None, "first").await;
        let leader = leader.unwrap();
        let count = compact(&leader, &leader).await;
        for _ in 0..2 {
            let (second, group) = start(Some(&first), "second").await;
            wait_for_count(group.as_ref().unwrap(), count).await;
            second.shutdown().await;
        }
        for file in snapshot_files(&scratch.0.join("second")) {
            let mut bytes = std::fs::read(&file).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(file, bytes).unwrap();
        }
        let (second, group) = start(Some(&first), "second").await;
        wait_for_count(group.as_ref().unwrap(), count).await;
        assert_eq!(second.metrics().read().disk.unwrap().damage_found, 1);
        assert!(!HAS_RESTORED_INCOMPLETE.load(Ordering::Relaxed));
        second.shutdown().await;
        first.shutdown().await;
    })
    .await;
    assert!(!THREADS.lock().unwrap().contains(&thread::current().id()));
}

#[tokio::test]
async fn deleting_most_entries_replaces_the_snapshot_of_an_idle_map() {
    let scratch = GroupScratchDir::new("deletions");
    let snapshot_bytes = || -> u64 {
        let files = snapshot_files(&scratch.0).into_iter();
        files.flat_map(|it| it.metadata()).map(|it| it.len()).sum()
    };
    bounded(async {
        let node = small_node(None)
            .with_data_dir(&scratch.0)
            .build()
            .await
            .unwrap();
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        let map = Map::<u32, String>::builder(&node, "map").with_config(config);
        let map = map.online_writer().await.unwrap();
        for key in 0..70 {
            map.insert(key, "x".repeat(32_000)).await.unwrap();
        }
        while snapshot_bytes() < 2_000_000 {
            tokio::task::yield_now().await;
        }
        map.remove_many(3..70).await.unwrap();
        while snapshot_bytes() > 128_000 {
            tokio::task::yield_now().await;
        }
        node.shutdown().await;
    })
    .await;
}

/// The joining member notices the damage only if it decodes the map from a file, chunk by chunk.
#[tokio::test]
async fn a_snapshot_that_is_damaged_while_it_is_decoded_is_downloaded_again() {
    static DIRECTORY: Mutex<Option<PathBuf>> = Mutex::new(None);

    /// A value whose decoder truncates the snapshot files in `DIRECTORY` once.
    #[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
    #[serde(from = "String", into = "String")]
    struct Truncating(String);

    impl From<Truncating> for String {
        fn from(value: Truncating) -> Self {
            value.0
        }
    }

    impl From<String> for Truncating {
        fn from(text: String) -> Self {
            let has_files = |it: &mut PathBuf| !snapshot_files(it).is_empty();
            let directory = DIRECTORY.lock().unwrap().take_if(has_files);
            for file in directory.iter().flat_map(|it| snapshot_files(it)) {
                std::fs::write(file, []).unwrap();
            }
            Self(text)
        }
    }

    let scratch = GroupScratchDir::new("truncated");
    bounded(async {
        let start = async |bootstrap: Option<&Network>, name: &str| {
            let node = small_node(bootstrap).with_data_dir(scratch.0.join(name));
            let node = node.build().await.unwrap();
            let config = CollectionConfig::default().with_storage(Storage::Durable);
            let map = Map::<u32, Truncating>::builder(&node, "map").with_config(config);
            let map = map.writer().await.unwrap();
            (node, map)
        };
        let (first, map) = start(None, "first").await;
        map.when().online().await.unwrap();
        for key in (0..8)
            .cycle()
            .take_while(|_| map.status().first_retained.0 <= 1)
        {
            map.insert(key, "x".repeat(250_000).into()).await.unwrap();
        }
        *DIRECTORY.lock().unwrap() = Some(scratch.0.join("second"));
        let (second, joined) = start(Some(&first), "second").await;
        joined.when().online().await.unwrap();
        assert_eq!(*DIRECTORY.lock().unwrap(), None);
        assert_eq!(joined.len(), map.len());
        second.shutdown().await;
        first.shutdown().await;
    })
    .await;
}

fn snapshot_files(directory: &std::path::Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let files = files.filter(|it| it.file_name().to_string_lossy().contains("snapshot"));
    files.map(|it| it.path()).collect()
}

#[tokio::test]
async fn the_memory_budget_limits_the_log_and_the_change_history() {
    let overwrite = async |cache_bytes| {
        let node = builder(None).with_cache_bytes(cache_bytes);
        let node = node.build().await.unwrap();
        let map = Map::<u8, String>::builder(&node, "budget");
        let map = map.online_writer().await.unwrap();
        let mut changes = map.watch(None);
        for _ in 0..300 {
            map.insert(0, "x".repeat(20_000)).await.unwrap();
        }
        let has_lagged = changes.next().await.unwrap().is_err();
        let is_compacted = map.status().first_retained.0 > 100;
        node.shutdown().await;
        (is_compacted, has_lagged)
    };
    bounded(async {
        assert_eq!(overwrite(1 << 20).await, (true, true));
        assert_eq!(overwrite(1 << 30).await, (false, false));
    })
    .await;
}
