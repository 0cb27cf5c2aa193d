//! The application that both versions run. Each node writes consecutive numbers to a durable group
//! and to a durable map, and publishes heartbeats on a stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{try_join, try_join3};
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::collections::{CollectionConfig, Map, Value, WriteError};
use smalti_core::groups::{CommandError, ConsensusConfig, GroupKey, StateMachine, Storage};
use smalti_core::{Consistency::Strong, Network};
use smalti_messaging::datum::Datum;

use super::new_writes::VersionedCollections;
use super::reports::{CountTarget, NodeReport};

/// The state machine signature, which both versions share so that they join the same group.
pub(super) const SIGNATURE: UniqueId = unique_id!("ledger of the versions 1");

/// The interval between two commands, and between two heartbeats.
const PAUSE: Duration = Duration::from_millis(50);
/// The timeout of a command, including retries.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The types of one version of the application.
pub trait AppVersion: 'static {
    /// The state machine, whose default state has no counts.
    type Machine: StateMachine<Output = (), Query = (), QueryResult = Counts> + Default;
    /// The heartbeat message.
    type Tick: Datum;
    /// The value type of the map.
    type Note: Value;

    /// The name of the version.
    const NAME: &'static str;

    /// Returns the command that records `number` for `writer`.
    fn count(writer: u32, number: u64) -> <Self::Machine as StateMachine>::Command;
    /// Returns a command that only this version knows, if there is one. The command does not affect
    /// the counts that the checks compare.
    fn new_command(writer: u32) -> Option<<Self::Machine as StateMachine>::Command>;
    /// Returns a heartbeat from `writer`.
    fn tick(writer: u32) -> Self::Tick;
    /// Returns the sender of a heartbeat.
    fn writer(tick: &Self::Tick) -> u32;
    /// Returns a map value that holds `number`.
    fn note(number: u64) -> Self::Note;
    /// Returns the number in a map value.
    fn number(note: &Self::Note) -> u64;
}

/// The next number of each writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts(pub BTreeMap<u32, u64>);

impl Counts {
    /// Records a number. Duplicates have no effect.
    ///
    /// # Panics
    ///
    /// Panics if an earlier number is missing, which means that the group has lost it.
    pub(super) fn note(&mut self, writer: u32, number: u64) {
        let next = self.0.entry(writer).or_default();
        assert!(
            number <= *next,
            "a number of writer {writer} is missing before {number}"
        );
        *next = (*next).max(number + 1);
    }

    /// Returns the next number of a writer.
    #[must_use]
    pub fn next(&self, writer: u32) -> u64 {
        self.0.get(&writer).copied().unwrap_or_default()
    }
}

/// The test harness, which controls the application and receives its reports.
pub trait Harness: Send + Sync {
    /// Receives a report from the node.
    fn report(&self, event: NodeReport);
    /// Returns whether the node should submit a command that only its version knows. Once such a
    /// command is in the log, no node can be rolled back to the previous version.
    fn should_try_new_command(&self) -> bool;
}

/// Runs the application on a node until it fails.
///
/// # Errors
///
/// Fails if a command is unexpectedly rejected or the group stops.
pub async fn serve<V: AppVersion>(
    network: Network,
    writer: u32,
    config: ConsensusConfig,
    harness: Arc<dyn Harness>,
) -> Result<(), Box<dyn std::error::Error>> {
    let counting = count::<V>(&network, writer, config.clone(), &harness);
    let writing = write_map::<V>(&network, writer, config, &harness);
    let heartbeats = exchange_heartbeats::<V>(&network, writer, &harness);
    // Each task runs until it fails.
    try_join3(counting, writing, heartbeats).await.map(|_| ())
}

