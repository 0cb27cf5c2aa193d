//! The state that all collections and hosts of a run share.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use smalti_core::collections::{CollectionConfig, Executed, WriteError};
use smalti_core::groups::{CommandError, ConsensusConfig, Storage, Version, WriteKey};
use smalti_core::watch;
use smalti_sim::history::ClientId;
use smalti_sim::rng::Streams;
use smalti_sim::time::SimTime;

use super::items::WriteOutcome;
use crate::cluster::Findings;

pub(super) const DURABLE: &str = "the collections were durable";
pub(super) const VOLATILE: &str = "the collections were in memory";
pub(super) const GUARDED: &str = "writing required a secret";
pub(super) const UNKNOWN: &str = "a write had an unknown outcome";
pub(super) const OUT_OF_BOUNDS: &str = "a write used an index that was out of bounds";
pub(super) const DISCARDED: &str = "two generations met, and one was discarded";
pub(super) const RECOVERED: &str = "a collection was recovered from its surviving state";
pub(super) const SNAPSHOT: &str = "a replica was restored from a snapshot";
pub(super) const LAGGED: &str = "a change feed lagged";
pub(super) const LAGGED_LIVE: &str = "a change feed lagged after it had caught up";
pub(super) const LOST_RACE: &str = "a writer lost the race for a write-once value";
pub(super) const REMOVAL_UNKNOWN: &str = "a removal had an unknown outcome";
pub(super) const REMOVAL_OBSERVED: &str = "a change feed reported a removal";
pub(super) const BULK_REMOVAL_OBSERVED: &str = "a change feed reported a bulk removal";
pub(super) const SWAPPED: &str = "a change feed reported a swap";
pub(super) const EVICTED: &str = "a full queue evicted an entry";

pub(super) const COVERAGE_POINTS: &[&str] = &[
    DURABLE,
    VOLATILE,
    GUARDED,
    UNKNOWN,
    OUT_OF_BOUNDS,
    DISCARDED,
    SNAPSHOT,
    LAGGED,
    LAGGED_LIVE,
    LOST_RACE,
    REMOVAL_UNKNOWN,
    REMOVAL_OBSERVED,
    BULK_REMOVAL_OBSERVED,
    SWAPPED,
    EVICTED,
];

/// The collection and workload settings of a run.
#[derive(Clone, Debug)]
pub(super) struct CollectionSetting {
    pub(super) config: ConsensusConfig,
    pub(super) storage: Storage,
    /// The number of writing hosts, which have the lowest indices. The other hosts only read.
    pub(super) writers: usize,
    /// The secret that writers must know, if any. Readers only know its verifier.
    pub(super) write_secret: Option<WriteKey>,
    /// The mean time between two operations of a host.
    pub(super) pace: Duration,
    pub(super) command_timeout: Duration,
    /// Whether items of a `Vec` are swapped. If so, the order of appended items cannot be checked.
    pub(super) swaps: bool,
    /// Whether queues are sometimes bounded. If so, an insertion can evict an entry.
    pub(super) capacities: bool,
}

impl CollectionSetting {
    pub(super) fn collection_config(&self, writes: bool) -> CollectionConfig {
        let config = CollectionConfig::default()
            .with_consensus_config(self.config.clone())
            .with_storage(self.storage)
            .with_command_timeout(self.command_timeout);
        match &self.write_secret {
            Some(secret) if writes => config.with_write_secret(secret.clone()),
            Some(secret) => config.with_write_verifier(secret.verifier()),
            None => config,
        }
    }
}

/// The phase of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WorkloadPhase {
    /// Applications perform random operations.
    Work,
    /// Each application must complete one write and one strong read, and then reports its contents.
    Settle,
}

/// The number of writes by outcome, and the number of strong reads.
#[derive(Default)]
struct Tally {
    acknowledged: u64,
    rejected: u64,
    unknown: u64,
    reads: u64,
}

/// The shared state of a run. Clones refer to the same state.
#[derive(Clone)]
pub(super) struct RunContext(Rc<RunState>);

struct RunState {
    setting: CollectionSetting,
    streams: Streams,
    findings: Findings,
    phase: watch::Sender<WorkloadPhase>,
    now: Cell<SimTime>,
    boots: Cell<u32>,
    numbers: Cell<u64>,
    tally: RefCell<Tally>,
    failure: RefCell<Option<String>>,
}

