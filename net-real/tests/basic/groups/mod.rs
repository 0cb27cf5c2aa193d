//! Groups over real QUIC and on a real disk, in one process.

mod large_state;
mod leader;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use smalti::ErrorKind;
use smalti::discovery::Config;
use smalti::groups::{
    ApplyContext, CommandError, Group, GroupBuilder, GroupKey, QueryError, Serialized,
    StateMachine, Stopped, Storage,
};
use smalti::{
    Consistency::Strong, Consistency::Weak, Network, NetworkBuilder, UniqueId, unique_id,
};

use crate::nodes::{bounded, consensus_config};

/// A state machine that maintains a sum and panics on request.
#[derive(Default)]
struct Sum(u64);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Command {
    Add(u64),
    Panic,
    /// A string is encoded in one piece, whereas serde visits each byte of a `Vec<u8>`.
    Text(String),
}

impl StateMachine for Sum {
    type Command = Command;
    type Output = u64;
    /// Whether the query panics.
    type Query = bool;
    type QueryResult = u64;
    type Snapshot = Serialized<u64>;

    fn signature(&self) -> UniqueId {
        unique_id!("sum of the tests")
    }
    fn apply(&mut self, command: Command, _context: ApplyContext) -> u64 {
        match command {
            Command::Add(n) => self.0 += n,
            Command::Panic => panic!("deliberate panic in a command"),
            Command::Text(text) => self.0 += text.len() as u64,
        }
        self.0
    }
    fn query(&self, panics: bool) -> u64 {
        assert!(!panics, "deliberate panic in a query");
        self.0
    }
    fn snapshot(&self) -> Serialized<u64> {
        Serialized(self.0)
    }
    fn restore(&mut self, Serialized(sum): Serialized<u64>) {
        self.0 = sum;
    }
}

fn builder(bootstrap: Option<&Network>) -> NetworkBuilder {
    crate::nodes::trace();
    let mut config = Config::builder();
    if let Some(bootstrap) = bootstrap {
        config = config.with_bootstrap(bootstrap.local().addr());
    }
    Network::builder("groups")
        .no_auto_bootstrap()
        .with_addresses([SocketAddr::from((Ipv4Addr::LOCALHOST, 0))])
        .with_discovery(config)
}

fn group_of(network: &Network) -> GroupBuilder<Sum> {
    let group = network.groups().with_key(GroupKey::from_bytes([1; 32]));
    let group = group.with_state_machine(Sum::default());
    group.with_consensus_config(consensus_config())
}

/// Starts three nodes and waits until all of them are voters of one group.
async fn three() -> Vec<(Network, Group<Sum>)> {
    let mut members: Vec<(Network, Group<Sum>)> = Vec::new();
    for _ in 0..3 {
        let first = members.first().map(|(network, _)| network);
        let network = builder(first).build().await.expect("a node starts");
        let group = group_of(&network)
            .join()
            .await
            .expect("the group can be joined");
        members.push((network, group));
    }
    for (_, group) in &members {
        // The condition precedes the check, so that an entry between the two is not missed.
        let mut committed = group.when().committed();
        while group.status().voters.len() < 3 {
            committed.await.expect("still running");
            committed = group.when().committed();
        }
        group.when().online().await.expect("still running");
    }
    members
}

