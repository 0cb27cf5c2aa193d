//! Tests the default storage, and the members of durable groups that have no data directory.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::panic::Location;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use smalti_base::wire::WireVersion;
use smalti_base::{Mutant, assert_noticed};
use smalti_core::admin::Backup;
use smalti_core::collections::{CollectionBuilder, CollectionConfig, Map, MapWriter};
use smalti_core::declare::CollectionWriter;
use smalti_core::discovery::PeerAddr;
use smalti_core::groups::{ConsensusConfig, Consistency, GroupKey, Storage, Waiting};
use smalti_core::internal::with_wire_version;
use smalti_core::leases::Leases;
use smalti_core::logs::Log;
use smalti_core::network::Config;
use smalti_core::testing::Counter;
use smalti_core::{Error, ErrorKind, Network, NetworkBuilder, collection};
use smalti_sim::{AppResult, Control, Simulation, sleep, timeout};

use crate::log::warnings;

const SECOND: Duration = Duration::from_secs(1);
/// The bootstrap peer, which has no data directory and joins no group.
const SEED: &str = "seed";
/// Three of the hosts with a data directory. The fourth is [`SPARE`].
const SERVERS: [&str; 3] = ["a", "b", "c"];
const SPARE: &str = "spare";
const DISKLESS: [&str; 3] = ["reader", "worker", "guest"];

type StoredMap = Map<u32, u32>;

collection!(Cache = Map<u32, u32>, "cache", in_memory);

#[derive(Clone, Copy, Default)]
struct StorageSetup {
    mutant: Option<Mutant>,
    /// Whether the [`SERVERS`] use the wire version of 0.1.0.
    has_old_servers: bool,
}

/// The nodes of a simulation, whose handles the test uses directly.
#[derive(Default)]
struct MixedCluster {
    control: OnceCell<Control>,
    nodes: RefCell<BTreeMap<&'static str, Network>>,
}

impl MixedCluster {
    fn control(&self) -> &Control {
        self.control.get().expect("the script starts first")
    }

    fn node(&self, host: &str) -> Network {
        self.nodes.borrow()[host].clone()
    }

    async fn crash(&self, hosts: &[&str]) {
        self.control().crash(hosts);
        until(|| hosts.iter().all(|host| !self.control().is_up(host))).await;
    }

    async fn reboot(&self, hosts: &[&str]) {
        self.crash(hosts).await;
        self.nodes.borrow_mut().retain(|it, _| !hosts.contains(it));
        self.control().restart(hosts);
        until(|| hosts.iter().all(|it| self.nodes.borrow().contains_key(it))).await;
    }

    /// Opens a map on all servers, and waits until they vote.
    async fn serve(
        &self,
        name: &str,
        config: &CollectionConfig,
    ) -> Result<Vec<MapWriter<u32, u32>>, Error> {
        let nodes = SERVERS.map(|host| self.node(host));
        let open = |node| StoredMap::builder(node, name).with_config(config.clone());
        let maps = nodes.iter().map(|node| open(node).online_writer());
        let maps = soon(try_join_all(maps)).await?;
        until(|| maps.iter().all(|map| map.status().voters.len() == 3)).await;
        Ok(maps)
    }
}

