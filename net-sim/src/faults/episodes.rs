//! Groups each fault with its repair, so that no schedule contains one without the other.

use std::collections::BTreeMap;

use super::{Fault, FaultEvent, FaultSchedule};
use crate::NodeIndex;

/// The component whose state an event changes.
#[derive(PartialEq)]
enum Component<'a> {
    /// Crashes and pauses share a component, because a crash also ends a pause.
    Process(NodeIndex),
    Cpu(NodeIndex),
    ClockRate(NodeIndex),
    /// A jump is repaired by later jumps, so all jumps of a node form one episode.
    WallClock(NodeIndex),
    DiskSpeed(NodeIndex),
    DiskSpace(NodeIndex),
    EventReads(NodeIndex),
    Partition(&'a [NodeIndex], &'a [NodeIndex]),
    OneWay(&'a [NodeIndex], &'a [NodeIndex]),
    Path(NodeIndex, NodeIndex),
    Buggify,
    /// The fault requires no repair.
    None,
}

/// Returns the component of `fault`, or `None` if `fault` may repair several components.
fn component(fault: &Fault) -> Option<Component<'_>> {
    Some(match fault {
        Fault::Crash(node)
        | Fault::CrashAfter(node, _)
        | Fault::Terminate(node)
        | Fault::Restart(node)
        | Fault::Pause(node)
        | Fault::Resume(node) => Component::Process(*node),
        Fault::SlowNode(node, _) => Component::Cpu(*node),
        Fault::Drift(node, _) => Component::ClockRate(*node),
        Fault::Jump(node, _) => Component::WallClock(*node),
        Fault::SlowDisk(node, _) => Component::DiskSpeed(*node),
        Fault::HangEventReads(node, _) => Component::EventReads(*node),
        Fault::FillDisk(node) | Fault::FreeDisk(node) => Component::DiskSpace(*node),
        Fault::Partition(left, right) | Fault::EndPartition(left, right) => {
            Component::Partition(left, right)
        }
        Fault::PartitionOneWay(from, to) | Fault::EndPartitionOneWay(from, to) => {
            Component::OneWay(from, to)
        }
        Fault::Path(from, to, _) => Component::Path(*from, *to),
        Fault::Buggify(_) => Component::Buggify,
        Fault::FailSync(_)
        | Fault::FailWrite(_)
        | Fault::FailRead(_)
        | Fault::Corrupt(..)
        | Fault::ForgetMappings(_)
        | Fault::Relocate(_) => Component::None,
        Fault::Repair(..) | Fault::RepairOneWay(..) | Fault::RepairAll | Fault::Links(_) => {
            return None;
        }
    })
}

struct OpenEpisode<'a> {
    component: Component<'a>,
    /// The index of the first event.
    first: usize,
    /// The number of faults minus the number of repairs.
    unrepaired: usize,
}

impl FaultSchedule {
    /// Returns the number of faults. A fault and its repair count as one.
    pub(crate) fn fault_count(&self) -> usize {
        let mut offsets = BTreeMap::<NodeIndex, i64>::new();
        let is_fault = |event: &&FaultEvent| match event.fault {
            Fault::Links(links) | Fault::Path(_, _, links) => links != self.links,
            // The repair of a wall clock is the jump that cancels the earlier jumps.
            Fault::Jump(node, micros) => {
                let offset = offsets.entry(node).or_default();
                *offset = offset.saturating_add(micros);
                *offset != 0
            }
            _ => event.is_disruptive(),
        };
        self.events.iter().filter(is_fault).count()
    }

    /// Returns, for each event, the index of the first event of its episode.
    ///
    /// An episode lasts from a fault until its component is healthy again, and includes the faults
    /// of that component in between. Removing an episode therefore prolongs no other fault. An
    /// event that may repair something outside one episode has no episode, and must not be removed.
    pub(crate) fn episodes(&self) -> Vec<Option<usize>> {
        let mut episodes: Vec<OpenEpisode<'_>> = Vec::new();
        let mut firsts = Vec::new();
        for (index, event) in self.events.iter().enumerate() {
            let is_repair = match event.fault {
                Fault::Path(_, _, links) => links == self.links,
                _ => !event.is_disruptive(),
            };
            firsts.push(component(&event.fault).and_then(|component| {
                let latest = episodes.iter_mut().rfind(|old| old.component == component);
                match latest {
                    _ if component == Component::None => {}
                    Some(episode) if is_repair => {
                        episode.unrepaired = episode.unrepaired.saturating_sub(1);
                        return Some(episode.first);
                    }
                    Some(episode) if episode.unrepaired > 0 => {
                        episode.unrepaired += 1;
                        return Some(episode.first);
                    }
                    None if is_repair => return None,
                    _ => episodes.push(OpenEpisode {
                        component,
                        first: index,
                        unrepaired: 1,
                    }),
                }
                Some(index)
            }));
        }
        firsts
    }

