//! The oracles of a consumer group, which state the guarantees in the chapter on logs.

use std::collections::{BTreeMap, BTreeSet};

use smalti::PeerId;

use super::calls::{Health, Job, WORKERS, WorkerPlan};
use super::trials::TrialRequest;
use crate::api::journal::{Journal, Period, ProcessIndex, Stamp};

/// The number of lost deliveries after which a message becomes a dead letter.
const LOST_MAX: usize = 10;

/// The number of exits in a world after which the restarted nodes no longer start such workers.
const EXITS_MAX: usize = 3;

const REPEATED: &str = "a moved consumer group repeated a message";
const TEN_FAILURES: &str = "a message was processed after ten attempts";
const AFTER_EXIT: &str = "a message was delivered again after its worker had exited";
pub(in crate::api) const COVERAGE: [&str; 3] = [REPEATED, TEN_FAILURES, AFTER_EXIT];

#[derive(Debug)]
pub(super) struct DeliveryRecord {
    pub(super) group: &'static str,
    pub(super) offset: u64,
    pub(super) attempt: u32,
    pub(super) job: Job,
    /// The call of `recv` or `recv_many`.
    pub(super) period: Period,
    pub(super) health: Health,
    pub(super) is_processed: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct MoveRecord {
    pub(super) offset: u64,
    /// The time in which the move can take effect. It ends only if the call succeeds, and never
    /// begins if the call is refused.
    pub(super) period: Period,
}

/// A time in which all jobs fail.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutageRecord {
    pub(super) period: Period,
    /// The behaviour of all workers in that time.
    pub(super) health: Health,
}

#[derive(Debug, Default)]
pub(in crate::api) struct LogRecords {
    /// The acknowledged appends, by offset.
    pub(super) appended: BTreeMap<u64, Job>,
    pub(super) deliveries: Vec<DeliveryRecord>,
    pub(super) moves: Vec<MoveRecord>,
    /// The times in which the dead letters can have been requeued.
    pub(super) requeues: Vec<Period>,
    /// The processes whose workers have exited, until the script shuts them down.
    pub(super) exiting: Vec<ProcessIndex>,
    exits: usize,
    /// Whether the steps have ended, so that a worker that exits no longer stops its node.
    pub(super) has_ended_exits: bool,
    /// The offsets that a worker or the operator has tried to reject.
    pub(super) rejected: BTreeSet<u64>,
    /// The workers that each node starts again after a restart.
    pub(super) plans: BTreeMap<usize, Vec<WorkerPlan>>,
    pub(super) trial: Option<TrialRequest>,
    pub(super) leader: Option<PeerId>,
    pub(super) outage: Option<OutageRecord>,
    /// Whether a node has tried to limit the retention.
    pub(super) has_retention: bool,
}

impl LogRecords {
    /// Makes the script shut `process` down, and restart its `node`.
    pub(super) fn request_exit(&mut self, process: ProcessIndex, node: usize) {
        self.exiting.push(process);
        self.exits += 1;
        if let Some(plans) = self
            .plans
            .get_mut(&node)
            .filter(|_| self.exits >= EXITS_MAX)
        {
            plans.retain(|plan| !matches!(plan.health, Health::Exits(_)));
        }
    }

    /// Returns whether an operator can have reset the attempts between two deliveries.
    fn may_reset_attempts(&self, one: &DeliveryRecord, other: &DeliveryRecord) -> bool {
        let from = one.period.from.min(other.period.from);
        let until = one.period.until.max(other.period.until);
        let moves = self.moves.iter().map(|it| &it.period);
        let mut resets = moves.chain(&self.requeues);
        one.group == WORKERS && resets.any(|it| it.from < until && from < it.until)
    }

    fn deliveries_of(&self, offset: u64) -> impl Iterator<Item = &DeliveryRecord> {
        self.deliveries.iter().filter(move |it| it.offset == offset)
    }

