//! Tests that readers bond only with writers, unless they need each other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::{Mutant, assert_noticed};
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, MapReader, MapWriter};
use smalti_core::groups::ConsensusConfig;
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::collections::Numbers;

const SECOND: Duration = Duration::from_secs(1);
const WRITERS: [&str; 3] = ["w0", "w1", "w2"];

/// The handles of the writers `w0`, `w1` and so on, and of the readers `r0`, `r1` and so on.
#[derive(Clone, Default)]
struct Cluster {
    writers: Rc<RefCell<BTreeMap<String, MapWriter<u32, u32>>>>,
    readers: Rc<RefCell<BTreeMap<String, MapReader<u32, u32>>>>,
    /// Makes `r0` also open a writer without a vote.
    opens_writer: Rc<Cell<bool>>,
}

impl Cluster {
    fn writer(&self, name: &str) -> MapWriter<u32, u32> {
        self.writers.borrow()[name].clone()
    }

    fn readers(&self) -> Vec<MapReader<u32, u32>> {
        self.readers.borrow().values().cloned().collect()
    }

    /// Returns the number of replicas that each reader reaches, including its own.
    fn replicas(&self) -> Vec<u32> {
        let readers = self.readers().into_iter();
        readers.map(|it| it.status().replicas).collect()
    }

    fn all_have(&self, key: u32) -> bool {
        self.readers().iter().all(|it| it.get(&key).is_some())
    }

    async fn serve(self, network: Network, name: String, config: CollectionConfig) -> AppResult {
        let map = |config| Numbers::builder(&network, "map").with_config(config);
        let writer = if name.starts_with('w') {
            map(config).online_writer().await?
        } else {
            let reader = map(config.clone()).online_reader().await?;
            self.readers.borrow_mut().insert(name.clone(), reader);
            while !(name == "r0" && self.opens_writer.get()) {
                sleep(SECOND).await;
            }
            map(config.without_vote()).online_writer().await?
        };
        self.writers.borrow_mut().insert(name, writer);
        pending().await
    }
}

/// Runs `test` once the given numbers of writers and readers are online and idle.
fn run<F: Future<Output = AppResult> + 'static>(
    writers: usize,
    writing: &CollectionConfig,
    readers: usize,
    reading: &CollectionConfig,
    test: impl Fn(Control, Cluster) -> F + 'static,
) {
    let cluster = Cluster::default();
    let simulation = Simulation::new(1).without_tokio_timers();
    let mut simulation = simulation.with_production_settings().duration(300 * SECOND);
    let hosts = (0..writers).map(|number| (format!("w{number}"), writing.clone()));
    let hosts = hosts.chain((0..readers).map(|number| (format!("r{number}"), reading.clone())));
    for (name, config) in hosts {
        let cluster = cluster.clone();
        simulation = simulation.service(&name.clone(), move |network| {
            cluster.clone().serve(network, name.clone(), config.clone())
        });
    }
    let slot = Rc::new(RefCell::new(None));
    let control = slot.clone();
    let test = Rc::new(test);
    let simulation = simulation.script(move |control| {
        control.links(LinkFaults::constant(Duration::from_millis(1)));
        slot.replace(Some(control));
        async {}
    });
    let simulation = simulation.client("test", move || {
        let control = control.clone();
        let cluster = cluster.clone();
        let test = test.clone();
        async move {
            sleep(25 * SECOND).await;
            assert_eq!(cluster.writers.borrow().len(), writers);
            assert_eq!(cluster.readers.borrow().len(), readers);
            test(control.take().expect("the script has run"), cluster).await
        }
    });
    simulation.run().expect("the test passes");
}

fn with(config: ConsensusConfig) -> CollectionConfig {
    CollectionConfig::default().with_consensus_config(config)
}

/// Returns the bytes that an average reader sends in one idle second, including gossip.
fn idle_rate(readers: usize) -> u64 {
    let config = CollectionConfig::default();
    let rate = Rc::new(Cell::new(0));
    let result = rate.clone();
    run(3, &config, readers, &config, move |control, _| {
        let rate = rate.clone();
        async move {
            let sent = || (0..readers).map(|number| control.bytes_sent(&format!("r{number}")));
            let before: u64 = sent().sum();
            sleep(5 * SECOND).await;
            rate.set((sent().sum::<u64>() - before) / 5 / readers as u64);
            Ok(())
        }
    });
    result.get()
}

#[test]
fn idle_traffic_of_a_reader_does_not_grow_with_the_readers() {
    // A full mesh has 6 and 22 links for each reader.
    let [few, many] = [4, 20].map(idle_rate);
    assert!(many < 2 * few, "{few} and {many} B/s");
}

#[test]
fn a_failover_creates_no_bonds_between_readers() {
    let config = CollectionConfig::default();
    run(3, &config, 3, &config, |control, cluster| async move {
        assert_eq!(cluster.replicas(), [4; 3]);
        let mut writers = WRITERS.into_iter();
        assert!(
            writers
                .clone()
                .all(|it| cluster.writer(it).status().replicas == 6)
        );
        let leader = writers.find(|it| cluster.writer(it).status().is_leader());
        control.crash(leader.ok_or("no writer leads")?);
        for _ in 0..200 {
            sleep(SECOND / 20).await;
            assert!(cluster.replicas().iter().all(|count| *count <= 4));
        }
        assert!(cluster.readers().iter().all(|it| it.status().is_online));
        Ok(())
    });
}

