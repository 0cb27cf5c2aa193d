//! Writes a run as a self-contained HTML page, with one lane per host and the log below.
//!
//! This module collects the data and embeds it as JSON in `page.html`. The script in `page.js`
//! draws the visible part of the run, so the page stays responsive with many thousands of items.

mod log;
mod recording;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use self::log::Line;
use self::recording::TimelineItem;
pub(crate) use self::recording::{Recording, TimelineItemKind};
use crate::cluster::SCRIPT;
use crate::faults::{Fault, FaultEvent};
use crate::isolation::isolated;
use crate::time::SimTime;
use crate::{Cause, Simulation, SimulationError};

/// The data of a page.
#[derive(Serialize)]
struct Timeline {
    title: String,
    hosts: Vec<String>,
    end: SimTime,
    failure: Option<Failure>,
    /// Sorted by start time.
    items: Vec<TimelineItem>,
    /// The number of early requests and messages that are not in `items`.
    omitted: u64,
    log: Vec<Line>,
}

/// The failure that has ended a run.
#[derive(Serialize)]
struct Failure {
    host: Option<String>,
    text: String,
}

/// Runs the simulation from `build`, and writes its timeline to `name.html` in `folder`.
///
/// `filter` selects the lines of the log. Returns the error of the run and the path of the page.
pub(crate) fn write(
    build: &(dyn Fn() -> Simulation + Sync),
    filter: &str,
    folder: &Path,
    name: &str,
) -> (Option<SimulationError>, io::Result<PathBuf>) {
    let (error, timeline) = Timeline::record(build, filter, name);
    let path = folder.join(format!("{name}.html"));
    let written =
        std::fs::create_dir_all(folder).and_then(|()| std::fs::write(&path, timeline.page()?));
    (error, written.map(|()| path))
}

impl Timeline {
    fn record(
        build: &(dyn Fn() -> Simulation + Sync),
        filter: &str,
        title: &str,
    ) -> (Option<SimulationError>, Self) {
        let seed = build().seed;
        let run = || isolated(seed, || build().run_for_timeline());
        let (result, mut log) = log::capture(filter, run);
        let (mut report, cause) = match result {
            Ok(report) => (Box::new(report), None),
            Err(SimulationError { cause, report }) => (report, Some(cause)),
        };
        let recording = report.recording.take().unwrap_or_default();
        // The time in the report is the start of the last step. Events within that step happen
        // later, so the timeline must extend to the latest of them.
        let times = report.operations.iter().map(|operation| operation.at);
        let times = times.chain(log.last().map(|line| line.time));
        let end = times
            .chain(recording.latest())
            .fold(report.time, SimTime::max);
        let omitted = recording.omitted;
        let mut items = recording.finish(end);
        for operation in &report.operations {
            let (host, label) = (operation.id.host, operation.text.clone());
            items.push(TimelineItem::at(
                operation.at,
                host,
                TimelineItemKind::Operation,
                label,
            ));
        }
        for FaultEvent { at, fault } in report.faults.iter().filter(|it| is_instant(it)) {
            let (host, label) = (
                fault.node().unwrap_or(SCRIPT),
                fault.describe(&report.hosts),
            );
            items.push(TimelineItem::at(*at, host, TimelineItemKind::Fault, label));
        }
        items.sort_by_key(|item| item.start);
        let names = &report.names;
        for line in &mut log {
            line.text = names.replace_ids(&line.text);
        }
        for item in &mut items {
            item.label = names.replace_ids(&item.label);
            item.result = names.replace_ids(&item.result);
        }
        let timeline = Self {
            title: title.to_owned(),
            hosts: report.hosts.clone(),
            end,
            failure: cause.as_ref().map(|cause| Failure {
                host: failed_host(cause).cloned(),
                text: names.replace_ids(&cause.to_string()),
            }),
            items,
            omitted,
            log,
        };
        (
            cause.map(|cause| SimulationError { cause, report }),
            timeline,
        )
    }

    fn page(&self) -> io::Result<String> {
        // Escape `<`, because a string from the application could otherwise close the `<script>`
        // element.
        let data = serde_json::to_string(self)?.replace('<', "\\u003c");
        let (page, script) = (include_str!("page.html"), include_str!("page.js"));
        Ok(format!(
            "{page}<script>\nconst run = {data};\n{script}</script>\n"
        ))
    }
}

/// Returns whether a fault is drawn as an instant. All other faults are recorded as intervals.
fn is_instant(event: &FaultEvent) -> bool {
    match event.fault {
        Fault::Crash(_)
        | Fault::Restart(_)
        | Fault::Pause(_)
        | Fault::Resume(_)
        | Fault::Partition(..)
        | Fault::PartitionOneWay(..)
        | Fault::EndPartition(..)
        | Fault::EndPartitionOneWay(..)
        | Fault::Repair(..)
        | Fault::RepairOneWay(..)
        | Fault::RepairAll => false,
        // Skip the initial network settings, which every run applies at time zero.
        Fault::Links(_) => event.at > SimTime::ZERO,
        _ => true,
    }
}

const fn failed_host(cause: &Cause) -> Option<&String> {
    match cause {
        Cause::App { host, .. } | Cause::BusyLoop { host } => Some(host),
        Cause::Panic { host, .. } => host.as_ref(),
        _ => None,
    }
}
