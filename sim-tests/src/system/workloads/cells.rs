//! Servers swap the value of a `Cell` and race to set a `Once`. After the faults, all servers but
//! one leave the cell's group concurrently, and then join it again.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join;
use smalti_core::Network;
use smalti_core::collections::{Cell, Once, Writer};
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, reached, sleep, wait_for_phase};

use crate::system::SERVERS;
use crate::system::attempts::OperationKind;
use crate::system::run::{Failure, POLL_INTERVAL, PerEpoch, SystemRun, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead, WriteLedger};

const CELL: &str = "cell";
const ONCE: &str = "once";

const WRITE: OperationKind = OperationKind::command("write to the cell");
const SWAP: OperationKind = OperationKind::command("compare-and-swap of the cell");
const READ: OperationKind = OperationKind::query("strong read of the cell");
const SET_ONCE: OperationKind = OperationKind::command("write to the `Once`");
const LEAVE: OperationKind = OperationKind::waiting("departure from the cell").occasional();

pub(super) struct CellWorkload {
    run: SystemRun,
    writes: WriteLedger,
    /// The values of the cell that a write has replaced. `None` is the initial value.
    replaced: RefCell<BTreeMap<Option<u64>, Confirmation>>,
    /// The value of the `Once`.
    winner: PerEpoch<Option<u64>>,
    /// The server that does not leave, and the number of servers.
    keeper: OnceCell<(String, usize)>,
    /// The servers that have left, and the keeper once it has stopped writing.
    left: RefCell<BTreeSet<String>>,
    /// The value that each server has read in the end.
    finals: RefCell<BTreeMap<String, Option<u64>>>,
}

impl CellWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            writes: WriteLedger::default(),
            replaced: RefCell::default(),
            winner: PerEpoch::default(),
            keeper: OnceCell::new(),
            left: RefCell::default(),
            finals: RefCell::default(),
        }
    }

    async fn open(&self, network: &Network) -> Result<Writer<Cell<u64>>, smalti_core::Error> {
        let config = self.run.setup.collection_config();
        Cell::builder(network, CELL)
            .with_config(config)
            .online_writer()
            .await
    }

    /// Replaces the value of the cell. No value may be replaced twice.
    async fn swap(&self, replica: &Replica, cell: &Writer<Cell<u64>>) {
        let run = &self.run;
        let id = self.run.unique();
        let epoch = self.run.epoch();
        let actor = run.member(replica);
        let result = match run.roll(2) {
            0 => actor.perform(WRITE, cell.write(id)).await.map(Some),
            _ => {
                let swap = cell.compare_exchange(cell.get(), Some(id));
                actor.perform(SWAP, swap).await.map(Result::ok)
            }
        };
        match result {
            Ok(Some(swapped)) => {
                let generation = Some(swapped.version.generation);
                let confirmation = Confirmation::new(run, epoch, generation);
                self.writes.confirm(id, confirmation);
                self.check_current(swapped.output, run.now(), generation);
                self.replaced
                    .borrow_mut()
                    .insert(swapped.output, confirmation);
                run.record_progress(CELL, replica);
            }
            Ok(None) => {}
            Err(error) => self.writes.fail(id, error),
        }
    }

    /// Checks a value that the cell has had after `since`.
    fn check_current(
        &self,
        value: Option<u64>,
        since: smalti_sim::time::SimTime,
        generation: Option<smalti_core::groups::Generation>,
    ) {
        value.into_iter().for_each(|id| self.writes.observe(id));
        let replaced = self.replaced.borrow().get(&value).copied();
        let is_stale = replaced.is_some_and(|it| it.is_binding(&self.run, since, generation));
        assert!(!is_stale, "the cell has the replaced value {value:?}");
    }

    /// Returns the result of a strong read, or `None` if the read has failed.
    async fn read(&self, replica: &Replica, cell: &Writer<Cell<u64>>) -> Option<Option<u64>> {
        let read = StrongRead::begin(&self.run);
        let view = self
            .run
            .member(replica)
            .perform(READ, cell.strong())
            .await
            .ok()?;
        let value = view.read().copied();
        let generation = view.version().map(|it| it.generation);
        self.check_current(value, read.began, generation);
        Some(value)
    }

    async fn set_once(&self, replica: &Replica, once: &Writer<Once<u64>>) {
        let run = &self.run;
        let id = self.run.unique();
        let epoch = self.run.epoch();
        let value = match run.member(replica).perform(SET_ONCE, once.write(id)).await {
            Ok(result) => result.map_or_else(|existing| existing.output, |_| id),
            Err(error) => return self.writes.fail(id, error),
        };
        self.writes.observe(value);
        if let Some(mut winner) = self.winner.since(run, epoch) {
            assert_eq!(*winner.get_or_insert(value), value, "a `Once` has changed");
        }
    }

    async fn operate(&self, network: &Network, replica: &Replica) -> Failure {
        let run = &self.run;
        let host = replica.name();
        let once = Once::builder(network, ONCE).with_config(run.setup.collection_config());
        let open = try_join(self.open(network), once.online_writer());
        let (mut cell, once) = opening(replica, open).await?;
        wait_for_phase(Phase::Faults).await;
        let (keeper, servers) = loop {
            run.pause().await;
            match (self.keeper.get(), run.roll(6)) {
                (Some(keeper), _) => break keeper,
                (None, 0) => self.set_once(replica, &once).await,
                (None, 1) => drop(self.read(replica, &cell).await),
                (None, _) => self.swap(replica, &cell).await,
            }
        };
        // A voter cannot leave if the remaining voters would lack a majority.
        let leaves = keeper != host && run.setup.lasting_fault.is_none();
        if leaves {
            // On a slow disk, the leader can take longer to verify its copy than one call waits.
            while let Err(error) = run.member(replica).perform(LEAVE, cell.leave()).await {
                if !error.is_retryable() {
                    return Err(error.into());
                }
                if is_needed_for_majority(network, &cell) {
                    break;
                }
            }
            if cell.status().stopped.is_some() {
                reached("a server left a group");
            }
        }
        self.left.borrow_mut().insert(host.to_owned());
        while self.left.borrow().len() < *servers {
            sleep(POLL_INTERVAL).await;
        }
        if leaves {
            drop(cell);
            cell = self.open(network).await?;
        }
        loop {
            if let Some(value) = self.read(replica, &cell).await {
                self.finals.borrow_mut().insert(host.to_owned(), value);
            }
            run.pause().await;
        }
    }
}

/// Returns whether the other voters lack a live majority. A server that was killed during a
/// scale-down remains a voter until an operator removes it.
fn is_needed_for_majority(network: &Network, cell: &Writer<Cell<u64>>) -> bool {
    let voters = cell.status().voters;
    let others = || voters.iter().filter(|it| **it != network.local().id());
    let live = others()
        .filter(|it| network.discovery().is_live(it))
        .count();
    live < others().count() && 2 * live <= others().count()
}

impl Workload for CellWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if is_server(&replica) {
            serve(&replica, self.operate(&network, &replica)).await
        } else {
            Ok(())
        }
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(CELL);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, CELL).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let servers = control.deployment(SERVERS).replicas();
        let keeper = &servers[self.run.roll(servers.len() as u64) as usize];
        self.keeper.get_or_init(|| (keeper.clone(), servers.len()));
        let agree = || {
            let finals = self.finals.borrow();
            finals.len() == servers.len() && BTreeSet::from_iter(finals.values()).len() == 1
        };
        let goal = "all servers rejoin the cell and read the same value";
        let state = || (self.left.take(), self.finals.take());
        self.run.eventually(control, goal, agree, state).await
    }
}