impl RunContext {
    pub(super) fn new(seed: u64, setting: CollectionSetting, findings: Findings) -> Self {
        crate::values::seed_hash_order(seed);
        Self(Rc::new(RunState {
            setting,
            streams: Streams::new(seed).branch("applications"),
            findings,
            phase: watch::Sender::new(WorkloadPhase::Work),
            now: Cell::new(SimTime::ZERO),
            boots: Cell::new(0),
            numbers: Cell::new(0),
            tally: RefCell::default(),
            failure: RefCell::default(),
        }))
    }

    pub(super) fn setting(&self) -> &CollectionSetting {
        &self.0.setting
    }

    pub(super) fn streams(&self) -> &Streams {
        &self.0.streams
    }

    /// Sets the simulation time. The hosts' own clocks drift, so the script provides a common time
    /// by calling this at every step.
    pub(super) fn tick(&self, elapsed: Duration) {
        self.0.now.set(SimTime::ZERO + elapsed);
    }

    pub(super) fn now(&self) -> SimTime {
        self.0.now.get()
    }

    pub(super) fn phase(&self) -> watch::Receiver<WorkloadPhase> {
        self.0.phase.subscribe()
    }

    pub(super) fn settle(&self) {
        self.0.phase.send_replace(WorkloadPhase::Settle);
    }

    /// Returns the client id for a new boot of a host.
    pub(super) fn begin_boot(&self) -> ClientId {
        let boot = self.0.boots.get() + 1;
        self.0.boots.set(boot);
        ClientId(boot)
    }

    /// Returns a unique number that is greater than all previous ones.
    pub(super) fn number(&self) -> u64 {
        let number = self.0.numbers.get() + 1;
        self.0.numbers.set(number);
        number
    }

    pub(super) fn reach(&self, state: &'static str) {
        self.0.findings.reach(state);
    }

    /// Records a failure. Only the first failure is retained.
    pub(super) fn fail(&self, cause: String) {
        self.0.failure.borrow_mut().get_or_insert(cause);
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.0.failure.borrow().clone()
    }

    /// Classifies and counts the result of a write.
    pub(super) fn classify<C, T>(
        &self,
        result: &Result<Executed<T>, WriteError<C>>,
    ) -> WriteOutcome<()> {
        let mut tally = self.0.tally.borrow_mut();
        match result {
            Ok(executed) => {
                tally.acknowledged += 1;
                WriteOutcome::Done(executed.version, ())
            }
            Err(error) => {
                if self.check(error) {
                    tally.rejected += 1;
                    WriteOutcome::Rejected
                } else {
                    tally.unknown += 1;
                    self.reach(UNKNOWN);
                    WriteOutcome::Unknown
                }
            }
        }
    }

    /// Returns whether `error` guarantees that the write had no effect. Records a failure if the
    /// error is unexpected.
    fn check<C>(&self, error: &WriteError<C>) -> bool {
        match error {
            WriteError::OutOfBounds(_) => self.reach(OUT_OF_BOUNDS),
            WriteError::IncompatibleKey(_) | WriteError::Undecodable(_) => self.fail(format!(
                "type error although all hosts use the same type: {error}"
            )),
            WriteError::Command(command) => match **command {
                CommandError::Refused(_)
                | CommandError::Undecodable(_)
                | CommandError::Unencodable { .. }
                | CommandError::TooLong { .. } => {
                    self.fail(format!("a write failed unexpectedly: {error}"));
                }
                _ => {}
            },
            _ => self.fail(format!("unknown kind of error: {error}")),
        }
        error.is_rejected()
    }

    pub(super) fn count_read(&self) {
        self.0.tally.borrow_mut().reads += 1;
    }

    pub(super) fn totals(&self) -> String {
        let tally = self.0.tally.borrow();
        format!(
            "{} writes acknowledged, {} rejected, {} unknown, {} strong reads, {} host boots",
            tally.acknowledged,
            tally.rejected,
            tally.unknown,
            tally.reads,
            self.0.boots.get(),
        )
    }
}

/// Returns whether the state at version `now` includes the write at `version`. Versions of
/// different generations cannot be compared, so the result is `true` for them.
pub(super) fn includes(now: Version, version: Version) -> bool {
    now.generation != version.generation || now.index >= version.index
}
