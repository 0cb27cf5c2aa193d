//! A consumer group with default retries, whose workers drain a backlog after the faults.
//!
//! Each seed selects the length of the jobs, the size of the batches, the order of the decisions
//! and the distribution of the keys. Only poison messages may become dead letters, and a worker
//! must not be idle while a model of the retry rules has a message for it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::system::setup::pick;
use futures_util::future::try_join_all;
use rand_chacha::ChaCha8Rng;
use smalti_core::Network;
use smalti_core::logs::{Log, LogDelivery, LogError};
use smalti_sim::rng::below;
use smalti_sim::{AppResult, Control, Phase, Replica, Workload, reached, sleep, wait_for_phase};

use super::log::{APPEND_ONCE, QUERY, retrying};
use crate::system::SECOND;
use crate::system::attempts::Actor;
use crate::system::excuses::{SICK_LEADER, SLOWNESS, count_operation};
use crate::system::run::{Failure, POLL_INTERVAL, SystemRun, is_server, serve};

const LOG: &str = "backlog";
const GROUP: &str = "workers";
const ATTEMPTS_MAX: u32 = 10;
/// A node counts as active until its next renewal, which is due every 3.3 s.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The number of messages of one key that a sick worker on the leader can delay beyond the end of
/// a run.
const HOT_KEY_LEN: usize = 30;

/// The node whose workers fail each message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::system) enum SickNode {
    None,
    /// The node that joins the consumer group first.
    First,
    /// The node that joins the consumer group first, unless it leads the log.
    FirstUnlessLeader,
}

/// The messages and the behaviour of the workers.
#[derive(Clone, Debug)]
pub(in crate::system) struct BacklogSetup {
    pub(in crate::system) job_length: Duration,
    pub(in crate::system) batch: usize,
    pub(in crate::system) acks_first: bool,
    pub(in crate::system) max_pending: u32,
    pub(in crate::system) sick_node: SickNode,
    /// The key of each message.
    pub(in crate::system) keys: Vec<Option<u8>>,
    /// The indexes of the messages whose attempts all fail.
    pub(in crate::system) poison: Vec<usize>,
    /// The indexes of the messages whose first attempt fails.
    pub(in crate::system) flaky: Vec<usize>,
}

impl BacklogSetup {
    pub(in crate::system) fn random(rng: &mut ChaCha8Rng) -> Self {
        let millis = pick(rng, &[10, 100, 1_000, 10_000, 90_000]);
        let count = (60_000 / millis).clamp(5, 80) as usize;
        let skew = below(rng, 3);
        let key = |index| match skew {
            0 => None,
            1 if index < count / 2 => Some(0),
            _ => Some(below(rng, 20) as u8).filter(|key| *key > 2),
        };
        let keys = Vec::from_iter((0..count).map(key));
        let has_hot_key = keys.iter().filter(|key| **key == Some(0)).count() >= HOT_KEY_LEN;
        Self {
            job_length: Duration::from_millis(millis),
            batch: pick(rng, &[1, 4, 64]),
            acks_first: below(rng, 2) == 0,
            max_pending: pick(rng, &[8, 4_096]),
            sick_node: match below(rng, 2) {
                0 => SickNode::None,
                _ if has_hot_key => SickNode::FirstUnlessLeader,
                _ => SickNode::First,
            },
            keys,
            poison: (0..count).filter(|_| below(rng, 20) == 0).collect(),
            flaky: (0..count)
                .filter(|_| below(rng, 8) == 0 && millis < 60_000)
                .collect(),
        }
    }
}

/// The model of a message, whose value is its index.
#[derive(Debug, Default)]
struct ModelJob {
    key: Option<u8>,
    is_poison: bool,
    /// Whether the first attempt fails.
    is_flaky: bool,
    attempts: u32,
    failed_at: BTreeSet<String>,
    holder: Option<String>,
    due: Duration,
    is_finished: bool,
}

/// The model of a node.
#[derive(Debug, Default)]
struct ModelNode {
    /// The number of its workers that wait for a message.
    waiting: usize,
    /// The time since which it could have received a message.
    idle_since: Option<Duration>,
}

pub(super) struct WorkerWorkload {
    run: SystemRun,
    setup: BacklogSetup,
    jobs: RefCell<Vec<ModelJob>>,
    /// The hosts in the order in which they have joined. The first one appends the messages.
    hosts: RefCell<Vec<String>>,
    nodes: RefCell<BTreeMap<String, ModelNode>>,
    /// The number of messages that are in the log.
    appended: RefCell<usize>,
    dead_letters: RefCell<Option<Vec<u64>>>,
}

