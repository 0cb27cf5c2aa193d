//! Sends one table of values through every feature that encodes application values.

mod zoo;

use std::cell::Cell;
use std::fmt::Display;
use std::rc::Rc;
use std::time::Duration;

use smalti::collections::{CollectionConfig, Map, MapWriter};
use smalti::declare::FunctionDef;
use smalti::groups::{
    ApplyContext, ChunkReader, CommandError, ConsensusConfig, Serialized, Snapshot, StateMachine,
    Storage,
};
use smalti::logs::Log;
use smalti::{Consistency, Group, GroupKey, Network, UniqueId, unique_id};
use smalti_core::internal::InternalSettings;
use smalti_sim::{AppResult, Deployment, Replica, Simulation};

use self::zoo::{Expected, Zoo, arrivals, assert_arrived, rows};

const SNAPSHOT_INTERVAL: u64 = 8;
/// The key whose presence shows that all values have been written.
const COMPLETE: usize = usize::MAX;

smalti::function!(Echo = fn(Zoo) -> Zoo, "echo");

/// Stores and returns each value. The output for `None` cannot be encoded.
#[derive(Clone, Default)]
struct Store {
    values: Vec<Zoo>,
    /// The number of values that came from a snapshot.
    restored: usize,
}

impl StateMachine for Store {
    type Command = Option<Zoo>;
    type Output = Zoo;
    type Query = ();
    type QueryResult = Self;
    type Snapshot = Serialized<Vec<Zoo>>;

    fn signature(&self) -> UniqueId {
        unique_id!("store")
    }
    fn apply(&mut self, value: Option<Zoo>, _: ApplyContext) -> Zoo {
        self.values.extend(value.clone());
        value.unwrap_or(Zoo::SomeNone(Some(None)))
    }
    fn query(&self, (): ()) -> Self {
        self.clone()
    }
    fn snapshot(&self) -> Self::Snapshot {
        Serialized(self.values.clone())
    }
    fn restore(&mut self, Serialized(values): Self::Snapshot) {
        self.restored = values.len();
        self.values = values;
    }
}

/// Checks that an operation has failed if and only if the table expects it.
#[track_caller]
fn check<T>(expected: &Expected, result: Result<T, impl Display>) -> Option<T> {
    match (expected, result.map_err(|error| error.to_string())) {
        (Expected::Rejected(reason), Err(error)) => {
            assert!(error.contains("Zoo") && error.contains(reason), "{error}");
            None
        }
        (Expected::Rejected(reason), Ok(_)) => panic!("accepted a value despite {reason}"),
        (_, Err(error)) => panic!("{error}"),
        (_, Ok(output)) => Some(output),
    }
}

async fn send_all(
    network: &Network,
    map: &MapWriter<usize, Zoo>,
    log: &Log<Zoo>,
    group: &Group<Store>,
) -> AppResult {
    let producer = network.streams().produce::<Zoo>();
    let caller = Echo::caller(network).build();
    let mut replies = Vec::new();
    let mut outputs = Vec::new();
    for (key, (value, expected)) in rows().into_iter().enumerate() {
        check(&expected, producer.send(value.clone()).await);
        replies.extend(check(&expected, caller.call(value.clone()).await));
        check(&expected, log.append(value.clone()).await);
        let executed = check(&expected, group.execute(Some(value.clone())).await);
        outputs.extend(executed.map(|executed| executed.output));
        if check(&expected, map.insert(key, value.clone()).await).is_some() {
            // The replica's copy of a hash collection has another order than the stored bytes.
            let exchanged = map
                .compare_exchange(key, map.get(&key), Some(value))
                .await?;
            assert!(exchanged.is_ok(), "row {key}");
        } else {
            let chunks: Vec<_> = Serialized(value).chunks(64).collect();
            let restored = Serialized::<Zoo>::from_chunks(ChunkReader::new(&chunks));
            let checked =
                restored.and_then(|state| state.check_lossless(ChunkReader::new(&chunks)));
            assert!(checked.is_err());
        }
    }
    assert_arrived(&replies);
    assert_arrived(&outputs);
    // These entries move all values into a snapshot.
    for _ in 0..4 * SNAPSHOT_INTERVAL {
        let result = group.execute(None).await;
        assert!(matches!(result, Err(CommandError::UnencodableOutput(_))));
        check(&Expected::Rejected("was applied"), result);
        map.remove(COMPLETE).await?;
    }
    map.insert(COMPLETE, Zoo::U128(0)).await?;
    Ok(())
}

async fn member(network: Network, replica: Replica, verified: Rc<Cell<u32>>) -> AppResult {
    let is_first_run = verified.get() == 0;
    let consensus = ConsensusConfig::default()
        .with_snapshot_interval(SNAPSHOT_INTERVAL)
        .with_log_window(SNAPSHOT_INTERVAL);
    let config = CollectionConfig::default()
        .with_storage(Storage::Durable)
        .with_consensus_config(consensus.clone());
    let map = Map::builder(&network, "map")
        .with_config(config.clone())
        .online_writer()
        .await?;
    let log = Log::builder(&network, "log")
        .with_config(config)
        .online_writer()
        .await?;
    let group = network
        .groups()
        .with_key(GroupKey::named("store"))
        .with_storage(Storage::Durable)
        .with_consensus_config(consensus)
        .with_state_machine(Store::default())
        .join()
        .await?;
    let mut _handler = None;
    if is_first_run && replica.name() == "zoo-0" {
        send_all(&network, &map, &log, &group).await?;
    } else if is_first_run && replica.name() == "zoo-1" {
        _handler = Some(Echo::handler(&network).serve(|value, _| async move { Ok(value) })?);
        let mut consumer = network.streams().consume::<Zoo>();
        let mut messages = Vec::new();
        for _ in arrivals() {
            messages.extend(consumer.recv().await);
        }
        assert_arrived(&messages);
    }
    while !map.contains_key(&COMPLETE) {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    let view = map.view();
    let entries = view.iter().filter(|(key, _)| **key != COMPLETE);
    assert_arrived(&entries.map(|(_, value)| value.clone()).collect::<Vec<_>>());
    let mut messages = Vec::new();
    for offset in log.offsets().await? {
        messages.push(log.read(offset).await?);
    }
    assert_arrived(&messages);
    group.when().online().await?;
    let store = group.query((), Consistency::Strong).await?;
    assert_arrived(&store.values);
    assert!(is_first_run || store.restored == store.values.len());
    verified.update(|count| count + 1);
    replica.terminated().await;
    network.shutdown().await;
    Ok(())
}

#[test]
fn every_value_arrives_intact_or_returns_an_error() {
    let verified = Rc::new(Cell::new(0));
    let counter = verified.clone();
    let app = move |network, replica| member(network, replica, counter.clone());
    Simulation::new(1)
        .duration(Duration::from_secs(600))
        .deployment(Deployment::new("zoo", app).replicas(3).with_disks())
        // The snapshots contain a `HashSet`. Each member compares its state with the table instead.
        .states_may_differ()
        .script(move |control| {
            let verified = verified.clone();
            async move {
                let zoo = control.deployment("zoo");
                control.wait_until(|| verified.get() == 3).await;
                zoo.full_restart(Duration::from_secs(1)).await;
                control.wait_until(|| verified.get() == 6).await;
                zoo.scale_to(4).await;
                control.wait_until(|| verified.get() == 7).await;
            }
        })
        .run()
        .unwrap();
}
