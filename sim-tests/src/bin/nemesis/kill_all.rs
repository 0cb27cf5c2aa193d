//! The schedule `kill-all`: all members of a durable group are killed together under full load.
//!
//! The members replicate a ledger instead of a map. Inserting into a map is idempotent, which would
//! hide a command that is applied a second time during recovery.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use futures_util::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use smalti::groups::{ApplyContext, ConsensusConfig, GroupKey, Serialized, StateMachine, Storage};
use smalti::{Consistency::Strong, Group, Network, UniqueId, unique_id};
use smalti_core::internal::InternalSettings;

use crate::checker::{CheckReport, check};
use crate::cluster::{ProcessCluster, RESUME_TIMEOUT};
use crate::history::{Event, Ranges, client_of};
use crate::node::{Requests, STOP, Workload, emit};
use crate::{Failure, Result};

/// The number of commands that each client keeps in flight.
const IN_FLIGHT: usize = 64;

/// The minimum number of acknowledged commands between two kills, summed over all clients.
const COMMANDS_PER_ROUND: usize = 3_000;

/// Kills and restarts all nodes `rounds` times. Every node reads the ledger after each restart.
pub(crate) fn run(cluster: &mut ProcessCluster<'_>, rounds: u32) -> Result<CheckReport, Failure> {
    let all: Vec<u32> = (1..=cluster.size).collect();
    for round in 0..=rounds {
        for number in &all {
            cluster.start_workload(*number, Workload::Ledger)?;
        }
        if !cluster.all_read()? {
            return Err(cluster.violation("a node cannot read the ledger".to_owned()));
        }
        if round < rounds {
            cluster.require_acknowledgements(COMMANDS_PER_ROUND)?;
            cluster.kill(&all);
        }
    }
    cluster.conclude(Duration::ZERO)?;
    Ok(check(&cluster.history, RESUME_TIMEOUT))
}

/// Submits consecutive values from `first` at full speed, and answers read requests.
pub(crate) async fn client(network: &Network, first: u64, mut requests: Requests) -> Result<()> {
    // Frequent snapshots make it likely that a kill interrupts a snapshot or log compaction.
    let config = ConsensusConfig::default()
        .with_snapshot_interval(512)
        .with_log_window(512);
    let group = network
        .groups()
        .with_key(GroupKey::from_bytes([9; 32]))
        .with_state_machine(Ledger::default())
        .with_consensus_config(config)
        .with_storage(Storage::Durable)
        .join()
        .await?;
    group.when().online().await?;
    let is_stopped = Cell::new(false);
    let write = async {
        let mut in_flight = FuturesUnordered::new();
        let mut value = first;
        loop {
            while in_flight.len() < IN_FLIGHT && !is_stopped.get() {
                emit(&Event::Write(value));
                let pending = group.feed((value, Bytes::new())).await?;
                in_flight.push(async move { pending.await.map(|_| value) });
                value += 1;
            }
            let Some(acknowledged) = in_flight.next().await else {
                emit(&Event::Settled);
                return Result::<()>::Ok(());
            };
            emit(&Event::Acknowledged(acknowledged?));
        }
    };
    let answer = async {
        while let Some(request) = requests.recv().await {
            if request == STOP {
                is_stopped.set(true);
                continue;
            }
            read(&group, request.parse()?).await?;
        }
        Ok(())
    };
    try_join(write, answer).await.map(drop)
}

/// Performs the strong read with this number, and reports its result.
pub(crate) async fn read(group: &Group<Ledger>, number: u32) -> Result<()> {
    emit(&match group.query((), Strong).await {
        Ok(ledger) => Event::Read(number, ledger.result.values()?),
        Err(error) => Event::Unread(number, error.to_string()),
    });
    Ok(())
}

/// A state machine that records which values were applied, and emits each command as an event.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// The applied values of each client.
    applied: BTreeMap<u32, Ranges>,
    /// The first value that was not greater than the previous value of its client.
    misplaced: Option<u64>,
}

impl Ledger {
    /// Returns all applied values, or an error if a value was applied twice or out of order.
    fn values(self) -> Result<Ranges, String> {
        match self.misplaced {
            Some(value) => Err(format!("value {value} was applied twice or out of order")),
            None => Ok(self.applied.into_values().flatten().collect()),
        }
    }
}

impl StateMachine for Ledger {
    /// A value and its padding.
    type Command = (u64, Bytes);
    type Output = ();
    type Query = ();
    type QueryResult = Self;
    type Snapshot = Serialized<Self>;

    fn signature(&self) -> UniqueId {
        unique_id!("nemesis ledger 1")
    }

    fn apply(&mut self, command: (u64, Bytes), context: ApplyContext) {
        context.emit(&command).expect("the padding is small");
        let value = command.0;
        let ranges = self.applied.entry(client_of(value)).or_default();
        match ranges.last_mut() {
            Some((_, last)) if value <= *last => self.misplaced = self.misplaced.or(Some(value)),
            Some((_, last)) if value == *last + 1 => *last = value,
            _ => ranges.push((value, value)),
        }
    }

    fn query(&self, (): ()) -> Self {
        self.clone()
    }

    fn snapshot(&self) -> Serialized<Self> {
        Serialized(self.clone())
    }

    fn restore(&mut self, Serialized(state): Serialized<Self>) {
        *self = state;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::VALUES_MAX;

    fn apply(values: &[u64]) -> Result<Ranges, String> {
        let mut ledger = Ledger::default();
        for value in values {
            ledger.apply((*value, Bytes::new()), ApplyContext::default());
        }
        ledger.values()
    }

    #[test]
    fn the_ledger_reveals_missing_repeated_and_reordered_values() {
        let other = VALUES_MAX;
        let ranges = vec![(0, 1), (4, 4), (other, other)];
        assert_eq!(apply(&[0, other, 1, 4]), Ok(ranges));
        assert!(apply(&[0, 1, 1]).unwrap_err().contains("value 1 "));
        assert!(apply(&[0, 3, 2]).unwrap_err().contains("value 2 "));
    }
}
