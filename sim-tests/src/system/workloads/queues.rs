//! A collection from which servers take items. Each item is taken once or is still present.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::collections::{self, Collection, CollectionView, PriorityQueue, Set, Writer};
use smalti_core::groups::Version;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, phase, wait_for_phase};

use crate::system::SERVERS;
use crate::system::attempts::OperationKind;
use crate::system::run::{Failure, SystemRun, is_server, opening, serve};
use crate::system::writes::{Confirmation, StrongRead, WriteLedger};
use crate::values::Payload;

const QUEUE: &str = "queue";

const PUT: OperationKind = OperationKind::command("insertion into the queue").short();
const TAKE: OperationKind = OperationKind::command("removal from the queue");
const READ: OperationKind = OperationKind::query("strong read of the queue").short();

type Written<T> = Result<(Version, T), smalti_core::Error>;

/// A kind of collection that can serve as a queue of ids.
pub(super) trait QueueKind: Collection {
    async fn open(network: &Network, run: &SystemRun) -> Result<Writer<Self>, smalti_core::Error>;

    async fn put(queue: &Writer<Self>, id: u64) -> Written<()>;

    async fn take(queue: &Writer<Self>) -> Written<Option<u64>>;

    fn ids(view: &CollectionView<Self>) -> Vec<u64>;
}

impl QueueKind for collections::Vec<Payload> {
    async fn open(network: &Network, run: &SystemRun) -> Result<Writer<Self>, smalti_core::Error> {
        let builder = Self::builder(network, QUEUE).with_config(run.setup.collection_config());
        builder.online_writer().await
    }

    async fn put(queue: &Writer<Self>, id: u64) -> Written<()> {
        Ok((queue.push_back(Payload(id)).await?.version, ()))
    }

    async fn take(queue: &Writer<Self>) -> Written<Option<u64>> {
        let popped = queue.pop_front().await?;
        Ok((popped.version, popped.output.map(|item| item.0)))
    }

    fn ids(view: &CollectionView<Self>) -> Vec<u64> {
        view.iter().map(|item| item.0).collect()
    }
}

impl QueueKind for Set<u64> {
    async fn open(network: &Network, run: &SystemRun) -> Result<Writer<Self>, smalti_core::Error> {
        let builder = Self::builder(network, QUEUE).with_config(run.setup.collection_config());
        builder.online_writer().await
    }

    async fn put(queue: &Writer<Self>, id: u64) -> Written<()> {
        Ok((queue.insert(id).await?.version, ()))
    }

    async fn take(queue: &Writer<Self>) -> Written<Option<u64>> {
        // No item has the id zero.
        let id = queue.iter().next().unwrap_or(0);
        let removed = queue.remove(id).await?;
        Ok((removed.version, removed.output.then_some(id)))
    }

    fn ids(view: &CollectionView<Self>) -> Vec<u64> {
        view.iter().copied().collect()
    }
}

impl QueueKind for PriorityQueue<u8, u64, Payload> {
    async fn open(network: &Network, run: &SystemRun) -> Result<Writer<Self>, smalti_core::Error> {
        let builder = Self::builder(network, QUEUE).with_config(run.setup.collection_config());
        builder.online_writer().await
    }

    async fn put(queue: &Writer<Self>, id: u64) -> Written<()> {
        let priority = (id % 4) as u8;
        Ok((queue.insert(priority, id, Payload(id)).await?.version, ()))
    }

    async fn take(queue: &Writer<Self>) -> Written<Option<u64>> {
        let popped = queue.pop_min().await?;
        Ok((popped.version, popped.output.map(|(_, _, item)| item.0)))
    }

    fn ids(view: &CollectionView<Self>) -> Vec<u64> {
        view.iter_asc().map(|(_, id, _)| *id).collect()
    }
}

pub(super) struct QueueWorkload<C> {
    run: SystemRun,
    puts: WriteLedger,
    taken: RefCell<BTreeMap<u64, Confirmation>>,
    /// The number of takes that are in flight or whose outcome is unknown.
    open_takes: Cell<usize>,
    /// The hosts that have completed a strong read in the final phase.
    readers: RefCell<BTreeSet<String>>,
    kind: PhantomData<C>,
}

