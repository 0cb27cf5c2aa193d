//! A black-box checker for the history of a grow-only set.
//!
//! Each value is written once and is never removed. A strong read must return every value that was
//! acknowledged or read before the read began.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::history::{Entry, Event, Ranges, contains};

/// The number of example values in a violation message.
const EXAMPLES: usize = 3;

/// The result of checking a history.
#[derive(Debug, Default)]
pub(crate) struct CheckReport {
    /// The number of writes and strong reads that were started.
    pub(crate) operations: usize,
    /// The number of acknowledged writes.
    pub(crate) acknowledged: usize,
    /// The acknowledged values that are missing from the final read of a running client.
    pub(crate) lost: BTreeSet<u64>,
    /// The longest period without an acknowledged write.
    pub(crate) longest_pause: Duration,
    /// The violations. The run has passed if this is empty.
    pub(crate) violations: Vec<String>,
}

impl CheckReport {
    /// Creates a passing report. Schedules that run their own checks use this instead of the
    /// history checker.
    pub(crate) fn passed(acknowledged: usize, longest_pause: Duration) -> Self {
        Self {
            operations: acknowledged,
            acknowledged,
            longest_pause,
            ..Self::default()
        }
    }
}

/// A pending strong read.
struct PendingRead {
    /// The number of values in `HistoryChecker::known` when the read began. The read must return
    /// all of those values.
    known: usize,
    /// Whether clients had been instructed to stop writing before the read began.
    is_last: bool,
}

/// The state of the checker while it scans a history.
#[derive(Default)]
struct HistoryChecker {
    report: CheckReport,
    /// The history index at which the write of each value began.
    written: BTreeMap<u64, usize>,
    acknowledged: BTreeSet<u64>,
    rejected: BTreeSet<u64>,
    repeated: BTreeSet<u64>,
    /// All values that have been acknowledged or read, in history order.
    known: Vec<u64>,
    seen: BTreeSet<u64>,
    reads: BTreeMap<u32, PendingRead>,
    /// For each running client, the acknowledged values that are missing from its final read. The
    /// value is `None` until that read has completed.
    running: BTreeMap<u32, Option<BTreeSet<u64>>>,
    /// The pending writes of each client.
    open: BTreeMap<u32, BTreeSet<u64>>,
    stale: BTreeSet<u64>,
    healed: Option<(usize, Duration)>,
    has_stopped: bool,
    /// The time from the end of the faults until each client's first new write was acknowledged.
    resumed_after: BTreeMap<u32, Duration>,
}

/// Checks a complete history. Each client that is running at the end must have completed a write
/// within `bound` after the faults.
pub(crate) fn check(history: &[Entry], bound: Duration) -> CheckReport {
    let mut checker = HistoryChecker::default();
    for (index, entry) in history.iter().enumerate() {
        checker.step(index, entry);
    }
    checker.report.longest_pause = longest_pause(history);
    checker.conclude(bound)
}

impl HistoryChecker {
    fn step(&mut self, index: usize, entry: &Entry) {
        let client = entry.client;
        match &entry.event {
            Event::Started => {
                self.running.insert(client, None);
            }
            Event::Write(value) => {
                self.report.operations += 1;
                self.written.insert(*value, index);
                self.open.entry(client).or_default().insert(*value);
                self.running.entry(client).or_default();
            }
            Event::Acknowledged(value) | Event::Repeated(value) => {
                self.close(client, *value);
                self.acknowledged.insert(*value);
                self.learn(*value);
                if matches!(entry.event, Event::Repeated(_)) {
                    self.repeated.insert(*value);
                }
                if let Some((healed, at)) = self.healed
                    && self.written.get(value).is_some_and(|begun| *begun > healed)
                {
                    self.resumed_after.entry(client).or_insert(entry.at - at);
                }
            }
            Event::Refused(value, _) => {
                self.close(client, *value);
                self.rejected.insert(*value);
            }
            Event::Unknown(value, _) => self.close(client, *value),
            Event::BeginsRead(number) => {
                self.report.operations += 1;
                let pending = PendingRead {
                    known: self.known.len(),
                    is_last: self.has_stopped,
                };
                self.reads.insert(*number, pending);
            }
            Event::Read(number, returned) => self.read(client, *number, returned),
            Event::Healed => self.healed = Some((index, entry.at)),
            Event::Ended => {
                self.running.remove(&client);
                self.open.remove(&client);
            }
            Event::Stop => self.has_stopped = true,
            Event::Unread(..) | Event::Settled | Event::Ready | Event::Fault(_) => {}
            // The cluster and the schedules check these events.
            Event::Failed(_)
            | Event::Intact
            | Event::Received(_)
            | Event::Application(_)
            | Event::Completed(..)
            | Event::Served(_)
            | Event::Processed(_) => {}
        }
    }

