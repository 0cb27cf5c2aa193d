//! The reports of the nodes, and their checks.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::application::Counts;

/// The replicated state to which nodes write their consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CountTarget {
    /// A group with the application's state machine.
    Group,
    /// A replicated map.
    Map,
}

impl CountTarget {
    /// All variants.
    pub const ALL: [Self; 2] = [Self::Group, Self::Map];
}

/// A report from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeReport {
    /// The node's write of this number was acknowledged.
    Acknowledged(CountTarget, u64),
    /// The node received a heartbeat from this writer.
    Heard(u32),
    /// The node has applied these counts.
    Holds(CountTarget, Counts),
    /// The node has tried the writes that require the new version.
    Tried(NewWrites),
    /// The node has failed with this error.
    Failed(String),
}

/// The results of one attempt to write with the new version to a group, a map and a log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewWrites {
    /// A target that has accepted its write, if any.
    pub accepted_by: Option<String>,
    /// The error of a write that was rejected because of its version, if any.
    pub rejection: Option<String>,
    /// Whether a write has no result, so that the attempt must be repeated.
    pub has_timed_out: bool,
}

/// The accumulated reports of all nodes.
#[derive(Clone, Debug, Default)]
pub struct ReportLog {
    /// The number that follows the last acknowledged one, for each writer.
    acknowledged: BTreeMap<(CountTarget, u32), u64>,
    holds: BTreeMap<(CountTarget, u32), Counts>,
    /// The number of heartbeats per receiver and sender since the last [mark](Self::mark).
    heartbeats: BTreeMap<(u32, u32), u64>,
    /// The result of the latest new command.
    tried: Option<NewWrites>,
    failure: Option<String>,
}

/// Measures pauses in the acknowledgement of writes.
#[derive(Debug, Default)]
pub struct PauseMeter {
    /// The last observed write count of each target, and the time at which it was first observed.
    latest: BTreeMap<CountTarget, (u64, Duration)>,
}

impl PauseMeter {
    /// Returns the longest current pause in acknowledgements among the targets that have had a
    /// write.
    pub fn pause(&mut self, reports: &ReportLog, now: Duration) -> Duration {
        let mut longest = Duration::ZERO;
        for target in CountTarget::ALL {
            let count = reports.count(target);
            let (counted, since) = self.latest.entry(target).or_insert((count, now));
            longest = longest.max(now.saturating_sub(*since));
            // Do not measure a pause before the first write, because the group may not exist yet.
            if count > *counted || count == 0 {
                *counted = count;
                *since = now;
            }
        }
        longest
    }
}

/// A snapshot of the acknowledged counts.
pub struct Mark(BTreeMap<(CountTarget, u32), u64>);

impl ReportLog {
    /// Records a report from `node`.
    pub fn record(&mut self, node: u32, report: NodeReport) {
        match report {
            NodeReport::Acknowledged(target, number) => {
                self.acknowledged.insert((target, node), number + 1);
            }
            NodeReport::Heard(writer) => *self.heartbeats.entry((node, writer)).or_default() += 1,
            NodeReport::Holds(target, counts) => {
                self.holds.insert((target, node), counts);
            }
            NodeReport::Tried(writes) if writes.has_timed_out => {}
            NodeReport::Tried(writes) => self.tried = Some(writes),
            NodeReport::Failed(reason) => {
                self.failure
                    .get_or_insert_with(|| format!("node {node}: {reason}"));
            }
        }
    }

    /// Returns a snapshot of the acknowledged counts, and resets the heartbeat counts.
    pub fn mark(&mut self) -> Mark {
        self.heartbeats.clear();
        Mark(self.acknowledged.clone())
    }

    /// Returns whether each of the `nodes` nodes has written since the mark, has received
    /// heartbeats from all other nodes, and has all writes that were acknowledged at the mark.
    #[must_use]
    pub fn is_settled(&self, nodes: u32, Mark(before): &Mark) -> bool {
        (0..nodes).all(|node| {
            let receives_from_all = (0..nodes)
                .all(|other| other == node || self.heartbeats.contains_key(&(node, other)));
            let counts =
                |target| self.acknowledged.get(&(target, node)) > before.get(&(target, node));
            let holds_all = before.iter().all(|((target, writer), next)| {
                let holds = self.holds.get(&(*target, node));
                holds.is_some_and(|counts| counts.next(*writer) >= *next)
            });
            receives_from_all && CountTarget::ALL.into_iter().all(counts) && holds_all
        })
    }

    /// Returns the number of acknowledged writes to a target.
    #[must_use]
    pub fn count(&self, at: CountTarget) -> u64 {
        let counts = self.acknowledged.iter();
        let there = counts.filter(|((target, _), _)| *target == at);
        there.map(|(_, count)| count).sum()
    }

    /// Takes the result of the latest new command, if there has been one since the last call.
    pub const fn take_tried(&mut self) -> Option<NewWrites> {
        self.tried.take()
    }

    /// Returns the first failure that a node has reported.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}
