//! The application: every replica writes unique keys to every group.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use smalti_base::id::StoreId;
use smalti_core::Network;
use smalti_core::collections::{CollectionConfig, Map, Writer};
use smalti_core::groups::{ConsensusConfig, Generation};
use smalti_sim::{AppResult, Replica, sleep};
use tokio::sync::mpsc;
use tokio::task::spawn_local;

use super::setup::DeploymentSetup;

pub(super) type Keys = Writer<Map<u64, ()>>;

/// A task that the script runs on a host.
pub(super) type Job = Pin<Box<dyn Future<Output = ()>>>;

/// The state that the replicas share with the script.
#[derive(Clone)]
pub(super) struct DeploymentBoard(Rc<RefCell<BoardState>>);

pub(super) struct BoardState {
    /// The running processes, by host name.
    pub(super) processes: BTreeMap<String, ReplicaProcess>,
    pub(super) groups: Vec<GroupWrites>,
    /// Returns the time of the run.
    pub(super) clock: Box<dyn Fn() -> Duration>,
    /// The key of the next write. Keys increase in the order in which writes begin.
    pub(super) next_key: u64,
    /// When a replica last restarted without its disk, and therefore with a new key.
    pub(super) lost_disks_at: Option<Duration>,
    /// The time at which an expected split brain starts, and the generation of each group that must
    /// survive it.
    pub(super) winners: Option<(Duration, Vec<Option<Generation>>)>,
}

pub(super) struct ReplicaProcess {
    pub(super) network: Network,
    pub(super) maps: Vec<Keys>,
    /// The key of this process's latest acknowledged write to each group.
    pub(super) latest: Vec<Option<u64>>,
    pub(super) jobs: mpsc::UnboundedSender<Job>,
}

/// The acknowledged writes to one group.
#[derive(Default)]
pub(super) struct GroupWrites {
    /// The writes that have not been found to be lost, by key.
    pub(super) acknowledged: BTreeMap<u64, Write>,
    /// The time of each acknowledgement, in order.
    pub(super) times: Vec<Duration>,
    /// The operator's latest backup, and the time at which the operator requested it.
    pub(super) backup: Option<(Duration, Vec<u8>)>,
    /// Whether the operator has forcibly replaced a generation. The disks of the replaced
    /// generation may still exist.
    pub(super) was_forced: bool,
}

pub(super) struct Write {
    pub(super) began: Duration,
    /// The time of the acknowledgement.
    pub(super) at: Duration,
    pub(super) generation: Option<Generation>,
    pub(super) may_be_lost: bool,
}

impl DeploymentBoard {
    pub(super) fn new(groups: usize) -> Self {
        Self(Rc::new(RefCell::new(BoardState {
            processes: BTreeMap::new(),
            groups: (0..groups).map(|_| GroupWrites::default()).collect(),
            clock: Box::new(Duration::default),
            next_key: 0,
            lost_disks_at: None,
            winners: None,
        })))
    }

    pub(super) fn get(&self) -> RefMut<'_, BoardState> {
        self.0.borrow_mut()
    }
}

pub(super) fn group_name(group: usize) -> String {
    format!("keys-{group}")
}

/// Removes a process from the board when it exits or is killed.
struct Registration(DeploymentBoard, Replica);

impl Drop for Registration {
    fn drop(&mut self) {
        let process = self.0.get().processes.remove(self.1.name());
        drop(process);
    }
}

pub(super) async fn run(
    network: Network,
    replica: Replica,
    setup: DeploymentSetup,
    board: DeploymentBoard,
) -> AppResult {
    replica.set_ready(false);
    let mut maps = Vec::new();
    for (group, storage) in setup.groups.iter().enumerate() {
        let consensus = ConsensusConfig::default().with_mutant(setup.mutant);
        let mut config = CollectionConfig::default()
            .with_consensus_config(consensus)
            .with_storage(*storage);
        if setup.is_join_only {
            config = config.join_only();
        }
        let id = StoreId::from(group_name(group).as_str());
        maps.push(
            Map::builder(&network, id)
                .with_config(config)
                .writer()
                .await?,
        );
    }
    replica.set_ready(true);

    let (jobs, mut queue) = mpsc::unbounded_channel();
    let process = ReplicaProcess {
        network: network.clone(),
        latest: vec![None; maps.len()],
        maps: maps.clone(),
        jobs,
    };
    let name = replica.name().to_owned();
    board.get().processes.insert(name.clone(), process);
    let _registration = Registration(board.clone(), replica.clone());
    let write = |(group, map)| {
        spawn_local(write(
            map,
            group,
            name.clone(),
            setup.write_interval,
            board.clone(),
        ))
    };
    let writers: Vec<_> = maps.into_iter().enumerate().map(write).collect();
    loop {
        smalti_core::select! {
            () = replica.terminated() => break,
            job = queue.recv() => drop(job.map(spawn_local)),
        }
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    network.shutdown().await;
    Ok(())
}

async fn write(map: Keys, group: usize, host: String, interval: Duration, board: DeploymentBoard) {
    // An application does not receive requests before its group is online.
    let _ = map.online().await;
    loop {
        let key = board.get().next_key;
        board.get().next_key += 1;
        let began = (board.get().clock)();
        if map.insert(key, ()).await.is_ok() {
            let generation = map.status().generation;
            let mut board = board.get();
            let at = (board.clock)();
            let write = Write {
                began,
                at,
                generation,
                may_be_lost: false,
            };
            board.groups[group].acknowledged.insert(key, write);
            board.groups[group].times.push(at);
            if let Some(process) = board.processes.get_mut(&host) {
                process.latest[group] = Some(key);
            }
        }
        sleep(interval).await;
    }
}
