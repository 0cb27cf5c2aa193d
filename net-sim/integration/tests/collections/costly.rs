//! Tests that members apply costly writes in a job, and all other writes on the group's task.
//!
//! A job takes simulated time. Without one, a single in-memory member completes a write at once.

#![expect(
    clippy::disallowed_types,
    reason = "the tests use tokio's clock, which is simulated"
)]

use std::time::Duration;

use smalti_base::{Mutant, assert_noticed};
use smalti_core::Network;
use smalti_core::collections::{self, CollectionConfig, Map, PriorityQueue, Set};
use smalti_core::groups::ConsensusConfig;
use smalti_sim::{AppResult, Simulation, sleep};
use tokio::time::Instant;

use crate::collections::Numbers;

/// A number of elements that exceeds the budget of a turn, even without a few of them.
const MANY: u32 = 10_000;

fn run(app: impl AsyncFn(Network) -> AppResult + Clone + 'static) {
    let simulation = Simulation::new(1).with_production_settings();
    let simulation = simulation.host("a", move |node| {
        let app = app.clone();
        async move { app(node).await }
    });
    simulation.run().expect("the host succeeds");
}

async fn uses_job<T, E: std::fmt::Debug>(write: impl Future<Output = Result<T, E>>) -> bool {
    // The previous write can have caused a snapshot, whose jobs would delay this one.
    sleep(Duration::from_secs(1)).await;
    let began = Instant::now();
    write.await.expect("the write succeeds");
    !began.elapsed().is_zero()
}

fn assert_large_writes_to_a_map_use_a_job(config: ConsensusConfig) {
    run(async move |node| {
        let config = CollectionConfig::default().with_consensus_config(config.clone());
        let map = Numbers::builder(&node, "map").with_config(config);
        let map = map.online_writer().await?;
        let fill = || map.extend((0..MANY).map(|key| (key, key)));
        fill().await?;
        assert!(!uses_job(map.insert(1, 1)).await);
        assert!(!uses_job(map.remove_range(..100)).await);
        assert!(uses_job(map.remove_range(..)).await, "a removal uses a job");
        assert!(uses_job(fill()).await);
        assert!(uses_job(map.clear()).await);
        assert!(!uses_job(map.clear()).await);
        Ok(())
    });
}

#[test]
fn only_large_writes_to_a_map_use_a_job() {
    assert_large_writes_to_a_map_use_a_job(ConsensusConfig::default());
}

#[test]
fn costly_entry_applied_inline() {
    assert_noticed(
        &[(
            Mutant::CostlyEntryAppliedInline,
            assert_large_writes_to_a_map_use_a_job,
            "a removal uses a job",
        )],
        |mutant| ConsensusConfig::default().with_mutant(Some(mutant)),
    );
}

#[test]
fn concurrent_writes_share_one_budget() {
    run(async |node| {
        let map = Numbers::builder(&node, "map").online_writer().await?;
        map.extend((0..MANY).map(|key| (key, key))).await?;
        let removals = (0..10).map(|part| map.remove_range(part * 1_000..(part + 1) * 1_000));
        assert!(uses_job(futures_util::future::try_join_all(removals)).await);
        Ok(())
    });
}

#[test]
fn long_values_count_for_more() {
    run(async |node| {
        let map = Map::<u32, String>::builder(&node, "map");
        let map = map.online_writer().await?;
        let remove_absent = |count| {
            let mut batch = map.batch();
            for key in 1..=count {
                batch.remove(key);
            }
            map.commit(batch)
        };
        map.insert(0, String::new()).await?;
        assert!(!uses_job(remove_absent(1_000)).await);
        map.insert(0, "x".repeat(100_000)).await?;
        assert!(uses_job(remove_absent(1_000)).await);
        assert!(!uses_job(remove_absent(10)).await);
        Ok(())
    });
}

#[test]
fn only_large_writes_to_a_vec_use_a_job() {
    run(async |node| {
        let vec = collections::Vec::<u32>::builder(&node, "vec");
        let vec = vec.online_writer().await?;
        vec.extend(0..MANY).await?;
        assert!(!uses_job(vec.insert(500, 0)).await);
        let mut batch = vec.batch();
        for index in 0..100 {
            batch.insert(50 * index, 0);
        }
        assert!(uses_job(vec.commit(batch)).await);
        assert!(!uses_job(vec.truncate(9_900)).await);
        assert!(uses_job(vec.truncate(1)).await);
        vec.extend(0..MANY).await?;
        assert!(uses_job(vec.clear()).await);
        Ok(())
    });
}

#[test]
fn only_large_writes_to_a_queue_or_a_set_use_a_job() {
    run(async |node| {
        let queue = PriorityQueue::<u32, u32, ()>::builder(&node, "queue");
        let queue = queue.online_writer().await?;
        let fill = || queue.extend((0..MANY).map(|key| (key, key, ())));
        fill().await?;
        assert!(!uses_job(queue.remove_range(..100)).await);
        assert!(uses_job(queue.remove_range(100..)).await);
        fill().await?;
        assert!(uses_job(queue.clear()).await);
        fill().await?;
        assert!(!uses_job(queue.set_capacity(Some(9_900))).await);
        assert!(uses_job(queue.set_capacity(Some(1))).await);

        let set = Set::<u32>::builder(&node, "set").online_writer().await?;
        set.extend(0..MANY).await?;
        assert!(!uses_job(set.remove(1)).await);
        assert!(uses_job(set.clear()).await);
        Ok(())
    });
}
