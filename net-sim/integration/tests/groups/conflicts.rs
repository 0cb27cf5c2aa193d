//! Conflicts between durable generations, `resolve`, and backups of replaced state.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use smalti_core::Backend;
use smalti_core::admin::Backup;
use smalti_core::collections::{CollectionConfig, Map};
use smalti_core::groups::{ConsensusConfig, Generation, GroupStatus, Storage};
use smalti_core::{Network, NetworkBuilder};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Simulation, sleep};

use crate::log::warnings;

const NETWORK: &str = "simulation";
const NEW: [&str; 3] = ["a", "b", "c"];

/// A request from the script to a node.
enum ScriptRequest {
    Insert(Range<u32>),
    Recover,
    Resolve(Generation),
    Restore(Vec<u8>),
}

/// The state of a node, as the script sees it.
#[derive(Default)]
struct NodeState {
    request: Option<ScriptRequest>,
    /// The result of the last request.
    result: Option<Result<(), String>>,
    status: Option<GroupStatus>,
    keys: Vec<u32>,
    readyz: Option<String>,
    /// The backup files that were in the data directory when the node started.
    backups: Vec<Vec<u8>>,
}

#[derive(Clone, Default)]
struct Nodes {
    nodes: Rc<RefCell<BTreeMap<&'static str, NodeState>>>,
    is_over: Rc<Cell<bool>>,
}