impl WorkerWorkload {
    pub(super) fn new(run: SystemRun) -> Self {
        let setup = run.setup.backlog.clone().expect("the run has a backlog");
        let job = |(index, key): (usize, &Option<u8>)| ModelJob {
            key: *key,
            is_poison: setup.poison.contains(&index),
            is_flaky: setup.flaky.contains(&index),
            ..ModelJob::default()
        };
        Self {
            jobs: RefCell::new(setup.keys.iter().enumerate().map(job).collect()),
            setup,
            hosts: RefCell::default(),
            nodes: RefCell::default(),
            appended: RefCell::default(),
            dead_letters: RefCell::default(),
            run,
        }
    }

    async fn node<A>(
        &self,
        actor: Actor<'_>,
        log: &Log<usize, A>,
        is_leader: impl Fn() -> bool,
    ) -> Failure {
        let host = actor.replica.name();
        let join = |_| {
            let builder = log.consumer_group(GROUP).with_ack_timeout(600 * SECOND);
            builder.with_max_pending(self.setup.max_pending).join()
        };
        let workers = try_join_all((0..=self.run.roll(3)).map(join)).await?;
        self.hosts.borrow_mut().push(host.to_owned());
        let is_first = self.hosts.borrow().len() == 1;
        let work = workers.into_iter().map(async |mut worker| -> Failure {
            loop {
                self.with_node(host, |node| node.waiting += 1);
                let batch = worker.recv_many(self.setup.batch).await?;
                self.with_node(host, |it| {
                    it.waiting -= 1;
                    it.idle_since = None;
                });
                let is_sick = is_first && self.is_sick(is_leader());
                let (good, bad): (Vec<_>, Vec<_>) = batch
                    .into_iter()
                    .partition(|it| self.begin(host, it) && !is_sick);
                if !good.is_empty() {
                    sleep(self.setup.job_length).await;
                }
                let acknowledge = async {
                    worker.ack_all(&good).await?;
                    good.iter().for_each(|it| self.end(it, None));
                    Ok::<_, LogError>(())
                };
                let retry = try_join_all(bad.iter().map(|it| self.retry(it)));
                if self.setup.acks_first {
                    (acknowledge.await?, drop(retry.await?))
                } else {
                    (drop(retry.await?), acknowledge.await?)
                };
            }
        });
        smalti_core::select! {
            failure = try_join_all(work) => Err(failure.expect_err("a node has a worker")),
            failure = self.produce(actor, log, is_first) => failure,
        }
    }

    /// Returns whether the workers of the first node fail.
    fn is_sick(&self, is_leader: bool) -> bool {
        match self.setup.sick_node {
            SickNode::None => false,
            SickNode::FirstUnlessLeader if is_leader => {
                reached(SICK_LEADER.name);
                false
            }
            SickNode::First | SickNode::FirstUnlessLeader => true,
        }
    }

    fn with_node(&self, host: &str, change: impl FnOnce(&mut ModelNode)) {
        change(self.nodes.borrow_mut().entry(host.to_owned()).or_default());
    }

    /// Appends the messages once all hosts have joined, and lists the dead letters at the end.
    async fn produce<A>(
        &self,
        actor: Actor<'_>,
        log: &Log<usize, A>,
        is_producer: bool,
    ) -> Failure {
        if !is_producer {
            return std::future::pending().await;
        }
        while self.hosts.borrow().len() < self.run.writers(self.run.control()).len() {
            sleep(POLL_INTERVAL).await;
        }
        let keys = Vec::from_iter(self.jobs.borrow().iter().map(|it| it.key));
        for (index, key) in keys.into_iter().enumerate() {
            let log = key.map_or_else(|| log.clone(), |key| log.with_key([key]));
            let append = async || log.append_once("producer", index as u64, index).await;
            retrying(actor, APPEND_ONCE, append).await?;
            self.appended.replace(index + 1);
        }
        while !self.jobs.borrow().iter().all(|it| it.is_finished) {
            sleep(POLL_INTERVAL).await;
        }
        let letters = retrying(actor, QUERY, async || log.list_dead_letters(GROUP).await).await?;
        self.dead_letters
            .replace(Some(letters.iter().map(|it| it.offset).collect()));
        std::future::pending().await
    }

    /// Records a delivery, and returns whether a healthy worker succeeds with it.
    fn begin(&self, host: &str, delivery: &LogDelivery<usize>) -> bool {
        let job = &mut self.jobs.borrow_mut()[delivery.message];
        if job.failed_at.contains(host) {
            job.failed_at.clear();
        }
        job.attempts = delivery.attempt;
        job.holder = Some(host.to_owned());
        !(job.is_poison || job.is_flaky && job.attempts == 1)
    }