    /// Returns the moves that can be the latest one at some time in `period`. The creation of the
    /// consumer group counts as a move.
    fn latest_moves(&self, period: Period) -> Vec<MoveRecord> {
        let creation = MoveRecord {
            offset: 0,
            period: Stamp::default().until(Stamp::default()),
        };
        let is_latest = |it: &MoveRecord| {
            let replaces = |other: &MoveRecord| {
                it.period.until < other.period.from && other.period.until < period.from
            };
            it.period.from < period.until && !self.moves.iter().any(replaces)
        };
        let moves = [creation].into_iter().chain(self.moves.iter().copied());
        moves.filter(is_latest).collect()
    }
}

impl Journal {
    /// Records a delivery, and checks that each earlier one of its message has counted as an
    /// attempt, however it has ended.
    pub(super) fn record_delivery(&mut self, delivery: DeliveryRecord) {
        let logs = &self.logs;
        let earlier = || {
            let all = logs.deliveries_of(delivery.offset);
            all.filter(|it| it.group == delivery.group)
        };
        let follows_exit = earlier().any(|it| matches!(it.health, Health::Exits(_)));
        let violation = earlier()
            .find(|it| it.attempt == delivery.attempt && !logs.may_reset_attempts(it, &delivery))
            .map(|it| format!("a received delivery is no attempt: {it:?} precedes {delivery:?}"));
        if follows_exit {
            self.coverage.reach(AFTER_EXIT);
        }
        if let Some(violation) = violation {
            self.fail(violation);
        }
        self.logs.deliveries.push(delivery);
    }

    /// Returns the behaviour of all workers, if an outage is in progress.
    pub(super) fn outage_health(&mut self) -> Option<Health> {
        let now = self.stamp();
        let outage = self.logs.outage?;
        outage
            .period
            .contains(now.until(now))
            .then_some(outage.health)
    }

    /// Returns whether a rejection or lost deliveries can have turned a message into a dead letter.
    fn explains_dead_letter(&self, offset: u64) -> bool {
        let stalls = self.logs.deliveries_of(offset);
        // A worker that has exited holds its deliveries for as long as its shutdown is delayed.
        let stalls = stalls
            .filter(|it| matches!(it.health, Health::Stalls | Health::Exits(_)))
            .count();
        // A fault can lose the delivery of its own node, and another one during the failover.
        self.logs.rejected.contains(&offset) || stalls + 2 * self.faults.len() >= LOST_MAX
    }

    /// Checks the history of a consumer group that has completed all messages.
    pub(super) fn check_consumer_group(&mut self, dead_letters: &[u64]) -> Result<(), String> {
        let now = self.stamp();
        let logs = &self.logs;
        let mut letters = dead_letters.iter();
        if let Some(offset) = letters.find(|it| !self.explains_dead_letter(**it)) {
            return Err(format!("a dead letter has no cause: offset {offset}"));
        }
        for delivery in &logs.deliveries {
            let offset = delivery.offset;
            if logs
                .appended
                .get(&offset)
                .is_some_and(|it| *it != delivery.job)
            {
                return Err(format!("a worker receives a wrong message: {delivery:?}"));
            }
            // A dead letter can be requeued.
            let moves = logs.latest_moves(delivery.period);
            if moves.iter().all(|it| offset < it.offset) && !self.explains_dead_letter(offset) {
                return Err(format!(
                    "a moved consumer group delivers an earlier message: {delivery:?}"
                ));
            }
        }
        let moves = logs.latest_moves(now.until(now));
        let first = moves.iter().map(|it| it.offset).max();
        let since = moves.iter().map(|it| it.period.from).min();
        let (first, since) = first.zip(since).expect("some move is the latest");
        for (offset, _) in logs.appended.range(first..) {
            let processed = || logs.deliveries_of(*offset).filter(|it| it.is_processed);
            if processed().any(|it| it.period.until > since) {
                if processed().any(|it| it.period.until < since) {
                    self.coverage.reach(REPEATED);
                }
                if logs.deliveries_of(*offset).count() > LOST_MAX {
                    self.coverage.reach(TEN_FAILURES);
                }
            } else if !dead_letters.contains(offset) {
                let since = since.time;
                return Err(format!(
                    "a message is complete although no worker has processed it: offset {offset}, \
                     since {since:?}"
                ));
            }
        }
        Ok(())
    }
}
