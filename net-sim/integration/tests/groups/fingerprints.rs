//! Tests the comparison of `Serialized` states, and its reports.

#![expect(clippy::disallowed_types, reason = "a state may contain a `HashSet`")]

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;
use std::time::Duration;

use smalti_core::groups::{
    ApplyContext, ConsensusConfig, Group, GroupKey, Serialized, StateMachine, Storage,
};
use smalti_core::internal::{WireVersion, with_wire_version};
use smalti_core::{Network, UniqueId};
use smalti_sim::{Simulation, sleep};

/// A set that also inserts `error` with each number.
struct NumberSet {
    all: HashSet<u64>,
    error: u64,
}

impl StateMachine for NumberSet {
    type Command = u64;
    type Output = ();
    type Query = ();
    type QueryResult = ();
    type Snapshot = Serialized<HashSet<u64>>;

    fn signature(&self) -> UniqueId {
        UniqueId::from("numbers")
    }
    fn apply(&mut self, number: u64, _: ApplyContext) {
        self.all.extend([number, self.error]);
    }
    fn query(&self, (): ()) {}
    fn snapshot(&self) -> Self::Snapshot {
        Serialized(self.all.clone())
    }
    fn restore(&mut self, Serialized(all): Self::Snapshot) {
        self.all = all;
    }
}

/// A member's error, and the newest wire version of its node.
type Build = (u64, WireVersion);

/// Passes several snapshot points, and checks which members report a divergence.
fn check(builds: [Build; 3], expected: [bool; 3]) {
    for storage in [Storage::InMemory, Storage::Durable] {
        let members = Rc::new(RefCell::new(BTreeMap::new()));
        let mut simulation = Simulation::new(1)
            .without_tokio_timers()
            .with_production_settings()
            .states_may_differ();
        for (host, (error, version)) in builds.into_iter().enumerate() {
            let members = members.clone();
            let configure = move |node| with_wire_version(node, version).with_data_dir("data");
            let run = move |network: Network| {
                let members = members.clone();
                async move {
                    let all = HashSet::new();
                    let group = network.groups().with_key(GroupKey::named("numbers"));
                    let group = group
                        .with_state_machine(NumberSet { all, error })
                        .with_consensus_config(
                            ConsensusConfig::default().with_snapshot_interval(16),
                        )
                        .with_storage(storage);
                    let group = group.join().await?;
                    members.borrow_mut().insert(host, (network, group));
                    std::future::pending().await
                }
            };
            simulation = simulation.service_with(&format!("host-{host}"), configure, run);
        }
        let simulation = simulation.client("test", move || {
            let members = members.clone();
            async move {
                sleep(Duration::from_secs(20)).await;
                let members = Vec::from_iter(members.take().into_values());
                for number in 100..150 {
                    members[0].1.execute(number).await?;
                }
                sleep(Duration::from_secs(5)).await;
                for (member, expected) in members.iter().zip(expected) {
                    assert_reports(member, &members[0].0, builds[0].1, expected).await;
                }
                Ok(())
            }
        });
        simulation.run().expect("the members report as expected");
    }
}

async fn assert_reports(
    (network, group): &(Network, Group<NumberSet>),
    inspector: &Network,
    version: WireVersion,
    has_diverged: bool,
) {
    let status = group.status();
    assert!(status.is_online && status.voters.len() == 3, "{status:?}");
    assert_eq!(status.diverged_at.is_some(), has_diverged);
    let metrics = network.metrics().read();
    assert_eq!(metrics.groups[0].status.diverged_at, status.diverged_at);
    if network.local().id() != inspector.local().id() {
        let inspection = inspector.admin().inspect(network.local().id()).await;
        let visible = status.diverged_at.filter(|_| version >= WireVersion::V18);
        assert_eq!(
            inspection.expect("the node responds").groups[0].diverged_at,
            visible
        );
    }
}

const NEW: WireVersion = WireVersion::LATEST;
const OLD: WireVersion = WireVersion::V17;

#[test]
fn equal_hash_sets_are_not_reported() {
    check([(0, NEW); 3], [false; 3]);
}

#[test]
fn the_member_that_differs_from_the_majority_is_reported_and_continues() {
    check([(0, NEW), (0, NEW), (1, NEW)], [false, false, true]);
}

#[test]
fn without_a_majority_all_members_are_reported() {
    check([(0, NEW), (1, NEW), (2, NEW)], [true; 3]);
}

#[test]
fn an_old_node_receives_neither_fingerprints_nor_their_reports() {
    check([(0, OLD), (1, NEW), (2, NEW)], [false, true, true]);
}
