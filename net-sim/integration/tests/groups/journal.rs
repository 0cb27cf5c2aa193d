//! The state machine and the helpers that the group tests share.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smalti_base::id::UniqueId;
use smalti_base::unique_id;
use smalti_core::Network;
use smalti_core::groups::{
    ApplyContext, ConsensusConfig, Group, GroupKey, Serialized, StateMachine, Storage,
};

/// A line that a host has written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Line {
    pub(crate) host: String,
    pub(crate) number: u32,
}

/// A state machine that stores all lines in log order.
#[derive(Default)]
pub(crate) struct Journal(Vec<Line>);

impl StateMachine for Journal {
    type Command = Line;
    /// The number of lines, including the new one.
    type Output = u32;
    type Query = ();
    type QueryResult = Vec<Line>;
    type Snapshot = Serialized<Vec<Line>>;

    fn signature(&self) -> UniqueId {
        unique_id!("journal of the tests")
    }
    fn apply(&mut self, line: Line, _context: ApplyContext) -> u32 {
        self.0.push(line);
        self.0.len() as u32
    }
    fn query(&self, (): ()) -> Vec<Line> {
        self.0.clone()
    }
    fn snapshot(&self) -> Serialized<Vec<Line>> {
        Serialized(self.0.clone())
    }
    fn restore(&mut self, Serialized(lines): Serialized<Vec<Line>>) {
        self.0 = lines;
    }
}

pub(crate) fn key() -> GroupKey {
    GroupKey::from_bytes([7; 32])
}

/// Joins the test group with in-memory storage.
pub(crate) async fn join(network: &Network) -> Result<Group<Journal>, smalti_core::Error> {
    join_with(network, Storage::InMemory, ConsensusConfig::default()).await
}

pub(crate) async fn join_with(
    network: &Network,
    storage: Storage,
    config: ConsensusConfig,
) -> Result<Group<Journal>, smalti_core::Error> {
    let builder = network.groups().with_key(key());
    let builder = builder.with_state_machine(Journal::default());
    let builder = builder.with_storage(storage).with_consensus_config(config);
    builder
        .with_command_timeout(Duration::from_secs(5))
        .join()
        .await
}

/// The observations that the hosts and the script share outside the simulated network.
#[derive(Clone, Default)]
pub(crate) struct Observations(Rc<RefCell<ObservationsInner>>);

#[derive(Default)]
struct ObservationsInner {
    /// The acknowledged lines, in order of acknowledgement.
    acknowledged: Vec<Line>,
    /// The hosts whose strong queries succeeded, in order of completion.
    queried_hosts: Vec<String>,
    /// The leader that each host sees.
    leaders: BTreeMap<String, Option<String>>,
    /// The lines that each host has applied.
    applied: BTreeMap<String, Vec<Line>>,
}

impl Observations {
    pub(crate) fn acknowledge(&self, line: Line) {
        self.0.borrow_mut().acknowledged.push(line);
    }

    pub(crate) fn record_query(&self, host: &str) {
        self.0.borrow_mut().queried_hosts.push(host.to_owned());
    }

    pub(crate) fn record_leader(&self, host: &str, leader: Option<String>) {
        self.0.borrow_mut().leaders.insert(host.to_owned(), leader);
    }

    pub(crate) fn leader_of(&self, host: &str) -> Option<String> {
        self.0.borrow().leaders.get(host).cloned().flatten()
    }

    /// Records the lines that `host` has applied so far.
    pub(crate) fn record_applied(&self, host: &str, lines: Vec<Line>) {
        self.0.borrow_mut().applied.insert(host.to_owned(), lines);
    }

    pub(crate) fn applied_by(&self, host: &str) -> BTreeSet<Line> {
        let lines = self.0.borrow().applied.get(host).cloned();
        lines.into_iter().flatten().collect()
    }

    pub(crate) fn query_count(&self, host: &str) -> usize {
        let inner = self.0.borrow();
        inner.queried_hosts.iter().filter(|of| *of == host).count()
    }

    pub(crate) fn acknowledged(&self) -> Vec<Line> {
        self.0.borrow().acknowledged.clone()
    }

    pub(crate) fn queried_hosts(&self) -> Vec<String> {
        self.0.borrow().queried_hosts.clone()
    }
}

/// Executes numbered lines sequentially, and records each acknowledgement.
pub(crate) async fn write(
    group: &Group<Journal>,
    host: &str,
    numbers: std::ops::Range<u32>,
    notes: &Observations,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    for number in numbers {
        let line = Line {
            host: host.to_owned(),
            number,
        };
        group.execute(line.clone()).await?;
        notes.acknowledge(line);
    }
    Ok(())
}
