//! The cluster of one turn, and the measurements that all phases share.

use std::time::Duration;

use crate::Result;
use crate::cluster::Cluster;
use crate::consumer::{Received, between};
use crate::node::member::Status;
use crate::operation::Operation;
use crate::options::Options;
use crate::system::{Service, System};
use crate::tables::{Cell, Label, Tables, Value};
use crate::values::State;
use crate::workload::{Mix, Outcome, Workload};

/// The number of requests in flight in a measurement of throughput.
pub(super) const PIPELINED: usize = 256;
/// The maximum time for which a measurement waits for the background work of the previous one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of requests of each client before its first measurement.
const WARM_UP_REQUESTS: u64 = 20;

pub(super) struct Turn<'a> {
    pub(super) cluster: Cluster,
    pub(super) system: System,
    pub(super) options: &'a Options,
    /// The loaded keys of a map.
    pub(super) state: State,
    /// The number of messages that the consumer has to receive, which is the next message number.
    pub(super) messages: u64,
    /// The labels of all rows of this turn.
    pub(super) labels: Vec<Label>,
    tables: &'a mut Tables,
}

/// The outcome of a workload, and its cost.
pub(super) struct Measured {
    pub(super) outcome: Outcome,
    /// The CPU time of all processes.
    cpu_time: Duration,
    /// The number of bytes that a member has written, on average.
    pub(super) written: u64,
    /// The increase of Smalti's Raft term.
    pub(super) elections: u64,
    /// The number of Smalti's members that have compacted their log.
    pub(super) compacted: usize,
}

impl<'a> Turn<'a> {
    pub(super) fn start(
        system: System,
        service: Service,
        options: &'a Options,
        tables: &'a mut Tables,
    ) -> Result<Self> {
        Ok(Self {
            cluster: Cluster::start(system, service, options)?,
            system,
            options,
            state: State::of_megabytes(0),
            messages: 0,
            labels: vec![("System", system.to_string())],
            tables,
        })
    }

    /// Returns a workload that runs for the configured duration.
    pub(super) fn timed(&self, mix: Mix, in_flight: usize) -> Workload {
        Workload {
            mix,
            first: self.messages,
            count: u64::MAX,
            in_flight,
            limit: self.options.duration,
            awaits_finish: false,
        }
    }

    /// Returns a workload of `count` requests.
    pub(super) fn counted(&self, mix: Mix, in_flight: usize, count: u64) -> Workload {
        Workload {
            count,
            limit: self.options.timeout,
            ..self.timed(mix, in_flight)
        }
    }

    /// Sends a few requests, so that the clients have sessions and have found the leader.
    pub(super) fn warm_up(&mut self, mix: Mix) -> Result<()> {
        self.prepare(self.counted(mix, 1, WARM_UP_REQUESTS))
    }

    /// Runs a counted workload whose speed is irrelevant. All requests must succeed.
    pub(super) fn prepare(&mut self, workload: Workload) -> Result<()> {
        require_all(&self.cluster.run(workload, |_| true)?, workload)
    }

    /// Waits until the members have finished their background work.
    pub(super) fn settle(&mut self) -> Result<()> {
        if !self.cluster.settle(SETTLE_TIMEOUT)? {
            self.note("the members were still writing before a measurement");
        }
        Ok(())
    }

    /// Runs a workload on an idle cluster. A workload that awaits `Finish` continues until all
    /// members have compacted their log.
    pub(super) fn measure(&mut self, workload: Workload) -> Result<Measured> {
        self.settle()?;
        let before = self.cluster.statuses();
        let written = self.cluster.written()?;
        let compacted = |now: &[Status]| {
            let pairs = before.iter().zip(now);
            let pairs = pairs.filter(|(before, now)| now.first_retained > before.first_retained);
            pairs.count()
        };
        let all_have_compacted = |now: &[Status]| compacted(now) == now.len();
        let cpu_time = self.cluster.cpu_time()?;
        let outcome = self.cluster.run(workload, all_have_compacted)?;
        let cpu_time = self.cluster.cpu_time()? - cpu_time;
        if let Some(error) = &outcome.error {
            self.note(&format!("{} requests failed: {error}", outcome.failed));
        }
        let after = self.cluster.statuses();
        let term = |statuses: &[Status]| statuses.iter().map(|it| it.term).fold(0, u64::max);
        Ok(Measured {
            outcome,
            cpu_time,
            written: self.cluster.written()? - written,
            elections: term(&after).saturating_sub(term(&before)),
            compacted: compacted(&after),
        })
    }

