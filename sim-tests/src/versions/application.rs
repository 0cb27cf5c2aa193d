//! What a node does, whichever version it runs: it counts in a durable group and in a durable map, and tells the others by a stream that it
//! is there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::SinkExt;
use futures_util::future::{try_join, try_join3};
use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::collections::{CollectionConfig, Map, Value, WriteError};
use smalti_core::groups::{CommandError, ConsensusConfig, GroupKey, StateMachine, Storage};
use smalti_core::{Consistency::Strong, Network};
use smalti_messaging::datum::Datum;

use super::told::{Place, Said};

/// Both versions do the same.
pub(super) const SIGNATURE: UniqueId = unique_id!("ledger of the versions 1");

/// Between two commands, and two ticks.
const PAUSE: Duration = Duration::from_millis(50);
/// How long a command is tried for.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// The types of one version of the application.
pub trait Version: 'static {
    /// The state machine, which begins with nothing counted.
    type Machine: StateMachine<Output = (), Query = (), QueryResult = Counts> + Default;
    /// What nodes tell each other.
    type Tick: Datum;
    /// What they keep in a map.
    type Note: Value;

    /// What it is called.
    const NAME: &'static str;

    /// The command that counts.
    fn count(writer: u32, number: u64) -> <Self::Machine as StateMachine>::Command;
    /// A command that only this version knows, and that changes nothing that is compared.
    fn novelty(writer: u32) -> Option<<Self::Machine as StateMachine>::Command>;
    /// Says that `writer` is there.
    fn tick(writer: u32) -> Self::Tick;
    /// The node that said so.
    fn writer(tick: &Self::Tick) -> u32;
    /// Keeps a number.
    fn note(number: u64) -> Self::Note;
    /// The number that was kept.
    fn number(note: &Self::Note) -> u64;
}

/// How far each writer has counted: the number that is next.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts(pub BTreeMap<u32, u64>);

impl Counts {
    /// Takes note of a number. One that was sent again changes nothing.
    ///
    /// # Panics
    /// Where a number is missing before it: the group has lost it.
    pub(super) fn note(&mut self, writer: u32, number: u64) {
        let next = self.0.entry(writer).or_default();
        assert!(
            number <= *next,
            "a number of writer {writer} is missing before {number}"
        );
        *next = (*next).max(number + 1);
    }

    /// The number that is next for a writer.
    #[must_use]
    pub fn next(&self, writer: u32) -> u64 {
        self.0.get(&writer).copied().unwrap_or_default()
    }
}

/// What runs the application, and is told what comes of it.
pub trait Board: Send + Sync {
    /// Takes note of what a node says.
    fn hear(&self, said: Said);
    /// Whether the node is to try a command that only its version knows. Once such a command is in the log no node can go back to the
    /// former version.
    fn is_to_try(&self) -> bool;
}

/// Runs the application on a node until it ends.
///
/// # Errors
/// What must not happen: a command is refused, or the group stops.
pub async fn serve<V: Version>(
    network: Network,
    writer: u32,
    config: ConsensusConfig,
    board: Arc<dyn Board>,
) -> Result<(), Box<dyn std::error::Error>> {
    let counting = count::<V>(&network, writer, config.clone(), &board);
    let keeping = keep::<V>(&network, writer, config, &board);
    let telling = tell::<V>(&network, writer, &board);
    // Each goes on until it fails.
    try_join3(counting, keeping, telling).await.map(|_| ())
}

async fn count<V: Version>(
    network: &Network,
    writer: u32,
    config: ConsensusConfig,
    board: &Arc<dyn Board>,
) -> Result<(), Box<dyn std::error::Error>> {
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([8; 32]))
        .with_state_machine(V::Machine::default())
        .with_storage(Storage::Durable)
        .with_consensus_config(config)
        .with_command_timeout(COMMAND_TIMEOUT)
        .join()
        .await?;
    group.when().online().await?;
    let mut number = loop {
        if let Ok(counts) = group.query((), Strong).await {
            break counts.next(writer);
        }
    };
    loop {
        match group.execute(V::count(writer, number)).await {
            Ok(_) => {
                board.hear(Said::Acknowledged(Place::Group, number));
                number += 1;
            }
            // Nobody has led for a while. The same number is sent again: it counts once.
            Err(CommandError::TimedOut(_) | CommandError::Unknown) => {}
            // A voter that has just come has not said yet which fields its version fills. What runs the application sees to it that writes are
            // refused no longer than a failover takes.
            Err(CommandError::IncompatibleSchema { .. }) => {}
            Err(error) => return Err(format!("number {number}: {error}").into()),
        }
        if board.is_to_try()
            && let Some(novelty) = V::novelty(writer)
        {
            match group.execute(novelty).await {
                Ok(_) => board.hear(Said::Tried(None)),
                Err(error @ CommandError::IncompatibleSchema { .. }) => {
                    board.hear(Said::Tried(Some(error.to_string())));
                }
                Err(CommandError::TimedOut(_) | CommandError::Unknown) => {}
                Err(error) => return Err(format!("a new command: {error}").into()),
            }
        }
        if let Ok(counts) = group.query((), smalti_core::Consistency::Weak).await {
            board.hear(Said::Holds(Place::Group, counts.result));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Has a map hold the latest number of each writer.
async fn keep<V: Version>(
    network: &Network,
    writer: u32,
    config: ConsensusConfig,
    board: &Arc<dyn Board>,
) -> Result<(), Box<dyn std::error::Error>> {
    let config = CollectionConfig::default()
        .with_storage(Storage::Durable)
        .with_consensus_config(config)
        .with_command_timeout(COMMAND_TIMEOUT);
    let id = "notes of the versions";
    let map = Map::<u32, V::Note>::builder(network, id)
        .with_config(config)
        .online_writer()
        .await?;
    let next = |note: &V::Note| V::number(note) + 1;
    let mut number = map.get(&writer).as_ref().map_or(0, next);
    loop {
        match map.insert(writer, V::note(number)).await {
            Ok(written) => {
                let before = written.output.as_ref().map_or(0, next);
                // It may be there already where it was sent again.
                if before != number && before != number + 1 {
                    return Err(format!("the map had {before} numbers instead of {number}").into());
                }
                board.hear(Said::Acknowledged(Place::Map, number));
                number += 1;
            }
            Err(WriteError::Command(error))
                if matches!(*error, CommandError::TimedOut(_) | CommandError::Unknown) => {}
            Err(error) => return Err(format!("note {number}: {error}").into()),
        }
        let counts = map.iter().map(|(writer, note)| (writer, next(&note)));
        board.hear(Said::Holds(Place::Map, Counts(counts.collect())));
        tokio::time::sleep(PAUSE).await;
    }
}

async fn tell<V: Version>(
    network: &Network,
    writer: u32,
    board: &Arc<dyn Board>,
) -> Result<(), Box<dyn std::error::Error>> {
    let mut producer = network.streams().produce::<V::Tick>();
    let mut consumer = network.streams().consume::<V::Tick>();
    let sending = async {
        loop {
            producer.send(V::tick(writer)).await?;
            tokio::time::sleep(PAUSE).await;
        }
    };
    let hearing = async {
        while let Some(tick) = consumer.recv().await {
            board.hear(Said::Heard(V::writer(&tick)));
        }
        Ok(())
    };
    let all: Result<((), ()), smalti_core::streams::SendError> = try_join(sending, hearing).await;
    Ok(all.map(|_| ())?)
}