fn run(setup: StorageSetup, test: impl AsyncFn(&MixedCluster) -> AppResult + 'static) {
    let cluster = Rc::new(MixedCluster::default());
    let test = Rc::new(test);
    let mut config = Config::default();
    config.consensus = config.consensus.with_mutant(setup.mutant);
    let of_seed = cluster.clone();
    let of_script = cluster.clone();
    let mut simulation = Simulation::new(1)
        .without_tokio_timers()
        .with_production_settings()
        .with_stable_keys()
        .duration(600 * SECOND)
        .service(SEED, move |node| {
            of_seed.nodes.borrow_mut().insert(SEED, node);
            std::future::pending()
        })
        .script(move |control| {
            of_script.control.get_or_init(|| control);
            std::future::ready(())
        });
    let bootstrap = PeerAddr::new(simulation.peer_id(SEED), simulation.address(SEED));
    let hosts = [&SERVERS[..], &[SPARE], &DISKLESS].concat();
    for &host in &hosts {
        let cluster = cluster.clone();
        let config = config.clone();
        let bootstrap = bootstrap.clone();
        simulation = simulation.host_on_runtime(host, move |runtime| {
            let builder = NetworkBuilder::new("simulation").with_config(config.clone());
            let mut builder = builder.with_bootstrap(bootstrap.clone());
            if !DISKLESS.contains(&host) {
                builder = builder.with_data_dir("data");
            }
            if setup.has_old_servers && SERVERS.contains(&host) {
                builder = with_wire_version(builder, WireVersion::V17);
            }
            let cluster = cluster.clone();
            async move {
                let node = builder.build_on(runtime).await?;
                cluster.nodes.borrow_mut().insert(host, node);
                Ok(())
            }
        });
    }
    let simulation = simulation.client("test", move || {
        let cluster = cluster.clone();
        let test = test.clone();
        let hosts = hosts.clone();
        async move {
            until(|| cluster.nodes.borrow().len() > hosts.len()).await;
            test(&cluster).await?;
            // The simulation does not end while one of these hosts is down.
            cluster.control().restart(&hosts[..]);
            Ok(())
        }
    });
    if let Err(error) = simulation.run() {
        panic!("{error}");
    }
}

/// Waits for `future`, and reports the caller's line if that takes more than two minutes.
#[track_caller]
fn soon<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let caller = Location::caller();
    async move {
        let output = timeout(120 * SECOND, future).await;
        output.unwrap_or_else(|| panic!("timeout at {caller}"))
    }
}

#[track_caller]
fn until(mut holds: impl FnMut() -> bool) -> impl Future<Output = ()> {
    soon(async move {
        while !holds() {
            sleep(SECOND / 20).await;
        }
    })
}

fn map(node: &Network) -> CollectionBuilder<'_, StoredMap> {
    StoredMap::builder(node, "map")
}

fn without_vote() -> CollectionConfig {
    CollectionConfig::default().without_vote()
}

fn in_memory() -> CollectionConfig {
    CollectionConfig::default().with_storage(Storage::InMemory)
}

#[track_caller]
fn assert_names(text: &str, remedies: &[&str]) {
    for remedy in remedies {
        assert!(text.contains(remedy), "'{remedy}' is missing in: {text}");
    }
}

fn assert_stored_by_default(setup: StorageSetup) {
    run(setup, async |cluster| {
        let recovering = ConsensusConfig::default().with_recover_after(10 * SECOND);
        let recovering = CollectionConfig::default().with_consensus_config(recovering);
        for boot in 0..2 {
            let node = cluster.node("a");
            let prices = soon(map(&node).online_writer()).await?;
            let previous = prices.insert(1, 310).await?.output;
            assert_eq!(previous, (boot > 0).then_some(310), "the map is stored");

            let log = soon(Log::<u8>::builder(&node, "log").online_writer()).await?;
            assert_eq!(log.append(7).await?, boot);

            let group = node.groups().with_key(GroupKey::named("sum"));
            let group = group.with_state_machine(Counter::default()).join().await?;
            soon(group.when().online()).await?;
            group.execute(5).await?;
            let sum = group.query((), Consistency::Strong).await?.result;
            assert_eq!(sum.to_string(), ["5", "10"][usize::from(boot > 0)]);

            // Only durable leases accept a client.
            let locks = |node| Leases::<u64>::builder(node, "locks");
            let _member = soon(locks(&node).online_writer()).await?;
            let guest = cluster.node("guest");
            if boot > 0 {
                drop(soon(locks(&guest).client().await?.lock(1)).await?);
            }

            let lossy = StoredMap::builder(&node, "lossy").with_config(recovering.clone());
            for volatile in [
                soon(Cache::online_writer(&node)).await?,
                soon(lossy.online_writer()).await?,
            ] {
                assert_eq!(volatile.insert(1, 1).await?.output, None);
            }
            cluster.reboot(&["a"]).await;
        }
        Ok(())
    });
}

#[test]
fn a_node_with_a_data_directory_stores_every_kind_of_group() {
    assert_stored_by_default(StorageSetup::default());
}

