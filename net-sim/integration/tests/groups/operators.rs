//! Tests admin commands sent from a node that is not a group member.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::{GroupId, PeerId};
use smalti_core::Network;
use smalti_core::admin::{GroupReport, Operation};
use smalti_core::groups::{ConsensusConfig, GroupCredentials, GroupKey, Storage, WriteKey};
use smalti_core::internal::OperationRefused;
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{join_with, key};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const SECRET: &str = "only we know it";

/// The host name of each peer.
pub(crate) type Names = Rc<RefCell<BTreeMap<PeerId, &'static str>>>;

/// The operator's requests to the script.
#[derive(Default)]
struct OperatorRequests {
    /// A host to crash permanently.
    crash: Option<&'static str>,
    is_done: bool,
}

/// The operator's node.
pub(crate) struct Operator {
    pub(crate) network: Network,
    pub(crate) names: Names,
}

impl Operator {
    /// Returns the group reports of the members that respond within one second.
    pub(crate) async fn reports(&self) -> Vec<(PeerId, GroupReport)> {
        let peers: Vec<PeerId> = self.names.borrow().keys().copied().collect();
        let mut reports = Vec::new();
        for peer in peers {
            let inspection = self.network.admin().inspect(peer);
            if let Ok(Ok(inspection)) =
                tokio::time::timeout(Duration::from_secs(1), inspection).await
            {
                reports.extend(inspection.groups.into_iter().map(|group| (peer, group)));
            }
        }
        reports
    }

