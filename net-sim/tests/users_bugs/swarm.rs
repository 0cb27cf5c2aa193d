//! Bugs that `check` finds within 100 seeds with swarm faults and otherwise default settings.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::SinkExt;
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::groups::{ApplyContext, GroupKey, Serialized, StateMachine, Storage};
use smalti_core::leases::Leases;
use smalti_core::streams::{History, Start};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const HOSTS: [&str; 3] = ["a", "b", "c"];

fn on_disk(node: NetworkBuilder) -> NetworkBuilder {
    node.with_data_dir("data")
}

/// Asserts that one of 100 seeds fails with `words`, and that this seed passes with the fix.
fn is_found(words: &str, simulation: impl Fn(u64, bool) -> Simulation) {
    let run = |seed, is_fixed| simulation(seed, is_fixed).swarm_faults().run();
    let error = (0..100).find_map(|seed| run(seed, false).err());
    let error = error.expect("a seed fails");
    println!("{error}");
    assert!(error.to_string().contains(words), "{error}");
    run(error.report.seed, true).expect("the fixed application passes");
}

struct Counter {
    value: u64,
    can_restore: bool,
}

impl StateMachine for Counter {
    type Command = u64;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("counter")
    }

    fn apply(&mut self, increment: u64, _: ApplyContext) {
        self.value += increment;
    }

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.value)
    }

    fn restore(&mut self, snapshot: Serialized<u64>) {
        assert!(self.can_restore, "restore is not implemented");
        self.value = snapshot.0;
    }
}

async fn count(network: Network, can_restore: bool) -> AppResult {
    let group = network.groups().with_key(GroupKey::named("counter"));
    let group = group.with_state_machine(Counter {
        value: 0,
        can_restore,
    });
    let group = group.with_storage(Storage::Durable).join().await?;
    loop {
        let _ = group.execute(1).await;
        sleep(SECOND / 5).await;
    }
}

#[test]
fn a_missing_restore() {
    is_found("restore is not implemented", |seed, is_fixed| {
        let hosts = HOSTS
            .iter()
            .fold(Simulation::new(seed), |simulation, name| {
                simulation.service_with(name, on_disk, move |network| count(network, is_fixed))
            });
        hosts.script(|control| control.sleep(35 * SECOND))
    });
}

/// Sends consecutive numbers, and acknowledges each of them.
async fn produce(network: Network, acknowledged: Rc<Cell<u64>>, syncs: bool) -> AppResult {
    let producer = network.streams().producer::<u64>();
    let mut producer = producer.with_history(History::durable("orders")).build()?;
    loop {
        sleep(SECOND / 5).await;
        producer.send(acknowledged.get()).await?;
        if syncs {
            producer.synced().await?;
        }
        acknowledged.set(acknowledged.get() + 1);
    }
}

/// Reads the history from its start. A number may repeat after a crash, but none may be missing.
async fn audit(network: Network) -> AppResult {
    let mut consumer = network
        .streams()
        .consumer::<u64>()
        .start(Start::Oldest)
        .build()?;
    let mut next = 0;
    while let Ok(Some(number)) = timeout(200 * SECOND, consumer.recv()).await {
        assert!(number <= next, "acknowledged order {next} is lost");
        next = next.max(number + 1);
    }
    Ok(())
}

#[test]
fn an_acknowledgement_before_the_sync() {
    is_found("is lost", |seed, is_fixed| {
        let acknowledged = Rc::new(Cell::new(0));
        Simulation::new(seed)
            .service("auditor", |network| async move {
                // Start late, so that the auditor reads only the stored history. A live consumer
                // would receive messages before a crash can lose them.
                sleep(40 * SECOND).await;
                audit(network).await
            })
            .service_with("producer", on_disk, move |network| {
                produce(network, acknowledged.clone(), is_fixed)
            })
            .script(|control| control.sleep(60 * SECOND))
    });
}

/// Writes to a database while it holds a lease. Only the fixed database checks the fencing token.
async fn lead(network: Network, newest_token: Arc<AtomicU64>, is_fenced: bool) -> AppResult {
    let leases = Leases::<u32>::open(&network, "leader").await?;
    loop {
        let Ok(lease) = leases.lock(0).await else {
            sleep(SECOND).await;
            continue;
        };
        while lease.is_held() {
            sleep(SECOND * 3 / 10).await;
            let is_stale = newest_token.fetch_max(lease.token(), Ordering::Relaxed) > lease.token();
            assert!(is_fenced || !is_stale, "a stale leader has written");
        }
    }
}

#[test]
fn a_stale_leader_in_a_spawned_task() {
    is_found("a stale leader has written", |seed, is_fixed| {
        let newest_token = Arc::new(AtomicU64::new(0));
        let hosts = HOSTS
            .iter()
            .fold(Simulation::new(seed), |simulation, name| {
                let newest_token = newest_token.clone();
                simulation.service(name, move |network| {
                    let task = lead(network, newest_token.clone(), is_fixed);
                    async move { tokio::spawn(task).await? }
                })
            });
        hosts.script(|control| control.sleep(150 * SECOND))
    });
}