#[test]
fn hosts_store_their_groups_or_follow_them_without_a_disk() {
    run(StorageSetup::default(), async |cluster| {
        let [stored, diskless] = [SPARE, "worker"].map(|host| cluster.node(host));
        stored.host::<StoredMap>("map", CollectionConfig::default())?;
        diskless.host::<StoredMap>("map", without_vote().with_min_voters(3))?;
        let created = soon(map(&cluster.node("a")).online_writer()).await?;
        created.insert(1, 310).await?;
        until(|| created.status().replicas == 2 && diskless.groups().joined().len() == 1).await;
        soon(created.leave()).await?;

        cluster.reboot(&[SPARE, "worker"]).await;
        let restarted = soon(map(&cluster.node(SPARE)).online_writer()).await?;
        assert_eq!(restarted.get(&1), Some(310));
        Ok(())
    });
}

fn assert_observers_need_no_disk(setup: StorageSetup) {
    let log = warnings(|| {
        run(setup, async |cluster| {
            // One observer starts before the group exists, and the other one afterwards.
            let early = map(&cluster.node("reader")).reader().await?;
            sleep(10 * SECOND).await;
            let servers = cluster.serve("map", &CollectionConfig::default()).await?;
            let worker = cluster.node("worker");
            let late = soon(map(&worker).with_config(without_vote()).online_writer()).await?;
            late.insert(1, 310).await?;
            until(|| early.get(&1) == Some(310)).await;
            sleep(10 * SECOND).await;
            let status = servers[0].status();
            assert_eq!((status.voters.len(), status.replicas), (3, 3));

            let mut backup = Vec::new();
            let server = cluster.node("a");
            server.admin().backup(late.group_id(), &mut backup).await?;
            late.insert(1, 0).await?;
            until(|| early.get(&1) == Some(0)).await;
            // A restore makes each member with a disk write a backup of the replaced state.
            let backup = Backup::open(&backup[..]).await?;
            server.admin().restore(late.group_id(), backup).await?;
            until(|| early.get(&1) == Some(310)).await;

            cluster.reboot(&SERVERS).await;
            let _servers = cluster.serve("map", &CollectionConfig::default()).await?;
            assert_eq!(late.insert(1, 320).await?.output, Some(310));
            until(|| early.get(&1) == Some(320)).await;
            Ok(())
        });
    });
    assert!(!log.contains("incompatible"), "{log}");
}

