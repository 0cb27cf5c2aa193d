//! After the faults, servers with different numbers of workers process a minute of jobs with the
//! default settings. An outage of up to 5 s, in which all jobs fail, may at most double that time.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use smalti_core::Network;
use smalti_core::logs::{GroupConsumer, Log};
use smalti_sim::faults::LinkFaults;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, reached, sleep, wait_for_phase};

use super::log::{APPEND_ONCE, retrying};
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, serve};
use crate::system::{SECOND, SERVERS};

const LOG: &str = "outage";
const GROUP: &str = "workers";
/// The time that all workers together need for the jobs, if none fails.
const WORK: Duration = Duration::from_secs(60);
const OUTAGE_MAX: Duration = Duration::from_secs(5);

const RETRIED: &str = "a job failed during an outage of all workers";
pub(in crate::system) const COVERAGE: &[&str] = &[RETRIED];

pub(super) struct OutageWorkload {
    run: SystemRun,
    /// The number of jobs that a worker completes within [`WORK`].
    jobs_per_worker: u32,
    outage: Duration,
    /// The number of completed jobs at which the outage begins.
    jobs_before_outage: usize,
    outage_end: OnceCell<Duration>,
    /// The number of workers of each server.
    workers: OnceCell<BTreeMap<String, u32>>,
    /// The number of servers whose workers have joined, and whose jobs are in the log.
    prepared: Cell<usize>,
    completed: RefCell<BTreeSet<u64>>,
}

impl OutageWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        Self {
            jobs_per_worker: 6 + run.roll(7) as u32,
            outage: run.duration(SECOND / 2, OUTAGE_MAX),
            jobs_before_outage: run.roll(12) as usize,
            outage_end: OnceCell::new(),
            workers: OnceCell::new(),
            prepared: Cell::new(0),
            completed: RefCell::default(),
            run,
        }
    }

    fn is_prepared(&self) -> bool {
        self.workers.get().map(BTreeMap::len) == Some(self.prepared.get())
    }

    fn is_in_outage(&self) -> bool {
        let now = self.run.elapsed();
        self.completed.borrow().len() >= self.jobs_before_outage
            && now < *self.outage_end.get_or_init(|| now + self.outage)
    }

    async fn work(&self, mut worker: GroupConsumer<u64>) -> Failure {
        loop {
            let delivery = worker.recv().await?;
            // A job needs the dependency at its start and at its end.
            if !self.is_in_outage() {
                sleep(WORK / self.jobs_per_worker).await;
            }
            if self.is_in_outage() {
                reached(RETRIED);
                delivery.retry().await?;
            } else {
                delivery.ack().await?;
                self.completed.borrow_mut().insert(delivery.offset);
            }
        }
    }

    async fn node(&self, network: &Network, replica: &Replica) -> Failure {
        let host = replica.name();
        wait_for_phase(Phase::Check).await;
        let count = loop {
            match self.workers.get().and_then(|it| it.get(host)) {
                Some(count) => break *count,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let builder = Log::<u64>::builder(network, LOG);
        let builder = builder.with_config(self.run.setup.collection_config());
        let log = builder.online_writer().await?;
        let workers = try_join_all((0..count).map(|_| log.consumer_group(GROUP).join())).await?;
        let append = async |index: u32| {
            let producer = format!("{host} {index}");
            for job in 0..self.jobs_per_worker.into() {
                let append = async || log.append_once(&producer, job, job).await;
                retrying(self.run.member(replica), APPEND_ONCE, append).await?;
            }
            AppResult::Ok(())
        };
        try_join_all((0..count).map(append)).await?;
        self.prepared.update(|it| it + 1);
        while !self.is_prepared() {
            sleep(POLL_INTERVAL).await;
        }
        let failure = try_join_all(workers.into_iter().map(|it| self.work(it))).await;
        Err(failure.expect_err("a server has a worker"))
    }
}

impl Workload for OutageWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        serve(&replica, self.node(&network, &replica)).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        let run = &self.run;
        // Loss and jitter would add an unknown time to each job.
        let latency = run.duration(SECOND / 1_000, SECOND / 50);
        run.set_all_links(control, LinkFaults::constant(latency));
        let servers = control.deployment(SERVERS).replicas();
        let largest = &servers[run.roll(servers.len() as u64) as usize];
        let choose = |server: &String| {
            let limit = if server == largest { 24 } else { 2 };
            (server.clone(), 1 + run.roll(limit) as u32)
        };
        let workers = self
            .workers
            .get_or_init(|| servers.iter().map(choose).collect());
        let jobs = (workers.values().sum::<u32>() * self.jobs_per_worker) as usize;
        control.wait_until(|| self.is_prepared()).await;

        let deadline = control.elapsed() + 2 * WORK;
        let remaining = || jobs - self.completed.borrow().len();
        let is_over = || remaining() == 0 || control.elapsed() >= deadline;
        control.wait_until(is_over).await;
        assert!(
            remaining() == 0,
            "an outage of {:.1?} has more than doubled the time for {jobs} jobs: {} remain for the \
             workers {workers:?}",
            self.outage,
            remaining()
        );
        Ok(())
    }
}
