//! States above 1 MiB, whose snapshots are encoded in the background and served from disk.

use std::cell::Cell;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{self, join_all};
use smalti_base::id::UniqueId;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, Group, RestoreError, Snapshot, StateMachine, Storage,
};
use smalti_core::internal::InternalSettings;
use smalti_core::{GroupKey, Network};
use smalti_sim::{Simulation, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Frequent snapshot points, so that a few writes compact the log.
fn consensus() -> ConsensusConfig {
    ConsensusConfig::default()
        .with_snapshot_interval(8)
        .with_log_window(2)
}

fn value(key: u32) -> String {
    format!("{key:050}").repeat(1_000)
}

#[test]
fn a_new_member_receives_a_large_map_that_survives_a_power_loss() {
    for storage in [Storage::InMemory, Storage::Durable] {
        let verified = Rc::new(Cell::new(0));
        let mut simulation = Simulation::new(1).without_tokio_timers();
        for (host, delay) in [("a", 0), ("b", 20), ("c", 25)] {
            let verified = verified.clone();
            let app = move |node: Network| {
                let verified = verified.clone();
                async move {
                    sleep(delay * SECOND).await;
                    let config = CollectionConfig::default()
                        .with_storage(storage)
                        .with_consensus_config(consensus());
                    let map = Map::<u32, String>::builder(&node, "map").with_config(config);
                    let map = map.online_writer().await?;
                    for key in (0..80).filter(|_| verified.get() == 0 && host == "a") {
                        map.insert(key, value(key)).await?;
                    }
                    assert!((0..80).all(|key| map.get(&key) == Some(value(key))));
                    verified.set(verified.get() + 1);
                    pending().await
                }
            };
            simulation = simulation.service_with(host, |node| node.with_data_dir("data"), app);
        }
        let simulation = simulation.script(move |control| {
            let verified = verified.clone();
            async move {
                control.wait_until(|| verified.get() == 3).await;
                if storage == Storage::Durable {
                    control.crash(["a", "b", "c"]);
                    control.restart(["a", "b", "c"]);
                    control.wait_until(|| verified.get() == 6).await;
                }
            }
        });
        simulation.duration(120 * SECOND).run().unwrap();
    }
}

#[test]
fn a_change_stream_keeps_up_with_continuous_background_jobs() {
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.host("a", async |node| {
        let config = ConsensusConfig::default().with_blocking_apply(true);
        let config = CollectionConfig::default().with_consensus_config(config);
        let map = Map::<u32, u32>::builder(&node, "map").with_config(config);
        let map = &map.online_writer().await?;
        let mut changes = map.watch(None);
        let written = &Cell::new(0);
        let writers = join_all((0..8).map(async |key| {
            sleep(key * SECOND / 300).await;
            for value in 0..50 {
                map.insert(key, value).await.unwrap();
                written.set(written.get() + 1);
            }
        }));
        let reader = async {
            let mut seen = 0;
            while seen < 400 {
                let changed = changes.next().await.unwrap().unwrap();
                assert!(written.get() <= seen + 16, "the stream has fallen behind");
                seen += changed.changes.len();
            }
        };
        future::join(writers, reader).await;
        Ok(())
    });
    simulation.duration(60 * SECOND).run().unwrap();
}

/// A state of `count` chunks of `len` bytes, which counts how often it is encoded for a snapshot.
#[derive(Clone)]
struct Chunks {
    count: usize,
    len: usize,
}

thread_local! {
    static ENCODINGS: Cell<usize> = const { Cell::new(0) };
}

impl Snapshot for Chunks {
    fn chunks(&self, _: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        Box::new(std::iter::repeat_n(vec![0; self.len].into(), self.count))
    }

    fn from_chunks(chunks: smalti_core::groups::ChunkReader) -> Result<Self, RestoreError> {
        let chunks = chunks.read_to_end()?;
        // Each encoded snapshot is decoded once as a check.
        ENCODINGS.set(ENCODINGS.get() + 1);
        Ok(Self {
            count: chunks.len(),
            len: chunks.first().map_or(0, Bytes::len),
        })
    }
}

impl StateMachine for Chunks {
    type Command = (usize, usize, String);
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Self;

    fn signature(&self) -> UniqueId {
        UniqueId::from("chunks")
    }

    fn apply(&mut self, (count, len, _): Self::Command, _: ApplyContext) {
        *self = Self { count, len };
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Self {
        self.clone()
    }

    fn restore(&mut self, state: Self) {
        *self = state;
    }
}

async fn join(node: &Network, storage: Storage) -> Group<Chunks> {
    let group = node.groups().with_key(GroupKey::from_bytes([1; 32]));
    let group = group.with_state_machine(Chunks { count: 1, len: 1 });
    let group = group.with_consensus_config(consensus());
    let group = group.with_storage(storage).join().await;
    group.expect("the settings are valid")
}

#[test]
fn a_member_joins_a_state_of_more_than_65_536_chunks() {
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .service("first", async |node| {
            let group = join(&node, Storage::InMemory).await;
            for _ in 0..20 {
                group.execute((66_000, 1, String::new())).await?;
            }
            pending().await
        })
        .host("second", async |node| {
            sleep(20 * SECOND).await;
            join(&node, Storage::InMemory).await.when().online().await?;
            Ok(())
        });
    simulation.duration(700 * SECOND).run().unwrap();
}

#[test]
fn a_large_state_is_saved_only_after_the_log_has_grown_by_about_its_size() {
    let app = async |node: Network| {
        let group = join(&node, Storage::Durable).await;
        let write = async |count, len| {
            let before = ENCODINGS.get();
            for _ in 0..count {
                group
                    .execute((40, 64 << 10, "x".repeat(len)))
                    .await
                    .unwrap();
            }
            sleep(SECOND).await;
            ENCODINGS.get() - before
        };
        write(20, 0).await;
        assert_eq!(write(200, 100).await, 0, "25 points, but only 40 kB of log");
        assert_eq!(
            write(100, 50_000).await,
            2,
            "5 MB of log for 2.6 MB of state"
        );
        Ok(())
    };
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.host_with("a", |node| node.with_data_dir("data"), app);
    simulation.duration(60 * SECOND).run().unwrap();
}

#[test]
fn a_snapshot_with_an_oversized_chunk_does_not_replace_the_log() {
    let app = async |node: Network| {
        let group = join(&node, Storage::Durable).await;
        for (len, is_compacted) in [((16 << 20) + 1, false), (16 << 20, true)] {
            for _ in 0..10 {
                group.execute((1, len, String::new())).await?;
            }
            sleep(10 * SECOND).await;
            assert_eq!(group.status().first_retained.0 > 1, is_compacted);
        }
        Ok(())
    };
    let simulation = Simulation::new(1).without_tokio_timers();
    let simulation = simulation.host_with("a", |node| node.with_data_dir("data"), app);
    simulation.duration(60 * SECOND).run().unwrap();
}