    /// Removes the episodes whose first event has an index for which `is_retained` returns `false`.
    pub(crate) fn retain_episodes(&mut self, is_retained: impl Fn(usize) -> bool) {
        let mut firsts = self.episodes().into_iter();
        self.events
            .retain(|_| firsts.next().flatten().is_none_or(&is_retained));
    }

    /// Appends the `pending` events that belong to the episodes that have already begun.
    pub(crate) fn append_repairs(&mut self, pending: impl IntoIterator<Item = FaultEvent>) {
        let injected = self.events.len();
        self.events.extend(pending);
        self.retain_episodes(|first| first < injected);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::faults::LinkFaults;
    use crate::time::SimTime;

    #[test]
    fn a_fault_and_its_repair_count_as_one() {
        let [a, b] = [0, 1].map(NodeIndex);
        let slow = LinkFaults::constant(Duration::from_millis(1));
        let normal = LinkFaults::default();
        let pairs = [
            [Fault::Crash(a), Fault::Restart(a)],
            [Fault::Partition(vec![a], vec![b]), Fault::RepairAll],
            [Fault::Jump(a, 5), Fault::Jump(a, -5)],
            [Fault::Path(a, b, slow), Fault::Path(a, b, normal)],
            [Fault::Links(slow), Fault::Links(normal)],
            [Fault::Buggify(true), Fault::Buggify(false)],
        ];
        let at = SimTime::from(Duration::from_secs(1));
        for pair in pairs {
            let events = pair.map(|fault| FaultEvent { at, fault });
            let count = |events: &[FaultEvent]| FaultSchedule::from_recorded(events).fault_count();
            assert_eq!(count(&events[..1]), 1, "{events:?}");
            assert_eq!(count(&events), 1, "{events:?}");
            assert_eq!(count(&[events.clone(), events].concat()), 2);
        }
    }

    #[test]
    fn repair_is_grouped_with_its_fault() {
        let [a, b] = [0, 1].map(NodeIndex);
        let slow = Duration::from_millis(1);
        let table = [
            (Fault::Crash(a), Some(0)),
            (Fault::Partition(vec![a], vec![b]), Some(1)),
            (Fault::Pause(b), Some(2)),
            (Fault::Crash(a), Some(0)),
            (Fault::Restart(a), Some(0)),
            (Fault::Restart(a), Some(0)),
            (Fault::Crash(a), Some(6)),
            (Fault::EndPartition(vec![a], vec![b]), Some(1)),
            // The crash ends the pause.
            (Fault::Crash(b), Some(2)),
            (Fault::Restart(b), Some(2)),
            (Fault::SlowNode(a, slow), Some(10)),
            (Fault::SlowNode(a, Duration::ZERO), Some(10)),
            (Fault::Jump(a, 5), Some(12)),
            (Fault::Jump(a, -5), Some(12)),
            (Fault::FailSync(a), Some(14)),
            (Fault::FailSync(a), Some(15)),
            (Fault::Path(a, b, LinkFaults::constant(slow)), Some(16)),
            (Fault::Path(a, b, LinkFaults::default()), Some(16)),
            (Fault::Path(a, b, LinkFaults::constant(slow)), Some(18)),
            (Fault::FreeDisk(a), None),
            (Fault::RepairAll, None),
            (Fault::Links(LinkFaults::default()), None),
        ];
        let at = SimTime::ZERO;
        let events = table.clone().map(|(fault, _)| FaultEvent { at, fault });
        let schedule = FaultSchedule::from_recorded(&events);
        assert_eq!(schedule.episodes(), table.map(|(_, first)| first));
    }
}