impl<C: QueueKind> QueueWorkload<C> {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            run,
            puts: WriteLedger::default(),
            taken: RefCell::default(),
            open_takes: Cell::new(0),
            readers: RefCell::default(),
            kind: PhantomData,
        }
    }

    async fn operate(&self, replica: &Replica, queue: Writer<C>) -> Failure {
        wait_for_phase(Phase::Faults).await;
        loop {
            self.run.pause().await;
            match self.run.roll(10) {
                _ if phase() == Phase::Check => {
                    if self.read(replica, &queue).await {
                        self.readers.borrow_mut().insert(replica.name().to_owned());
                    }
                }
                0..=3 => self.put(replica, &queue).await,
                4..=6 => self.take(replica, &queue).await,
                _ => drop(self.read(replica, &queue).await),
            }
        }
    }

    async fn put(&self, replica: &Replica, queue: &Writer<C>) {
        let run = &self.run;
        let id = self.run.unique();
        let epoch = self.run.epoch();
        match run.member(replica).perform(PUT, C::put(queue, id)).await {
            Ok((version, ())) => {
                let confirmation = Confirmation::new(run, epoch, Some(version.generation));
                self.puts.confirm(id, confirmation);
                run.record_progress(QUEUE, replica);
            }
            Err(error) => self.puts.fail(id, error),
        }
    }

    async fn take(&self, replica: &Replica, queue: &Writer<C>) {
        let run = &self.run;
        let epoch = self.run.epoch();
        self.open_takes.set(self.open_takes.get() + 1);
        match run.member(replica).perform(TAKE, C::take(queue)).await {
            Ok((version, Some(id))) => {
                let generation = Some(version.generation);
                self.puts.observe(id);
                let confirmation = Confirmation::new(run, epoch, generation);
                let earlier = self.taken.borrow_mut().insert(id, confirmation);
                let is_repeated =
                    |earlier: Confirmation| earlier.is_binding(run, run.now(), generation);
                assert!(
                    !earlier.is_some_and(is_repeated),
                    "item {id} was taken twice"
                );
                run.record_progress(QUEUE, replica);
            }
            Ok((_, None)) => run.record_progress(QUEUE, replica),
            Err(error) if error.may_have_applied() => return,
            Err(_) => {}
        }
        self.open_takes.set(self.open_takes.get() - 1);
    }

    /// Checks the result of a strong read, and returns whether the read has succeeded.
    async fn read(&self, replica: &Replica, queue: &Writer<C>) -> bool {
        let run = &self.run;
        let read = StrongRead::begin(run);
        let Ok(view) = run.member(replica).perform(READ, queue.strong()).await else {
            return false;
        };
        let generation = view.version().map(|version| version.generation);
        let ids = C::ids(&view);
        let taken = self.taken.borrow();
        for id in &ids {
            let is_taken = |take: &Confirmation| take.is_binding(run, read.began, generation);
            assert!(
                !taken.get(id).is_some_and(is_taken),
                "item {id} is present after a take"
            );
        }
        let mut missing = self.puts.missing(run, &read, generation, ids);
        missing.retain(|id| !taken.contains_key(id));
        let open_takes = self.open_takes.get();
        assert!(
            missing.len() <= open_takes,
            "the items {missing:?} are lost, but only {open_takes} takes have no result"
        );
        true
    }
}

impl<C: QueueKind> Workload for QueueWorkload<C> {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        if !is_server(&replica) {
            return Ok(());
        }
        serve(&replica, async {
            let queue = opening(&replica, C::open(&network, &self.run)).await?;
            self.operate(&replica, queue).await
        })
        .await
    }

    async fn faults(&self, _: &Control, _: Duration) -> AppResult {
        self.run.contract().require_progress(QUEUE);
        Ok(())
    }

    async fn healed(&self, control: &Control) -> AppResult {
        self.run.every_server_writes(control, QUEUE).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let servers = control.deployment(SERVERS).replicas();
        let have_read = || {
            servers
                .iter()
                .all(|host| self.readers.borrow().contains(host))
        };
        let goal = "every server reads the queue";
        self.run
            .eventually(control, goal, have_read, || self.readers.take())
            .await
    }
}