    /// Marks the write of `value` as no longer pending.
    fn close(&mut self, client: u32, value: u64) {
        if let Some(open) = self.open.get_mut(&client) {
            open.remove(&value);
        }
    }

    fn learn(&mut self, value: u64) {
        if self.seen.insert(value) {
            self.known.push(value);
        }
    }

    fn read(&mut self, client: u32, number: u32, returned: &Ranges) {
        let Some(pending) = self.reads.remove(&number) else {
            let text = format!("client {client} answered a read that was not requested");
            self.report.violations.push(text);
            return;
        };
        let known = self.known[..pending.known].iter().copied();
        let missing: BTreeSet<u64> = known.filter(|it| !contains(returned, *it)).collect();
        if pending.is_last {
            let lost = missing.intersection(&self.acknowledged).copied();
            self.running.insert(client, Some(lost.collect()));
        }
        self.stale.extend(missing);
        for value in returned.iter().flat_map(|(first, last)| *first..=*last) {
            self.learn(value);
        }
    }

    fn conclude(mut self, bound: Duration) -> CheckReport {
        let mut report = self.report;
        let mut violations = std::mem::take(&mut report.violations);
        report.acknowledged = self.acknowledged.len();
        for (client, lost) in &self.running {
            let Some(lost) = lost else {
                violations.push(format!("client {client} cannot read after all writes"));
                continue;
            };
            if !lost.is_empty() {
                let values = Values(lost);
                violations.push(format!(
                    "client {client} is missing acknowledged writes: {values}"
                ));
            }
            report.lost.extend(lost);
        }
        let mut add_violation = |description: &str, values: &BTreeSet<u64>| {
            if !values.is_empty() {
                violations.push(format!("{description}: {}", Values(values)));
            }
        };
        let is_invented = |value: &u64| !self.written.contains_key(value);
        let invented = self.seen.iter().copied().filter(is_invented).collect();
        add_violation("read but never written", &invented);
        let rejected_but_read = self.rejected.intersection(&self.seen).copied().collect();
        add_violation("read although the write was rejected", &rejected_but_read);
        add_violation("written twice", &self.repeated);
        self.stale.retain(|value| !report.lost.contains(value));
        add_violation(
            "missed by a strong read although previously visible",
            &self.stale,
        );
        for (client, open) in &self.open {
            if !open.is_empty() {
                let values = Values(open);
                violations.push(format!(
                    "client {client} has writes without an outcome: {values}"
                ));
            }
        }
        for client in self.running.keys() {
            match self.resumed_after.get(client) {
                Some(after) if *after <= bound => {}
                Some(after) => violations.push(format!(
                    "client {client} resumed writing only {:.1} s after the faults",
                    after.as_secs_f64()
                )),
                None => violations.push(format!(
                    "client {client} never resumed writing after the faults"
                )),
            }
        }
        if self.running.is_empty() {
            violations.push("no client is running at the end".to_owned());
        }
        report.violations = violations;
        report
    }
}

/// Returns the longest period without an acknowledged write, from the first acknowledgement until
/// clients are instructed to stop.
pub(crate) fn longest_pause(history: &[Entry]) -> Duration {
    let mut longest = Duration::ZERO;
    let mut last = None;
    for entry in history {
        match entry.event {
            Event::Acknowledged(_) | Event::Repeated(_) | Event::Stop => {}
            _ => continue,
        }
        let is_end = entry.event == Event::Stop;
        if let Some(last) = last {
            longest = longest.max(entry.at - last);
        }
        if is_end {
            break;
        }
        last = Some(entry.at);
    }
    longest
}

/// Displays the size of a set of values, with some examples.
struct Values<'a>(&'a BTreeSet<u64>);

impl fmt::Display for Values<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let some: Vec<String> = self
            .0
            .iter()
            .take(EXAMPLES)
            .map(ToString::to_string)
            .collect();
        let more = if self.0.len() > EXAMPLES { ", ..." } else { "" };
        write!(f, "{} values ({}{more})", self.0.len(), some.join(", "))
    }
}

#[cfg(test)]
mod tests;
