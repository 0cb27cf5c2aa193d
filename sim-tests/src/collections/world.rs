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

use super::items::Fate;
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
pub(super) const TOOK_UNTOLD: &str = "a removal had an unknown outcome";
pub(super) const SEEN_TO_GO: &str = "a change feed reported a removal";
pub(super) const SWEPT: &str = "a change feed reported a bulk removal";
pub(super) const SWAPPED: &str = "a change feed reported a swap";
pub(super) const EVICTED: &str = "a full queue evicted an entry";

pub(super) const RARE_STATES: &[&str] = &[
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
    TOOK_UNTOLD,
    SEEN_TO_GO,
    SWEPT,
    SWAPPED,
    EVICTED,
];

/// The collection and workload settings of a run.
#[derive(Clone, Debug)]
pub(super) struct Setting {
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

impl Setting {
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
pub(super) enum Phase {
    /// Applications perform random operations.
    Work,
    /// Each application must complete one write and one strong read, and then reports its contents.
    Settle,
}

/// The number of writes by outcome, and the number of strong reads.
#[derive(Default)]
struct Tally {
    acknowledged: u64,
    refused: u64,
    unknown: u64,
    reads: u64,
}

/// The shared state of a run. Clones refer to the same state.
#[derive(Clone)]
pub(super) struct World(Rc<Inner>);

struct Inner {
    setting: Setting,
    streams: Streams,
    findings: Findings,
    phase: watch::Sender<Phase>,
    now: Cell<SimTime>,
    lives: Cell<u32>,
    numbers: Cell<u64>,
    tally: RefCell<Tally>,
    failure: RefCell<Option<String>>,
}

impl World {
    pub(super) fn new(seed: u64, setting: Setting, findings: Findings) -> Self {
        Self(Rc::new(Inner {
            setting,
            streams: Streams::new(seed).branch("applications"),
            findings,
            phase: watch::Sender::new(Phase::Work),
            now: Cell::new(SimTime::ZERO),
            lives: Cell::new(0),
            numbers: Cell::new(0),
            tally: RefCell::default(),
            failure: RefCell::default(),
        }))
    }

    pub(super) fn setting(&self) -> &Setting {
        &self.0.setting
    }

    pub(super) fn streams(&self) -> &Streams {
        &self.0.streams
    }

    /// Sets the simulation time. The script calls this at every step, because the hosts' clocks
    /// drift.
    pub(super) fn tick(&self, elapsed: Duration) {
        self.0.now.set(SimTime::ZERO + elapsed);
    }

    pub(super) fn now(&self) -> SimTime {
        self.0.now.get()
    }

    pub(super) fn phase(&self) -> watch::Receiver<Phase> {
        self.0.phase.subscribe()
    }

    pub(super) fn settle(&self) {
        self.0.phase.send_replace(Phase::Settle);
    }

    /// Returns the client id for a new boot of a host.
    pub(super) fn begin_life(&self) -> ClientId {
        let life = self.0.lives.get() + 1;
        self.0.lives.set(life);
        ClientId(life)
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
    pub(super) fn fate<C, T>(&self, result: &Result<Executed<T>, WriteError<C>>) -> Fate<()> {
        let mut tally = self.0.tally.borrow_mut();
        match result {
            Ok(executed) => {
                tally.acknowledged += 1;
                Fate::Done(executed.version, ())
            }
            Err(error) => {
                if self.check(error) {
                    tally.refused += 1;
                    Fate::Refused
                } else {
                    tally.unknown += 1;
                    self.reach(UNKNOWN);
                    Fate::Unknown
                }
            }
        }
    }

    /// Returns whether `error` guarantees that the write had no effect. Records a failure if the
    /// error is unexpected.
    fn check<C>(&self, error: &WriteError<C>) -> bool {
        match error {
            WriteError::OutOfBounds(_) => self.reach(OUT_OF_BOUNDS),
            WriteError::Schema(_) => self.fail(format!(
                "schema error although all hosts use the same type: {error}"
            )),
            WriteError::Command(command) => match **command {
                CommandError::Refused(_)
                | CommandError::Undecodable(_)
                | CommandError::Unencodable { .. }
                | CommandError::TooLong { .. } => {
                    self.fail(format!("a write failed unexpectedly: {error}"))
                }
                _ => {}
            },
            _ => self.fail(format!("unknown kind of error: {error}")),
        }
        error.is_rejected()
    }

    pub(super) fn has_read(&self) {
        self.0.tally.borrow_mut().reads += 1;
    }

    pub(super) fn totals(&self) -> String {
        let tally = self.0.tally.borrow();
        format!(
            "{} writes acknowledged, {} rejected, {} unknown, {} strong reads, {} host boots",
            tally.acknowledged,
            tally.refused,
            tally.unknown,
            tally.reads,
            self.0.lives.get(),
        )
    }
}

/// Returns whether `now` includes `version`. Versions of different generations cannot be compared,
/// so the result is then `true`.
pub(super) fn reaches(now: Version, version: Version) -> bool {
    now.generation != version.generation || now.index >= version.index
}
