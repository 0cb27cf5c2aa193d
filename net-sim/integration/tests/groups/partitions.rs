//! Tests a group under a network partition.

use std::time::Duration;

use smalti_base::id::PeerId;
use smalti_core::groups::{ConsensusConfig, Storage};
use smalti_core::{Consistency::Strong, Consistency::Weak, Network};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Line, Observations, join_with};

const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The time after the partition during which requests that were in flight may still succeed.
const IN_FLIGHT_GRACE: Duration = Duration::from_millis(300);

/// Writes and reads continuously, and records the successful requests.
async fn work(
    network: Network,
    name: &'static str,
    peers: [(PeerId, &'static str); 5],
    notes: Observations,
) -> AppResult {
    let group = join_with(&network, Storage::InMemory, ConsensusConfig::default()).await?;
    group.when().online().await?;
    let mut number = 0;
    loop {
        let line = Line {
            host: name.to_owned(),
            number,
        };
        number += 1;
        let leader = group.leader();
        let leader = peers.iter().find(|(peer, _)| Some(*peer) == leader);
        notes.record_leader(name, leader.map(|(_, host)| (*host).to_owned()));
        if group.execute(line.clone()).await.is_ok() {
            notes.acknowledge(line);
        }
        if group.query((), Strong).await.is_ok() {
            notes.record_query(name);
        }
        notes.record_applied(name, group.query((), Weak).await?.result);
        sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn partitioned_minority_is_unavailable_and_no_acknowledged_write_is_lost() {
    let notes = Observations::default();
    let mut simulation = Simulation::new(11).duration(Duration::from_secs(120));
    let peers = HOSTS.map(|host| (simulation.peer_id(host), host));
    for name in HOSTS {
        let notes = notes.clone();
        simulation = simulation.service(name, move |network| {
            work(network, name, peers, notes.clone())
        });
    }
    let observations = notes.clone();
    let simulation = simulation.script(move |control| {
        let notes = observations.clone();
        async move {
            control
                .wait_until(|| HOSTS.iter().all(|host| notes.query_count(host) > 20))
                .await;
            let leader = notes.leader_of("a").expect("there is a leader");
            let follower = HOSTS.into_iter().find(|host| *host != leader);
            let minority = [leader.clone(), follower.unwrap_or_default().to_owned()];
            let majority: Vec<String> = HOSTS
                .into_iter()
                .filter(|host| !minority.iter().any(|it| it == host))
                .map(str::to_owned)
                .collect();
            control.partition(minority.clone(), majority.clone());
            let partitioned_at = control.elapsed();
            control.sleep(IN_FLIGHT_GRACE).await;
            let writes = notes.acknowledged().len();
            let reads = notes.queried_hosts().len();
            // The majority elects a new leader within two election timeouts and stays available.
            control
                .wait_until(|| {
                    majority.iter().all(|host| {
                        let leader = notes.leader_of(host);
                        leader.is_some_and(|leader| majority.contains(&leader))
                    })
                })
                .await;
            let elected_after = control.elapsed() - partitioned_at;
            let limit = 2 * ConsensusConfig::default().election_timeout;
            assert!(elected_after <= limit, "elected after {elected_after:?}");
            control.sleep(Duration::from_secs(15)).await;
            for line in &notes.acknowledged()[writes..] {
                assert!(majority.contains(&line.host), "{line:?} was acknowledged");
            }
            for host in &notes.queried_hosts()[reads..] {
                assert!(majority.contains(host), "a query succeeded on {host}");
            }
            control.repair_all();
            let acknowledged = notes.acknowledged();
            control
                .wait_until(|| {
                    HOSTS.iter().all(|host| {
                        let applied = notes.applied_by(host);
                        acknowledged.iter().all(|line| applied.contains(line))
                    })
                })
                .await;
            // All hosts serve requests again.
            let before: Vec<usize> = HOSTS.iter().map(|host| notes.query_count(host)).collect();
            control
                .wait_until(|| {
                    let mut now = HOSTS.iter().map(|host| notes.query_count(host));
                    before.iter().all(|before| now.next() > Some(*before + 3))
                })
                .await;
        }
    });
    simulation.run().unwrap();
}
