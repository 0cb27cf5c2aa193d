//! Measures how long a member takes to join a durable group with more than 4 GiB of state, and
//! checks the state that it receives.
//!
//! `cargo bench -p smalti --bench huge_state [-- MIB]`
//!
//! The default is 4,400 MiB. Both nodes store the state on disk, and the new member is restarted
//! once. The state itself requires no memory, so the benchmark fails on Linux if the peak memory
//! shows that a node has held the encoded state.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use smalti::groups::{
    ApplyContext, ChunkReader, ConsensusConfig, Group, GroupKey, RestoreError, Snapshot,
    StateMachine, Storage,
};
use smalti::{Consistency, Digest, Network, UniqueId, unique_id};
use smalti_core::internal::InternalSettings;

const CHUNK_LEN: usize = 64 << 10;
const CHUNKS_PER_MIB: u64 = (1 << 20) / CHUNK_LEN as u64;
const PEAK_MIB_MAX: u64 = 256;
const TIMEOUT: Duration = Duration::from_secs(1_200);

/// The pseudo-random bytes that all chunks share.
static BLOCK: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let part = |at: usize| Digest::of("huge state", &[&at.to_le_bytes()[..]]);
    let parts = (0..CHUNK_LEN / 32).map(part);
    parts.flat_map(|it| it.as_bytes().to_vec()).collect()
});

/// A state whose chunks are generated on demand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Synthetic {
    mib: u64,
}

impl Synthetic {
    /// Returns copies of the block, each stamped with its number and the size of the state.
    fn generate(self) -> impl Iterator<Item = Bytes> + Send {
        (0..self.mib * CHUNKS_PER_MIB).map(move |number| {
            let mut chunk = BLOCK.to_vec();
            chunk[..8].copy_from_slice(&number.to_le_bytes());
            chunk[8..16].copy_from_slice(&self.mib.to_le_bytes());
            Bytes::from(chunk)
        })
    }
}

impl Snapshot for Synthetic {
    const TEST_DECODE: bool = false;

    fn chunks(&self, _len: usize) -> Box<dyn Iterator<Item = Bytes> + Send> {
        Box::new(self.generate())
    }

    fn from_chunks(chunks: ChunkReader) -> Result<Self, RestoreError> {
        let mib = chunks.len() as u64 / CHUNKS_PER_MIB;
        let state = Self { mib };
        let is_intact = state.generate().map(Ok).eq(chunks);
        assert!(is_intact, "the snapshot is corrupt");
        Ok(state)
    }
}

impl StateMachine for Synthetic {
    /// The number of mebibytes to add.
    type Command = u64;
    type Output = ();
    type Query = ();
    type QueryResult = Self;
    type Snapshot = Self;

    fn signature(&self) -> UniqueId {
        unique_id!("huge state of the benchmark")
    }
    fn apply(&mut self, mib: u64, _context: ApplyContext) {
        self.mib += mib;
    }
    fn query(&self, (): ()) -> Self {
        *self
    }
    fn snapshot(&self) -> Self {
        *self
    }
    fn restore(&mut self, snapshot: Self) {
        *self = snapshot;
    }
}

/// A directory that is removed when the benchmark ends.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

async fn member(bootstrap: Option<&Network>, directory: PathBuf) -> (Network, Group<Synthetic>) {
    let mut builder = Network::builder("bench")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .with_data_dir(directory);
    if let Some(bootstrap) = bootstrap {
        builder = builder.with_bootstrap(bootstrap.local().addr());
    }
    let network = builder.build().await.expect("failed to start a node");
    // With these settings, the first snapshot already compacts the log.
    let config = ConsensusConfig::default()
        .with_snapshot_interval(64)
        .with_log_window(2);
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([5; 32]))
        .with_state_machine(Synthetic::default())
        .with_storage(Storage::Durable)
        .with_consensus_config(config);
    let group = group.join().await.expect("failed to join the group");
    (network, group)
}

async fn run(mib: u64, directory: &Path) {
    let (first, leader) = member(None, directory.join("first")).await;
    leader.when().online().await.expect("the group has stopped");
    let start = Instant::now();
    leader.execute(mib).await.expect("failed to grow the state");
    let grown_at = leader.committed();
    while leader.status().first_retained <= grown_at {
        leader.execute(0).await.expect("failed to write");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    println!("saved a snapshot of {mib} MiB in {:.1?}", start.elapsed());

    for action in ["joined", "restarted"] {
        let committed = leader.committed();
        let start = Instant::now();
        let (second, joiner) = member(Some(&first), directory.join("second")).await;
        let caught_up = joiner.when().committed().reaches(committed);
        caught_up.await.expect("the new member has stopped");
        println!("a new member {action} in {:.1?}", start.elapsed());
        let state = joiner.query((), Consistency::Weak).await;
        assert_eq!(state.expect("failed to query").result, Synthetic { mib });
        second.shutdown().await;
    }
    first.shutdown().await;
    if cfg!(target_os = "linux") {
        let peak = peak_mib().expect("failed to read the peak memory");
        println!("peak memory of both nodes: {peak} MiB");
        assert!(peak <= PEAK_MIB_MAX, "a node has held the encoded state");
    }
}

/// Returns the peak resident memory of this process.
fn peak_mib() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("VmHWM:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? >> 10)
}

#[tokio::main]
async fn main() {
    let mib = std::env::args().skip(1).find(|it| !it.starts_with("--"));
    let mib = mib.map_or(4_400, |it| it.parse().expect("MIB must be a number"));
    let name = format!("bench-huge-state-{}", std::process::id());
    let scratch = Scratch(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name));
    let finished = tokio::time::timeout(TIMEOUT, run(mib, &scratch.0)).await;
    finished.expect("the benchmark timed out");
}
