//! The start and the end of a world of logs, and the *trials*, which time a backlog without faults.

use std::collections::BTreeMap;
use std::time::Duration;

use smalti_sim::sleep;

use super::calls::{Health, Job, JobKind, ProducerPlan, TypedLog, WORKERS, WorkerPlan, key_of};
use super::model::OutageRecord;
use crate::api::actions::{Argument, LogCall, NodeAction};
use crate::api::engine::{Completion, Script};
use crate::api::journal::Stamp;

const SECOND: Duration = Duration::from_secs(1);
/// The consumer group of a trial, which has the default settings.
const TIMED: &str = "timed";
/// The time in which the calls end, and then the messages. It is twice the command timeout, and
/// covers the expiry of a session, the longest backoff and a head start.
const ENDS_WITHIN: Duration = Duration::from_secs(90);
/// The time for which a node is down after its worker has exited.
const RESTART_DELAY: Duration = Duration::from_millis(200);
/// The number of messages that starve one worker if they always fail, and always come first.
const POISON_MESSAGES: usize = 8;
/// The number of failed attempts after which a message follows the new ones.
const PREFERRED_ATTEMPTS: usize = 10;

/// The step that has selected the trial.
#[derive(Clone, Copy, Debug)]
pub(super) struct TrialRequest {
    pub(super) call: LogCall,
    pub(super) node: usize,
    pub(super) argument: Argument,
}

#[derive(Debug)]
struct Trial {
    /// The number of workers on each node.
    workers: Vec<usize>,
    sick_node: Option<usize>,
    batch: usize,
    job_length: Duration,
    /// The number of messages that precede the jobs, and always fail.
    poison: usize,
    jobs: usize,
    /// The number of keys, which take turns.
    keys: u8,
    /// The time for which all jobs fail, from the end of the first ones.
    outage: Duration,
    /// If set, all jobs fail until their tenth attempt, after which this producer starts. The
    /// limit then counts from the end of the outage.
    producer: Option<ProducerPlan>,
    /// The time in which all jobs must be processed.
    limit: Duration,
}

impl Trial {
    fn new(request: TrialRequest, nodes: usize, leader: usize, round_trip: Duration) -> Self {
        let TrialRequest { node, argument, .. } = request;
        // A client waits for a message, claims it, reads it, and acknowledges it.
        let cycle = |job_length: Duration| job_length + 6 * round_trip + SECOND / 20;
        let sick_node = Some(argument.choose([leader, leader, node])).filter(|_| nodes > 1);
        let mut trial = Self {
            workers: vec![1; nodes],
            sick_node: None,
            batch: 1,
            job_length: SECOND / 10,
            poison: 0,
            jobs: 5,
            keys: 0,
            outage: Duration::ZERO,
            producer: None,
            limit: Duration::ZERO,
        };
        match request.call {
            LogCall::TimeBacklog => {
                trial.sick_node = sick_node;
                trial.job_length = 10 * SECOND;
                trial.jobs = 12 * (nodes - usize::from(sick_node.is_some()));
                trial.limit = 2 * 12 * cycle(trial.job_length);
            }
            LogCall::TimeHotKey => {
                trial.sick_node = sick_node;
                trial.batch = 64;
                trial.jobs = argument.choose([40, 10, 10, 10]);
                trial.keys = 1;
                trial.limit = trial.jobs as u32 * (cycle(trial.job_length) + SECOND);
            }
            LogCall::TimeOutage => {
                trial.workers[node] = argument.choose([1, 2, 4, 8, 24]);
                trial.job_length = 10 * SECOND;
                trial.jobs = 6 * trial.workers.iter().sum::<usize>();
                trial.outage = argument.choose([SECOND / 2, 2 * SECOND, 5 * SECOND]);
                trial.limit = 2 * 6 * cycle(trial.job_length);
            }
            LogCall::TimeRecovery => {
                if argument.choose([true, true, true, true, false]) {
                    trial.workers = (0..nodes).map(|it| usize::from(it == node)).collect();
                }
                trial.keys = argument.choose([0, 1, 3]);
                // Each batch has room, because a key has only one ready message, and the producer
                // appends fewer than 64 messages in a cycle.
                trial.batch = match trial.keys {
                    0 => 64,
                    keys => argument.choose([keys.into(), 64]),
                };
                trial.producer = Some(ProducerPlan {
                    jobs: usize::MAX,
                    keys: trial.keys,
                    // A further message arrives during each command.
                    interval: (round_trip / 2).max(SECOND / 100),
                });
                trial.limit = SECOND + 2 * trial.jobs as u32 * cycle(trial.job_length);
            }
            _ => {
                trial.workers = (0..nodes).map(|it| usize::from(it == node)).collect();
                trial.poison = POISON_MESSAGES;
                let attempts = 10 * trial.poison + trial.jobs;
                trial.limit = 2 * attempts as u32 * cycle(trial.job_length);
            }
        }
        trial
    }
}