impl Nodes {
    fn get(&self, host: &'static str) -> RefMut<'_, NodeState> {
        RefMut::map(self.nodes.borrow_mut(), |all| all.entry(host).or_default())
    }

    fn is(&self, host: &'static str, check: impl Fn(&GroupStatus) -> bool) -> bool {
        self.get(host).status.as_ref().is_some_and(check)
    }

    fn generation(&self, host: &'static str) -> Generation {
        let generation = self.get(host).status.as_ref().and_then(|it| it.generation);
        generation.expect("the node is a member")
    }

    async fn request(
        &self,
        control: &Control,
        host: &'static str,
        request: ScriptRequest,
    ) -> Result<(), String> {
        self.get(host).request = Some(request);
        control.wait_until(|| self.get(host).result.is_some()).await;
        self.get(host).result.take().expect("there is a result")
    }

    async fn insert(&self, control: &Control, host: &'static str, keys: Range<u32>) {
        control
            .wait_until(|| self.is(host, |it| it.is_online))
            .await;
        let result = self
            .request(control, host, ScriptRequest::Insert(keys))
            .await;
        result.expect("the write is acknowledged");
    }

    /// Waits until all `hosts` are ready, report no conflict and have exactly `keys`.
    async fn converge(&self, control: &Control, hosts: &[&'static str], keys: Range<u32>) {
        let has_converged = |host: &&'static str| {
            let is_ready = self.is(host, |it| it.is_online && it.conflict.is_none());
            is_ready && self.get(host).keys.iter().copied().eq(keys.clone())
        };
        control.wait_until(|| hosts.iter().all(has_converged)).await;
    }

    /// Restarts a node, and returns the backups that it has found.
    async fn restart(&self, control: &Control, host: &'static str) -> Vec<Vec<u8>> {
        control.sleep(Duration::from_secs(1)).await;
        control.crash(host);
        *self.get(host) = NodeState::default();
        control.restart(host);
        control.wait_until(|| self.is(host, |_| true)).await;
        self.get(host).backups.clone()
    }
}

async fn read_backups(runtime: &dyn Backend) -> Result<Vec<Vec<u8>>, Box<dyn std::error::Error>> {
    let store = runtime.open_store("data".into(), NETWORK.into(), None);
    let disk = store.await?.disk;
    let mut backups = Vec::new();
    for name in disk.list()?.iter().filter(|it| it.ends_with(".backup")) {
        let file = disk.open(name)?;
        let mut bytes = vec![0; usize::try_from(file.len()?)?];
        file.read_at(0, &mut bytes)?;
        backups.push(bytes);
    }
    Ok(backups)
}

async fn restore(network: &Network, backup: &[u8]) -> Result<(), String> {
    let backup = Backup::open(backup).await.expect("the file is a backup");
    let restored = network.admin().restore(backup.info().group(), backup).await;
    restored.map(drop).map_err(|error| error.to_string())
}

async fn node(
    runtime: Arc<dyn Backend>,
    host: &'static str,
    nodes: Nodes,
    consensus: ConsensusConfig,
) -> AppResult {
    let backups = read_backups(&*runtime).await.map_err(|it| it.to_string())?;
    nodes.get(host).backups = backups;
    let builder = NetworkBuilder::new(NETWORK).with_data_dir("data");
    let network = builder.build_on(runtime).await?;
    let config = CollectionConfig::default()
        .with_consensus_config(consensus)
        .with_storage(Storage::Durable);
    let map = Map::<u32, ()>::builder(&network, "orders")
        .with_config(config)
        .writer()
        .await?;
    while !nodes.is_over.get() {
        let request = nodes.get(host).request.take();
        let result = match request {
            None => None,
            Some(ScriptRequest::Insert(keys)) => {
                let written = map.extend(keys.map(|key| (key, ()))).await;
                Some(written.map(drop).map_err(|error| error.to_string()))
            }
            Some(ScriptRequest::Recover) => Some(map.recover().map_err(|it| it.to_string())),
            Some(ScriptRequest::Resolve(keep)) => {
                Some(map.resolve(keep).map_err(|it| it.to_string()))
            }
            Some(ScriptRequest::Restore(backup)) => Some(restore(&network, &backup).await),
        };
        {
            let mut node = nodes.get(host);
            node.result = result.or(node.result.take());
            node.status = Some(map.status());
            node.keys = map.iter().map(|(key, ())| key).collect();
            node.readyz = network.metrics().read().not_ready();
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Runs `script` with nodes that have no bootstrap list. Returns the logged warnings.
fn run(
    hosts: &[&'static str],
    consensus: ConsensusConfig,
    script: impl AsyncFn(&Control, &Nodes) + 'static,
) -> String {
    let nodes = Nodes::default();
    let script = Rc::new(script);
    let simulation = Simulation::new(1)
        .without_tokio_timers()
        .without_bootstrap();
    let mut simulation = simulation.duration(Duration::from_secs(400));
    let consensus = Rc::new(consensus);
    for &host in hosts {
        let nodes = nodes.clone();
        let consensus = consensus.clone();
        simulation = simulation.host_on_runtime(host, move |it| {
            node(it, host, nodes.clone(), ConsensusConfig::clone(&consensus))
        });
    }
    let simulation = simulation.script(move |control| {
        let nodes = nodes.clone();
        let script = script.clone();
        async move {
            script(&control, &nodes).await;
            nodes.is_over.set(true);
        }
    });
    warnings(|| drop(simulation.run().expect("the script ends")))
}

/// Creates a split brain. The node "old" stores keys 0 to 99. While partitioned from "old", the
/// nodes in `new` create the map again and store keys 100 to 102. Returns once both sides report
/// the conflict.
async fn split_brain(control: &Control, nodes: &Nodes, new: &[&'static str]) {
    control.partition("old", new.to_vec());
    control.pause(new.to_vec());
    nodes.insert(control, "old", 0..100).await;
    control.resume(new.to_vec());
    nodes.insert(control, new[0], 100..103).await;
    nodes.converge(control, new, 100..103).await;
    control.repair_all();
    let are_sealed = || new.iter().all(|it| nodes.is(it, GroupStatus::is_sealed));
    let is_known = || nodes.is("old", |it| it.conflict.is_some());
    control.wait_until(|| are_sealed() && is_known()).await;
}

#[test]
fn the_younger_generation_is_sealed_until_an_operator_discards_it() {
    let all = ["old", "a", "b", "c"];
    let log = run(
        &all,
        ConsensusConfig::default(),
        async move |control, nodes| {
            split_brain(control, nodes, &NEW).await;
            control.sleep(Duration::from_secs(30)).await;
            let rejected = nodes
                .request(control, "b", ScriptRequest::Insert(200..201))
                .await;
            assert!(rejected.is_err_and(|it| it.contains("smalti group resolve")));
            assert_eq!(nodes.get("b").keys, [100, 101, 102]);
            let readyz = nodes.get("b").readyz.clone().unwrap_or_default();
            assert!(readyz.contains("smalti group resolve"), "{readyz}");
            assert_eq!(nodes.get("old").readyz, None);

            let keep = ScriptRequest::Resolve(nodes.generation("old"));
            nodes.request(control, "b", keep).await.unwrap();
            nodes.converge(control, &all, 0..100).await;

            // The backup holds the discarded writes. Before the node restores that backup, it
            // creates a second backup with the writes of the winning generation.
            let [discarded] = nodes.restart(control, "a").await.try_into().unwrap();
            nodes.converge(control, &all, 0..100).await;
            let restore = ScriptRequest::Restore(discarded);
            nodes.request(control, "a", restore).await.unwrap();
            nodes.converge(control, &all, 100..103).await;
            let [replaced] = nodes.restart(control, "old").await.try_into().unwrap();
            nodes.converge(control, &all, 100..103).await;
            let restore = ScriptRequest::Restore(replaced);
            nodes.request(control, "old", restore).await.unwrap();
            nodes.converge(control, &all, 0..100).await;
        },
    );
    assert_eq!(log.matches("lost a conflict").count(), 3, "{log}");
    assert!(log.contains("another generation is sealed"), "{log}");
}

#[test]
fn a_sealed_generation_survives_a_restart_without_the_winner_and_can_be_chosen() {
    run(
        &["old", "a"],
        ConsensusConfig::default(),
        async |control, nodes| {
            split_brain(control, nodes, &["a"]).await;
            control.crash("old");
            nodes.restart(control, "a").await;
            control.sleep(Duration::from_secs(60)).await;
            let rejected = nodes
                .request(control, "a", ScriptRequest::Insert(200..201))
                .await;
            assert!(rejected.is_err_and(|it| it.contains("is sealed")));

            let keep = ScriptRequest::Resolve(nodes.generation("a"));
            nodes.request(control, "a", keep).await.unwrap();
            nodes.insert(control, "a", 103..105).await;
            control.restart("old");
            nodes.converge(control, &["old", "a"], 100..105).await;
            assert_eq!(nodes.restart(control, "old").await.len(), 1);
        },
    );
}

/// Makes the backup fail on the node whose generation loses the conflict. Returns whether the
/// writes of that generation are still on the node's disk.
fn keeps_its_state_if_the_backup_fails(consensus: ConsensusConfig) -> bool {
    let is_preserved = Rc::new(Cell::new(false));
    let result = is_preserved.clone();
    run(&["old", "a"], consensus, async move |control, nodes| {
        split_brain(control, nodes, &["a"]).await;
        let sealed = nodes.generation("a");
        // The injected failure must hit the backup, which "a" writes when it switches generation.
        // Before the switch, "a" also stores the log entry that allows it. Delay the switch, so
        // that the failure can be injected between these two writes.
        control.links(LinkFaults::constant(Duration::from_millis(200)));
        let applied = || nodes.get("a").status.as_ref().map(|it| it.applied);
        let before = applied();
        let keep = ScriptRequest::Resolve(nodes.generation("old"));
        nodes
            .request(control, "old", keep)
            .await
            .expect("there is a conflict");
        control.wait_until(|| applied() > before).await;
        control.partition("old", "a");
        control.sleep(Duration::from_secs(2)).await;
        control.disk("a").set_out_of_descriptors(true);
        control.repair_all();
        let has_stopped = || nodes.is("a", |it| it.stopped.is_some());
        control.wait_until(has_stopped).await;
        let readyz = nodes.get("a").readyz.clone().unwrap_or_default();
        assert!(readyz.contains("writing a backup"), "{readyz}");
        control.partition("old", "a");
        control.disk("a").set_out_of_descriptors(false);
        let backups = nodes.restart(control, "a").await;
        control.sleep(Duration::from_secs(5)).await;
        is_preserved.set(nodes.generation("a") == sealed || !backups.is_empty());
    });
    result.get()
}

#[test]
fn state_is_not_replaced_if_the_backup_fails() {
    let config = ConsensusConfig::default();
    assert!(keeps_its_state_if_the_backup_fails(config));
}

#[test]
fn a_backup_that_is_not_awaited_is_detected() {
    assert!(!keeps_its_state_if_the_backup_fails(
        ConsensusConfig::default().with_mutant(Some(smalti_base::Mutant::BackupNotAwaited))
    ));
}

/// The nodes "a" and "b" lose contact with "c", store the `late` keys, and then fail. An operator
/// forces a recovery on "c", which stores keys 10 and 11. Then "a" and "b" return.
async fn old_disks_return(control: &Control, nodes: &Nodes, late: Range<u32>) {
    nodes.insert(control, "a", 0..10).await;
    nodes.converge(control, &NEW, 0..10).await;
    let votes = |host| nodes.is(host, |it| it.voters.len() == 3);
    control.wait_until(|| NEW.into_iter().all(votes)).await;
    control.sleep(Duration::from_secs(2)).await;
    control.partition("c", ["a", "b"]);
    if !late.is_empty() {
        nodes.insert(control, "a", late).await;
    }
    control.crash(["a", "b"]);
    control.repair_all();
    let has_lost_quorum = || nodes.is("c", |it| it.quorum_lost.is_some());
    control.wait_until(has_lost_quorum).await;
    nodes
        .request(control, "c", ScriptRequest::Recover)
        .await
        .expect("the node is running");
    nodes.insert(control, "c", 10..12).await;
    (*nodes.get("a"), *nodes.get("b")) = Default::default();
    control.restart(["a", "b"]);
}

#[test]
fn old_disks_without_late_writes_join_the_recovered_generation() {
    let log = run(&NEW, ConsensusConfig::default(), async |control, nodes| {
        old_disks_return(control, nodes, 0..0).await;
        nodes.converge(control, &NEW, 0..12).await;
        assert_eq!(nodes.restart(control, "a").await.len(), 1);
    });
    assert!(!log.contains("conflict"), "{log}");
}

#[test]
fn old_disks_with_late_writes_are_sealed_until_an_operator_resolves() {
    run(&NEW, ConsensusConfig::default(), async |control, nodes| {
        old_disks_return(control, nodes, 50..51).await;
        let is_sealed = |host| nodes.is(host, GroupStatus::is_sealed);
        control
            .wait_until(|| is_sealed("a") && is_sealed("b"))
            .await;
        nodes.insert(control, "c", 12..13).await;
        assert!(nodes.get("a").keys.contains(&50));
        let keep = ScriptRequest::Resolve(nodes.generation("c"));
        nodes.request(control, "c", keep).await.unwrap();
        nodes.converge(control, &NEW, 0..13).await;

        let [late] = nodes.restart(control, "b").await.try_into().unwrap();
        nodes.converge(control, &NEW, 0..13).await;
        let restore = ScriptRequest::Restore(late);
        nodes.request(control, "b", restore).await.unwrap();
        control
            .wait_until(|| nodes.get("c").keys.contains(&50))
            .await;
    });
}
