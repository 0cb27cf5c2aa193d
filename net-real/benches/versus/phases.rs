//! The measurements of one turn.

use std::time::Duration;

use crate::Result;
use crate::cluster::{Cluster, System};
use crate::member::Status;
use crate::options::Options;
use crate::process::Process;
use crate::tables::{Cell, Tables};
use crate::workload::{BATCH_BYTES, Mix, Outcome, SMALL_LEN, State, Workload};

const PUTS_IN_FLIGHT: usize = 256;
const BATCHES_IN_FLIGHT: usize = 32;
/// The number of single puts per batch in the overwrite phase, which leaves 16 batches in flight.
const PUTS_PER_BATCH: u64 = 15;
/// The maximum time for which a phase waits for the background work of the previous phase.
pub(crate) const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The contents of a cell whose value is not measured for the system.
const NOT_MEASURED: &str = "-";

#[derive(Clone, Copy)]
pub(crate) enum Phase {
    Latency,
    Puts,
    Overwrite,
    Footprint,
    Restart,
    Join,
}

impl Phase {
    pub(crate) const ALL: [Self; 6] = [
        Self::Latency,
        Self::Puts,
        Self::Overwrite,
        Self::Footprint,
        Self::Restart,
        Self::Join,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Latency => "latency",
            Self::Puts => "puts",
            Self::Overwrite => "overwrite",
            Self::Footprint => "footprint",
            Self::Restart => "restart",
            Self::Join => "join",
        }
    }
}

/// Starts a cluster, loads `megabytes` of state, and runs the selected phases.
pub(crate) fn run(
    system: System,
    megabytes: u64,
    options: &Options,
    tables: &mut Tables,
) -> Result<()> {
    let mut turn = Turn {
        cluster: Cluster::start(system, options)?,
        state: State::of_megabytes(megabytes),
        system,
        options,
        tables,
    };
    turn.load()?;
    for phase in &options.phases {
        if matches!(phase, Phase::Restart | Phase::Join) && !system.is_smalti() {
            continue;
        }
        if !turn.cluster.settle(SETTLE_TIMEOUT)? {
            let name = phase.name();
            turn.note(&format!("the members were still writing before `{name}`"));
        }
        match phase {
            Phase::Latency => turn.latency()?,
            Phase::Puts => turn.puts()?,
            Phase::Overwrite => turn.overwrite()?,
            Phase::Footprint => turn.footprint()?,
            Phase::Restart => {
                let time = turn.cluster.restart(options.timeout)?;
                turn.add_time("Restart of a follower after kill -9", time);
            }
            Phase::Join => {
                let time = turn.cluster.join(options.timeout)?;
                turn.add_time("Join of a new member", time);
            }
        }
    }
    Ok(())
}

struct Turn<'a> {
    cluster: Cluster,
    state: State,
    system: System,
    options: &'a Options,
    tables: &'a mut Tables,
}

/// The outcome of a workload, and its effects on Smalti's members.
struct Measured {
    outcome: Outcome,
    /// The number of bytes that a member has written, on average.
    written: u64,
    /// The increase of the Raft term.
    elections: u64,
    /// The number of members that have compacted their log.
    compacted: usize,
}