fn assert_recovers_from_the_best_reader(config: ConsensusConfig) {
    let config = with(config.with_recover_after(SECOND));
    run(3, &config, 3, &config, |control, cluster| async move {
        control.partition(WRITERS, ["r0", "r1"]);
        cluster.writer("w0").insert(1, 1).await?;
        sleep(SECOND / 4).await;
        control.crash(WRITERS);
        sleep(SECOND).await;
        let stale = &cluster.readers()[0];
        assert_eq!(stale.get(&1), None);
        assert_eq!(stale.status().replicas, 1);
        sleep(20 * SECOND).await;
        for _ in 0..100 {
            assert!(cluster.all_have(1), "the write survives the recovery");
            assert!(
                cluster.readers().iter().all(|it| it.status().is_online),
                "the readers stay online"
            );
            sleep(SECOND / 10).await;
        }
        // The readers become leaves again once the writers have replaced the voter.
        control.repair_all();
        control.restart(WRITERS);
        sleep(30 * SECOND).await;
        assert_eq!(cluster.writer("w1").get(&1), Some(1));
        assert_eq!(cluster.replicas(), [4; 3]);
        Ok(())
    });
}

#[test]
fn readers_recover_from_the_best_log_after_all_writers_have_failed() {
    assert_recovers_from_the_best_reader(ConsensusConfig::default());
}

fn assert_recovers_once_after_the_last_writer(config: ConsensusConfig) {
    let config = with(config);
    run(1, &config, 4, &config, |_, cluster| async move {
        let writer = cluster.writer("w0");
        writer.insert(1, 1).await?;
        writer.leave().await?;
        // The readers wait for their bonds, not for the timeout of 5 s.
        sleep(4 * SECOND).await;
        let generation = cluster.readers()[0].status().generation;
        for status in cluster.readers().iter().map(|it| it.status()) {
            assert!(status.is_online, "{status:?}");
            assert_eq!(
                (status.generation, status.generation_changes),
                (generation, 1),
                "the readers recover once"
            );
        }
        assert!(cluster.all_have(1));
        Ok(())
    });
}

#[test]
fn readers_recover_once_after_the_last_writer_has_left() {
    assert_recovers_once_after_the_last_writer(ConsensusConfig::default());
}

#[test]
fn a_reader_without_the_leader_catches_up_and_becomes_a_leaf_again() {
    let config = CollectionConfig::default();
    run(3, &config, 2, &config, |control, cluster| async move {
        control.partition(WRITERS, "r0");
        sleep(40 * SECOND).await;
        cluster.writer("w0").insert(1, 1).await?;
        sleep(20 * SECOND).await;
        let readers = cluster.readers();
        assert_eq!((readers[0].get(&1), readers[1].get(&1)), (None, Some(1)));
        control.repair_all();
        sleep(30 * SECOND).await;
        assert!(cluster.all_have(1));
        assert_eq!(cluster.replicas(), [4; 2]);
        Ok(())
    });
}

fn assert_readers_count_as_replicas(config: ConsensusConfig) {
    let config = with(config);
    run(5, &config, 2, &config, |control, cluster| async move {
        control.crash(["w3", "w4"]);
        sleep(30 * SECOND).await;
        let status = cluster.writer("w0").status();
        assert_eq!((status.voters.len(), status.has_lost_replica), (3, false));
        let readers = cluster.readers();
        assert!(
            readers.iter().all(|it| !it.status().has_lost_replica),
            "the readers count as replicas"
        );
        assert_eq!(cluster.replicas(), [4; 2]);
        Ok(())
    });
}

#[test]
fn a_reader_reports_no_lost_replica_if_other_readers_have_the_copies() {
    assert_readers_count_as_replicas(ConsensusConfig::default());
}

#[test]
fn a_reader_that_starts_to_write_stays_a_leaf() {
    let config = CollectionConfig::default();
    run(1, &config, 2, &config, |_, cluster| async move {
        cluster.opens_writer.set(true);
        sleep(2 * SECOND).await;
        cluster.writer("r0").insert(1, 1).await?;
        assert_eq!(cluster.replicas(), [2; 2]);
        Ok(())
    });
}

#[test]
fn deliberate_bugs_are_detected() {
    assert_noticed(
        &[
            (
                Mutant::LeafWithoutLeader,
                assert_recovers_from_the_best_reader,
                "the write survives the recovery",
            ),
            (
                Mutant::LeafLeads,
                assert_recovers_from_the_best_reader,
                "the readers stay online",
            ),
            (
                Mutant::LeafRecoversAlone,
                assert_recovers_once_after_the_last_writer,
                "the readers recover once",
            ),
            (
                Mutant::LeafMissesReplicas,
                assert_readers_count_as_replicas,
                "the readers count as replicas",
            ),
        ],
        |mutant| ConsensusConfig::default().with_mutant(Some(mutant)),
    );
}
