//! A large state with the default settings, which is never encoded or decoded on the executor.

use std::sync::Mutex;
use std::thread::{self, ThreadId};

use bytes::Bytes;
use smalti::collections::{CollectionConfig, Map};
use smalti::groups::{RestoreError, Snapshot, WriteKey};

use super::*;

/// The number of chunks in the state, each of 64 KiB.
const CHUNKS: usize = 64;

/// The threads that have encoded or decoded a complete large state.
static THREADS: Mutex<Vec<ThreadId>> = Mutex::new(Vec::new());

fn record_thread() {
    THREADS
        .lock()
        .expect("no thread panics")
        .push(thread::current().id());
}

/// Counts its commands. The state is large after the first command.
#[derive(Clone, Copy)]
struct Padded(u8);

impl Snapshot for Padded {
    fn chunks(&self, len: usize) -> Vec<Bytes> {
        self.lazy_chunks(len).expect("always lazy").collect()
    }

    fn lazy_chunks(&self, _: usize) -> Option<Box<dyn Iterator<Item = Bytes> + Send>> {
        let chunk = Bytes::from(vec![self.0; 64 << 10]);
        let count = if self.0 == 0 { 1 } else { CHUNKS };
        Some(Box::new((1..=count).map(move |number| {
            if number == CHUNKS {
                record_thread();
            }
            chunk.clone()
        })))
    }

    fn from_chunks(chunks: &[Bytes]) -> Result<Self, RestoreError> {
        if chunks.len() == CHUNKS {
            record_thread();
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

/// Covers the leader's certificates, the reader's offer, the recovery from that offer and the
/// reader's generation switch.
#[tokio::test]
async fn a_writer_is_restored_from_a_reader_without_blocking_the_executor() {
    bounded(async {
        let key = WriteKey::from_bytes([7; 32]);
        let node = builder(None).build().await.unwrap();
        let reader = padded(&node).with_write_verifier(key.verifier());
        let reader = reader.join().await.unwrap();
        let first = builder(Some(&node)).build().await.unwrap();
        let writer = padded(&first).with_write_key(key.clone());
        let writer = writer.join().await.unwrap();
        reader.when().online().await.unwrap();
        // The log passes two snapshot points, and is compacted.
        for _ in 0..20 {
            writer.execute("x".repeat(7 << 20)).await.unwrap();
        }
        wait_for_count(&reader, 20).await;
        first.shutdown().await;

        let second = builder(Some(&node)).build().await.unwrap();
        let writer = padded(&second).with_write_key(key).join().await.unwrap();
        writer.execute(String::new()).await.unwrap();
        assert_eq!(writer.query((), Strong).await.unwrap().result, 21);
        wait_for_count(&reader, 21).await;
    })
    .await;
    let threads = THREADS.lock().unwrap();
    assert!(threads.len() >= 4, "{threads:?}");
    assert!(!threads.contains(&thread::current().id()));
}

#[tokio::test]
async fn deleting_most_entries_replaces_the_snapshot_of_an_idle_map() {
    let scratch = GroupScratchDir::new("deletions");
    let snapshot_bytes = || -> u64 {
        let files = std::fs::read_dir(&scratch.0).unwrap().flatten();
        let files = files.filter(|it| it.file_name().to_string_lossy().contains("snapshot"));
        files.flat_map(|it| it.metadata()).map(|it| it.len()).sum()
    };
    bounded(async {
        let node = builder(None)
            .with_data_dir(&scratch.0)
            .build()
            .await
            .unwrap();
        let config = CollectionConfig::default().with_storage(Storage::Durable);
        let map = Map::<u32, String>::builder(&node, "map").with_config(config);
        let map = map.online_writer().await.unwrap();
        for key in 0..70 {
            map.insert(key, "x".repeat(1_000_000)).await.unwrap();
        }
        while snapshot_bytes() < 60_000_000 {
            tokio::task::yield_now().await;
        }
        map.remove_many(3..70).await.unwrap();
        while snapshot_bytes() > 4_000_000 {
            tokio::task::yield_now().await;
        }
        node.shutdown().await;
    })
    .await;
}
