//! Groups related faults, so that shrinking removes them together.

use std::time::Duration;

use crate::faults::{Fault, FaultEvent};

/// Returns, for each event, the index of the event that started its episode. An episode consists of
/// a fault and the event that ends it. For example, a restart maps to the preceding crash.
pub(super) fn episodes(events: &[FaultEvent]) -> Vec<usize> {
    let mut open: Vec<usize> = Vec::new();
    let mut begun_by = |(index, event): (usize, &FaultEvent)| {
        let ended = (open.iter()).rposition(|begun| ends(&event.fault, &events[*begun].fault));
        ended.map(|ended| open.remove(ended)).unwrap_or_else(|| {
            open.push(index);
            index
        })
    };
    events.iter().enumerate().map(&mut begun_by).collect()
}

/// Groups the events by the kind of their episode, and returns for each event the index of the
/// first event in its group. For example, all crashes and restarts form one group.
pub(super) fn kinds(events: &[FaultEvent]) -> Vec<usize> {
    let kind = |index: usize| std::mem::discriminant(&events[index].fault);
    let first = |begun| (0..begun).find(|index| kind(*index) == kind(begun));
    let episodes = episodes(events).into_iter();
    episodes
        .map(|begun| first(begun).unwrap_or(begun))
        .collect()
}

/// Returns whether `end` reverts `begin`.
fn ends(end: &Fault, begin: &Fault) -> bool {
    match (begin, end) {
        (Fault::Crash(node) | Fault::CrashAfter(node, _), Fault::Restart(same))
        | (Fault::Pause(node), Fault::Resume(same))
        | (Fault::SlowNode(node, _), Fault::SlowNode(same, Duration::ZERO))
        | (Fault::SlowDisk(node, _), Fault::SlowDisk(same, 1))
        | (Fault::FillDisk(node), Fault::FreeDisk(same)) => node == same,
        (
            Fault::PartitionOneWay(from, to),
            Fault::EndPartitionOneWay(same, same_to) | Fault::RepairOneWay(same, same_to),
        )
        | (
            Fault::Partition(from, to),
            Fault::EndPartition(same, same_to) | Fault::Repair(same, same_to),
        ) => (from, to) == (same, same_to),
        (Fault::Path(from, to, _), Fault::Path(same, same_to, _)) => (from, to) == (same, same_to),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeIndex;
    use crate::time::SimTime;

    #[test]
    fn repair_is_grouped_with_its_fault() {
        let (a, b) = (NodeIndex(0), NodeIndex(1));
        let table = [
            (Fault::Crash(a), 0, 0),
            (Fault::Partition(vec![a], vec![b]), 1, 1),
            (Fault::Crash(b), 2, 0),
            (Fault::Restart(a), 0, 0),
            (Fault::EndPartition(vec![a], vec![b]), 1, 1),
            (Fault::Restart(b), 2, 0),
            (Fault::Restart(b), 6, 3),
            (Fault::SlowNode(a, Duration::from_millis(1)), 7, 7),
            (Fault::SlowNode(a, Duration::ZERO), 7, 7),
        ];
        let at = SimTime::ZERO;
        let events = table.clone().map(|(fault, ..)| FaultEvent { at, fault });
        assert_eq!(episodes(&events), table.clone().map(|(_, it, _)| it));
        assert_eq!(kinds(&events), table.map(|(.., it)| it));
    }
}
