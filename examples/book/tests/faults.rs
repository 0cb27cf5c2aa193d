//! Runs a loop on three replicas under random faults.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use smalti::Network;
use smalti::collections::CollectionConfig;
use smalti::groups::Storage;
use smalti_sim::{AppResult, Control, Deployment, Replica, Simulation, Workload, check};

pub(crate) const REPLICAS: usize = 3;

tokio::task_local! {
    static REPLICA: String;
}

thread_local! {
    /// The replicas that have made progress. Each run has its own thread.
    static PROGRESSED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Records that the current replica has made progress.
pub(crate) fn progress() {
    // The tasks that an example spawns belong to no replica.
    let _ = REPLICA.try_with(|name| PROGRESSED.with_borrow_mut(|all| all.insert(name.clone())));
}

/// Requires this many replicas to make progress after the faults.
struct Progress(usize);

impl Workload for Progress {
    async fn check(&self, control: &Control) -> AppResult {
        PROGRESSED.take();
        let is_live = || PROGRESSED.with_borrow(BTreeSet::len) >= self.0;
        control
            .eventually(Duration::from_secs(60), "the loop makes progress", is_live)
            .await;
        Ok(())
    }
}

/// Fails if `example` ever returns, or if fewer than `live` replicas make progress after the
/// faults.
pub(crate) fn run(
    live: usize,
    example: impl AsyncFn(&Network) -> AppResult + Copy + Sync + 'static,
) {
    check(2, |seed| {
        let main = move |network: Network, replica: Replica| async move {
            smalti::select! {
                () = replica.terminated() => (),
                result = REPLICA.scope(replica.name().to_owned(), example(&network)) => {
                    return Err(format!("the loop has ended with {result:?}").into());
                }
            }
            network.shutdown().await;
            Ok(())
        };
        Simulation::new(seed)
            .deployment(
                Deployment::new("book", main)
                    .replicas(REPLICAS)
                    .with_disks(),
            )
            .swarm_faults()
            .workload(Progress(live))
    });
}

/// Runs `example`, and meanwhile calls `write` every second. Writes may fail during faults.
pub(crate) async fn with_writes<T>(
    example: impl Future<Output = AppResult>,
    write: impl AsyncFn(u64) -> T,
) -> AppResult {
    let writes = async {
        for number in 0.. {
            write(number).await;
            pause().await;
        }
        Ok(())
    };
    smalti::select! {
        result = example => result,
        result = writes => result,
    }
}

/// Calls `attempt` again after each temporary error, as the book instructs for some loops.
pub(crate) async fn repeat(attempt: impl AsyncFn() -> Result<(), smalti::Error>) -> AppResult {
    loop {
        match attempt().await {
            Err(error) if !error.is_retryable() && !error.may_have_applied() => {
                return Err(error.into());
            }
            _ => pause().await,
        }
    }
}

pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_secs(1)).await;
}

pub(crate) fn durable() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::Durable)
}
