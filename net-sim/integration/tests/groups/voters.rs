//! Changes of voters when durable or in-memory nodes start, stop and leave.

use std::future::pending;
use std::time::Duration;

use smalti_core::ErrorKind;
use smalti_core::groups::{ConsensusConfig, Group, Storage};
use smalti_core::{Consistency::Strong, Network, NetworkBuilder};
use smalti_sim::{AppResult, Simulation};
use tokio::time::sleep;

use crate::groups::journal::{Journal, Line, join_with};

/// The longest time that a planned stop may take, or may delay a write.
const PAUSE_MAX: Duration = Duration::from_secs(1);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn disk(builder: NetworkBuilder) -> NetworkBuilder {
    builder.with_data_dir("data")
}

/// Returns a simulation whose first host is the bootstrap peer, and never joins the group.
fn simulation(seed: u64) -> Simulation {
    let simulation = Simulation::new(seed).duration(seconds(300));
    simulation.service_with("bootstrap", disk, |_| pending())
}

/// A member whose actions follow a timetable. Times are seconds since the start of the host.
struct Member {
    network: Network,
    group: Group<Journal>,
    started: smalti_base::time::Instant,
}

impl Member {
    /// Joins the group at second `at`, and waits until the node is online.
    async fn online(
        network: Network,
        storage: Storage,
        at: u64,
    ) -> Result<Self, smalti_core::Error> {
        let started = network.clock().now();
        sleep(seconds(at)).await;
        let group = join_with(&network, storage, ConsensusConfig::default()).await?;
        assert_eq!(group.when().online().await, Ok(()));
        Ok(Self {
            network,
            group,
            started,
        })
    }

    fn elapsed(&self) -> Duration {
        self.network.clock().now().since(self.started)
    }

    async fn sleep_until(&self, at: u64) {
        sleep(seconds(at).saturating_sub(self.elapsed())).await;
    }

    /// Writes until second `at`, and checks that no write is delayed or lost.
    async fn write_until(&self, at: u64) -> AppResult {
        let host = self.network.local().id().to_string();
        let mut number = 0;
        while self.elapsed() < seconds(at) {
            let host = host.clone();
            let begun = self.elapsed();
            self.group.execute(Line { host, number }).await?;
            let took = self.elapsed() - begun;
            assert!(took < PAUSE_MAX, "a write at {begun:?} took {took:?}");
            number += 1;
            sleep(Duration::from_millis(100)).await;
        }
        let lines = self.group.query((), Strong).await?.result;
        let own = lines.iter().filter(|line| line.host == host);
        assert_eq!(own.count(), number as usize);
        Ok(())
    }

    async fn shut_down_at(&self, at: u64) -> AppResult {
        self.sleep_until(at).await;
        let begun = self.elapsed();
        self.network.shutdown().await;
        let took = self.elapsed() - begun;
        assert!(took < PAUSE_MAX, "the shutdown took {took:?}");
        Ok(())
    }
}

/// Runs `hosts`, each of which has a name, a start time and an optional stop time in seconds. Hosts
/// without a stop time keep writing.
fn replace(seed: u64, storage: Storage, hosts: &[(&'static str, u64, Option<u64>)]) {
    let mut simulation = simulation(seed);
    for &(name, start, stop) in hosts {
        simulation = simulation.host_with(name, disk, move |network| async move {
            let member = Member::online(network, storage, start).await?;
            match stop {
                Some(at) => member.shut_down_at(at).await,
                None => {
                    member.write_until(60).await?;
                    // Keep running, because the other writers need this voter for their final
                    // reads.
                    member.sleep_until(63).await;
                    Ok(())
                }
            }
        });
    }
    if let Err(error) = simulation.run() {
        panic!("{storage:?}: {error}");
    }
}

#[test]
fn a_surge_update_replaces_every_voter_without_a_pause() {
    let hosts = [
        ("old-1", 0, Some(41)),
        ("old-2", 0, Some(43)),
        ("old-3", 0, Some(45)),
        ("new-1", 40, None),
        ("new-2", 42, None),
        ("new-3", 44, None),
    ];
    replace(1, Storage::Durable, &hosts);
    replace(2, Storage::InMemory, &hosts);
}

#[test]
fn all_old_voters_of_a_blue_green_update_may_stop_together() {
    let hosts = [
        ("blue-1", 0, Some(45)),
        ("blue-2", 0, Some(45)),
        ("blue-3", 0, Some(45)),
        ("green-1", 40, None),
        ("green-2", 40, None),
        ("green-3", 40, None),
    ];
    replace(3, Storage::Durable, &hosts);
    replace(4, Storage::InMemory, &hosts);
}

#[test]
fn a_full_stop_waits_for_no_timeout() {
    let hosts = ["a", "b", "c", "d", "e"].map(|name| (name, 0, Some(40)));
    replace(5, Storage::Durable, &hosts);
    replace(6, Storage::InMemory, &hosts);
}

#[test]
fn a_voter_may_crash_as_soon_as_the_replacement_of_another_is_online() {
    let member = |network| async move {
        let _member = Member::online(network, Storage::InMemory, 0).await?;
        pending().await
    };
    let is_online = std::rc::Rc::new(std::cell::Cell::new(false));
    let reported = is_online.clone();
    let simulation = simulation(7)
        .service("a", member)
        .service("b", member)
        .service("c", member)
        .host("d", move |network| {
            let reported = reported.clone();
            async move {
                let member = Member::online(network, Storage::InMemory, 41).await?;
                reported.set(true);
                let generation = member.group.status().generation;
                member.sleep_until(55).await;
                member.write_until(57).await?;
                assert_eq!(member.group.status().generation, generation);
                Ok(())
            }
        })
        .script(move |control| {
            let is_online = is_online.clone();
            async move {
                control.sleep(seconds(40)).await;
                control.crash("c");
                control.wait_until(|| is_online.get()).await;
                control.crash("b");
            }
        });
    simulation.run().unwrap();
}

#[test]
fn a_durable_voter_cannot_leave_until_the_others_have_a_majority() {
    let member = |network| async move {
        let _member = Member::online(network, Storage::Durable, 0).await?;
        pending().await
    };
    let simulation = simulation(8)
        .service_with("a", disk, member)
        .service_with("b", disk, member)
        .host_with("c", disk, |network| async move {
            let member = Member::online(network, Storage::Durable, 0).await?;
            member.sleep_until(45).await;
            let refused = member.group.leave().await;
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Unavailable);
            member.write_until(65).await?;
            let lines = member.group.query((), Strong).await?.len();

            member.sleep_until(80).await;
            member.group.leave().await?;
            let again = Member::online(member.network, Storage::Durable, 0).await?;
            assert_eq!(again.group.query((), Strong).await?.len(), lines);
            Ok(())
        })
        .script(|control| async move {
            control.sleep(seconds(40)).await;
            control.crash("b");
            control.sleep(seconds(30)).await;
            control.restart("b");
        });
    simulation.run().unwrap();
}
