//! Tests the usual schema migration, which adds an optional field, rewrites all values, and then
//! makes the field required.

#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::{Cell as Flag, RefCell};
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_core::Network;
use smalti_core::collections::{
    Cell, CollectionConfig, Map, Once, PriorityQueue, Value, Vec as List, Writer,
};
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::internal::InternalSettings;
use smalti_sim::{AppResult, Simulation, sleep};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Initial {
    id: u32,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Optional {
    id: u32,
    currency: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Required {
    id: u32,
    currency: String,
}

fn optional(id: u32) -> Optional {
    let currency = Some("EUR".to_owned());
    Optional { id, currency }
}

fn required(id: u32) -> Required {
    let currency = "EUR".to_owned();
    Required { id, currency }
}

/// The location of the old values when a node restarts.
#[derive(Clone, Copy)]
enum Stored {
    Log,
    Snapshot,
}

fn config(stored: Stored) -> CollectionConfig {
    let config = CollectionConfig::default().with_storage(Storage::Durable);
    match stored {
        Stored::Log => config,
        Stored::Snapshot => config.with_consensus_config(
            ConsensusConfig::default()
                .with_snapshot_interval(32)
                .with_log_window(4),
        ),
    }
}

/// The number of writes after which a [`Stored::Snapshot`] collection has taken a snapshot.
const WRITES: u32 = 36;

/// One collection of each kind that has values, or the error from opening it.
struct AllCollections<V: Value> {
    map: Result<Writer<Map<u32, V>>, smalti_core::Error>,
    list: Result<Writer<List<V>>, smalti_core::Error>,
    queue: Result<Writer<PriorityQueue<u32, u32, V>>, smalti_core::Error>,
    cell: Result<Writer<Cell<V>>, smalti_core::Error>,
    once: Result<Writer<Once<V>>, smalti_core::Error>,
}

impl<V: Value> AllCollections<V> {
    async fn open(network: &Network, stored: Stored) -> Self {
        Self {
            map: Map::builder(network, "map")
                .with_config(config(stored))
                .online_writer()
                .await,
            list: List::builder(network, "list")
                .with_config(config(stored))
                .online_writer()
                .await,
            queue: PriorityQueue::builder(network, "queue")
                .with_config(config(stored))
                .online_writer()
                .await,
            cell: Cell::builder(network, "cell")
                .with_config(config(stored))
                .online_writer()
                .await,
            once: Once::builder(network, "once")
                .with_config(config(stored))
                .online_writer()
                .await,
        }
    }

    /// Writes `value`, and removes the oldest item of the list if it then has more than two.
    async fn put(&self, key: u32, value: V) -> AppResult {
        self.map.clone()?.insert(key, value.clone()).await?;
        self.queue.clone()?.insert(0, key, value.clone()).await?;
        self.cell.clone()?.write(value.clone()).await?;
        let list = self.list.clone()?;
        list.push_back(value).await?;
        if list.len() > 2 {
            list.pop_front().await?;
        }
        Ok(())
    }
}

async fn release(network: &Network, number: u32, stored: Stored, is_complete: bool) -> AppResult {
    if number == 1 {
        let all = AllCollections::<Initial>::open(network, stored).await;
        for id in 0..WRITES {
            all.put(id % 2, Initial { id }).await?;
        }
        // A `Once` cannot be rewritten, so an old value in it can never be migrated. Write one only
        // if the migration is meant to be incomplete.
        if !is_complete {
            all.once?.write(Initial { id: 0 }).await?.unwrap();
        }
    } else if number == 2 {
        let all = AllCollections::<Optional>::open(network, stored).await;
        all.put(0, optional(0)).await?;
        if is_complete {
            all.put(1, optional(1)).await?;
            all.once?.write(optional(1)).await?.unwrap();
        } else {
            all.cell?
                .write(Optional {
                    id: 1,
                    currency: None,
                })
                .await?;
        }
    } else if is_complete {
        let all = AllCollections::<Required>::open(network, stored).await;
        let map = all.map.clone()?;
        let both = [required(0), required(1)];
        assert_eq!([0, 1].map(|key| map.get(&key).unwrap()), both);
        assert_eq!(all.list.clone()?.iter().collect::<Vec<_>>(), both);
        let queue = all.queue.clone()?;
        assert_eq!([0, 1].map(|key| queue.get(&key).unwrap()), both);
        assert_eq!(all.cell.clone()?.read(), Some(required(1)));
        assert_eq!(all.once.clone()?.read(), Some(required(1)));
        let mut changes = map.watch(None);
        let lagged = changes.next().await.unwrap().unwrap_err();
        assert_eq!(
            (lagged.contents.len(), Some(lagged.version)),
            (2, map.version())
        );
        all.put(0, required(7)).await?;
        assert!(changes.next().await.unwrap().is_ok());
    } else if number == 3 {
        let AllCollections {
            map,
            list,
            queue,
            cell,
            once,
        } = AllCollections::<Required>::open(network, stored).await;
        for error in [map.err(), list.err(), queue.err(), cell.err(), once.err()] {
            assert_lacks_the_currency(error);
        }
    } else {
        // The previous release still finds all data.
        let map = AllCollections::<Optional>::open(network, stored)
            .await
            .map?;
        assert_eq!(map.get(&0), Some(optional(0)));
        assert_eq!(map.get(&1).map(|it| it.currency), Some(None));
    }
    Ok(())
}

#[track_caller]
fn assert_lacks_the_currency(error: Option<smalti_core::Error>) {
    let error = error.expect("the collection has opened");
    let value = error.downcast_ref::<smalti_core::collections::UndecodableValue>();
    assert!(value.is_some(), "{error}");
    // The field is either missing or `None`.
    let message = error.to_string();
    assert!(
        message.contains("`currency`")
            || message.contains("expected a string")
            || message.contains("Null"),
        "{message}"
    );
}

fn migrate_one_node(stored: Stored, is_complete: bool) {
    let finished = Rc::new(Flag::new(0));
    let seen = finished.clone();
    Simulation::new(0)
        .duration(Duration::from_secs(300))
        .service_with(
            "node",
            |builder| builder.with_data_dir("data"),
            move |network| {
                let finished = finished.clone();
                async move {
                    release(&network, finished.get() + 1, stored, is_complete).await?;
                    finished.set(finished.get() + 1);
                    pending().await
                }
            },
        )
        .script(move |control| {
            let finished = seen.clone();
            async move {
                let last = if is_complete { 3 } else { 4 };
                for number in 1..=last {
                    control.wait_until(|| finished.get() == number).await;
                    if number < last {
                        control.crash("node");
                        control.restart("node");
                    }
                }
            }
        })
        .run()
        .unwrap();
}

#[test]
fn a_field_can_become_required_after_a_backfill() {
    migrate_one_node(Stored::Log, true);
    migrate_one_node(Stored::Snapshot, true);
}

#[test]
fn one_remaining_old_value_is_reported() {
    migrate_one_node(Stored::Log, false);
    migrate_one_node(Stored::Snapshot, false);
}

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// The state that the script shares with the three nodes.
#[derive(Default)]
struct MigrationState {
    releases: [Flag<u32>; 3],
    /// The number of writes of each node since the last restart of any node.
    writes: [Flag<u32>; 3],
    /// The error of a node that failed to open the map.
    error: RefCell<Option<smalti_core::Error>>,
}

/// Rewrites the value of this host for as long as the node runs.
async fn write<V: Value>(
    network: &Network,
    host: usize,
    shared: &MigrationState,
    stored: Stored,
    value: fn(u32) -> V,
) -> AppResult {
    let map = match Map::<usize, V>::builder(network, "map")
        .with_config(config(stored))
        .online_writer()
        .await
    {
        Ok(map) => map,
        Err(error) => {
            shared.error.replace(Some(error));
            return pending().await;
        }
    };
    for id in 0.. {
        map.insert(host, value(id)).await?;
        assert!(map.get(&host) == Some(value(id)));
        shared.writes[host].set(shared.writes[host].get() + 1);
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

fn three_nodes(shared: &Rc<MigrationState>, stored: Stored) -> Simulation {
    let mut simulation = Simulation::new(1).duration(Duration::from_secs(300));
    for (host, name) in HOSTS.into_iter().enumerate() {
        let shared = shared.clone();
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data"),
            move |network| {
                let shared = shared.clone();
                async move {
                    match shared.releases[host].get() {
                        0 => write(&network, host, &shared, stored, |id| Initial { id }).await,
                        1 => write(&network, host, &shared, stored, optional).await,
                        _ => write(&network, host, &shared, stored, required).await,
                    }
                }
            },
        );
    }
    simulation
}

#[test]
fn three_nodes_migrate_in_two_rolling_upgrades() {
    for stored in [Stored::Log, Stored::Snapshot] {
        let shared = Rc::new(MigrationState::default());
        let simulation = three_nodes(&shared, stored).script(move |control| {
            let shared = shared.clone();
            async move {
                let all_write = || {
                    assert_eq!(*shared.error.borrow(), None);
                    shared.writes.iter().all(|it| it.get() > WRITES / 3)
                };
                control.wait_until(all_write).await;
                for release in [1, 2] {
                    for (host, name) in HOSTS.into_iter().enumerate() {
                        control.crash(name);
                        shared.releases[host].set(release);
                        shared.writes.iter().for_each(|it| it.set(0));
                        control.restart(name);
                        control.wait_until(all_write).await;
                    }
                }
            }
        });
        simulation.run().unwrap();
    }
}

#[test]
fn a_premature_upgrade_of_one_node_does_not_block_the_others() {
    let shared = Rc::new(MigrationState::default());
    let simulation = three_nodes(&shared, Stored::Snapshot).script(move |control| {
        let shared = shared.clone();
        async move {
            let writes = |hosts: &[Flag<u32>]| hosts.iter().all(|it| it.get() > WRITES);
            control.wait_until(|| writes(&shared.writes)).await;
            control.crash("a");
            shared.releases[0].set(2);
            control.restart("a");
            control.wait_until(|| shared.error.borrow().is_some()).await;
            assert_lacks_the_currency(shared.error.take());
            shared.writes.iter().for_each(|it| it.set(0));
            control.wait_until(|| writes(&shared.writes[1..])).await;
        }
    });
    simulation.run().unwrap();
}
