//! The checker: it measures the loss and the outage that an operation causes.

use std::cell::RefCell;
use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use smalti_core::Network;
use smalti_core::groups::{GenerationChangeCause, GroupStatus, Storage};
use smalti_sim::{Control, Orchestrator};

use super::app::{DeploymentBoard, Keys};
use super::operator::Remedy;
use super::setup::{APP, DeploymentSetup};

/// The interval at which the checker polls the replicas while it waits.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A deployment under test, as the script sees it.
pub struct DeploymentChecker {
    /// The control of the simulation.
    pub control: Control,
    /// The orchestrator of the application.
    pub shop: Orchestrator,
    pub(super) board: DeploymentBoard,
    setup: DeploymentSetup,
}

/// The outage that an operation may cause for a group.
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    /// The time of the run from which the outage is measured.
    pub from: Duration,
    /// The maximum time without an acknowledged write.
    pub outage: Duration,
    /// The operator command that the group may need in order to recover. If the command is run, the
    /// outage is measured from that time.
    pub remedy: Option<Remedy>,
}

/// The limits for both kinds of storage.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The limit for in-memory groups.
    pub memory: Limit,
    /// The limit for durable groups.
    pub durable: Limit,
}

impl From<Limit> for Limits {
    fn from(limit: Limit) -> Self {
        Self {
            memory: limit,
            durable: limit,
        }
    }
}

/// The effect of an operation on one group.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    /// The number of acknowledged writes that were lost. The checker has verified that the design
    /// permits each loss.
    pub lost: usize,
    /// The longest time without an acknowledged write.
    pub outage: Duration,
    /// The command that the operator had to run.
    pub remedy: Option<Remedy>,
}

impl DeploymentChecker {
    pub(super) fn new(control: Control, setup: DeploymentSetup, board: &DeploymentBoard) -> Self {
        let clock = control.clone();
        board.get().clock = Box::new(move || clock.elapsed());
        Self {
            shop: control.deployment(APP),
            control,
            board: board.clone(),
            setup,
        }
    }

    /// Returns the configuration.
    #[must_use]
    pub const fn setup(&self) -> &DeploymentSetup {
        &self.setup
    }

