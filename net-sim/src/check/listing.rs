//! Lists the events of a shrunk run in a failure report.

use std::collections::{BTreeMap, BTreeSet};

use super::run::RunSummary;
use crate::cluster::EnabledOperation;
use crate::faults::{FaultSchedule, LinkFaults};
use crate::time::SimTime;

/// The maximum number of consecutive operations in an abbreviated listing.
const CONSECUTIVE_MAX: usize = 12;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ListingDetail {
    Full,
    /// Long sequences of operations are shortened, so that they do not hide the faults.
    Abbreviated,
}

struct ListedEvent {
    at: SimTime,
    text: String,
    is_operation: bool,
}

/// Lists the faults and operations that precede the failure of the `shrunk` run.
pub(super) fn describe_shrunk(
    original: &RunSummary,
    shrunk: &RunSummary,
    detail: ListingDetail,
) -> String {
    let faults = FaultSchedule::from_recorded(&shrunk.outcome.faults);
    let links = faults.links;
    let mut listed = Vec::new();
    let mut list = |at, text| {
        listed.push(ListedEvent {
            at,
            text,
            is_operation: false,
        });
    };
    // Shrinking retains packet faults only if the failure requires them.
    if links != LinkFaults::default().with_latency(links.latency) {
        list(SimTime::ZERO, describe_links(&links));
    }
    for event in &faults.events {
        list(event.at, event.fault.describe(&shrunk.hosts));
    }
    let host = |operation: &EnabledOperation| {
        let name = shrunk.hosts.get(operation.id.host.0 as usize);
        name.map_or("script", String::as_str)
    };
    let mut kinds = BTreeMap::<_, Vec<_>>::new();
    for fired in shrunk.operations.iter().filter(|it| it.is_buggify()) {
        kinds.entry(&fired.text).or_default().push(fired);
    }
    for (kind, fired) in kinds {
        let hosts = BTreeSet::from_iter(fired.iter().copied().map(host));
        let mut text = format!("{}: {kind}", Vec::from_iter(hosts).join(","));
        if let [_, .., last] = fired[..] {
            let until = last.at.format_seconds();
            text += &format!(" ({} times until {until} s)", fired.len());
        }
        list(fired[0].at, text);
    }
    listed.extend(operations(shrunk).map(|operation| ListedEvent {
        at: operation.at,
        text: format!("{}: {}", host(operation), operation.text),
        is_operation: true,
    }));
    listed.sort_by_key(|event| event.at);
    let before = operations(original).count();
    let remaining = match operations(shrunk).count() {
        // With fewer faults, a client can be faster.
        after if after > before => after.to_string(),
        after => format!("{after} of {before}"),
    };
    let mut report = format!(
        "shrunk to {} of {} faults, {remaining} operations\n",
        faults.fault_count(),
        FaultSchedule::from_recorded(&original.outcome.faults).fault_count(),
    );
    let line = |event: &ListedEvent| format!("  {} s {}\n", event.at.format_seconds(), event.text);
    for stretch in listed.chunk_by(|one, next| one.is_operation && next.is_operation) {
        match stretch {
            [first, omitted @ .., a, b, c]
                if detail == ListingDetail::Abbreviated && stretch.len() > CONSECUTIVE_MAX =>
            {
                report += &line(first);
                report += &format!("  ... {} more operations in the timeline\n", omitted.len());
                report.extend([a, b, c].map(line));
            }
            _ => report.extend(stretch.iter().map(line)),
        }
    }
    shrunk.names.replace_ids(&report)
}

/// Returns the operations of the application.
fn operations(run: &RunSummary) -> impl Iterator<Item = &EnabledOperation> {
    run.operations.iter().filter(|it| !it.is_buggify())
}

/// Names the packet faults that are enabled.
fn describe_links(links: &LinkFaults) -> String {
    let rate =
        |name: &str, ppm: u32| (ppm > 0).then(|| format!("{}% {name}", f64::from(ppm) / 10_000.0));
    let parts = [
        Some(format!("{:.1?} mean latency", links.latency.mean)),
        rate("loss", links.loss_ppm),
        rate("duplication", links.duplicate_ppm),
        rate("reordering", links.reorder_ppm),
        rate("corruption", links.corrupt_ppm),
        links.bandwidth.map(|bytes| format!("{bytes} bytes/s")),
    ];
    let parts = Vec::from_iter(parts.into_iter().flatten());
    format!("links: {}", parts.join(", "))
}