    /// Runs a workload whose requests produce `per_request` messages each, and returns the results
    /// of the consumer. The first cell is the rate, and has the header `unit`.
    pub(super) fn deliver(
        &mut self,
        workload: Workload,
        per_request: u64,
        unit: &'static str,
    ) -> Result<[Cell; 7]> {
        let measured = self.measure(workload)?;
        let cpu_time = self.cluster.cpu_time()?;
        self.messages += measured.outcome.sent() * per_request;
        let received = self.receive()?;
        let cpu_time = measured.cpu_time + (self.cluster.cpu_time()? - cpu_time);
        let elapsed = between(measured.outcome.started, received.ended);
        Ok([
            (unit, Value::rate(received.count as f64, elapsed)),
            (
                "Median (ms)",
                Value::millis(received.latencies.quantile(0.5)),
            ),
            ("p99 (ms)", Value::millis(received.latencies.quantile(0.99))),
            cpu_cell(cpu_time, received.count),
            ("Failed", Value::Total(measured.outcome.failed)),
            ("Lost", Value::Total(received.lost)),
            ("Duplicated", Value::Total(received.duplicated)),
        ])
    }

    /// Waits until the consumer has received all messages or has stopped receiving.
    pub(super) fn receive(&mut self) -> Result<Received> {
        self.cluster.receive(self.messages, self.options.timeout)
    }

    pub(super) fn add(&mut self, title: &str, cells: &[Cell]) {
        self.tables.add(title, &self.labels, cells);
    }

    /// Adds a row to a table that has several operations for each system.
    pub(super) fn add_operation(&mut self, title: &str, operation: Operation, cells: &[Cell]) {
        let labels = [&[("Operation", operation.to_string())], &self.labels[..]].concat();
        self.tables.add(title, &labels, cells);
    }

    pub(super) fn note(&mut self, text: &str) {
        self.tables.note(format!("{}: {text}", self.system));
    }
}

impl Measured {
    /// Returns the usual results. The first cell is the rate, and has the header `unit`.
    pub(super) fn cells(&self, unit: &'static str) -> [Cell; 7] {
        self.scaled_cells(unit, 1.0)
    }

    /// Returns the usual results of a workload whose requests are `per_request` operations each.
    pub(super) fn scaled_cells(&self, unit: &'static str, per_request: f64) -> [Cell; 7] {
        let outcome = &self.outcome;
        let latencies = &self.outcome.latencies;
        let operations = outcome.succeeded as f64 * per_request;
        [
            (unit, Value::rate(operations, outcome.elapsed)),
            ("Median (ms)", Value::millis(latencies.quantile(0.5))),
            ("p99 (ms)", Value::millis(latencies.quantile(0.99))),
            ("p99.9 (ms)", Value::millis(latencies.quantile(0.999))),
            ("Longest (ms)", Value::millis(latencies.longest)),
            cpu_cell(self.cpu_time, operations as u64),
            ("Failed", Value::Total(outcome.failed)),
        ]
    }
}

/// Returns the CPU time per operation.
pub(super) fn cpu_cell(cpu_time: Duration, operations: u64) -> Cell {
    let micros = cpu_time.as_secs_f64() * 1e6 / operations as f64;
    ("CPU (us/op)", Value::Median(micros))
}

/// Returns an error unless all requests of a counted workload have succeeded.
pub(super) fn require_all(outcome: &Outcome, workload: Workload) -> Result<()> {
    let succeeded = outcome.succeeded;
    let count = workload.count;
    match &outcome.error {
        Some(error) => Err(format!("{} requests failed: {error}", outcome.failed).into()),
        None if succeeded < count => {
            Err(format!("timeout after {succeeded} of {count} requests").into())
        }
        None => Ok(()),
    }
}