    /// Returns the time of the run.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.control.elapsed()
    }

    /// Waits for `duration`.
    pub async fn sleep(&self, duration: Duration) {
        self.control.sleep(duration).await;
    }

    /// Returns a limit of `outage` from now, without an operator.
    #[must_use]
    pub fn limit(&self, outage: Duration) -> Limit {
        Limit {
            from: self.now(),
            outage,
            remedy: None,
        }
    }

    /// Returns the status of `group` on each running replica, by host name.
    #[must_use]
    pub fn statuses(&self, group: usize) -> Vec<(String, GroupStatus)> {
        let board = self.board.get();
        let processes = board.processes.iter();
        let statuses = processes.map(|(host, it)| (host.clone(), it.maps[group].status()));
        statuses.collect()
    }

    /// Runs `job` on a replica, with its node and its handle of `group`.
    ///
    /// # Errors
    /// Fails if the replica is not running or the job does not end within two minutes.
    pub async fn on<T: 'static>(
        &self,
        host: &str,
        group: usize,
        job: impl AsyncFnOnce(Network, Keys) -> T + 'static,
    ) -> Result<T, String> {
        let result = Rc::new(RefCell::new(None));
        if let Some(process) = self.board.get().processes.get(host) {
            let network = process.network.clone();
            let map = process.maps[group].clone();
            let result = result.clone();
            let job = async move { *result.borrow_mut() = Some(job(network, map).await) };
            let _ = process.jobs.send(Box::pin(job));
        }
        let deadline = self.now() + Duration::from_secs(120);
        let has_ended = || result.borrow().is_some() || self.now() >= deadline;
        self.control.wait_until(has_ended).await;
        let result = result.take();
        result.ok_or_else(|| format!("a call on {host} did not return{}", self.describe()))
    }

    /// Permits the loss of the writes to `group` that only `victims` have.
    pub fn permit_loss(&self, group: usize, victims: &[String]) {
        let board = &mut *self.board.get();
        let survivors = board.processes.iter();
        let survivors = survivors.filter(|(host, _)| !victims.contains(host));
        let copies: Vec<_> = survivors.map(|(_, it)| &it.maps[group]).collect();
        for (key, write) in &mut board.groups[group].acknowledged {
            write.may_be_lost |= !copies.iter().any(|map| map.contains_key(key));
        }
    }

    /// Declares that a split brain is expected. In each group, the generation that the first
    /// replica is in now must survive. Writes that other generations acknowledge from now on may be
    /// lost.
    pub fn expect_first_replica_to_win(&self) {
        let first = &self.shop.replicas()[0];
        let board = &mut *self.board.get();
        let maps = board.processes[first].maps.iter();
        board.winners = Some((
            self.now(),
            maps.map(|map| map.status().generation).collect(),
        ));
    }

    /// Returns the indexes of the durable groups, or of the in-memory groups.
    pub(super) fn groups(&self, are_durable: bool) -> Vec<usize> {
        let groups = 0..self.setup.groups.len();
        let is_selected = |group: &usize| self.is_durable(*group) == are_durable;
        groups.filter(is_selected).collect()
    }

    fn is_durable(&self, group: usize) -> bool {
        self.setup.groups[group] == Storage::Durable
    }

    /// Waits until every replica is ready and can write to every group, and returns the measurement
    /// for each group. If a group does not recover automatically, runs the operator command that
    /// `limits` permits.
    ///
    /// # Errors
    /// Fails if an outage exceeds its limit, a replica does not recover, a durable group recovers
    /// without an operator, or a write was lost although its loss was not permitted.
    pub async fn check(&self, limits: impl Into<Limits>) -> Result<Vec<Measurement>, String> {
        let Limits { memory, durable } = limits.into();
        let groups = 0..self.setup.groups.len();
        let limit = |group| {
            if self.is_durable(group) {
                durable
            } else {
                memory
            }
        };
        let mut limits: Vec<_> = groups.clone().map(limit).collect();
        let mut measured = vec![Measurement::default(); limits.len()];
        let began = self.now();
        let mut first_key = self.board.get().next_key;
        let mut deadline = began + memory.outage.max(durable.outage) + self.setup.join_limit();
        let remedies = limits.iter().filter_map(|limit| limit.remedy);
        deadline += remedies
            .map(|it| self.intervention_delay(it))
            .max()
            .unwrap_or_default();
        loop {
            let pending = groups.clone().filter(|it| !self.all_write(*it, first_key));
            let pending: Vec<_> = pending.collect();
            let replicas = self.shop.replicas();
            if pending.is_empty() && replicas.iter().all(|host| self.shop.is_ready(host)) {
                break;
            }
            if self.now() >= deadline {
                let waited = self.now() - began;
                return Err(format!(
                    "no recovery within {waited:.0?}{}",
                    self.describe()
                ));
            }
            for group in pending {
                let Some(remedy) = limits[group].remedy else {
                    continue;
                };
                if self.now() >= began + self.intervention_delay(remedy)
                    && let Some(remedy) = self.required(group, remedy)
                {
                    limits[group] = self.limit(limits[group].outage);
                    measured[group].remedy = Some(remedy);
                    self.apply(group, remedy).await?;
                    first_key = self.board.get().next_key;
                }
            }
            self.sleep(POLL_INTERVAL).await;
        }
        for group in groups.clone() {
            measured[group].lost = self.count_lost(group)?;
        }
        for group in self.groups(true) {
            self.check_recoveries(group)?;
        }
        self.board.get().winners = None;
        for group in groups {
            let limit = limits[group].outage;
            let outage = self.outage(group, limits[group].from);
            measured[group].outage = outage;
            if outage > limit + self.setup.write_interval {
                let name = self.name(group);
                return Err(format!(
                    "{name} had an outage of {outage:.1?}, limit {limit:.1?}"
                ));
            }
        }
        Ok(measured)
    }

    /// Returns whether all replicas are in one generation of `group`, and each has completed a
    /// write whose key is at least `first_key`. Each replica has then applied all earlier writes.
    fn all_write(&self, group: usize, first_key: u64) -> bool {
        let board = self.board.get();
        let generation = |host: &String| {
            let process = board.processes.get(host)?;
            let key = process.latest[group].filter(|key| *key >= first_key)?;
            let generation = board.groups[group].acknowledged.get(&key)?.generation;
            generation.filter(|_| generation == process.maps[group].status().generation)
        };
        let generations: Vec<_> = self.shop.replicas().iter().map(generation).collect();
        generations
            .iter()
            .all(|it| it.is_some() && *it == generations[0])
    }

    /// Checks that the durable `group` has not been recovered without an operator.
    fn check_recoveries(&self, group: usize) -> Result<(), String> {
        let name = self.name(group);
        let board = self.board.get();
        let processes = board.processes.values();
        for change in processes.flat_map(|it| it.maps[group].take_generation_changes()) {
            if let GenerationChangeCause::LostQuorum { is_proved, .. } = change.cause
                && (is_proved || !board.groups[group].was_forced)
            {
                return Err(format!("{name} was recovered without an operator"));
            }
        }
        Ok(())
    }

    /// Counts and forgets the lost writes.
    fn count_lost(&self, group: usize) -> Result<usize, String> {
        let name = self.name(group);
        let replicas = self.shop.replicas();
        let board = &mut *self.board.get();
        let processes = replicas.iter().map(|host| &board.processes[host]);
        let writes = &mut board.groups[group].acknowledged;
        // A replica has applied every write that was acknowledged before its latest write began.
        let latest = processes
            .clone()
            .filter_map(|it| writes.get(&it.latest[group]?));
        let until = latest.map(|write| write.began).min().unwrap_or_default();
        let maps: Vec<_> = processes.map(|process| &process.maps[group]).collect();
        let total = writes.len();
        let mut forbidden = Vec::new();
        let winner = board
            .winners
            .as_ref()
            .map(|(since, winners)| (*since, winners[group]));
        writes.retain(|key, write| {
            write.may_be_lost |= winner
                .is_some_and(|(since, winner)| write.at >= since && write.generation != winner);
            let is_missing = !maps.iter().all(|map| map.contains_key(key));
            let is_lost = is_missing && (write.at < until || write.may_be_lost);
            if is_lost && !write.may_be_lost {
                forbidden.push(write.at);
            }
            write.may_be_lost = false;
            !is_lost
        });
        match (forbidden.iter().min(), forbidden.iter().max()) {
            (Some(first), Some(last)) => Err(format!(
                "{name} lost {} of {total} writes, acknowledged from {first:.1?} to {last:.1?}",
                forbidden.len()
            )),
            _ => Ok(total - writes.len()),
        }
    }

    /// Returns the longest time without an acknowledged write to `group` since `from`.
    pub(super) fn outage(&self, group: usize, from: Duration) -> Duration {
        let board = self.board.get();
        let mut previous = from;
        let times = board.groups[group].times.iter().filter(|at| **at >= from);
        let gap = |at: Duration| at - std::mem::replace(&mut previous, at);
        times
            .copied()
            .chain([self.now()])
            .map(gap)
            .max()
            .unwrap_or_default()
    }

    fn name(&self, group: usize) -> String {
        let storage = if self.is_durable(group) {
            "durable"
        } else {
            "in-memory"
        };
        format!("{storage} group {group}")
    }

    /// Describes the state of every group on every running replica.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for group in 0..self.setup.groups.len() {
            let _ = write!(text, "\n  {}", self.name(group));
            for (host, status) in self.statuses(group) {
                let generation = status.generation.map(|it| format!("{:.8}", it.to_string()));
                let role = status.role;
                let voters = status.voters.len();
                let _ = write!(
                    text,
                    "\n    {host}: {role:?}, {voters} voters, {generation:?}"
                );
            }
        }
        for (host, process) in &self.board.get().processes {
            if let Some(reason) = process.network.metrics().read().not_ready() {
                let _ = write!(text, "\n  {host}: {}", reason.replace('\n', "; "));
            }
        }
        text
    }
}