async fn shut_down(members: Vec<(Network, Group<Sum>)>) {
    for (network, _) in members {
        bounded(network.shutdown()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_agree() {
    let members = bounded(three()).await;
    for (_, group) in &members {
        bounded(group.execute(Command::Add(2))).await.unwrap();
    }
    for (_, group) in &members {
        let sum = bounded(group.query(false, Strong)).await.unwrap();
        assert_eq!(*sum, 6);
        // Commands and reads do not wait for the bond between the followers.
        bounded(async {
            while group.bonds().len() != 2 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        assert_eq!(group.leader(), members[0].1.leader());
    }
    shut_down(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_machine_panic_stops_the_group_but_not_the_node() {
    let members = bounded(three()).await;
    let leader = members.iter().find(|(_, group)| group.is_leader());
    let (network, group) = leader.unwrap();
    bounded(group.execute(Command::Add(1))).await.unwrap();
    let error = bounded(group.execute(Command::Panic)).await.unwrap_err();
    assert!(matches!(error, CommandError::Unknown), "{error}");
    let expected = group.status().stopped.unwrap();
    let Stopped::Poisoned { reason, .. } = &expected else {
        panic!("{expected}")
    };
    assert_eq!(reason, "deliberate panic in a command");
    let error = bounded(group.execute(Command::Add(1))).await.unwrap_err();
    assert_eq!(error.into_command(), Some(Command::Add(1)));
    assert_eq!(
        bounded(group.query(false, Weak)).await,
        Err(QueryError::Stopped(expected))
    );
    // Other groups on the same node are unaffected.
    let other = network.groups().with_key(GroupKey::from_bytes([2; 32]));
    let other = other
        .with_consensus_config(consensus_config())
        .join()
        .await
        .unwrap();
    bounded(other.when().is_leader())
        .await
        .expect("still running");
    bounded(other.execute(())).await.unwrap();
    shut_down(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_panic_stops_the_group_only_on_its_node() {
    let members = bounded(three()).await;
    let error = bounded(members[0].1.query(true, Weak)).await;
    let reason = Stopped::Panicked("deliberate panic in a query".into());
    assert_eq!(error, Err(QueryError::Stopped(reason)));
    bounded(members[1].1.execute(Command::Add(3)))
        .await
        .unwrap();
    assert_eq!(
        *bounded(members[2].1.query(false, Strong)).await.unwrap(),
        3
    );
    shut_down(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_commands_are_applied_and_oversized_ones_are_returned() {
    let members = bounded(three()).await;
    let follower = members.iter().find(|(_, group)| !group.is_leader());
    let (_, group) = follower.unwrap();
    let large = Command::Text("x".repeat(4 << 20));
    assert_eq!(*bounded(group.execute(large)).await.unwrap(), 4 << 20);
    let too_large = Command::Text("x".repeat(9 << 20));
    let error = bounded(group.execute(too_large.clone())).await.unwrap_err();
    assert!(matches!(error, CommandError::TooLong { .. }), "{error}");
    assert_eq!(error.into_command(), Some(too_large));
    shut_down(members).await;
}

#[tokio::test]
async fn join_rejects_invalid_configurations() {
    let network = builder(None).build().await.unwrap();
    let durable = group_of(&network).with_storage(Storage::Durable);
    assert!(
        durable
            .join()
            .await
            .unwrap_err()
            .to_string()
            .contains("requires a data directory")
    );
    let config = consensus_config().with_max_voters(0);
    let impossible = group_of(&network).with_consensus_config(config).join();
    assert!(
        impossible
            .await
            .unwrap_err()
            .to_string()
            .contains("max_voters")
    );
    // The failed attempts have left no state behind.
    let group = group_of(&network).join().await.unwrap();
    let again = group_of(&network).join().await;
    assert_eq!(again.unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(network.groups().joined(), [group.id()]);
    bounded(network.shutdown()).await;
    let late = group_of(&network).join().await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Stopped);
}

/// A directory that is removed when the test ends.
struct GroupScratchDir(PathBuf);

impl GroupScratchDir {
    fn new(name: &str) -> Self {
        let name = format!("smalti-groups-{name}-{}", std::process::id());
        Self(std::env::temp_dir().join(name))
    }
}

impl Drop for GroupScratchDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).expect("the directory exists");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_durable_group_survives_the_restart_of_all_its_nodes() {
    let scratch = GroupScratchDir::new("durable");
    let mut generation = None;
    for round in 1..=3_u64 {
        let mut members: Vec<(Network, Group<Sum>)> = Vec::new();
        for number in 0..3 {
            let first = members.first().map(|(network, _)| network);
            let directory = scratch.0.join(number.to_string());
            let builder = builder(first).with_data_dir(directory);
            let network = builder.build().await.unwrap();
            let group = group_of(&network).with_storage(Storage::Durable);
            let group = bounded(group.join()).await.unwrap();
            members.push((network, group));
        }
        for (_, group) in &members {
            bounded(group.when().online()).await.expect("still running");
            bounded(group.execute(Command::Add(1))).await.unwrap();
        }
        let (_, group) = &members[0];
        assert_eq!(
            *bounded(group.query(false, Strong)).await.unwrap(),
            3 * round
        );
        let now = group.status().generation;
        assert_eq!(*generation.get_or_insert(now), now, "round {round}");
        shut_down(members).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_durable_member_cannot_leave_and_keeps_its_data() {
    let scratch = GroupScratchDir::new("forgotten");
    let mut generations = Vec::new();
    for sum in 1..=2 {
        let builder = builder(None).with_data_dir(&scratch.0);
        let network = builder.build().await.unwrap();
        let group = group_of(&network).with_storage(Storage::Durable);
        let group = bounded(group.join()).await.unwrap();
        bounded(group.when().online()).await.expect("still running");
        assert_eq!(*bounded(group.execute(Command::Add(1))).await.unwrap(), sum);
        generations.extend(group.status().generation);
        let refused = bounded(group.leave()).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::FailedPrecondition);
        bounded(network.shutdown()).await;
    }
    assert_eq!(generations[0], generations[1]);
}