impl Script {
    pub(in crate::api) async fn open_log(&self) {
        self.on_each(&self.all_nodes(), "join", async |process| {
            Ok(process.join(WORKERS).await.map(drop)?)
        })
        .await;
    }

    /// Shuts down and restarts the processes whose workers have exited.
    pub(in crate::api) fn restart_exited(&self) {
        if self.journal().logs.has_ended_exits {
            return;
        }
        let exiting = std::mem::take(&mut self.journal().logs.exiting);
        for process in exiting {
            let node = self.journal().process(process).node;
            if self.journal().process(process).stopped < Stamp::NEVER {
                continue;
            }
            if self.outages.borrow().contains_key(&node) {
                self.journal().logs.exiting.push(process);
            } else {
                self.begin_outage(node, NodeAction::Shutdown, Some(RESTART_DELAY));
            }
        }
    }

    /// Replaces all workers with healthy ones, and checks the consumer group once it is idle.
    pub(in crate::api) async fn finish_log(&self, steps: &[Completion]) {
        self.journal().logs.has_ended_exits = true;
        self.repair_all().await;
        let have_ended = || steps.iter().all(Completion::is_done);
        if !self.wait(ENDS_WITHIN, have_ended).await {
            self.journal().time_out("a call does not end".to_owned());
        }
        let plan = WorkerPlan {
            batch: 64,
            ..WorkerPlan::new(Health::Draining)
        };
        self.replace_workers(|_| vec![plan]);
        let audit = self.send(0, async |process| {
            while process.group_status().await.is_none_or(|it| it.lag > 0) {
                sleep(SECOND / 2).await;
            }
            let letters = process.dead_letters().await.map_err(|it| it.to_string());
            let checked = letters.and_then(|it| process.journal().check_consumer_group(&it));
            checked.unwrap_or_else(|violation| process.fail(violation));
        });
        if !self.wait(ENDS_WITHIN, || audit.is_done()).await {
            let violation = "after the last step, healthy workers do not complete all messages";
            self.journal().time_out(violation.to_owned());
        }
        self.check_retention().await;
        let trial = self.journal().logs.trial;
        if self.journal().has_failed() {
            return;
        }
        match trial {
            Some(request) => self.run_trial(request).await,
            None => self.check_retries().await,
        }
    }

    /// Repeats appends on the last node, which can be a member or a client.
    async fn check_retries(&self) {
        let node = self.run.setup.nodes.len() - 1;
        let retries = self.send(node, async |process| process.retry_appends().await);
        if !self.wait(ENDS_WITHIN, || retries.is_done()).await {
            let violation = "after the last step, a repeated append does not end";
            self.journal().time_out(violation.to_owned());
        }
    }

    /// Checks that an idle consumer group retains no message, whatever has happened to it.
    async fn check_retention(&self) {
        let removal = self.send(0, async |process| {
            process.limit_retention(1).await;
            while process
                .offsets()
                .await
                .is_none_or(|it| it.end - it.start > 1)
            {
                sleep(SECOND / 4).await;
            }
        });
        if !self.wait(ENDS_WITHIN, || removal.is_done()).await {
            let violation = "after the last step, an idle consumer group blocks the retention";
            self.journal().time_out(violation.to_owned());
        }
    }

