//! The oracles of a consumer group, which state the guarantees in the chapter on logs.

use std::collections::{BTreeMap, BTreeSet};

use smalti::PeerId;

use super::calls::{Health, Job, WorkerPlan};
use super::trials::TrialRequest;
use crate::api::journal::{Journal, Period, Stamp};

/// The number of lost deliveries after which a message becomes a dead letter.
const LOST_MAX: usize = 10;

const REPEATED: &str = "a moved consumer group repeated a message";
const TEN_FAILURES: &str = "a message was processed after ten attempts";
pub(in crate::api) const COVERAGE: [&str; 2] = [REPEATED, TEN_FAILURES];

#[derive(Debug)]
pub(super) struct DeliveryRecord {
    pub(super) offset: u64,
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
        let stalls = stalls.filter(|it| it.health == Health::Stalls).count();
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