    /// Waits for an online leader whose report satisfies `is_wanted`.
    pub(crate) async fn wait_for_leader(
        &self,
        is_wanted: impl Fn(PeerId, &GroupReport) -> bool,
    ) -> (PeerId, GroupReport) {
        loop {
            let reports = self.reports().await.into_iter();
            let mut leaders = reports.filter(|(peer, it)| it.leader == Some(*peer) && it.is_online);
            if let Some((leader, report)) = leaders.find(|(peer, it)| is_wanted(*peer, it)) {
                return (leader, report);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Sends `operation` to `peer` and asserts that it is accepted.
    async fn assert_accepted(&self, peer: PeerId, group: GroupId, operation: Operation) {
        let done = self.operate(peer, group, operation).await;
        assert_eq!(done, Ok(()), "{operation:?}");
    }

    async fn operate(
        &self,
        peer: PeerId,
        group: GroupId,
        operation: Operation,
    ) -> Result<(), OperationRefused> {
        let credentials = GroupCredentials::new(group).with_key(key());
        let done = self
            .network
            .admin()
            .operate(peer, credentials, operation)
            .await;
        done.map_err(|error| *error.downcast_ref().unwrap_or_else(|| panic!("{error}")))
    }
}

/// Creates three hosts with a durable group and a network secret, and a script that executes the
/// operator's requests.
fn hosts(seed: u64, names: &Names, requests: &Rc<RefCell<OperatorRequests>>) -> Simulation {
    let mut simulation = Simulation::new(seed).duration(Duration::from_secs(120));
    for name in HOSTS {
        let names = names.clone();
        simulation = simulation.service_with(
            name,
            |builder| builder.with_data_dir("data").with_network_secret(SECRET),
            move |network| {
                let names = names.clone();
                async move {
                    names.borrow_mut().insert(network.local().id(), name);
                    let config = ConsensusConfig::default();
                    let _group = join_with(&network, Storage::Durable, config).await?;
                    std::future::pending().await
                }
            },
        );
    }
    let requests = requests.clone();
    simulation.script(move |control| {
        let requests = requests.clone();
        async move {
            let has_request = || requests.borrow().crash.is_some() || requests.borrow().is_done;
            while !requests.borrow().is_done {
                control.wait_until(has_request).await;
                if let Some(host) = requests.borrow_mut().crash.take() {
                    control.crash(host);
                }
            }
        }
    })
}

#[cfg(feature = "long")]
#[test]
fn operator_transfers_leadership_removes_dead_voter_and_forces_recovery() {
    let names = Names::default();
    let requests = Rc::default();
    let simulation = hosts(7, &names, &requests);
    let simulation = simulation.service_with(
        "operator",
        |builder| builder.with_network_secret(SECRET),
        move |network| {
            let names = names.clone();
            let requests = requests.clone();
            operate(Operator { network, names }, requests)
        },
    );
    simulation.run().expect("all admin commands should succeed");
}

async fn operate(operator: Operator, requests: Rc<RefCell<OperatorRequests>>) -> AppResult {
    let crash = |peer: PeerId| {
        let host = operator.names.borrow()[&peer];
        requests.borrow_mut().crash = Some(host);
    };
    let (first, report) = operator.wait_for_leader(|_, it| it.voters.len() == 3).await;
    let group = report.group;
    let others = report.voters.iter().filter(|voter| **voter != first);
    let others: Vec<PeerId> = others.copied().collect();

    let refused = operator
        .operate(others[0], group, Operation::TransferLeadership)
        .await;
    assert_eq!(refused, Err(OperationRefused::NotLeader));
    let refused = operator
        .operate(first, GroupId::from("none"), Operation::Recover)
        .await;
    assert_eq!(refused, Err(OperationRefused::NotAMember));
    let refused = operator.operate(first, group, Operation::Recover).await;
    assert_eq!(refused, Err(OperationRefused::HasQuorum));

    operator
        .assert_accepted(first, group, Operation::TransferLeadership)
        .await;
    let (second, _) = operator.wait_for_leader(|peer, _| peer != first).await;

    // A reachable voter remains a voter even if an operator tries to remove it.
    let third = others.into_iter().find(|peer| *peer != second);
    let third = third.expect("there are three voters");
    operator
        .assert_accepted(second, group, Operation::Remove(third))
        .await;
    sleep(Duration::from_secs(5)).await;
    let (leader, _) = operator
        .wait_for_leader(|_, it| it.voters.contains(&third))
        .await;

    crash(first);
    let leader = if leader == first {
        operator.wait_for_leader(|peer, _| peer != first).await.0
    } else {
        leader
    };
    // Retry until the leader has detected the failure.
    let (leader, _) = loop {
        operator
            .assert_accepted(leader, group, Operation::Remove(first))
            .await;
        sleep(Duration::from_secs(1)).await;
        let wait_for_leader = operator.wait_for_leader(|_, _| true).await;
        if !wait_for_leader.1.voters.contains(&first) {
            break wait_for_leader;
        }
    };

    crash(leader);
    let last = if leader == second { third } else { second };
    while operator.operate(last, group, Operation::Recover).await
        == Err(OperationRefused::HasQuorum)
    {
        sleep(Duration::from_millis(500)).await;
    }
    let (_, report) = operator.wait_for_leader(|peer, _| peer == last).await;
    assert_eq!(*report.voters, [last]);
    requests.borrow_mut().is_done = true;
    std::future::pending().await
}

#[test]
fn a_node_that_names_operators_accepts_only_those_and_requires_no_write_key() {
    let names = Names::default();
    let operator = smalti_base::id::SecretKey::from("operator");
    let id = operator.peer_id();
    // Host "a" names a different operator. Hosts "b" and "c" name the operator of this test, and
    // the group on "c" also has a write key.
    let other = PeerId::from_bytes([1; 32]);
    let of_host = [("a", other, false), ("b", id, false), ("c", id, true)];
    let mut simulation = Simulation::new(8).duration(Duration::from_secs(60));
    for (name, named, is_restricted) in of_host {
        let names = names.clone();
        simulation = simulation.service_with(
            name,
            move |builder| builder.with_operators([named]),
            move |network| {
                let names = names.clone();
                async move {
                    let mut group = network.groups().with_key(GroupKey::from_bytes([7; 32]));
                    if is_restricted {
                        group = group.with_write_key(WriteKey::from_bytes([8; 32]));
                    }
                    let _group = group.join().await?;
                    names.borrow_mut().insert(network.local().id(), name);
                    std::future::pending().await
                }
            },
        );
    }
    let expected: BTreeMap<&str, Result<(), OperationRefused>> = [
        ("a", Err(OperationRefused::NotAnOperator)),
        ("b", Err(OperationRefused::HasQuorum)),
        ("c", Err(OperationRefused::HasQuorum)),
    ]
    .into();
    let is_done = Rc::new(RefCell::new(false));
    let wait_for = is_done.clone();
    let run_operator = move |network: Network| {
        let names = names.clone();
        let expected = expected.clone();
        let is_done = is_done.clone();
        async move {
            let operator = Operator { network, names };
            let reports = loop {
                let reports = operator.reports().await;
                if reports.len() == 3 && reports.iter().all(|(_, it)| it.is_online) {
                    break reports;
                }
                sleep(Duration::from_millis(100)).await;
            };
            for (peer, report) in reports {
                let name = operator.names.borrow()[&peer];
                let answer = operator
                    .operate(peer, report.group, Operation::Recover)
                    .await;
                assert_eq!(answer, expected[name], "{name}");
            }
            *is_done.borrow_mut() = true;
            std::future::pending().await
        }
    };
    let key = operator.clone();
    let simulation = simulation.service_with(
        "operator",
        move |builder| builder.with_secret_key(key.clone()),
        run_operator,
    );
    let simulation = simulation.script(move |control| {
        let is_done = wait_for.clone();
        async move { control.wait_until(|| *is_done.borrow()).await }
    });
    simulation
        .run()
        .expect("only commands from named operators should be accepted");
}