impl Turn<'_> {
    fn load(&mut self) -> Result<()> {
        let measured = self.measure(Mix::Batches, BATCHES_IN_FLIGHT)?;
        let outcome = &measured.outcome;
        if outcome.batches == 0 {
            return Err("no batch was written".into());
        }
        if !outcome.is_complete {
            let requested = self.state.megabytes();
            self.state.batches = outcome.batches;
            self.note(&format!("timeout while loading {requested} MB"));
        }
        let elections = if self.system.is_smalti() {
            measured.elections.to_string()
        } else {
            NOT_MEASURED.to_owned()
        };
        let cells = [
            ("MB/s", rate(outcome.batches * BATCH_BYTES, 1e6, outcome)),
            ("Longest wait (ms)", millis(outcome.longest)),
            ("Failed", outcome.failed.to_string()),
            ("Elections", elections),
        ];
        self.add("Loading the state in batches of 50 kB", &cells);
        Ok(())
    }

    fn latency(&mut self) -> Result<()> {
        let outcome = self.measure(Mix::Puts, 1)?.outcome;
        let cells = [
            ("Median (ms)", millis(outcome.median)),
            ("p99 (ms)", millis(outcome.p99)),
            ("Failed", outcome.failed.to_string()),
        ];
        self.add("Puts of 100 B, 1 in flight", &cells);
        Ok(())
    }

    fn puts(&mut self) -> Result<()> {
        let measured = self.measure(Mix::Puts, PUTS_IN_FLIGHT)?;
        let per_put = measured.written as f64 / measured.outcome.puts as f64;
        let title = "Puts of 100 B, 256 in flight";
        let throughput = (
            "Puts/s",
            rate(measured.outcome.puts, 1.0, &measured.outcome),
        );
        let written = ("Written per put (B)", number(per_put));
        self.add_workload(title, &measured, throughput, written);
        Ok(())
    }

    /// Mixes single puts with batches that overwrite the state. Single puts alone would require
    /// minutes to grow the log of a large state until the next snapshot.
    fn overwrite(&mut self) -> Result<()> {
        let measured = self.measure(Mix::Both(PUTS_PER_BATCH), PUTS_IN_FLIGHT)?;
        let outcome = &measured.outcome;
        let bytes = outcome.batches * BATCH_BYTES + outcome.puts * SMALL_LEN as u64;
        if !outcome.is_complete {
            let megabytes = bytes / 1_000_000;
            self.note(&format!("timeout after overwriting {megabytes} MB"));
        }
        let title = "Puts of 100 B while batches overwrite the state, 256 in flight";
        let throughput = ("MB/s", rate(bytes, 1e6, outcome));
        let per_byte = measured.written as f64 / bytes as f64;
        let written = ("Written per byte (B)", number(per_byte));
        self.add_workload(title, &measured, throughput, written);
        Ok(())
    }

    fn footprint(&mut self) -> Result<()> {
        let largest = |read: fn(&Process) -> Result<u64>| {
            let mut members = self.cluster.members.iter();
            members.try_fold(0, |largest, member| Result::Ok(read(member)?.max(largest)))
        };
        let cells = [
            ("Memory (MB)", largest(Process::memory)?),
            ("Peak memory (MB)", largest(Process::peak_memory)?),
            ("Disk (MB)", self.cluster.disk_usage()?),
            ("BTreeMap (MB)", self.cluster.baseline_memory(self.state)?),
        ];
        let cells = cells.map(|(name, bytes)| (name, number(bytes as f64 / 1e6)));
        self.add("Footprint of the largest member", &cells);
        Ok(())
    }

    fn measure(&mut self, mix: Mix, in_flight: usize) -> Result<Measured> {
        let workload = Workload {
            state: self.state,
            mix,
            in_flight,
            limit: match mix {
                Mix::Puts => self.options.duration,
                Mix::Batches | Mix::Both(_) => self.options.timeout,
            },
            awaits_finish: matches!(mix, Mix::Both(_)) && self.system.is_smalti(),
        };
        let (before, written) = (self.cluster.statuses(), self.cluster.written()?);
        let compacted = |now: &[Status]| {
            let pairs = before.iter().zip(now);
            let pairs = pairs.filter(|(before, now)| now.first_retained > before.first_retained);
            pairs.count()
        };
        let all_have_compacted = |now: &[Status]| compacted(now) == now.len();
        let outcome = self.cluster.run(workload, all_have_compacted)?;
        let after = self.cluster.statuses();
        let term = |statuses: &[Status]| statuses.iter().map(|it| it.term).fold(0, u64::max);
        Ok(Measured {
            outcome,
            written: self.cluster.written()? - written,
            elections: term(&after).saturating_sub(term(&before)),
            compacted: compacted(&after),
        })
    }

    /// Adds the client's view of a workload to one table, and its cost for Smalti to another.
    fn add_workload(&mut self, title: &str, measured: &Measured, throughput: Cell, written: Cell) {
        let cells = [
            throughput,
            ("p99.9 (ms)", millis(measured.outcome.p999)),
            ("Longest wait (ms)", millis(measured.outcome.longest)),
            ("Failed", measured.outcome.failed.to_string()),
        ];
        self.add(title, &cells);
        if self.system.is_smalti() {
            let cells = [
                written,
                ("Elections", measured.elections.to_string()),
                ("Members that compacted", measured.compacted.to_string()),
            ];
            self.add(&format!("{title}: Smalti's members"), &cells);
        }
    }

    fn add_time(&mut self, title: &str, time: Option<Duration>) {
        self.add(title, &[("Time until online (s)", seconds(time))]);
    }

    fn add(&mut self, title: &str, cells: &[Cell]) {
        let labels = [
            ("System", self.system.to_string()),
            ("State (MB)", self.state.megabytes().to_string()),
        ];
        self.tables.add(title, &labels, cells);
    }

    fn note(&mut self, text: &str) {
        let (system, megabytes) = (self.system, self.state.megabytes());
        let note = format!("{system} with {megabytes} MB: {text}");
        self.tables.note(note);
    }
}

/// Formats the number of `unit`s per second.
pub(crate) fn rate(amount: u64, unit: f64, outcome: &Outcome) -> String {
    number(amount as f64 / unit / outcome.elapsed.as_secs_f64())
}

pub(crate) fn seconds(time: Option<Duration>) -> String {
    time.map_or("timeout".to_owned(), |time| number(time.as_secs_f64()))
}

pub(crate) fn millis(time: Duration) -> String {
    number(time.as_secs_f64() * 1e3)
}

/// Formats a value with fewer decimals the larger it is.
pub(crate) fn number(value: f64) -> String {
    match value {
        ..10.0 => format!("{value:.2}"),
        ..100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}
