//! Writes a run as a self-contained HTML page, with one lane per host and the log below.
//!
//! This module collects the data and embeds it as JSON in `page.html`. The script in `page.js`
//! draws the visible part of the run, so the page stays responsive with many thousands of items.

mod log;
mod recording;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

use serde::Serialize;

use self::log::Line;
pub(crate) use self::log::capture as capture_log;
use self::recording::TimelineItem;
pub(crate) use self::recording::{Recording, TimelineItemKind};
use crate::cluster::SCRIPT;
use crate::faults::{Fault, FaultEvent};
use crate::time::SimTime;
use crate::{Cause, NodeIndex, Report};

/// The data of a page.
#[derive(Serialize)]
pub(crate) struct Timeline {
    title: String,
    /// The name of each host by index, or `None` if the host has never run.
    hosts: Vec<Option<String>>,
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

impl Timeline {
    /// Creates the timeline of a run, which has failed if it has a `cause`. The items are removed
    /// from `report`.
    pub(crate) fn new(
        title: &str,
        report: &mut Report,
        cause: Option<&Cause>,
        mut log: Vec<Line>,
    ) -> Self {
        let recording = report.recording.take().unwrap_or_default();
        // The time in the report is the start of the last step. Events within that step happen
        // later, so the timeline must extend to the latest of them.
        let times = report.operations.iter().map(|operation| operation.at);
        let times = times.chain(log.last().map(|line| line.time));
        let end = times
            .chain(recording.latest())
            .fold(report.time, SimTime::max);
        let hosts = (0..).map(NodeIndex).zip(&report.hosts);
        let hosts = hosts.map(|(host, name)| recording.has_run(host).then(|| name.clone()));
        let hosts = hosts.collect();
        let omitted = recording.omitted;
        let mut items = recording.finish(end);
        for operation in &report.operations {
            let kind = if operation.is_buggify() {
                TimelineItemKind::Buggify
            } else {
                TimelineItemKind::Operation
            };
            let label = operation.text.clone();
            items.push(TimelineItem::at(
                operation.at,
                operation.id.host,
                kind,
                label,
            ));
        }
        for FaultEvent { at, fault } in report.faults.iter().filter(|it| is_instant(it)) {
            let host = fault.node().unwrap_or(SCRIPT);
            let label = fault.describe(&report.hosts);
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
        Self {
            title: title.to_owned(),
            hosts,
            end,
            failure: cause.map(|cause| Failure {
                host: failed_host(cause).cloned(),
                text: names.replace_ids(&cause.to_string()),
            }),
            items,
            omitted,
            log,
        }
    }

    /// Writes the page to `file`, and creates its directory if necessary.
    pub(crate) fn save(&self, file: &Path) -> io::Result<()> {
        file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        std::fs::write(file, self.page()?)
    }

    fn page(&self) -> io::Result<String> {
        // Escape `<`, because a string from the application could otherwise close the `<script>`
        // element.
        let data = serde_json::to_string(self)?.replace('<', "\\u003c");
        let page = include_str!("page.html");
        let script = include_str!("page.js");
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
        Cause::Panic { host, .. } | Cause::ClockLoop { host } => host.as_ref(),
        _ => None,
    }
}