#[test]
fn members_that_cannot_vote_need_no_data_directory() {
    assert_observers_need_no_disk(StorageSetup::default());
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn members_without_a_data_directory_follow_servers_of_the_first_release() {
    assert_observers_need_no_disk(StorageSetup {
        has_old_servers: true,
        ..StorageSetup::default()
    });
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn a_member_without_a_disk_reports_the_storage_of_its_group() {
    run(StorageSetup::default(), async |cluster| {
        let [server, worker, guest] = ["a", "worker", "guest"].map(|host| cluster.node(host));
        let locks = |node| Leases::<u8>::builder(node, "locks");
        let _voter = soon(locks(&server).online_writer()).await?;
        let _gateway = soon(locks(&worker).with_config(without_vote()).online_writer()).await?;
        // The gateway of an in-memory set would refuse the client.
        cluster.control().partition("guest", "a");
        drop(soon(locks(&guest).client().await?.lock(1)).await?);

        // The bootstrap peer learns of the group again only from the member without a disk.
        cluster.crash(&["a"]).await;
        cluster.reboot(&[SEED]).await;
        sleep(60 * SECOND).await;
        cluster.crash(&["worker"]).await;
        let spare = cluster.node(SPARE);
        let late = locks(&spare).writer().await?;
        sleep(150 * SECOND).await;
        let waiting = late.status().waiting;
        let is_durable = matches!(
            waiting,
            Some(Waiting::Members {
                is_durable: true,
                ..
            })
        );
        assert!(is_durable, "{waiting:?}");
        Ok(())
    });
}

fn assert_voters_need_a_disk(setup: StorageSetup) {
    run(setup, async |cluster| {
        let _server = soon(map(&cluster.node("a")).online_writer()).await?;
        let node = cluster.node("worker");
        let refused = async |config| {
            let opened = soon(map(&node).with_config(config).online_writer()).await;
            let error = opened.expect_err("a voter without a disk is rejected");
            assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
            let remedies = ["a data directory", "`without_vote`", "`in_memory`"];
            assert_names(&error.to_string(), &remedies);
        };
        refused(CollectionConfig::default()).await;
        refused(in_memory().without_vote()).await;

        // This also applies if the node already has a reader, which must not be affected.
        let reader = soon(map(&node).online_reader()).await?;
        refused(CollectionConfig::default()).await;
        refused(in_memory().without_vote()).await;
        let writer = soon(map(&node).with_config(without_vote()).online_writer()).await?;
        writer.insert(1, 310).await?;
        assert_eq!(reader.get(&1), Some(310));
        Ok(())
    });
}

#[test]
fn a_writer_that_may_vote_adopts_no_storage() {
    assert_voters_need_a_disk(StorageSetup::default());
}

fn assert_no_commands_without_a_disk(setup: StorageSetup) {
    let log = warnings(|| {
        run(setup, async |cluster| {
            let _server = soon(map(&cluster.node("a")).online_writer()).await?;
            let worker = cluster.node("worker");
            let survivor = soon(map(&worker).with_config(without_vote()).online_writer()).await?;
            survivor.insert(1, 310).await?;
            cluster.crash(&["a"]).await;
            until(|| survivor.status().quorum_lost.is_some()).await;
            survivor.recover()?;
            until(|| survivor.status().is_leader()).await;
            let written = timeout(20 * SECOND, survivor.insert(2, 0)).await;
            assert!(written.is_none(), "no disk stores the write: {written:?}");

            let successor = soon(map(&cluster.node(SPARE)).online_writer()).await?;
            soon(survivor.insert(3, 330)).await?;
            assert!(successor.status().is_leader());
            cluster.reboot(&[SPARE, "worker"]).await;
            let restarted = soon(map(&cluster.node(SPARE)).online_writer()).await?;
            assert_eq!(
                [1, 3].map(|key| restarted.get(&key)),
                [Some(310), Some(330)]
            );
            Ok(())
        });
    });
    assert_names(&log, &["leader has no data directory"]);
}

#[test]
fn a_leader_without_a_disk_accepts_no_commands() {
    assert_no_commands_without_a_disk(StorageSetup::default());
}

#[test]
fn an_upgrade_that_skips_the_storage_step_is_told_about_it() {
    const STEP: &str =
        "to upgrade from 0.1.0, whose default was memory, first set Storage::InMemory";
    let setup = StorageSetup {
        has_old_servers: true,
        ..StorageSetup::default()
    };
    let log = warnings(|| {
        run(setup, async |cluster| {
            let node = cluster.node(SPARE);
            let old = cluster.serve("map", &in_memory()).await?;
            old[0].insert(1, 310).await?;
            let upgraded = map(&node).writer().await?;
            let error = soon(upgraded.online())
                .await
                .expect_err("the storage differs");
            assert_names(&error.to_string(), &[STEP, "`in_memory`", "`without_vote`"]);
            let waiting = upgraded.status().waiting.expect("the node waits");
            assert_names(&waiting.to_string(), &[STEP]);
            let not_ready = node.metrics().read().not_ready();
            assert_names(&not_ready.expect("the rollout must stop"), &[STEP]);

            // The upgraded node must not draw a new reader away from the group.
            let reader = soon(map(&cluster.node("reader")).online_reader()).await?;
            assert_eq!(reader.get(&1), Some(310));

            cluster.reboot(&[SPARE]).await;
            let node = cluster.node(SPARE);
            let corrected = soon(map(&node).with_config(in_memory()).online_writer()).await?;
            assert_eq!(corrected.get(&1), Some(310));
            Ok(())
        });
    });
    assert_names(&log, &[STEP]);
}

#[test]
#[ignore = "slow; runs in the long tier"]
fn deliberate_bugs_are_detected() {
    assert_noticed(
        &[
            (
                Mutant::DataDirectoryUnused,
                assert_stored_by_default,
                "the map is stored",
            ),
            (
                Mutant::VoterAdoptsStorage,
                assert_voters_need_a_disk,
                "a voter without a disk is rejected",
            ),
            (
                Mutant::DisklessLeaderAccepts,
                assert_no_commands_without_a_disk,
                "no disk stores the write",
            ),
        ],
        |mutant| StorageSetup {
            mutant: Some(mutant),
            ..StorageSetup::default()
        },
    );
}
