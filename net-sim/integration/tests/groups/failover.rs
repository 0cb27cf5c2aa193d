//! Measures the failover time of a group of three whose leader can send but cannot receive, or is
//! starved of CPU time.
//!
//! `nodes::failover` measures the failover time after a crash.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join_with};

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// An odd number, so that the median is one of the samples.
const SEEDS: u64 = 11;

/// Writes continuously. Records the acknowledged lines, and whether this host leads a group in
/// which all hosts are voters.
async fn work(network: Network, name: &'static str, notes: Observations) -> AppResult {
    let group = join_with(&network, Storage::InMemory, ConsensusConfig::default()).await?;
    for number in 0.. {
        group.when().online().await?;
        let line = Line {
            host: name.to_owned(),
            number,
        };
        if group.execute(line.clone()).await.is_ok() {
            notes.acknowledge(line);
        }
        let leads = group.is_leader() && group.status().voters.len() == HOSTS.len();
        notes.record_leader(name, leads.then(|| name.to_owned()));
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Returns the time from the fault until a host other than the old leader gets a write
/// acknowledged.
fn pause(seed: u64) -> Duration {
    let notes = Observations::default();
    let mut simulation = Simulation::new(seed).duration(Duration::from_secs(60));
    for name in HOSTS {
        let notes = notes.clone();
        simulation = simulation.service(name, move |network| work(network, name, notes.clone()));
    }
    let measured = Rc::new(RefCell::new(None));
    let pause = measured.clone();
    let simulation = simulation.script(move |control| {
        let notes = notes.clone();
        let pause = pause.clone();
        async move {
            let leader = || {
                HOSTS
                    .into_iter()
                    .find(|host| notes.leader_of(host).is_some())
            };
            control.wait_until(|| leader().is_some()).await;
            control.sleep(Duration::from_secs(1)).await;
            let leader = leader().expect("the leader is stable before the fault");
            let others: Vec<&str> = HOSTS.into_iter().filter(|host| *host != leader).collect();
            control.partition_oneway(others, [leader]);
            let begun = control.elapsed();
            // Writes that were in flight may still be acknowledged.
            control.sleep(Duration::from_millis(300)).await;
            let by_others = |line: &Line| line.host != leader;
            let before = notes.acknowledged().into_iter().filter(by_others).count();
            control
                .wait_until(|| notes.acknowledged().into_iter().filter(by_others).count() > before)
                .await;
            *pause.borrow_mut() = Some(control.elapsed() - begun);
        }
    });
    simulation.run().expect("the group should fail over");
    let measured = measured.borrow_mut().take();
    measured.expect("the script has finished")
}

#[test]
fn isolated_leader_is_replaced_in_about_one_election_timeout() {
    let timeout = ConsensusConfig::default().election_timeout;
    let mut pauses: Vec<Duration> = (0..SEEDS).map(pause).collect();
    pauses.sort();
    let median = pauses[pauses.len() / 2];
    println!("median {median:?}, longest {:?}", pauses[pauses.len() - 1]);
    assert!(median <= timeout * 6 / 5, "{pauses:?}");
}

/// Starves the leader, and returns the number of writes in the 2 s that follow a wait of 10 s.
fn writes_after_starvation(seed: u64, pauses_followers: bool) -> usize {
    let notes = Observations::default();
    let mut simulation = Simulation::new(seed).duration(Duration::from_secs(60));
    for name in HOSTS {
        let notes = notes.clone();
        simulation = simulation.service(name, move |network| work(network, name, notes.clone()));
    }
    let writes = Rc::new(RefCell::new(0));
    let counted = writes.clone();
    let simulation = simulation.script(move |control| {
        let notes = notes.clone();
        let counted = counted.clone();
        async move {
            let leads = |host: &&str| notes.leader_of(host).is_some();
            control.wait_until(|| HOSTS.iter().any(leads)).await;
            let starved = HOSTS.into_iter().find(leads).expect("a host leads");
            if pauses_followers {
                control.pause(HOSTS);
                control.sleep(Duration::from_secs(1)).await;
                control.resume(HOSTS);
                control.sleep(Duration::from_secs(1)).await;
            }
            control.slow_node(starved, Duration::from_millis(60));
            control.sleep(Duration::from_secs(10)).await;
            let before = notes.acknowledged().len();
            control.sleep(Duration::from_secs(2)).await;
            counted.replace(notes.acknowledged().len() - before);
        }
    });
    simulation.run().expect("the script should end");
    writes.take()
}

#[test]
fn starved_leader_is_replaced_although_its_heartbeats_arrive() {
    assert!(writes_after_starvation(0, false) > 20);
    // The leader stays if the followers have been slow too, so they do not replace it by themselves.
    assert!(writes_after_starvation(0, true) < 5);
}