    fn replace_workers(&self, plans_of: impl Fn(usize) -> Vec<WorkerPlan>) {
        for node in self.all_nodes() {
            let plans = plans_of(node);
            self.send(node, async move |process| {
                process.stop_workers();
                plans.into_iter().for_each(|it| process.spawn_worker(it));
            });
        }
    }

    async fn run_trial(&self, request: TrialRequest) {
        let nodes = self.all_nodes();
        self.on_each(&nodes, "join", async |process| {
            process.stop_workers();
            process.join(TIMED).await?;
            if let TypedLog::Member(log) = process.log().await {
                process.journal().logs.leader = log.status().leader;
            }
            Ok(())
        })
        .await;
        let leader = self.journal().logs.leader;
        let mut leaders = nodes.iter().copied();
        let Some(leader) = leaders.find(|it| Some(self.journal().peer_of(*it)) == leader) else {
            return self.journal().time_out("the log has no leader".to_owned());
        };
        let round_trip = self.run.setup.round_trip();
        let trial = Trial::new(request, nodes.len(), leader, round_trip);
        let Trial {
            poison, jobs, keys, ..
        } = trial;
        self.on_each(&[0], "append", async move |process| {
            let kind = JobKind::Poison;
            process.append(Job { kind, key: None }, poison).await;
            let turns = usize::from(keys.max(1));
            for turn in 0..turns {
                let count = (turn..jobs).step_by(turns).count();
                process.append(Job::valid(key_of(turn, keys)), count).await;
            }
            Ok(())
        })
        .await;
        self.replace_workers(|node| {
            let plan = WorkerPlan {
                group: TIMED,
                batch: trial.batch,
                job_length: trial.job_length,
                ..WorkerPlan::new(match trial.sick_node {
                    Some(sick) if sick == node => Health::Retries,
                    _ => Health::Healthy,
                })
            };
            vec![plan; trial.workers[node]]
        });
        let first = self.journal().logs.deliveries.len();
        let last = self.journal().logs.appended.keys().next_back().copied();
        if let Some(producer) = trial.producer {
            self.exhaust_attempts(&trial, first).await;
            self.send(0, async move |process| process.produce(producer).await);
            // The producer is in a steady state when the outage ends.
            self.sleep(3 * round_trip + SECOND / 10).await;
            self.journal().logs.outage = None;
        } else {
            let start = self.journal().stamp().plus(trial.job_length);
            self.journal().logs.outage = Some(OutageRecord {
                period: start.until(start).extended(trial.outage),
                health: Health::Retries,
            });
        }
        let processed = || {
            let journal = self.journal();
            let deliveries = journal.logs.deliveries[first..].iter();
            deliveries
                .filter(|it| it.is_processed && Some(it.offset) <= last)
                .count()
        };
        if !self.wait(trial.limit, || processed() >= jobs).await {
            let violation = format!(
                "the workers miss the limit of a trial: {} jobs of {trial:?}",
                processed()
            );
            self.journal().time_out(violation);
        }
    }

    /// Starts an outage, and waits until each job that its key does not block has had its preferred
    /// attempts. The deliveries of the trial start at the index `first`.
    async fn exhaust_attempts(&self, trial: &Trial, first: usize) {
        let now = self.journal().stamp();
        // With the default backoff, the steady producer would have to run for a minute.
        self.journal().logs.outage = Some(OutageRecord {
            period: now.until(Stamp::NEVER),
            health: Health::RetriesImmediately,
        });
        let unblocked = key_of(0, trial.keys).map_or(trial.jobs, |_| trial.keys.into());
        let have_failed = || {
            let mut attempts = BTreeMap::<u64, usize>::new();
            for delivery in &self.journal().logs.deliveries[first..] {
                *attempts.entry(delivery.offset).or_default() += 1;
            }
            attempts
                .values()
                .filter(|it| **it >= PREFERRED_ATTEMPTS)
                .count()
                >= unblocked
        };
        if !self.wait(ENDS_WITHIN, have_failed).await {
            self.journal()
                .time_out(format!("failed jobs are not retried: {trial:?}"));
        }
    }
}
