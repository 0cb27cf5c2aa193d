//! The reports of the nodes, and their checks.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::application::Counts;

/// The replicated state in which nodes count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Place {
    /// A group with the application's state machine.
    Group,
    /// A replicated map.
    Map,
}

impl Place {
    /// All variants.
    pub const ALL: [Self; 2] = [Self::Group, Self::Map];
}

/// A report from a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Said {
    /// The node's write of this number was acknowledged.
    Acknowledged(Place, u64),
    /// The node received a heartbeat from this writer.
    Heard(u32),
    /// The node has applied these counts.
    Holds(Place, Counts),
    /// A command that only the new version knows was executed (`None`) or rejected with this error.
    Tried(Option<String>),
    /// The node has failed with this error.
    Failed(String),
}

/// The accumulated reports of all nodes.
#[derive(Clone, Debug, Default)]
pub struct Told {
    /// The number that follows the last acknowledged one, for each writer.
    acknowledged: BTreeMap<(Place, u32), u64>,
    holds: BTreeMap<(Place, u32), Counts>,
    /// The number of heartbeats per receiver and sender since the last [mark](Self::mark).
    heard: BTreeMap<(u32, u32), u64>,
    /// The result of the latest new command.
    tried: Option<Option<String>>,
    failure: Option<String>,
}

/// Measures pauses in the acknowledgement of writes.
#[derive(Debug, Default)]
pub struct Writes {
    /// The last observed write count of each target, and the time at which it was first observed.
    latest: BTreeMap<Place, (u64, Duration)>,
}

impl Writes {
    /// Returns the longest current pause in acknowledgements among the targets that have had a
    /// write.
    pub fn pause(&mut self, told: &Told, now: Duration) -> Duration {
        let mut longest = Duration::ZERO;
        for place in Place::ALL {
            let count = told.count(place);
            let (counted, since) = self.latest.entry(place).or_insert((count, now));
            longest = longest.max(now.saturating_sub(*since));
            // The group may not exist before the first write.
            if count > *counted || count == 0 {
                (*counted, *since) = (count, now);
            }
        }
        longest
    }
}

/// A snapshot of the acknowledged counts.
pub struct Mark(BTreeMap<(Place, u32), u64>);

impl Told {
    /// Records a report from `node`.
    pub fn note(&mut self, node: u32, said: Said) {
        match said {
            Said::Acknowledged(place, number) => {
                self.acknowledged.insert((place, node), number + 1);
            }
            Said::Heard(writer) => *self.heard.entry((node, writer)).or_default() += 1,
            Said::Holds(place, counts) => {
                self.holds.insert((place, node), counts);
            }
            Said::Tried(refused) => self.tried = Some(refused),
            Said::Failed(why) => {
                self.failure
                    .get_or_insert_with(|| format!("node {node}: {why}"));
            }
        }
    }

    /// Returns a snapshot of the acknowledged counts, and resets the heartbeat counts.
    pub fn mark(&mut self) -> Mark {
        self.heard.clear();
        Mark(self.acknowledged.clone())
    }

    /// Returns whether each of the `nodes` nodes has written since the mark, has received
    /// heartbeats from all other nodes, and has all writes that were acknowledged at the mark.
    #[must_use]
    pub fn is_settled(&self, nodes: u32, Mark(before): &Mark) -> bool {
        (0..nodes).all(|node| {
            let hears_all =
                (0..nodes).all(|other| other == node || self.heard.contains_key(&(node, other)));
            let counts = |place| self.acknowledged.get(&(place, node)) > before.get(&(place, node));
            let holds_all = before.iter().all(|((place, writer), next)| {
                let holds = self.holds.get(&(*place, node));
                holds.is_some_and(|counts| counts.next(*writer) >= *next)
            });
            hears_all && Place::ALL.into_iter().all(counts) && holds_all
        })
    }

    /// Returns the number of acknowledged writes to a target.
    #[must_use]
    pub fn count(&self, at: Place) -> u64 {
        let counts = self.acknowledged.iter();
        let there = counts.filter(|((place, _), _)| *place == at);
        there.map(|(_, count)| count).sum()
    }

    /// Takes the result of the latest new command, if there has been one since the last call. The
    /// inner value is the error, or `None` if the command was executed.
    pub const fn take_tried(&mut self) -> Option<Option<String>> {
        self.tried.take()
    }

    /// Returns the first failure that a node has reported.
    #[must_use]
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }
}
