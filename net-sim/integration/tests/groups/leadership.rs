//! Tests leadership preferences and transfers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future;
use smalti_core::Network;
use smalti_core::groups::{CommandError, Consistency, Group, LeadershipPreference};
use smalti_core::internal::{OperationRefused, TransferError};
use smalti_sim::{AppResult, Simulation, sleep};

use crate::groups::journal::{Journal, Line, join};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const RELUCTANT: LeadershipPreference = LeadershipPreference::Reluctant { factor: 100 };
const SECOND: Duration = Duration::from_secs(1);

/// Only `c` is healthy. An unhealthy leader transfers its leadership once per second.
async fn follow_health(network: Network, name: &str) -> AppResult {
    let group = join(&network).await?;
    sleep(20 * SECOND).await;
    if name != "c" {
        group.set_leadership_preference(RELUCTANT)?;
    }
    for second in 0..20 {
        sleep(SECOND).await;
        if name != "c" && group.is_leader() {
            group.transfer_leadership(None).await?;
        }
        assert!(second == 0 || group.is_leader() == (name == "c"));
    }
    sleep(SECOND).await;
    Ok(())
}

#[test]
fn the_only_healthy_node_leads_after_one_transfer() {
    for seed in 0..3 {
        let mut simulation = Simulation::new(seed).duration(100 * SECOND);
        for name in HOSTS {
            simulation = simulation.host(name, move |network| follow_health(network, name));
        }
        simulation.run().expect("the hosts finish");
    }
}

#[test]
fn unhealthy_nodes_do_not_trade_the_leadership() {
    with_group(|control, hosts| async move {
        for (_, group) in &hosts {
            group.set_leadership_preference(RELUCTANT).unwrap();
        }
        control.sleep(SECOND).await;
        let result = hosts[0].1.transfer_leadership(None).await;
        assert_eq!(result, Err(TransferError::NoCandidate.into()));
    });
}

/// Runs `script` with the handles of the leader and of the two followers, by host name.
fn with_group<F>(
    script: impl Fn(smalti_sim::Control, [(&'static str, Group<Journal>); 3]) -> F + 'static,
) where
    F: Future<Output = ()> + 'static,
{
    let groups = Rc::new(RefCell::new(BTreeMap::new()));
    let mut simulation = Simulation::new(1).duration(100 * SECOND);
    for name in HOSTS {
        let groups = groups.clone();
        simulation = simulation.service(name, move |network| {
            let groups = groups.clone();
            async move {
                let group = join(&network).await?;
                groups.borrow_mut().insert(name, group);
                std::future::pending().await
            }
        });
    }
    let script = Rc::new(script);
    let simulation = simulation.script(move |control| {
        let groups = groups.clone();
        let script = script.clone();
        async move {
            control.sleep(20 * SECOND).await;
            let mut hosts = HOSTS.map(|name| (name, groups.borrow()[name].clone()));
            hosts.sort_by_key(|(_, group)| !group.is_leader());
            script(control, hosts).await;
        }
    });
    simulation.run().expect("the script ends");
}

fn line(number: u32) -> Line {
    let host = String::new();
    Line { host, number }
}

#[test]
fn a_transfer_reports_its_result() {
    with_group(|_, [(_, leader), (_, follower), _]| async move {
        let first = leader.leader();
        let refused = follower.transfer_leadership(None).await;
        assert_eq!(refused, Err(TransferError::NotLeader.into()));
        assert_eq!(follower.recover(), Err(OperationRefused::HasQuorum.into()));

        let voters = leader.status().voters;
        let mut others = voters.iter().copied().filter(|it| Some(*it) != first);
        let target = others.next();
        let other = others.next();
        let results = future::join3(
            leader.transfer_leadership(target),
            leader.transfer_leadership(target),
            leader.transfer_leadership(other),
        )
        .await;
        let elected = Ok(target.expect("there are three voters"));
        assert_eq!(
            results,
            (elected.clone(), elected, Err(TransferError::Busy.into()))
        );
        assert_eq!(leader.leader(), target);

        follower.leave().await.expect("two voters remain");
        let stopped = follower.transfer_leadership(None).await;
        assert_eq!(stopped, Err(TransferError::Stopped.into()));
        let stopped = follower.set_leadership_preference(RELUCTANT);
        assert_eq!(stopped, Err(OperationRefused::NotAMember.into()));
    });
}

#[test]
fn the_command_of_a_deposed_leader_is_not_applied_in_a_later_term() {
    with_group(
        |control, [(name, leader), (b, follower), (c, _)]| async move {
            let term = leader.status().term;
            let refused = follower.execute_in_term(term, line(0)).await;
            assert_eq!(refused, Err(CommandError::NotLeader(line(0))));
            let applied = leader.execute_in_term(term, line(1)).await;
            assert_eq!(applied.map(|it| it.output), Ok(1));

            control.partition(name, [b, c]);
            let depose = async {
                let written = follower.execute(line(3)).await;
                written.expect("the majority elects a leader");
                control.repair_all();
            };
            let (fenced, ()) = future::join(leader.execute_in_term(term, line(2)), depose).await;
            assert_eq!(fenced, Err(CommandError::NotLeader(line(2))));
            let lines = follower.query((), Consistency::Strong).await;
            assert_eq!(*lines.expect("the group has a leader"), [line(1), line(3)]);
        },
    );
}