async fn count<V: AppVersion>(
    network: &Network,
    writer: u32,
    config: ConsensusConfig,
    harness: &Arc<dyn Harness>,
) -> Result<(), Box<dyn std::error::Error>> {
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([8; 32]))
        .with_state_machine(V::Machine::default())
        .with_storage(Storage::Durable)
        .with_consensus_config(config.clone())
        .with_command_timeout(COMMAND_TIMEOUT)
        .join()
        .await?;
    let versioned = VersionedCollections::<V>::open(network, durable(config)).await?;
    group.when().online().await?;
    let mut number = loop {
        if let Ok(counts) = group.query((), Strong).await {
            break counts.next(writer);
        }
    };
    loop {
        match group.execute(V::count(writer, number)).await {
            Ok(_) => {
                harness.report(NodeReport::Acknowledged(CountTarget::Group, number));
                number += 1;
            }
            // The group had no leader for a while. Retrying the number is safe, because duplicates
            // are ignored.
            Err(CommandError::TimedOut(_) | CommandError::Unknown) => {}
            Err(error) => return Err(format!("number {number}: {error}").into()),
        }
        if harness.should_try_new_command()
            && let Some(new_command) = V::new_command(writer)
        {
            let writes = versioned.try_writes(&group, new_command, writer).await?;
            harness.report(NodeReport::Tried(writes));
        }
        if let Ok(counts) = group.query((), smalti_core::Consistency::Weak).await {
            harness.report(NodeReport::Holds(CountTarget::Group, counts.result));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn durable(config: ConsensusConfig) -> CollectionConfig {
    CollectionConfig::default()
        .with_storage(Storage::Durable)
        .with_consensus_config(config)
        .with_command_timeout(COMMAND_TIMEOUT)
}

/// Stores the latest number of each writer in a map. The map has no version, so both versions of
/// the application write to it throughout the upgrade.
async fn write_map<V: AppVersion>(
    network: &Network,
    writer: u32,
    config: ConsensusConfig,
    harness: &Arc<dyn Harness>,
) -> Result<(), Box<dyn std::error::Error>> {
    let id = "notes of the versions";
    let map = Map::<u32, V::Note>::builder(network, id)
        .with_config(durable(config))
        .online_writer()
        .await?;
    let next = |note: &V::Note| V::number(note) + 1;
    let mut number = map.get(&writer).as_ref().map_or(0, next);
    loop {
        match map.insert(writer, V::note(number)).await {
            Ok(written) => {
                let before = written.output.as_ref().map_or(0, next);
                // The number may already be present if this write is a retry.
                if before != number && before != number + 1 {
                    return Err(format!("the map had {before} numbers instead of {number}").into());
                }
                harness.report(NodeReport::Acknowledged(CountTarget::Map, number));
                number += 1;
            }
            Err(WriteError::Command(error))
                if matches!(*error, CommandError::TimedOut(_) | CommandError::Unknown) => {}
            Err(error) => return Err(format!("note {number}: {error}").into()),
        }
        let counts = map.iter().map(|(writer, note)| (writer, next(&note)));
        harness.report(NodeReport::Holds(
            CountTarget::Map,
            Counts(counts.collect()),
        ));
        tokio::time::sleep(PAUSE).await;
    }
}

async fn exchange_heartbeats<V: AppVersion>(
    network: &Network,
    writer: u32,
    harness: &Arc<dyn Harness>,
) -> Result<(), Box<dyn std::error::Error>> {
    // Each version defines its own `Tick`. The id is the one that earlier releases use by default.
    let stream = V::Tick::stream_id();
    let producer = network.streams().producer::<V::Tick>();
    let producer = producer.with_stream_id(stream).build()?;
    let consumer = network.streams().consumer::<V::Tick>();
    let mut consumer = consumer.with_stream_id(stream).build()?;
    let sending = async {
        loop {
            producer.send(V::tick(writer)).await?;
            tokio::time::sleep(PAUSE).await;
        }
    };
    let receiving = async {
        while let Some(tick) = consumer.recv().await {
            harness.report(NodeReport::Heard(V::writer(&tick)));
        }
        Ok(())
    };
    let all: Result<((), ()), smalti_core::Error> = try_join(sending, receiving).await;
    Ok(all.map(|_| ())?)
}