    async fn retry(&self, delivery: &LogDelivery<usize>) -> Result<(), LogError> {
        // The default backoff of a poison message would take four minutes.
        let is_poison = self.jobs.borrow()[delivery.message].is_poison;
        let mut delay = SECOND / 10;
        if is_poison {
            delivery.retry_after(delay).await?;
        } else {
            delivery.retry().await?;
            delay = SECOND * (1 << (delivery.attempt - 1)).min(60);
        }
        self.end(delivery, Some(delay));
        Ok(())
    }

    /// Records a decision, with the delay of a retry.
    fn end(&self, delivery: &LogDelivery<usize>, delay: Option<Duration>) {
        let job = &mut self.jobs.borrow_mut()[delivery.message];
        // Another worker can receive the message before this one has the reply.
        if job.attempts == delivery.attempt {
            let is_late = 2 * job.attempts >= ATTEMPTS_MAX;
            job.failed_at.extend(job.holder.take().filter(|_| is_late));
            job.due = self.run.elapsed() + delay.unwrap_or_default();
            job.is_finished = delay.is_none() || job.attempts == ATTEMPTS_MAX;
        }
    }

    /// Fails if a worker has waited too long for a message that the rules permit it to take.
    fn check_idle_workers(&self) -> Result<(), String> {
        let now = self.run.elapsed();
        let jobs = self.jobs.borrow();
        let mut nodes = self.nodes.borrow_mut();
        let unfinished = || {
            jobs[..*self.appended.borrow()]
                .iter()
                .filter(|it| !it.is_finished)
        };
        let waiting = nodes
            .iter()
            .filter(|(_, it)| it.waiting > 0)
            .map(|(host, _)| host.clone());
        let active =
            BTreeSet::from_iter(waiting.chain(jobs.iter().filter_map(|it| it.holder.clone())));
        let has_room =
            unfinished().filter(|it| it.attempts > 0).count() < self.setup.max_pending as usize;
        let mut keys = BTreeSet::new();
        let first_of_key = unfinished().filter(|it| it.key.is_none_or(|key| keys.insert(key)));
        let is_ready =
            |it: &&ModelJob| it.holder.is_none() && it.due <= now && (it.attempts > 0 || has_room);
        let ready = Vec::from_iter(first_of_key.filter(is_ready));
        let is_degraded = self.run.contract().is_degraded();
        let limit = IDLE_MAX * if is_degraded { 6 } else { 1 };
        for (host, node) in &mut *nodes {
            let accepts =
                |it: &&&ModelJob| !it.failed_at.contains(host) || active.is_subset(&it.failed_at);
            match ready.iter().find(accepts).filter(|_| node.waiting > 0) {
                Some(job) if now > *node.idle_since.get_or_insert(now) + limit => {
                    return Err(format!("a worker of {host} is idle despite {job:?}"));
                }
                Some(_) if node.idle_since.is_some_and(|since| now > since + IDLE_MAX) => {
                    count_operation(Some(SLOWNESS));
                }
                Some(_) => {}
                None => node.idle_since = None,
            }
        }
        Ok(())
    }
}

impl Workload for WorkerWorkload {
    const IS_ENDLESS: bool = true;

    async fn process(&self, network: Network, replica: Replica) -> AppResult {
        wait_for_phase(Phase::Check).await;
        let builder =
            || Log::builder(&network, LOG).with_config(self.run.setup.collection_config());
        let actor = self.run.actor(&replica);
        let node = async {
            if is_server(&replica) {
                let log = builder().online_writer().await?;
                let is_leader = || log.status().leader == Some(network.local().id());
                self.node(actor, &log, is_leader).await
            } else {
                let log = actor.connect(async || builder().client().await).await?;
                self.node(actor, &log, || false).await
            }
        };
        serve(&replica, node).await
    }

    async fn check(&self, control: &Control) -> AppResult {
        while self.dead_letters.borrow().is_none() {
            self.check_idle_workers()?;
            control.sleep(POLL_INTERVAL).await;
        }
        let jobs = self.jobs.borrow();
        let poison = (0..).zip(&*jobs).filter(|(_, it)| it.is_poison);
        let poison = Vec::from_iter(poison.map(|(offset, _)| offset));
        assert_eq!(
            self.dead_letters.take(),
            Some(poison),
            "only poison messages are dead letters"
        );
        Ok(())
    }
}
