//! Measures how long a member takes to catch up on a million commands while writes continue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use smalti::Network;
use smalti::groups::{ConsensusConfig, Group, GroupKey, Storage};
use smalti_core::internal::InternalSettings;

use super::common::runtime;
use super::{Add, Counter, NODES, SPAN, Scratch, node};

const COMMANDS: u64 = 1_000_000;
/// The number of late members. Each member leaves before the next one joins.
const LATE: usize = 20;

/// Returns the time that each late member takes to catch up. The measurement begins when the
/// member's node starts. It ends when the member reaches the index that the leader had committed at
/// the beginning.
pub(crate) fn members() -> Vec<Duration> {
    let scratch = Scratch::new();
    runtime(2).block_on(async {
        let mut members: Vec<(Network, Group<Counter>)> = Vec::new();
        for number in 0..NODES {
            let first = members.first().map(|(network, _)| network);
            members.push(member(first, &scratch, number).await);
        }
        members[0]
            .1
            .when()
            .online()
            .await
            .expect("the node should be running");
        let leader = members.iter().find(|(_, group)| group.is_leader());
        let leader = leader.map_or(&members[0].1, |(_, group)| group);
        while leader.status().commands < COMMANDS {
            for call in join_all((0..256).map(|_| leader.feed(Add(1)))).await {
                call.expect("the group should be running")
                    .await
                    .expect("a quorum should be available");
            }
        }
        let mut before = Commits::default();
        let mut meanwhile = Commits::default();
        before.during(leader, tokio::time::sleep(SPAN)).await;
        let mut times = Vec::new();
        for number in NODES..NODES + LATE {
            let catches_up = async {
                let committed = leader.committed();
                let start = Instant::now();
                let (network, group) = member(Some(&members[0].0), &scratch, number).await;
                group
                    .when()
                    .committed()
                    .reaches(committed)
                    .await
                    .expect("the node should be running");
                times.push(start.elapsed());
                (network, group)
            };
            let (network, group) = meanwhile.during(leader, catches_up).await;
            group.leave().await.expect("failed to leave the group");
            network.shutdown().await;
        }
        println!(" late, {COMMANDS} commands behind: caught up after {times:.0?}");
        println!(" commits one at a time: {before} before, {meanwhile} meanwhile");
        for (network, _) in &members {
            network.shutdown().await;
        }
        times
    })
}

async fn member(
    bootstrap: Option<&Network>,
    scratch: &Scratch,
    number: usize,
) -> (Network, Group<Counter>) {
    // Force catch-up from the log instead of from a snapshot.
    let config = ConsensusConfig::default()
        .with_log_window(2 * COMMANDS)
        .with_snapshot_interval(4 * COMMANDS)
        .with_snapshot_bytes(4 << 30)
        .with_max_voters(NODES as u32);
    let network = node(bootstrap, Some(scratch.0.join(number.to_string()))).await;
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([4; 32]))
        .with_state_machine(Counter::default())
        .with_storage(Storage::Durable)
        .with_consensus_config(config);
    let group = group.join().await.expect("failed to join the group");
    (network, group)
}

/// Commit latencies.
#[derive(Default)]
struct Commits(Vec<Duration>);

impl Commits {
    /// Executes commands sequentially until `work` completes.
    async fn during<T>(&mut self, leader: &Group<Counter>, work: impl Future<Output = T>) -> T {
        let is_done = Arc::new(AtomicBool::new(false));
        let leader = leader.clone();
        let is_over = is_done.clone();
        let writing = tokio::spawn(async move {
            let mut times = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let start = Instant::now();
                leader
                    .execute(Add(1))
                    .await
                    .expect("a quorum should be available");
                times.push(start.elapsed());
            }
            times
        });
        let result = work.await;
        is_done.store(true, Ordering::Relaxed);
        self.0.extend(writing.await.expect("the task panicked"));
        result
    }
}

impl std::fmt::Display for Commits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rate = self.0.len() as f64 / self.0.iter().sum::<Duration>().as_secs_f64();
        let slowest = self.0.iter().max().copied().unwrap_or_default();
        write!(f, "{rate:.0}/s (slowest {slowest:.1?})")
    }
}
